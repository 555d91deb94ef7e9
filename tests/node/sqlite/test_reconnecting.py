"""Tests programs that open a connection for each commit, so that their logs are deleted between two polls."""

import fcntl
import sqlite3
import struct
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.capture.live import capture, tracker
from node.capture.live.pacing import Pacing
from node.sqlite import activity, locks, row_sample, scan_lock
from node.sqlite.reset_detection import ResetDetector
from node.sqlite.snapshot import SourceBusyError
from protocol.values import Record
from tests.support.components.command_line import until
from tests.support.components.database_sources import PLAY, TOUCH, Bench, bench, writer
from tests.support.components.live_files import MemoryStore

__all__ = ["bench", "writer"]
MODES = pytest.mark.parametrize("mode", ["WAL", "DELETE"])


def start(bench: Bench, mode: str) -> None:
    bench.start(mode, rows=1_200)
    bench.run("close")
    bench.copy.snapshot()


def tracking(bench: Bench, store: MemoryStore, on_lock=lambda: None) -> closing[tracker.Tracker]:
    store.store = SimpleNamespace(root=bench.folder)
    store.space = SimpleNamespace(require_local=lambda _: None)
    services = tracker.TrackerServices(store, bench.folder, lambda _: None, lambda: False, lambda _: True, on_lock)
    return closing(tracker.Tracker(bench.path.name, False, services))


def begin(bench: Bench, sql: str) -> None:
    """Begin a transaction, and wait without a poll until the catcher's thread has opened its log."""
    bench.run(f"BEGIN; {sql}")
    watch = bench.copy.source._writes._activity

    def is_caught() -> bool:
        with activity._lock:
            watch._catcher.dispatch()
            return watch._log.is_identified

    until(is_caught)


@pytest.mark.costly
@MODES
@pytest.mark.parametrize("is_watched_directory", [False, True])
def test_deleted_logs_cost_no_scan(bench: Bench, mode: str, is_watched_directory: bool) -> None:
    start(bench, mode)
    if is_watched_directory:
        bench.copy.source.close()
    for row in (1, 400, 800):
        begin(bench, f"{TOUCH.format(row)}; {PLAY}")
        bench.run("COMMIT")
        bench.run("close")
        with activity._lock:  # a missed log without a write is harmless
            bench.run("SELECT count(*) FROM games")
            bench.run("close")
    bench.check(scans=False)


@pytest.mark.costly
@MODES
def test_a_missed_log_costs_one_scan(bench: Bench, mode: str) -> None:
    start(bench, mode)
    gaps = bench.copy.reader.gaps
    with activity._lock:
        bench.run(TOUCH.format(1))
        bench.run("close")
    begin(bench, PLAY)
    bench.run("COMMIT")
    bench.run("close")
    bench.check()
    assert bench.copy.reader.gaps == gaps + 1


@pytest.mark.costly
@pytest.mark.parametrize(
    ("mode", "rest"),
    [
        ("WAL", f"COMMIT; PRAGMA wal_checkpoint(TRUNCATE); {PLAY}"),
        ("DELETE", f"PRAGMA locking_mode=EXCLUSIVE; COMMIT; PRAGMA locking_mode=NORMAL; {PLAY}"),
    ],
    ids=["WAL", "DELETE"],
)
def test_a_reused_log_explains_nothing(bench: Bench, mode: str, rest: str) -> None:
    start(bench, mode)
    begin(bench, TOUCH.format(1))
    bench.run(rest)
    bench.run("close")
    bench.check(scans=True)


@pytest.mark.costly
def test_the_wal_of_a_crash_does_not_explain_a_restored_backup(bench: Bench) -> None:
    start(bench, "WAL")
    backup = bench.path.read_bytes()
    bench.run(TOUCH.format(1))
    bench.run("close")
    bench.check()
    begin(bench, f"{PLAY}; COMMIT")
    bench.writer.crash()
    bench.path.write_bytes(backup)
    Path(f"{bench.path}-wal").unlink()
    bench.check(scans=True)


@pytest.mark.costly
@MODES
def test_a_first_copy_that_misses_every_log_stores_its_bytes_once(bench: Bench, monkeypatch, mode: str) -> None:
    start(bench, mode)
    read_block = capture.Capture.block

    locked = []

    def commit_first(*arguments) -> None:
        with activity._lock:
            if locked:  # the snapshot may precede the commit during its last block
                bench.passed = [bench.run("dump")]
            with suppress(*[sqlite3.OperationalError] * (mode == "DELETE")):  # this writer has no busy timeout
                bench.run(TOUCH.format(1))
            bench.run("close")
        read_block(*arguments)

    monkeypatch.setattr(capture.Capture, "block", commit_first)
    monkeypatch.setattr(capture, "PART_BYTES", 256 << 10)
    monkeypatch.setattr(tracker, "copy_in_use", None)
    monkeypatch.setattr(tracker, "BLOCK_SECONDS", (600,))
    monkeypatch.setattr(scan_lock, "PAUSE_SECONDS", 4.5)
    store = MemoryStore(bench.folder)
    with tracking(bench, store, lambda: locked.append(True)) as reading:
        with pytest.raises(SourceBusyError):
            reading.take(is_requested=False, is_last_chance=False)
        snapshot = reading.take(is_requested=False, is_last_chance=True)
    assert store.written_bytes < 1.05 * bench.path.stat().st_size
    bench.copy.store = store
    bench.copy.digests = [*snapshot.needs, snapshot.index.digest]
    assert bench.copy.dump() in (*bench.passed, bench.run("dump"))
    bench.run(PLAY)  # the lock has ended


