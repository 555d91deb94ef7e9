"""Runs final flushes on real agents: builds a backlog on a limited uplink, signals the node, and inspects its peers."""

import signal
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from random import Random
from typing import Any

from blake3 import blake3

from node.base.host.priority import NICE
from node.base.ipc.client import Client
from node.cli.demo.local_fleet import LocalFleet
from storage.portable.framing import request_line
from tests.support.clusters.agents import process_id, signalled, started, stopped

DEPARTING = "a"  # the node that shuts down
UPLINK_MBPS = 2.0
SIZES = (300, 4_000, 30_000, 120_000, 400_000)
# The shortest grace period that leaves an ephemeral node the maximum time for its last scan and audit.
AMPLE_FLUSH_SECONDS = 18
SLOW_SECONDS = (0.45, 0.05)  # a slow peer alternates between being frozen and running for these times


def hosts(uplink_mbps: float) -> Mapping[str, Mapping[str, Any]]:
    """Return three persistent hosts in two failure domains, and the host that shuts down."""
    return {
        "b": {"provider": "two"},
        "c": {"provider": "three"},
        "d": {"provider": "two"},
        DEPARTING: {"provider": "one", "ephemeral": True, "bandwidth_limit_mbps": uplink_mbps},
    }


HOSTS = hosts(UPLINK_MBPS)


@dataclass(slots=True)
class FlushOutcome:
    """The outcome of one final flush."""

    seconds: float
    code: int
    backlog_bytes: int
    backlog: dict[str, str]  # name → plain hash of each artifact that was at risk at the signal
    lost: list[str]  # names whose content is on no peer's disk
    named: list[str]  # names that the log reports as having no remote copy
    log: list[str] = field(repr=False)

    @property
    def report(self) -> str:
        return "\n".join(self.log)

    @property
    def reported_accurately(self) -> bool:
        """Return whether the log reports every lost artifact.

        The log may also report an artifact that arrived but whose receipt did not. It must then name the receiver.
        """
        arrived = [name for name in self.named if name not in self.lost]
        explained = [n for n in arrived if any(_says_sent(line, n) for line in self.log)]
        return set(self.lost) <= set(self.named) and explained == arrived


def _says_sent(line: str, name: str) -> bool:
    return f" {name} (" in line and ("on its way" in line or "has not confirmed" in line)


def contents(seed: int, total_bytes: int) -> dict[str, bytes]:
    """Return artifacts of mixed sizes whose names include the seed."""
    random, made, left = Random(seed), {}, total_bytes
    while left > 0:
        size = min(left, random.choice(SIZES))
        made[f"run-{seed}/part-{len(made):04d}.npz"] = random.randbytes(size)
        left -= size
    return made


def put_all(fleet: LocalFleet, node: str, artifacts: Mapping[str, bytes]) -> None:
    """Pipeline all puts over one connection, and wait until all are accepted."""
    with Client(fleet.nodes[node].folder) as client:
        for number, (name, content) in enumerate(artifacts.items()):
            facts = {"kind": "npz", "name": name, "size": len(content)}
            client.sock.sendall(request_line(number, "put", facts) + content)
        for _ in artifacts:
            client.receive()


@contextmanager
def prioritized_peers(fleet: LocalFleet) -> Iterator[None]:
    """Run the departing node's peers ahead of other tests, as if they had their own machines. Needs root to work."""

    def renice(nice: int) -> None:
        for name, node in fleet.nodes.items():
            if name != DEPARTING and node.running:
                with suppress(OSError):
                    Path(f"/proc/{process_id(fleet, name)}/autogroup").write_text(str(nice))

    renice(NICE)
    try:
        yield
    finally:
        renice(0)


def end(fleet: LocalFleet, artifacts: Mapping[str, bytes], number: int, budget_seconds: float) -> FlushOutcome:
    """Signal the departing node, wait for its exit, and check which artifacts its peers have."""
    risks = {row["name"]: row["size"] for row in fleet.ask(DEPARTING, "risk")}
    hashes = {f"npz/{name}": blake3(content).hexdigest() for name, content in artifacts.items()}
    node = fleet.nodes[DEPARTING]
    before = len(node.log.read_text(errors="replace").splitlines())
    assert node.process is not None
    with prioritized_peers(fleet):
        began = time.monotonic()
        signalled(fleet, DEPARTING, number)  # type: ignore[arg-type]
        code = node.process.wait(budget_seconds + 30)
        seconds = time.monotonic() - began
    log = node.log.read_text(errors="replace").splitlines()[before:]
    held = set().union(*(held_by(fleet, name) for name in fleet.nodes if name != DEPARTING))
    backlog = {name: plain for name, plain in hashes.items() if name in risks}
    lost = sorted(name for name, plain in hashes.items() if plain not in held)
    named = sorted(name for name in hashes for line in log if f" {name} (" in line and "on this disk alone" in line)
    return FlushOutcome(seconds, code, sum(risks.values()), backlog, lost, named, log)


@contextmanager
def troubled(fleet: LocalFleet, trouble: str) -> Iterator[None]:
    """Make one peer `dead`, `stalled` or `slow` during the block. An empty `trouble` does nothing."""
    if trouble == "dead":
        fleet.kill("d")
        yield
        started(fleet, "d")
    elif trouble == "stalled":
        with stopped(fleet, "c"):
            yield
    elif trouble == "slow":
        with _slowed(fleet, "c"):
            yield
    else:
        yield


@contextmanager
def _slowed(fleet: LocalFleet, name: str) -> Iterator[None]:
    """Keep an agent frozen for most of the time."""
    over = threading.Event()

    def slow() -> None:
        while not over.is_set():
            signalled(fleet, name, signal.SIGSTOP)
            over.wait(SLOW_SECONDS[0])
            signalled(fleet, name, signal.SIGCONT)
            over.wait(SLOW_SECONDS[1])

    thread = threading.Thread(target=slow)
    thread.start()
    yield
    over.set()
    thread.join()


def held_by(fleet: LocalFleet, name: str) -> set[str]:
    """Return the hashes of all complete files below a node's root, including private copies but not staging."""
    root = fleet.nodes[name].root
    found = set()
    for path in sorted(root.rglob("*")):
        relative = path.relative_to(root).as_posix()
        if path.is_file() and not relative.startswith(".spore/staging"):
            found |= _hash(path)
    return found


def _hash(path: Path) -> set[str]:
    try:
        facts = path.stat()
        return {_hash_of(path, (facts.st_ino, facts.st_size, facts.st_mtime_ns))}
    except FileNotFoundError:  # the file was renamed during the scan
        return set()


@lru_cache(maxsize=200_000)
def _hash_of(path: Path, state: tuple[int, int, int]) -> str:
    """Hash a file. `state` is part of the cache key, so a changed file is read again."""
    return str(blake3(path.read_bytes()).hexdigest())
