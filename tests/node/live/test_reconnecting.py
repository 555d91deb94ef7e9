"""Tests programs that open a connection for each commit, so that their logs are deleted between two polls."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.ingest.sqlite import activity
from node.ingest.sqlite.snapshot import SourceBusyError
from node.live import capture, tracker
from node.live.pacing import Pacing
from tests.node.live.test_database_source import PLAY, TOUCH, Bench, bench, writer
from tests.support.command_line import until
from tests.support.live_files import MemoryStore

__all__ = ["bench", "writer"]
MODES = pytest.mark.parametrize("mode", ["WAL", "DELETE"])


def start(bench: Bench, mode: str) -> None:
    bench.start(mode, rows=1_200)
    bench.run("close")
    bench.copy.snapshot()


def begin(bench: Bench, sql: str) -> None:
    """Begin a transaction, and wait without a poll until the catcher's thread has opened its log."""
    bench.run(f"BEGIN; {sql}")
    watch = bench.copy.source._writes._activity

    def is_caught() -> bool:
        with activity._lock:
            watch._catcher.dispatch()
            return watch._log.is_identified

    until(is_caught)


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


@MODES
def test_a_first_copy_that_misses_every_log_stores_its_bytes_once(bench: Bench, monkeypatch, mode: str) -> None:
    start(bench, mode)
    store = MemoryStore(bench.folder)
    store.store = SimpleNamespace(root=bench.folder)
    store.space = SimpleNamespace(require_local=lambda _: None)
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
    services = tracker.TrackerServices(
        store, bench.folder, lambda _: None, lambda: False, lambda _: True, lambda: locked.append(True)
    )
    with closing(tracker.Tracker(bench.path.name, False, services)) as reading:
        with pytest.raises(SourceBusyError):
            reading.take(is_requested=False, is_last_chance=False)
        snapshot = reading.take(is_requested=False, is_last_chance=True)
    assert store.written_bytes < 1.05 * bench.path.stat().st_size
    bench.copy.store = store
    bench.copy.digests = [*snapshot.needs, snapshot.index.digest]
    assert bench.copy.dump() in (*bench.passed, bench.run("dump"))
    bench.run(PLAY)  # the lock has ended


def test_only_frequent_scans_are_postponed() -> None:
    pacing = Pacing(changed_at=0)
    pacing.delay_next_scan(100, 0.75, 1)
    assert pacing.is_snapshot_due(101, needs_scan=True)
    pacing.delay_next_scan(101, 0.75, 1)
    assert not pacing.is_snapshot_due(102, needs_scan=True)