@pytest.mark.costly
@MODES
def test_the_lock_of_the_last_resort_ends_while_the_agent_is_paused(bench: Bench, monkeypatch, mode: str) -> None:
    start(bench, mode)

    def pause(*_) -> tracker.Outcome:
        bench.run(f"PRAGMA busy_timeout=60000; {PLAY}")
        bench.run("close")
        with bench.path.open("rb") as file:
            until(lambda: not locks.is_known_locked(file.fileno(), locks.SHARED))
        return tracker.Outcome.DONE

    monkeypatch.setattr(tracker.PageReader, "read", pause)
    with tracking(bench, MemoryStore(bench.folder)) as reading:
        reading._read_under_lock()


@pytest.mark.costly
def test_the_commit_count_of_a_rebuilt_index_proves_nothing(bench: Bench) -> None:
    start(bench, "WAL")
    with bench.path.open("rb") as file:  # this lock keeps the WAL and its index, like SQLITE_FCNTL_PERSIST_WAL
        fcntl.fcntl(file, locks.F_OFD_SETLK, struct.pack("hhqqi4x", fcntl.F_RDLCK, 0, *locks.SHARED, 0))
        bench.run(PLAY)
        bench.check()
        bench.run("close")
        bench.run(f"{TOUCH.format(1)}; PRAGMA wal_checkpoint(TRUNCATE); {PLAY}")
        bench.check()


def test_a_write_that_bypasses_sqlite_is_found_without_a_full_scan(bench: Bench) -> None:
    bench.start("WAL", rows=1_200)
    bench.run(f"PRAGMA wal_checkpoint(TRUNCATE); {TOUCH.format(1)}")
    with tracking(bench, MemoryStore(bench.folder)) as reading:
        reading.take(is_requested=True, is_last_chance=False)
        with bench.path.open("r+b") as file:
            file.seek(-8, 2)
            file.write(b"bypassed")
        for _ in range(2):
            reading._scanned_at -= 0.6 * tracker.VERIFY_SECONDS
            snapshot = reading.take(is_requested=False, is_last_chance=False)
            assert reading.scan_seconds is None
        assert snapshot is not None


@pytest.mark.costly
@MODES
def test_a_rewrite_in_a_deleted_log_is_noticed_without_a_scan(bench: Bench, mode: str) -> None:
    start(bench, mode)
    with tracking(bench, MemoryStore(bench.folder)) as reading:
        reading.take(is_requested=True, is_last_chance=False)
        for sql, is_rewrite in ((TOUCH.format("id"), True), (PLAY, False)):
            begin(bench, sql)
            bench.run("COMMIT")
            bench.run("close")
            reading.take(is_requested=True, is_last_chance=False)
            assert reading.was_rewritten() == is_rewrite
            assert reading.scan_seconds is None


def test_the_check_for_a_reset_counts_against_the_budget_for_scans(bench: Bench, monkeypatch) -> None:
    bench.start("TRUNCATE")
    cpu_seconds = []
    monkeypatch.setattr(tracker.time, "thread_time", lambda: sum(cpu_seconds))
    monkeypatch.setattr(tracker.Tracker, "_query", lambda *_: cpu_seconds.append(3))
    with tracking(bench, MemoryStore(bench.folder)) as reading:
        reading.take(is_requested=True, is_last_chance=False)
        reading.check_reset(None, None)
        for expected in (3, 0):
            bench.run(PLAY)
            reading.take(is_requested=True, is_last_chance=False)
            assert reading.scan_seconds == expected


@pytest.mark.costly
def test_only_frequent_scans_are_postponed() -> None:
    pacing = Pacing(changed_at=0)
    pacing.delay_next_scan(100, 0.75, 1)
    assert pacing.is_snapshot_due(101, needs_scan=True)
    pacing.delay_next_scan(101, 0.75, 1)
    assert not pacing.is_snapshot_due(102, needs_scan=True)


@pytest.mark.costly
@pytest.mark.parametrize("torn_query", [1, 2, 3])
def test_a_query_that_overlaps_a_checkpoint_is_no_reset(bench: Bench, monkeypatch, torn_query: int) -> None:
    start(bench, "WAL")
    content = bench.path.read_bytes()
    detector = ResetDetector(lambda digest: bench.folder / "absent")
    connect = row_sample.connect_at_rest
    queries = count(1)

    def connect_during_checkpoint(*arguments):
        # A checkpoint writes the header, with the new size, before the appended pages.
        bench.path.write_bytes(content[:-8192] if next(queries) == torn_query else content)
        return connect(*arguments)

    with tracking(bench, MemoryStore(bench.folder)) as tracked:
        tracked.may_have_changes()
        sampled = Record(
            "game/a/live.db", 1, "a", bytes(32), bytes(32), 1, meta=tracked.check_reset(detector, None).note
        )
        monkeypatch.setattr(row_sample, "connect_at_rest", connect_during_checkpoint)
        check = tracked.check_reset(detector, sampled)
    assert check.has_sample
    assert not check.apart
