"""Runs rsync over SSH, which spore is compared with, on loopback or across a link between two network namespaces.

Its server is started for one measurement and then stopped. As with spore, a measurement ends when fsync has returned
on the receiver.
"""

import contextlib
import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from node.cli.demo.local_fleet import LocalFleet, Node
from tests.support.paths import ROOT
from tests.support.servers.sshd import Sshd, sshd_in

PACKAGES = {
    "rsync": "rsync",
    "sshd": "openssh-server",
    "ssh": "openssh-client",
    "ip": "iproute2",
    "openssl": "openssl",
}
PATH = f"{os.environ['PATH']}:/usr/sbin:/sbin"
NET = "10.93"
TIMEOUT_SECONDS = 900.0
PATIENCE = str(int(TIMEOUT_SECONDS) - 100)  # for the deadlines of spore's own commands


def install() -> None:
    """Install missing tools with apt if running as root, otherwise exit with their names."""
    missing = sorted(package for program, package in PACKAGES.items() if not shutil.which(program, path=PATH))
    if not missing:
        return
    if os.geteuid() or not shutil.which("apt-get"):
        raise SystemExit(f"install these first: {' '.join(missing)}")
    env = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    lock = ["-o", "DPkg::Lock::Timeout=300"]
    subprocess.run(["apt-get", *lock, "update", "-qq"], check=True, env=env, stdout=subprocess.DEVNULL)
    command = ["apt-get", *lock, "install", "-y", "-qq", "--no-install-recommends", *missing]
    subprocess.run(command, check=True, env=env, stdout=subprocess.DEVNULL)


def fresh(path: Path, size: int, seed: int) -> None:
    """Write an AES keystream to `path`, so that files from different seeds share no blocks."""
    path.parent.mkdir(parents=True, exist_ok=True)
    key = f"{seed:032x}"
    command = f"openssl enc -aes-128-ctr -K {key} -iv {key} < /dev/zero 2>/dev/null | head -c {size} > '{path}'"
    subprocess.run(["bash", "-c", command], check=True)
    synced(path)


def synced(path: Path) -> None:
    """Flush a file, or a directory's whole file system, to disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor) if path.is_file() else subprocess.run(["sync", "-f", str(path)], check=True)
    finally:
        os.close(descriptor)


def cpu_of(*processes: int) -> float:
    """Return the total CPU seconds of these processes and their descendants."""
    total = 0.0
    for pid in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            for process in (psutil.Process(pid), *psutil.Process(pid).children(recursive=True)):
                with contextlib.suppress(psutil.NoSuchProcess):
                    total += sum(process.cpu_times())
    return total


def run_checked(command: Sequence[str], **more: object) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT_SECONDS, **more)  # type: ignore[call-overload]
    if done.returncode:
        raise SystemExit(f"{' '.join(map(str, command))} ended with {done.returncode}: {done.stderr[-500:]}")
    return done  # type: ignore[no-any-return]


# --- network link ---


@dataclass
class Link:
    """Two network namespaces joined by a veth pair. `rate`, such as 200mbit, limits both directions."""

    rate: str = ""
    name: str = field(default_factory=lambda: f"sdp{os.getpid() % 10_000}")

    @property
    def near(self) -> tuple[str, ...]:
        return ("ip", "netns", "exec", f"{self.name}a")

    @property
    def far(self) -> tuple[str, ...]:
        return ("ip", "netns", "exec", f"{self.name}b")

    addresses = (f"{NET}.0.1", f"{NET}.0.2")

    def __enter__(self) -> Link:
        a, b = f"{self.name}a", f"{self.name}b"
        for name in (a, b):
            run_checked(["ip", "netns", "add", name])
            run_checked(["ip", "-n", name, "link", "set", "lo", "up"])
        run_checked(["ip", "link", "add", f"{a}0", "netns", a, "type", "veth", "peer", "name", f"{b}0", "netns", b])
        for name, address in zip((a, b), self.addresses, strict=True):
            run_checked(["ip", "-n", name, "addr", "add", f"{address}/24", "dev", f"{name}0"])
            run_checked(["ip", "-n", name, "link", "set", f"{name}0", "up"])
            if self.rate:
                shaping = ["root", "tbf", "rate", self.rate, "burst", "256kb", "latency", "50ms"]
                run_checked([*("tc", "-n", name, "qdisc", "add", "dev", f"{name}0"), *shaping])
        return self

    def __exit__(self, *_: object) -> None:
        for name in (f"{self.name}a", f"{self.name}b"):
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)

    def transferred_bytes(self) -> int:
        """Return the bytes transferred in both directions, including headers."""
        shown = run_checked(["ip", "-n", f"{self.name}a", "-s", "-j", "link", "show", f"{self.name}a0"]).stdout
        stats = json.loads(shown)[0]["stats64"]
        return int(stats["rx"]["bytes"]) + int(stats["tx"]["bytes"])


@dataclass
class LinkedFleet(LocalFleet):
    """Agents `a` and `b`, on loopback or at the two ends of a `Link`."""

    link: Link | None = None

    def prepare(self) -> None:
        if self.link is not None:
            addresses = dict(zip("ab", self.link.addresses, strict=True))
            self.hosts = {name: {**facts, "address": f"{addresses[name]}:7946"} for name, facts in self.hosts.items()}
        super().prepare()

    def _launch(self, node: Node) -> None:
        if self.link is None:
            super()._launch(node)
            return
        prefix = self.link.near if node.name == "a" else self.link.far
        with node.log.open("ab") as log:
            node.process = subprocess.Popen(
                [*prefix, sys.executable, "-m", "node.cli", "agent", str(node.folder)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                cwd=ROOT,
            )


# --- SSH ---


def ssh_command(daemon: Sshd, cipher: str = "aes128-gcm@openssh.com") -> str:
    options = "-o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR -o IdentitiesOnly=yes"
    return f"ssh -p {daemon.port} -i {daemon.key} -c {cipher} {options}"


@contextlib.contextmanager
def sshd(folder: Path, link: Link | None = None) -> Iterator[Sshd]:
    if link is None:
        with sshd_in(folder) as daemon:
            yield daemon
    else:
        with sshd_in(folder, link.addresses[1], link.far, port=7947) as daemon:
            yield daemon


def wait_until(true: object, what: str, seconds: float = TIMEOUT_SECONDS, every: float = 0.02) -> None:
    deadline = time.monotonic() + seconds
    while not true():  # type: ignore[operator]
        if time.monotonic() > deadline:
            raise SystemExit(f"{what}: not within {seconds:g} s")
        time.sleep(every)


def succeeds(command: Sequence[str]) -> bool:
    return not subprocess.run(command, capture_output=True, check=False).returncode


def until_safe(fleet: LocalFleet, node: str) -> None:
    """Run `spore safe` until it succeeds. It gives up on a scan that takes long."""
    command = fleet.command(node, "safe", "--deadline", PATIENCE)
    wait_until(lambda: succeeds(command), "it is safe")
