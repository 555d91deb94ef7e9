"""A test's private network, mounts and processes. They all disappear with the test, even if it is killed."""

import compileall
import ctypes
import itertools
import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.paths import ROOT

UNPACKED = ROOT / ".venv/kernels"  # see tests/setup/kernels.sh
SUBNET = "192.0.2"  # reserved for documentation by RFC 5737
BRIDGE_ADDRESS = f"{SUBNET}.1"
CLONE_NEWNET = 0x40000000  # see setns(2)


class Network:
    """Namespaces for the network, mounts and process ids, with a bridge. `folder` is also visible outside them."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.numbers = itertools.count(2)  # of the machines; the bridge has 1
        self.kernels: list[subprocess.Popen[bytes]] = []
        # The shell is the first process. It reaps orphans, and the kernel kills all others once its input is closed.
        unshare = ("unshare", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child")
        self._owner = subprocess.Popen(
            [*unshare, "sh", "-c", "echo ready; cat; exit"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        assert self._owner.stdout is not None
        assert self._owner.stdout.readline() == b"ready\n", "unshare has failed"
        self._namespaces = Path(f"/proc/{self._owner.pid}/ns")
        self.namespace = self._namespaces / "net"

    def inside(self, directory: Path | str) -> list[str]:
        """Return the prefix that runs a command in the namespaces, in this working directory."""
        enter = ["nsenter", f"--target={self._owner.pid}", "--net", "--mount"]
        return [*enter, f"--pid={self._namespaces}/pid_for_children", "env", f"--chdir={directory}"]

    def set_up(self, *lines: str) -> None:
        """Run shell lines as root in `folder`, with the unpacked programs on the path."""
        env = {
            "PATH": f"/usr/sbin:/usr/bin:{UNPACKED}/usr/sbin:{UNPACKED}/usr/bin",
            "LD_LIBRARY_PATH": ":".join(map(str, UNPACKED.glob("usr/lib/*-linux-gnu"))),
        }
        command = [*self.inside(self.folder), "sh", "-ec", "\n".join(lines)]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{lines}: {done.stderr}"

    def new_socket(self) -> socket.socket:
        """Return a TCP socket of this network. A thread creates it, because setns(2) moves only its caller."""

        def create() -> socket.socket:
            with self.namespace.open() as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                    raise OSError(ctypes.get_errno(), "setns has failed")
            return socket.socket()

        with ThreadPoolExecutor(1) as thread:
            return thread.submit(create).result()

    def close(self) -> None:
        self._owner.communicate()
        for kernel in self.kernels:
            kernel.wait()


@contextmanager
def private_network() -> Iterator[Network]:
    if os.geteuid() != 0 or not Path("/dev/net/tun").exists() or not UNPACKED.exists():
        pytest.skip("virtual machines need root, /dev/net/tun and tests/setup/kernels.sh")
    for package in ("node", "protocol", "storage"):  # a virtual machine cannot write bytecode into the checkout
        compileall.compile_dir(ROOT / package, quiet=1)
    network = Network(Path(tempfile.mkdtemp(prefix="spore-kernels-")))
    try:
        network.set_up(
            "ip link set lo up",
            # Without an address of its own, a bridge changes its address when a port is added.
            "ip link add bridge address 02:00:00:00:00:01 up type bridge",
            f"ip address add {BRIDGE_ADDRESS}/24 dev bridge",
        )
        yield network
    except BaseException as failure:
        for console in network.folder.glob("*/console"):
            last_lines = console.read_text(errors="replace").splitlines()[-8:]
            failure.add_note("\n".join([f"The console of {console.parent.name}:", *last_lines]))
        raise
    finally:
        network.close()
        shutil.rmtree(network.folder, ignore_errors=True)
