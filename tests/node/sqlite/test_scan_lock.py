"""Tests the lock of last resort with a worker that reconnects for each statement, and never waits for a lock."""

import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from node.sqlite import locks, scan_lock
from node.sqlite.pages import Outcome
from node.sqlite.scan_lock import ScanLock
from node.sqlite.source import DatabaseSource
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.components.database_races import COUNT, LENGTHS, disturbances, rows_in_main_file
from tests.support.components.database_sources import CREATE, PLAY, fill
from tests.support.components.live_files import Program, Replicator, program
from tests.support.programs.random_writer import WrittenDatabase

pytestmark = pytest.mark.costly

ROWS = 300


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + GENEROUS_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def is_locked(path: Path, lock: locks.LockRange) -> bool:
    with path.open("rb") as file:
        return locks.is_known_locked(file.fileno(), lock)


class Bench:
    def __init__(self, worker: Program) -> None:
        self.worker = worker
        self.path = worker.path
        self.wal = Path(f"{self.path}-wal")
        self.index = Path(f"{self.path}-shm")
        self.lock = ScanLock()
        self.run(f"PRAGMA journal_mode=WAL; {CREATE}; {fill(ROWS)}")

    def run(self, sql: str) -> list:
        rows = self.worker.run(sql)
        self.worker.run("close")
        return rows

    def acquire(self) -> None:
        self.lock.acquire(str(self.path), block_seconds=0)

    def keep_one_game(self) -> None:
        self.acquire()
        self.run(PLAY)
        until(lambda: is_locked(self.index, locks.CONNECTED))

    def wait_for_end(self) -> None:
        until(lambda: not self.lock.is_held)


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    monkeypatch.setattr(scan_lock, "PAUSE_SECONDS", 4.5)
    monkeypatch.setattr(scan_lock, "ANSWER_SECONDS", GENEROUS_SECONDS)
    with program(tmp_path / "live games.db") as worker:
        made = Bench(worker)
        with closing(made.lock):
            yield made


def test_commits_cost_no_scan_and_the_wal_stays_short(bench: Bench, tmp_path: Path) -> None:
    bench.keep_one_game()
    with closing(Replicator(DatabaseSource(str(bench.path)), tmp_path)) as copy:
        assert copy.snapshot() is Outcome.DONE
        scanned = copy.scanned
        for _ in range(100):
            bench.run(f"PRAGMA wal_autocheckpoint=20; {PLAY}")
            assert copy.snapshot() is Outcome.DONE
        assert bench.wal.stat().st_size < 40 * 4096
        assert bench.run("PRAGMA wal_checkpoint(TRUNCATE)") == [[0, 0, 0]]
        assert (copy.scanned, copy.dump()) == (scanned, bench.run("dump"))


def test_an_index_from_before_a_power_failure_is_not_declared_valid(bench: Bench) -> None:
    bench.worker.run(PLAY)
    stale_index = bench.index.read_bytes()
    bench.worker.run(PLAY)
    bench.worker.crash()
    bench.index.write_bytes(stale_index)
    bench.acquire()
    time.sleep(0.2)  # several polls, at which it must not lock the index
    assert bench.run(COUNT) == [[ROWS + 2]]


@pytest.mark.parametrize("cause", ["idle", "unwanted"])
def test_a_released_database_is_one_whole_file(bench: Bench, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    monkeypatch.setattr(scan_lock, "PAUSE_SECONDS", 2.0)
    bench.acquire()
    bench.run(f"PRAGMA busy_timeout=60000; {PLAY}")
    if cause == "unwanted":
        bench.lock.close()
        assert rows_in_main_file(bench.path) == ROWS + 1
    until(lambda: os.listdir(bench.path.parent) == [bench.path.name] and not is_locked(bench.path, locks.SHARED))
    assert bench.run(f"PRAGMA journal_mode=DELETE; {COUNT}") == [[ROWS + 1]]


@pytest.mark.parametrize("suffixes", [("",), ("", "-shm", "-wal")])
def test_a_renamed_database_gets_its_commits(bench: Bench, monkeypatch: pytest.MonkeyPatch, suffixes) -> None:
    monkeypatch.setattr(scan_lock, "PAUSE_SECONDS", 2.0)
    bench.keep_one_game()
    moved = bench.path.with_name("moved.db")
    for suffix in suffixes:
        os.rename(f"{bench.path}{suffix}", f"{moved}{suffix}")
    bench.wait_for_end()
    assert bench.run(f"PRAGMA journal_mode=WAL; {CREATE}; {COUNT}") == [[0]]
    bench.worker.path = moved
    assert bench.run(COUNT) == [[ROWS + 1]]


def test_a_database_that_takes_the_path_does_not_get_the_old_commits(bench: Bench) -> None:
    backup = shutil.copy(bench.path, bench.path.with_name("backup.db"))
    bench.keep_one_game()
    os.rename(backup, bench.path)
    bench.wait_for_end()
    assert bench.run(COUNT) == [[ROWS]]


def test_a_database_can_be_deleted_and_created_again(bench: Bench) -> None:
    bench.keep_one_game()
    bench.path.unlink()
    bench.path.touch()
    bench.wait_for_end()
    assert bench.run(f"PRAGMA journal_mode=WAL; {CREATE}; {COUNT}") == [[0]]


@LENGTHS
def test_every_snapshot_of_a_paused_reader_is_a_recent_commit(tmp_path: Path, snapshots: int, monkeypatch) -> None:
    monkeypatch.setattr(scan_lock, "PAUSE_SECONDS", GENEROUS_SECONDS)
    path = tmp_path / "live.db"
    restored = tmp_path / "restored.db"
    database = WrittenDatabase(path, tmp_path, "kept", "WAL", ballast_mib=1, pause=0.03)
    with closing(ScanLock()) as lock, closing(Replicator(DatabaseSource(str(path)), tmp_path)) as copy:
        try:
            until(database.last_commit)
            lock.acquire(str(path), block_seconds=0)
            while copy.snapshots < snapshots:
                assert database.writer.poll() is None
                committed = database.last_commit()
                with disturbances(database, snapshots):
                    outcome = copy.snapshot()
                if outcome is Outcome.DONE:
                    restored.write_bytes(copy.content())
                    assert database.commit_in(restored) >= committed
                    copy.store.blobs = {digest: copy.store.blobs[digest] for digest in copy.digests}
            assert lock.is_held
        finally:
            database.kill_writer()
