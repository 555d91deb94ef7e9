"""A node that fetches with the real external programs, and sources that it can reach only over SSH."""

import json
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.peers.content.client import Job
from node.peers.content.progress import Meter
from node.peers.transports.base import TransportContext
from node.peers.transports.failover import Failover
from protocol.effects import Fetch
from protocol.fleet import Fleet, Host
from protocol.values import Record
from tests.support.components.bulk_world import MIB, Node, World, content_of, leaves_of, record_of, world_in
from tests.support.servers.sshd import Sshd, closed_port, sshd_in

GENEROUS_SECONDS = 60.0
CONTENT = content_of(9 * MIB + 5, seed=3)


@pytest.fixture(name="world")
def world_fixture(tmp_path: Path) -> Iterator[World]:
    with world_in(tmp_path / "world") as made:
        yield made


@pytest.fixture(name="sshd", scope="module")
def sshd_fixture(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sshd]:
    with sshd_in(tmp_path_factory.mktemp("sshd")) as made:
        yield made


class Fetcher:
    """Node `b` with every transport. It records the fetch results and the failover's log events."""

    def __init__(self, node: Node, hosts: dict[str, Host] | None = None, relays: tuple[str, ...] = ()) -> None:
        self.node = node
        self.fleet = Fleet("fleet", hosts=hosts or {})
        self.reserved: dict[bytes, int] = {}
        self.refusal = ""
        self.scratch_root = node.blobs.bench.store.own / "transports"
        self.context = TransportContext(
            node.name,
            node.blobs,
            node.transfers.connections,
            self.scratch_root,
            self._reserve,
            self.reserved.pop,
            node.identity.folder,
            lambda: self.fleet,
            node.addresses.get,
            lambda *told: node.heard.add(node.heard.wrong, told),
        )
        self.failover = Failover(
            self.context,
            lambda: relays,
            lambda peer: node.breakers.shut(peer, "p2p_http"),
            lambda report: node.heard.add(node.heard.reports, report),
        )

    def _reserve(self, key: bytes, size: int) -> str:
        self.reserved[key] = size
        return self.refusal

    def fetch(self, record: Record, *sources: str, job: Job | None = None) -> str:
        effect = Fetch(1, record, sources)
        return self.failover.fetch(effect, Meter(1, ",".join(sources), "fetch", record.size), job or Job())

    def by(self, record: Record) -> list[tuple[str, bool]]:
        """Return each transport that was tried, and whether it succeeded."""
        return [(c.transport, c.outcome == "arrived") for c in self.failover.choices(record.digest)]

    def has(self, record: Record, content: bytes) -> bool:
        left = list(self.scratch_root.glob("*")) if self.scratch_root.exists() else []
        return self.node.blobs.arrived_bytes(record) == content and not left and not self.reserved


def lender(folder: Path, path: Path, content: bytes, size: int | None = None, rate: int | None = None) -> str:
    """Return a fake `spore` command for the source, which exports one file."""
    folder.mkdir(parents=True, exist_ok=True)
    size = len(content) if size is None else size
    rows = [{"path": str(path), "size": size, "bytes_per_second": rate}]
    rows += [{"leaves": b"".join(leaves_of(content)).hex()}]  # type: ignore[dict-item]
    (folder / "loan").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return f"sh -c 'cat {folder / 'loan'}'"


@pytest.fixture(name="only_ssh")
def only_ssh_fixture(world: World, sshd: Sshd, tmp_path: Path) -> tuple[Fetcher, Record]:
    """Node b reaches a only by SSH, and a exports one file."""
    b = world.node("b")
    b.addresses["a"] = closed_port()
    path = tmp_path / "held.bin"
    path.write_bytes(CONTENT)
    hosts = {"a": Host("a", "127.0.0.1:1", ssh=sshd.entry(lender(tmp_path / "loan", path, CONTENT)))}
    return Fetcher(b, hosts), record_of(CONTENT)


def _when(true: object, then: object) -> threading.Thread:
    def watch() -> None:
        deadline = time.monotonic() + GENEROUS_SECONDS
        while not true() and time.monotonic() < deadline:  # type: ignore[operator]
            time.sleep(0.02)
        then()  # type: ignore[operator]

    thread = threading.Thread(target=watch, daemon=True)
    thread.start()
    return thread


def _written(scratch_root: Path) -> int:
    total = 0
    for path in scratch_root.rglob("*"):
        try:
            total += path.lstat().st_size if path.is_file() else 0
        except OSError:
            continue
    return total


def _below(process: int, name: str) -> list[int]:
    """Return the descendant processes with this name."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            words = (entry / "stat").read_text()
        except OSError:
            continue
        if f"({name})" in words and int(words.rpartition(")")[2].split()[1]) == process:
            found.append(int(entry.name))
    return found
