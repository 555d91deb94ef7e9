"""The group committer batches writes, and a full WAL causes back-pressure before an append fails."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, cast

import pytest

from node.context.group_commit import ROWS_UNDER_WAY_MAX, GroupCommitter
from node.context.wal_index import RECENT_BYTES_MAX, PendingEntries
from protocol.effects import Commit, Entry, Inline, Log
from protocol.events import Durable, DurableFailed, Event
from protocol.values import Batch, Holding, Record
from protocol.values import Rows as HeardRows
from storage.blobstore.ingest import INLINE_BYTES_MAX
from storage.errors import StorageFailedError
from storage.files import FileLayer
from storage.manifest.manifest import Manifest
from storage.wal.entries import encode_entry
from storage.wal.log import Wal

MIB = 1 << 20


class Applied:
    quarantined = ()


class Rows:
    """A manifest that accepts every batch, or fails every batch."""

    def __init__(self, wal: Wal) -> None:
        self.wal = wal
        self.problem: Exception | None = None
        self.live_entries: list[int] = []  # WAL entries at each transaction

    async def apply(self, batches: Sequence[Batch]) -> Applied:
        if self.problem is not None:
            raise self.problem
        self.live_entries.append(self.wal.usage().live_entries)
        return Applied()


class Bench:
    """A committer with a real WAL of 4 MiB, and the events that it posted."""

    def __init__(self, folder: Path, writer: ThreadPoolExecutor) -> None:
        self.wal = Wal.open(folder / "wal", FileLayer(), segment_bytes=MIB, size_bytes_max=4 * MIB)
        self.rows = Rows(self.wal)
        self.events: list[Event] = []
        manifest = cast(Manifest, self.rows)
        self.committer = GroupCommitter(
            self.wal,
            PendingEntries(self.wal),
            manifest,
            writer,
            self.events.append,
            lambda report: None,
            prepare=lambda batches: asyncio.sleep(0),
            describe=lambda batches: asyncio.sleep(0),
            on_committed=lambda batches: None,
        )
        self.sequence = 0

    def put(self) -> Record:
        """Queue one artifact of 64 KiB."""
        self.sequence += 1
        made = Record(
            f"checkpoint/{self.sequence}", self.sequence, "a", self.sequence.to_bytes(32, "big"), b"b" * 32, 1
        )
        self.committer.add(Log(2 * self.sequence, Entry(made, Inline(bytes(INLINE_BYTES_MAX)))))
        self.committer.add(Commit(2 * self.sequence + 1, Batch(forget_places=("x",))))
        return made

    async def until(self, condition: Callable[[], Any]) -> None:
        async with asyncio.timeout(60):
            while not condition():  # noqa: ASYNC110 - what is waited for has no event
                await asyncio.sleep(0.005)

    def told(self) -> bool:
        """Whether the committer has reported a result for every effect."""
        last = self.events[-1] if self.events else None
        return isinstance(last, Durable | DurableFailed) and last.upto == 2 * self.sequence + 1


@pytest.fixture
def bench(tmp_path: Path) -> Iterator[Bench]:
    with ThreadPoolExecutor(1) as writer:
        made = Bench(tmp_path, writer)
        yield made
        made.wal.close()


def body(bench: Bench, told: Callable[[], Awaitable[None]]) -> None:
    async def whole() -> None:
        running = asyncio.create_task(bench.committer.run())
        try:
            await told()
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)

    asyncio.run(whole())


@pytest.mark.costly
def test_a_writer_that_checks_for_space_never_finds_the_wal_full(bench: Bench) -> None:
    async def told() -> None:
        made = []
        while bench.committer.space():  # nothing is written yet, so queued entries must count
            made.append(bench.put())
        assert len(made) > 10
        await bench.until(bench.told)
        assert not any(isinstance(event, DurableFailed) for event in bench.events)
        assert not bench.committer.space()
        await bench.until(lambda: not bench.committer.space() and bench.committer.waits_seconds() > 0.1)
        bench.committer.release(made)
        await bench.until(bench.committer.space)
        await bench.until(lambda: bench.committer.space() and bench.committer.waits_seconds() == 0)

    body(bench, told)


def test_committed_returns_only_after_the_result_is_posted(bench: Bench) -> None:
    async def told() -> None:
        bench.put()
        await bench.committer.committed()
        assert bench.told()

    body(bench, told)


def test_an_entry_is_released_before_its_private_copy_is_forgotten(bench: Bench) -> None:
    """The copy is deleted after that commit. A restart that found the entry without it would report a loss."""

    async def told() -> None:
        made = bench.put()
        await bench.until(bench.told)
        bench.committer.release([made])
        bench.sequence += 1
        bench.committer.add(Commit(2 * bench.sequence + 1, Batch(forget_places=(".spore/versions/x",))))
        await bench.until(bench.told)
        assert bench.rows.live_entries == [1, 0]

    body(bench, told)


def test_a_space_check_compacts_a_wal_that_is_full_of_released_entries(tmp_path: Path) -> None:
    """After a crash no entry may be live and no write queued, while all writers wait for space."""
    wal = Wal.open(tmp_path / "wal", FileLayer(), segment_bytes=MIB, size_bytes_max=4 * MIB)
    sizes = [INLINE_BYTES_MAX, 1 << 10]
    for size in sizes:  # fill until one entry fits, but the reserve for other writers does not
        while wal.space(INLINE_BYTES_MAX + size):
            wal.release(wal.append([bytes(size)]))
    wal.close()
    with ThreadPoolExecutor(1) as writer:
        bench = Bench(tmp_path, writer)
        assert bench.wal.usage().live_entries == 0
        assert bench.wal.space(INLINE_BYTES_MAX)

        async def told() -> None:
            assert not bench.committer.space()
            await bench.until(bench.committer.space)

        body(bench, told)
        assert not any(isinstance(event, DurableFailed) for event in bench.events)
        bench.wal.close()


@pytest.mark.costly
def test_failed_entries_use_no_space(bench: Bench) -> None:
    async def told() -> None:
        bench.rows.problem = OSError(5, "Input/output error")
        for _ in range(100):  # far more than the WAL holds if failed entries still counted
            assert bench.committer.space()
            bench.put()
            await bench.until(bench.told)
            await bench.until(bench.committer.space)

    body(bench, told)


class Reads(FileLayer):
    """Counts the reads."""

    count = 0

    def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
        self.count += 1
        return super().pread(fd, size_bytes, offset)


@pytest.mark.costly
def test_the_oldest_entries_are_cached_and_the_rest_is_read_ahead(tmp_path: Path) -> None:
    size, files = 10_000, Reads()
    fitting = RECENT_BYTES_MAX // size
    wal = Wal.open(tmp_path / "wal", files, segment_bytes=16 * MIB, size_bytes_max=64 * MIB)
    pending = PendingEntries(wal)
    records = [Record(f"npz/{n}", n, "a", n.to_bytes(32, "big"), b"b" * 32, 1) for n in range(fitting + 1_000)]
    contents = {record.digest: record.digest * (size // 32) for record in records}
    try:
        for record in records:
            entry = Entry(record, Inline(contents[record.digest]))
            pending.add(entry, wal.append([encode_entry(entry)])[0])
        wal.sync()
        files.count = 0
        first, rest = records[:fitting], records[fitting:]
        assert all(pending.content(record.digest) == contents[record.digest] for record in first)
        assert files.count == 0
        assert all(pending.content(record.digest) == contents[record.digest] for record in rest)
        assert files.count < len(rest) / 10
        pending.forget(records)
        assert all(pending.content(record.digest) is None for record in records)
    finally:
        wal.close()


def test_a_damaged_wal_entry_affects_only_its_own_artifact(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    wal = Wal.open(tmp_path / "wal", FileLayer())
    pending = PendingEntries(wal)
    monkeypatch.setattr("node.context.wal_index.RECENT_BYTES_MAX", 0)
    records = [Record(f"npz/{n}", n, "a", n.to_bytes(32, "big"), b"b" * 32, 1) for n in range(3)]
    entries = [Entry(record, Inline(record.digest * 100)) for record in records]
    try:
        for entry, entry_id in zip(entries, wal.append([encode_entry(entry) for entry in entries]), strict=True):
            pending.add(entry, entry_id)
        wal.sync()
        [segment] = (tmp_path / "wal").glob("*.wal")
        raw = segment.read_bytes()
        at = raw.index(records[1].digest)
        segment.write_bytes(raw[:at] + b"?" + raw[at + 1 :])
        assert pending.content(records[0].digest) == records[0].digest * 100
        with pytest.raises(StorageFailedError, match="cannot be read"):
            pending.content(records[1].digest)
        assert pending.content(records[2].digest) == records[2].digest * 100
    finally:
        wal.close()


@pytest.mark.parametrize("problem", [None, OSError("no space left on device")])
def test_the_committer_is_behind_while_too_many_rows_are_uncommitted(bench: Bench, problem: Exception | None) -> None:
    held = tuple(Holding("b", b"s" * 16, number.to_bytes(32, "big"), 1) for number in range(ROWS_UNDER_WAY_MAX))

    async def told() -> None:
        bench.rows.problem = problem
        bench.committer.add(Commit(1, Batch(HeardRows(holdings=held))))
        assert not bench.committer.behind()
        bench.committer.add(Commit(2, Batch(HeardRows(holdings=held[:1]))))
        assert bench.committer.behind()
        await bench.until(lambda: bench.events)
        assert not bench.committer.behind()

    body(bench, told)


def test_effects_that_arrive_during_a_commit_form_one_group(bench: Bench) -> None:
    async def told() -> None:
        for _ in range(20):
            bench.put()  # nothing runs in between, so there are at most two groups
        await bench.until(bench.told)
        assert bench.committer.groups <= 2
        assert bench.committer.effects == 40

    body(bench, told)


def test_an_unreadable_wal_raises_the_same_error_as_a_damaged_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wal = Wal.open(tmp_path / "wal", FileLayer())
    pending = PendingEntries(wal)
    monkeypatch.setattr("node.context.wal_index.RECENT_BYTES_MAX", 0)
    entry = Entry(Record("npz/a", 1, "a", bytes(32), b"b" * 32, 1), Inline(b"x"))
    try:
        pending.add(entry, wal.append([encode_entry(entry)])[0])

        def read(entry_id: int) -> bytes:
            raise OSError(116, "Stale file handle")

        wal.read = read  # type: ignore[method-assign]
        with pytest.raises(StorageFailedError, match="Stale file handle"):
            pending.content(entry.record.digest)
    finally:
        wal.close()


def test_a_stop_waits_until_the_catalog_has_the_last_commit(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.context.group_commit.SETTLE_SECONDS", 60)
    bench.committer.describe = lambda batches: asyncio.sleep(0.02)

    async def stop() -> None:
        bench.put()
        await bench.committer.settle()
        assert bench.told()

    body(bench, stop)
