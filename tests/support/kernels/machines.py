"""Machines on a private network: virtual ones with a kernel of their own, and cheap ones on the test's kernel.

A virtual machine runs User-Mode Linux, which needs no hardware virtualization. It has its own page cache, locks and
disk. Its system calls are slow, so use a `Machine` wherever the kernel does not matter.
See https://docs.kernel.org/6.1/virt/uml/user_mode_linux_howto_v2.html.
"""

import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from tests.support.kernels.command_server import PORT
from tests.support.kernels.network import BRIDGE_ADDRESS, SUBNET, UNPACKED, Network
from tests.support.paths import ROOT

HERE = Path(__file__).parent
WAIT_SECONDS = 240.0  # reached only on a failure, even when the test machine is busy
POLL_SECONDS = 0.3
USER_ID = 1000
NFS_MOUNT = "/volume"
NFS_GRACE_SECONDS = 10  # the least that the kernel accepts; a new server grants no lock before
ENVIRONMENT = {
    "PATH": f"{Path(sys.executable).parent}:/usr/sbin:/usr/bin",
    "LANG": "C.UTF-8",
    "SYSTEMD_OFFLINE": "1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "NO_GCE_CHECK": "true",
    "SPORE_METADATA_URL": "http://127.0.0.1:9",
}
ETC_FILES = {
    "hosts": "127.0.0.1 localhost\n",
    "passwd": f"root:x:0:0::/:/bin/sh\n_rpc:x:1:1::/:/bin/false\nuser:x:{USER_ID}:{USER_ID}::/disk/home:/bin/sh\n",
    "group": f"root:x:0:\nuser:x:{USER_ID}:\n",
}
COPIED_ETC_FILES = ("alternatives", "ld.so.cache", "netconfig", "os-release", "protocols", "rpc", "services")


def until[Found](condition: Callable[[], Found], what: str, seconds: float = WAIT_SECONDS) -> Found:
    """Return the first true result of `condition`."""
    deadline = time.monotonic() + seconds
    while not (found := condition()):
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(POLL_SECONDS)
    return found


class Result(NamedTuple):
    code: int
    output: str  # with the standard error


class Machine:
    """A machine that shares the test's kernel, so the test can open the files below its `home` and `root`."""

    def __init__(self, network: Network, name: str) -> None:
        self.network = network
        self.name = name
        self.number = next(network.numbers)
        self.folder = network.folder / name
        self.folder.mkdir()
        self.address = BRIDGE_ADDRESS
        self.home = self.folder
        self.root = self.home / "root"

    def run(self, line: str, seconds: float = WAIT_SECONDS) -> Result:
        """Run a shell line in the home directory. $ROOT is the agent's root."""
        command = [*self.network.inside(self.home), "sh", "-c", line]
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
            code = subprocess.call(command, env=self._environment(), timeout=seconds, **streams)
            output.seek(0)
            return Result(code, output.read())

    def sh(self, line: str, seconds: float = WAIT_SECONDS) -> str:
        """Return the output of a shell line that must succeed."""
        return self._output_of(line, self.run(line, seconds))

    def python(self, program: str, *arguments: object) -> str:
        """Run a program's text in the root, and return its output."""
        return self.sh(f"cd $ROOT && {_python_line(program, arguments)}")

    def start_python(self, program: str, *arguments: object, log: str) -> int:
        """Start a program's text in the root, and return its process id. `log` is a file in the home directory."""
        return int(self.sh(f"cd $ROOT || exit; {_python_line(program, arguments)} >>~/{log} 2>&1 & echo $!"))

    def _environment(self) -> dict[str, str]:
        return {**ENVIRONMENT, "HOME": str(self.home), "ROOT": str(self.root)}

    def _output_of(self, line: str, result: Result) -> str:
        assert result.code == 0, f"{self.name}: `{line[:200]}` has exited with {result.code}: {result.output[-3000:]}"
        return result.output


