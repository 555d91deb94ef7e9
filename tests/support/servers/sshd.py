"""Runs a real sshd on loopback with its own keys, for tests of the SSH transports."""

import contextlib
import getpass
import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import free_ports
from protocol.fleet import Ssh

GENEROUS_SECONDS = 60.0


@dataclass
class Sshd:
    """The connection details of the server, as in the `ssh` section of a hosts file."""

    port: int
    key: Path
    host_key: str
    folder: Path

    def entry(self, command: str = "spore", directory: str | None = None) -> Ssh:
        return Ssh("127.0.0.1", getpass.getuser(), self.port, str(self.key), self.host_key, command, directory)

    def section(self, **more: object) -> dict[str, object]:
        """Return the connection details as a hosts-file section."""
        found = {"user": getpass.getuser(), "port": self.port, "key": str(self.key), "host_key": self.host_key}
        return {**found, "host": "127.0.0.1", **more}

    def logins(self) -> int:
        """Return how often a client has logged in so far."""
        return (self.folder / "log").read_text().count("Accepted publickey")

    def change_host_key(self, back: bool = False) -> None:
        """Replace the host key, as a reinstall does, or restore the first one if `back` is set. Open sessions
        continue.
        """
        here, before = self.folder / "host_key", self.folder / "host_key.before"
        if back:
            before.replace(here)
        else:
            here.rename(before)
            here.with_suffix(".pub").unlink()
            _key(here)
        process, at = int((self.folder / "pid").read_text()), (self.folder / "log").stat().st_size
        os.kill(process, signal.SIGHUP)
        deadline = time.monotonic() + GENEROUS_SECONDS
        while b"listening" not in (self.folder / "log").read_bytes()[at:]:
            assert time.monotonic() < deadline
            time.sleep(0.02)

    def kill_sessions(self) -> None:
        """Send SIGKILL to every process that was started through this server."""
        daemon = int((self.folder / "pid").read_text())
        for process in below(daemon):
            with contextlib.suppress(ProcessLookupError):
                os.kill(process, signal.SIGKILL)


def below(ancestor: int) -> list[int]:
    """Return the descendants of a process."""
    parents: dict[int, int] = {}
    for entry in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            parents[int(entry.parent.name)] = int(entry.read_text().rpartition(")")[2].split()[1])
    found = [ancestor]
    for process in found:  # the list grows during the iteration
        found += [child for child, parent in parents.items() if parent == process]
    return found[1:]


@contextlib.contextmanager
def sshd_in(
    folder: Path, address: str = "127.0.0.1", prefix: tuple[str, ...] = (), port: int = 0, settings: str = ""
) -> Iterator[Sshd]:
    """Run an sshd. `prefix` is a command prefix such as `ip netns exec NAME`, and `settings` are for its config."""
    program = shutil.which("sshd", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None or not shutil.which("ssh") or not shutil.which("rsync"):
        pytest.skip("sshd, ssh and rsync are not all installed")
    folder.mkdir(parents=True, exist_ok=True)
    port = port or free_ports(1)[0]
    key, host_key = (_key(folder / name) for name in ("user_key", "host_key"))
    (folder / "authorized").write_text(key.with_suffix(".pub").read_text())
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)
    config = folder / "sshd_config"
    config.write_text(
        f"Port {port}\nListenAddress {address}\nHostKey {host_key}\nAuthorizedKeysFile {folder / 'authorized'}\n"
        f"PidFile {folder / 'pid'}\nStrictModes no\nUsePAM no\nPasswordAuthentication no\nPermitRootLogin yes\n"
        f"UseDNS no\nMaxStartups 100\nAddressFamily inet\n{settings}\n"
    )
    with (folder / "log").open("wb") as log:
        process = subprocess.Popen([*prefix, program, "-D", "-e", "-f", str(config)], stdout=log, stderr=log)
    try:
        _until_up(process, folder / "pid")
        public = " ".join(host_key.with_suffix(".pub").read_text().split()[:2])
        yield Sshd(port, key, public, folder)
    finally:
        process.terminate()
        process.wait(GENEROUS_SECONDS)


def _key(path: Path) -> Path:
    arguments = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)]
    subprocess.run(arguments, check=True, timeout=GENEROUS_SECONDS)
    return path


def _until_up(process: subprocess.Popen[bytes], pid: Path) -> None:
    deadline = time.monotonic() + GENEROUS_SECONDS
    while not pid.exists():  # sshd writes the file once it listens
        assert process.poll() is None, "sshd ended at once"
        assert time.monotonic() < deadline
        time.sleep(0.02)


def closed_port() -> str:
    """Return an address on which nothing listens."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"
