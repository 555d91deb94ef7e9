"""Tests that a holder builds its first plain file once a snapshot has arrived, in whatever order."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from node.capture.live import capture
from node.replicas.live import marks, plain_file, replicas
from node.replicas.live.replicas import Replicas
from node.sqlite.source import DatabaseSource
from protocol.composites import NEEDS, Numbers, Position, index_name, part_name
from protocol.fleet import Fleet, Host
from protocol.values import Batch, Digest, Place, Record, State
from storage.errors import NoSpaceError
from storage.segments.format import SQLITE, SegmentError
from tests.support.components.live_files import MemoryStore, Program, Replicator, dump_of, program
from tests.support.core.cores import NOW, Bench, commits, record

pytestmark = pytest.mark.costly

STREAM, EPOCH = "game/beta/games/live.db", "0" * 16
PART_BYTES = 256 << 10
FILL = "WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < 500) "
FILL += "INSERT INTO games SELECT randomblob(2000) FROM n; PRAGMA wal_checkpoint"


class Holder:
    """The node alpha, to which the test delivers the segments of beta's database one by one."""

    def __init__(self, writer: Program, folder: Path) -> None:
        self.writer, self.path, self.staging = writer, folder / "peers/beta/games/live.db", folder / "staging"
        self.staging.mkdir(parents=True)
        writer.run(f"PRAGMA journal_mode=WAL; CREATE TABLE games(moves); {FILL}")
        self.copy = Replicator(DatabaseSource(str(writer.path)), writer.path.parent)
        self.numbers: dict[Digest, int] = {}
        self.has_space, self.written_bytes = True, 0
        hosts = {name: Host(name, address=f"{name}:7946") for name in ("alpha", "beta")}
        self.bench = Bench(of=Fleet("test", hosts=hosts)).boot().connect("beta")
        self.store: Any = MemoryStore(self.staging)
        self.store.store = SimpleNamespace(root=folder, own=folder, shared=False, spare_notes=None)
        self.store.space = SimpleNamespace(can_spare=lambda size: self.has_space)
        self.store.space.make_room_for_file = self.store.space.can_spare
        self.store.place_at = lambda path: None
        self.context = SimpleNamespace(node="alpha", core=self.bench.core, fleet=self.bench.fleet, now_ms=lambda: NOW)
        self.context.blobstore, self.context.store = self.store, self.store.store
        self.context.ingestor = SimpleNamespace(stopping=False)
        self.context.manifest = SimpleNamespace(newest_below=lambda prefix, limit: [])
        self.replicas = Replicas(cast(Any, self.context))

    def snapshot(self) -> list[Record]:
        """Return the records of the next snapshot, which alpha does not know yet."""
        self.copy.snapshot()
        records = []
        for digest in self.copy.digests:
            number = self.numbers.setdefault(digest, len(self.numbers))
            part = record(part_name(STREAM, Position(EPOCH, number)), number, at_ms=NOW + number)
            records.append(replace(part, digest=digest, size=len(self.copy.store.blobs[digest])))
        needs = str(Numbers.of(self.numbers[digest] for digest in self.copy.digests[:-1]))
        meta = ((marks.CONTENT, SQLITE), (marks.BYTES, self.copy.reader.size), marks.LARGE_MARK, (NEEDS, needs))
        return [*records[:-1], replace(records[-1], name=index_name(STREAM, Position(EPOCH, number)), meta=meta)]

    def receive(self, *records: Record) -> None:
        for each in records:
            self.replicas.on_committed(commits(self.bench.told("beta", each)))
            self.store.blobs[each.digest] = self.copy.store.blobs[each.digest]
            place = Place(f".spore/versions/{each.digest.hex()}", each.digest, 1, 1, each.size, 1, True)
            self.bench.has(places=[place]).core.ctx.catalog.forget()
            self.replicas.on_committed([Batch(places=(place,))])
            if STREAM in self.replicas._stale:
                self.refresh()

    def refresh(self) -> float:
        async def run() -> float:
            in_thread = asyncio.get_running_loop().run_in_executor
            self.context.loop = SimpleNamespace(run_in_executor=in_thread)
            self.replicas._stale.discard(STREAM)
            return await self.replicas._refresh(STREAM)

        return asyncio.run(run())

    def has_the_snapshot(self) -> bool:
        is_equal = self.path.read_bytes() == self.copy.content() and dump_of(self.path) == self.writer.run("dump")
        return is_equal and not any(self.staging.iterdir())