class VirtualMachine(Machine):
    """A machine with its own kernel, and a disk for the home directory. Commands run as an ordinary user."""

    def __init__(self, network: Network, name: str, file_system: str = "ext4", memory_mib: int = 768) -> None:
        super().__init__(network, name)
        self.address = f"{SUBNET}.{self.number}"
        self.home = Path("/disk/home")
        self.root = self.home / "root"
        self._memory_mib = memory_mib
        self._tap = f"tap{self.number}"
        self._create_system()
        network.set_up(
            f"ip tuntap add {self._tap} mode tap",
            f"ip link set {self._tap} master bridge up",
            # In memory, so that the machine's syncs do not wait for the disk that all tests share.
            f"mkdir {name}/memory",
            f"mount -t tmpfs tmpfs {name}/memory",
            f"truncate --size 8G {name}/memory/disk",
            f"mkfs.{file_system} -q {name}/memory/disk",
        )
        self.boot()

    def _create_system(self) -> None:
        """Create the root file system, with read-only views of /usr, the unpacked packages, Python and the checkout."""
        system = self.folder / "system"
        for name in ("dev", "disk", "etc", "proc", "run", "sys", "tmp", "usr", "var/lib/nfs", "var/tmp", "volume"):
            (system / name).mkdir(parents=True)
        (system / "tmp").chmod(0o1777)
        (system / "var/run").symlink_to("/run")
        for name in ("bin", "lib", "lib64", "sbin"):
            (system / name).symlink_to(f"usr/{name}")
        for name in ("init.sh", "command_server.py"):
            shutil.copy(HERE / name, system)
        for name, text in ETC_FILES.items():
            (system / "etc" / name).write_text(text)
        for name in COPIED_ETC_FILES:
            source = next(path for path in (Path("/etc", name), UNPACKED / "etc" / name) if path.exists())
            subprocess.run(["cp", "--archive", source, system / "etc"], check=True)

        self.network.set_up(f"mount -t overlay -o lowerdir={UNPACKED}/usr:/usr overlay {system}/usr")
        for shared in sorted({ROOT, Path(sys.prefix), Path(sys.base_prefix)}):
            if not shared.is_relative_to("/usr"):
                self.network.set_up(f"mkdir -p {system}{shared}", f"mount --bind -o ro {shared} {system}{shared}")

    def boot(self) -> None:
        """Switch the machine on, and wait until it runs commands. The agent does not start by itself."""
        cores = sorted(os.sched_getaffinity(0))
        # The kernel traces its processes, which is much faster on one core.
        core = cores[(os.getpid() + self.number) % len(cores)]
        kernel = [
            *("taskset", "--cpu-list", str(core), f"{UNPACKED}/usr/bin/linux.uml", f"mem={self._memory_mib}M"),
            *("rootfstype=hostfs", f"rootflags={self.folder}/system", "rw", "init=/init.sh", "selinux=0"),
            *("ubd0=memory/disk", f"eth0=tuntap,{self._tap},02:00:00:00:00:{self.number:02x}"),
            *("uml_dir=memory", "con=null", "ssl=null", "con0=null,fd:1"),
            *(f"NAME={self.name}", f"ADDRESS={self.address}", f"PYTHON={sys.executable}"),
        ]
        # With process ids of its own, so that killing the shell kills all threads and processes of the kernel.
        shell = ["unshare", "--pid", "--fork", "sh", "-c", f"{shlex.join(kernel)} 2>&1 | cat >>console"]
        self._kernel = subprocess.Popen(
            [*self.network.inside(self.folder), *shell],
            env={"PATH": ENVIRONMENT["PATH"], "TMPDIR": f"{self.folder}/memory"},
            stdin=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self.network.kernels.append(self._kernel)
        until(self._answers, f"{self.name} has booted")

    def _answers(self) -> bool:
        assert self._kernel.poll() is None, f"the kernel of {self.name} has stopped"
        try:
            return self.run("true", seconds=5).code == 0
        except OSError:
            return False

    def cut_power(self) -> None:
        """Stop the kernel at once. Whatever it has not written to its disk is lost."""
        (unshare,) = psutil.Process(self._kernel.pid).children()
        (shell,) = unshare.children()
        shell.kill()
        self._kernel.wait()

    def set_cable(self, *, plugged: bool) -> None:
        """Connect the machine to the network, or disconnect it. Without the cable, it runs no commands either."""
        self.network.set_up(f"ip link set {self._tap} {'master bridge' if plugged else 'nomaster'}")

    def run(self, line: str, seconds: float = WAIT_SECONDS) -> Result:
        return self._request(line, seconds, user=USER_ID, group=USER_ID, extra_groups=[])

    def sudo(self, line: str, seconds: float = WAIT_SECONDS) -> str:
        """Return the output of a shell line that must succeed as the superuser."""
        return self._output_of(line, self._request(line, seconds))

    def _request(self, line: str, seconds: float, **identity: Any) -> Result:
        options = {"args": ["sh", "-c", line], "env": self._environment(), "cwd": str(self.home), **identity}
        with self.network.new_socket() as connection:
            connection.settimeout(seconds)
            connection.connect((self.address, PORT))
            connection.sendall(json.dumps(options).encode() + b"\n")
            with connection.makefile() as response:
                return Result(*json.load(response))

    def serve_nfs(self) -> None:
        """Export the root with the kernel's NFS server."""
        self.sh("mkdir -p $ROOT")
        steps = (
            "modprobe nfsd",
            "mount -t nfsd nfsd /proc/fs/nfsd",
            "rpcbind",
            "rpc.statd",
            f"exportfs -i -o rw,sync,root_squash,no_subtree_check,fsid=0 {SUBNET}.0/24:$ROOT",
            "rpc.mountd",
            f"rpc.nfsd --grace-time {NFS_GRACE_SECONDS} 8",
        )
        self.sudo(" && ".join(steps))

    def mount_nfs(self, server: VirtualMachine, options: str = "vers=4.2") -> None:
        """Mount a server's root as this machine's root, with options of nfs(5) such as `vers=3,nolock`."""
        self.sudo("modprobe --all nfsv3 nfsv4")
        exported = Path("/")  # version 4 names paths from the export with fsid=0
        if "vers=3" in options:
            exported = server.root
            self.sudo("[ -e /run/rpc.statd.pid ] || { rpcbind && rpc.statd; }")
        self.sudo(f"mount -t nfs -o {options} {server.address}:{exported} {NFS_MOUNT}")
        self.root = Path(NFS_MOUNT)


def _python_line(program: str, arguments: tuple[object, ...]) -> str:
    return shlex.join(["python", "-u", "-c", program, *map(str, arguments)])