@pytest.fixture
def holder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Holder]:
    def write(fd: int, content: bytes, offset: int) -> None:
        made.written_bytes += os.pwrite(fd, content, offset)

    monkeypatch.setattr(capture, "PART_BYTES", PART_BYTES)
    monkeypatch.setattr(plain_file, "FileLayer", lambda: SimpleNamespace(pwrite=write))
    with program(tmp_path / "live.db") as writer:
        made = Holder(writer, tmp_path / "alpha")
        with closing(made.copy), closing(made.replicas):
            yield made


def test_records_without_their_content_start_no_attempt(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[str] = []
    monkeypatch.setattr(holder.replicas, "refresh_soon", attempts.append)
    for each in holder.snapshot():
        holder.replicas.on_committed(commits(holder.bench.told("beta", each)))
    assert not attempts


def test_the_file_is_written_once_when_its_snapshot_is_complete(holder: Holder) -> None:
    *parts, index = holder.snapshot()
    holder.receive(*parts)
    assert not holder.path.exists()
    assert holder.refresh() < replicas.WANTED_SECONDS, "the attempt for a part must not delay that for the index"
    holder.receive(index)
    assert holder.has_the_snapshot()
    assert holder.written_bytes == holder.path.stat().st_size


@pytest.mark.parametrize(
    "sql",
    [
        "DELETE FROM games WHERE rowid > 100; VACUUM",
        "PRAGMA journal_mode=DELETE; PRAGMA page_size=1024; VACUUM",
    ],
)
def test_outdated_parts_leave_nothing_in_the_file(holder: Holder, sql: str) -> None:
    first = holder.snapshot()
    holder.writer.run(sql)
    second = [each for each in holder.snapshot() if each.digest not in {old.digest for old in first}]
    holder.receive(first[2], first[1], *reversed(second), first[3], first[0])
    assert holder.has_the_snapshot()


def test_a_late_part_does_not_undo_a_later_one(holder: Holder) -> None:
    first = holder.snapshot()
    holder.writer.run("UPDATE games SET moves = randomblob(2000) WHERE rowid % 40 = 0")
    index = holder.snapshot()[-1]
    holder.receive(index, *first)
    assert holder.has_the_snapshot()


@pytest.mark.parametrize("cause", ["space", "damage"])
def test_a_failed_attempt_leaves_no_file(holder: Holder, cause: str) -> None:
    records = holder.snapshot()
    if cause == "damage":
        blobs, digest = holder.copy.store.blobs, records[1].digest
        blobs[digest] = b"?" * 9 + blobs[digest][9:]
    holder.has_space = cause != "space"
    with pytest.raises(NoSpaceError if cause == "space" else SegmentError):
        holder.receive(*records)
    assert not holder.path.exists()
    assert not any(holder.staging.iterdir())


@pytest.mark.parametrize("stays", [False, True])
def test_the_file_waits_for_a_deleted_whole_version_to_leave_its_path(holder: Holder, stays: bool) -> None:
    holder.path.parent.mkdir(parents=True)
    holder.path.write_bytes(b"the whole version")
    holder.bench.told("beta", record(STREAM, 99, state=State.DELETED))
    holder.receive(*holder.snapshot())
    assert not holder.replicas.files.notes
    if stays:
        holder.context.now_ms = lambda: NOW + replicas.VACATED_MS
    else:
        holder.path.unlink()
    holder.refresh()
    assert holder.replicas.files.notes[STREAM].path == (f"peers/{STREAM}" if stays else "peers/beta/games/live.db")
    assert holder.path.read_bytes() == (b"the whole version" if stays else holder.copy.content())


@pytest.mark.parametrize("is_shared", [False, True])
def test_the_file_waits_for_a_root_peers_replica_that_is_not_listed_yet(holder: Holder, is_shared: bool) -> None:
    """A file below `peers/` would later replace that replica instead of continuing it, and a reader would miss that."""
    holder.path.parent.mkdir(parents=True)
    holder.path.write_bytes(b"the whole version")
    holder.bench.told("beta", record(STREAM, 99))
    index = holder.snapshot()[-1]
    holder.context.store = SimpleNamespace(root=holder.store.store.root, shared=is_shared)
    fallback = [] if is_shared else [f"peers/{STREAM}"]
    assert holder.replicas._candidate_paths(index) == ["peers/beta/games/live.db", *fallback]
