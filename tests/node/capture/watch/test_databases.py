"""Tests SQLite databases in a watched directory, with a real writer in another process."""

import os
import shutil
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.capture.watch import database_copy, databases, deltas, pacing
from node.capture.watch.schedule import Schedule
from node.capture.watch.settings import Settings
from node.sqlite import activity, locks
from node.sqlite.unlocked_copy import FileSink
from protocol.errors import Code
from tests.support.components.database_sources import CREATE, PLAY, TOUCH, fill
from tests.support.components.live_files import Program, dump_of, program
from tests.support.components.snapshots import Watched

MODES = ("WAL", "DELETE", "TRUNCATE", "PERSIST", "MEMORY", "OFF")
SPILL = "PRAGMA cache_size=5; BEGIN; UPDATE games SET moves = randomblob(900)"
NOBODY = 65534
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="changes the owners of files")


class Bench:
    def __init__(self, folder: Path, writer: Program, user: int = 0) -> None:
        self.watched, self.back, self.writer, self.run = Watched(folder, user), folder / "back", writer, writer.run
        self.path = writer.path = self.watched.top / "live.db"

    def start(self, mode: str, rows: int = 300, locking: str = "NORMAL") -> None:
        self.run(f"PRAGMA locking_mode={locking}; PRAGMA journal_mode={mode}; {CREATE}; {fill(rows)}")

    def restored(self) -> str:
        shutil.rmtree(self.back, ignore_errors=True)
        self.watched.restore(self.back)
        assert self.watched.paths() == {"live.db"}
        with closing(sqlite3.connect(self.back / "live.db")) as copy:
            copy.execute("PRAGMA journal_mode=DELETE")
        return dump_of(self.back / "live.db")

    def check(self) -> None:
        assert not self.watched.snapshot().pending
        assert self.restored() == self.run("dump")


@pytest.fixture(scope="module")
def writer() -> Iterator[Program]:
    with program(Path()) as running:
        yield running


@pytest.fixture
def bench(tmp_path: Path, writer: Program, monkeypatch: pytest.MonkeyPatch) -> Iterator[Bench]:
    monkeypatch.setattr(database_copy, "ATTEMPT_SECONDS", 0.05)
    monkeypatch.setattr(databases, "LOCAL_QUIET_SECONDS", 0.02)
    yield Bench(tmp_path, writer)
    writer.run("close", None)


@pytest.mark.costly
@pytest.mark.parametrize("then", ["SELECT 1", "close"])
@pytest.mark.parametrize("mode", MODES)
def test_a_commit_is_safe_at_once_and_costs_its_pages(bench: Bench, mode: str, then: str) -> None:
    bench.start(mode, rows=1_000)
    bench.run(then)
    bench.check()
    for sql in (TOUCH.format(500), PLAY):
        bench.run(f"PRAGMA journal_mode={mode}; {sql}")
        bench.run(then)
        bench.check()
        assert 0 < bench.watched.added_bytes <= 8 * 4096
    count = len(bench.watched.indexes)
    bench.watched.snapshot()
    assert len(bench.watched.indexes) == count


@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_a_closed_database_is_restored_byte_for_byte(bench: Bench, mode: str) -> None:
    bench.start(mode)
    bench.check()
    bench.run(f"DELETE FROM games WHERE id > 200; VACUUM; {PLAY}")
    bench.run("close")
    for trailer in (b"", b"appended by another program"):
        with bench.path.open("ab") as file:
            file.write(trailer)
        assert not bench.watched.snapshot().pending
        bench.watched.restore(bench.back)
        assert (bench.back / "live.db").read_bytes() == bench.path.read_bytes()


@pytest.mark.parametrize("mode", MODES)
def test_half_a_transaction_is_never_stored(bench: Bench, mode: str) -> None:
    bench.run(f"PRAGMA journal_mode=PERSIST; {CREATE}; {fill(300)}")  # which leaves a journal that is not the writer's
    bench.run("close")
    bench.run(f"PRAGMA journal_mode={mode}")
    before = bench.run("dump")
    bench.check()
    bench.run(SPILL)
    pending = bench.watched.snapshot().pending
    assert bool(pending) == (mode in ("MEMORY", "OFF"))
    assert bench.restored() == before
    bench.run("COMMIT")
    bench.check()


@pytest.mark.parametrize("mode", MODES)
def test_a_database_in_exclusive_mode_is_copied_if_it_has_a_log(bench: Bench, mode: str) -> None:
    bench.start(mode, locking="EXCLUSIVE")
    if mode in ("MEMORY", "OFF"):
        assert "has no journal" in bench.watched.snapshot().pending["live.db"]
        bench.run("close")
    bench.check()
    bench.run(TOUCH.format(1))
    bench.check()
    assert bench.watched.added_bytes <= 8 * 4096


@pytest.mark.parametrize("mode", MODES)
def test_a_writer_that_never_pauses_is_not_blocked_and_the_delay_is_reported(bench: Bench, monkeypatch, mode) -> None:
    monkeypatch.setattr("node.sqlite.pages.AT_ONCE_BYTES_MAX", 0)  # a small database needs no such pause
    bench.start(mode)
    bench.run("PRAGMA wal_checkpoint(TRUNCATE)")
    write = FileSink.block

    def commit_first(*arguments) -> None:
        with activity._lock:  # so that no journal is caught
            bench.run(PLAY)  # raises SQLITE_BUSY if the reader has a lock
        write(*arguments)

    monkeypatch.setattr(FileSink, "block", commit_first)
    why = bench.watched.snapshot().pending.get("live.db")
    assert mode == "WAL" if why is None else (why.code, "no new copy for" in why) == (Code.FILE_CHANGING, True)
    monkeypatch.setattr(FileSink, "block", write)
    bench.check()


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_only_pages_near_a_change_are_hashed_again(bench: Bench, monkeypatch, mode: str) -> None:
    bench.start(mode, rows=8_000)
    bench.check()
    hasher = Mock(wraps=deltas.blake3)
    monkeypatch.setattr(deltas, "blake3", hasher)
    bench.run(TOUCH.format(4_000))
    bench.run("close")
    bench.check()
    assert 0 < hasher.call_count <= 1 + 3 * 256  # the first, the changed and the last MiB
    monkeypatch.undo()
    for sql in ("DELETE FROM games WHERE id > 2500; VACUUM", fill(2_000)):
        bench.run(sql)
        bench.check()


@pytest.mark.parametrize("pending", ["live.db", ""])
def test_a_committed_copy_shortens_the_lag_of_a_database_that_changed_again(bench: Bench, pending: str) -> None:
    bench.start("WAL")
    bench.check()
    lags = bench.watched.snapshotter.capture.lags
    began = int(time.monotonic()) + 100
    lags.note_update(began, [pending], bench.watched.listing, Mock(), bool)
    seconds = lags.databases["live.db"].lag.seconds(began + 1, bool)
    assert seconds == 1 if pending else seconds > 100


def test_large_databases_share_a_third_of_a_core_below_the_rate_limit(monkeypatch) -> None:
    monkeypatch.setattr(pacing, "time", Mock(monotonic=lambda: 0.0))
    paced = pacing.Pacing()
    for path, cpu_seconds, due_at in (("a", 9, 1.25), ("b", 9, 1.25), ("a", 0.25, 1.25), ("b", 1, 3.75)):
        paced.note_followed(path, 1 << 30, 0.0, cpu_seconds, Settings(0, 5, 0))
        assert paced.next_copy_at[path] == due_at
    schedule = Schedule()
    for now in range(100):
        schedule.note_commit(now, is_paced=True)
        assert not schedule.is_rate_limited(now)


def test_a_commit_that_only_shared_memory_completes_is_found(bench: Bench) -> None:
    """The writer syncs its frames before the wal-index shows them, which can take longer than a snapshot."""
    bench.start("WAL")
    with open(f"{bench.path}-shm", "r+b", buffering=0) as index:
        before = os.pread(index.fileno(), 96, 0)
        bench.run(PLAY)
        after = os.pread(index.fileno(), 96, 0)
        os.pwrite(index.fileno(), before, 0)
        assert locks.try_lock(index.fileno(), locks.WAL_WRITE)
        bench.watched.snapshot()
        os.pwrite(index.fileno(), after, 0)
    bench.check()


def test_the_content_of_lost_parts_is_stored_again(bench: Bench) -> None:
    bench.start("WAL")
    bench.check()
    bench.run(PLAY)
    bench.check()
    bench.watched.snapshotter.lost.numbers |= set(bench.watched.listing.index.parts)
    bench.watched.parts.clear()
    bench.watched.snapshot()
    bench.check()


def test_no_file_of_the_directory_stays_open_and_an_idle_copy_is_freed(bench: Bench) -> None:
    def opened() -> list[str]:
        links = (os.path.realpath(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd"))
        return [link for link in links if link.startswith(str(bench.back.parent))]

    bench.start("WAL")
    before = opened()
    bench.check()
    (copy,) = set(opened()) - set(before)
    assert copy.endswith("(deleted)")
    bench.watched.snapshotter.capture.pacing.next_copy_at.clear()
    bench.watched.snapshot()
    assert opened() == before


@pytest.mark.costly
@pytest.mark.parametrize("mode", MODES)
def test_a_database_of_another_host_is_copied_as_bytes(bench: Bench, monkeypatch, mode: str) -> None:
    monkeypatch.setattr(databases, "may_be_remote", lambda path: True)
    monkeypatch.setattr(databases, "opened_here", lambda path: False)
    monkeypatch.setattr(database_copy, "DatabaseSource", None)
    bench.start(mode)
    time.sleep(0.03)
    bench.check()
    before = bench.run("dump")
    bench.run(SPILL)
    time.sleep(0.03)
    bench.watched.snapshot()
    assert bench.restored() == before


@pytest.mark.costly
@needs_root
@pytest.mark.parametrize("how", ["owner", "symlink"])
def test_the_wal_of_another_user_is_not_read(tmp_path: Path, writer: Program, how: str) -> None:
    bench = Bench(tmp_path, writer, NOBODY)
    bench.start("WAL")
    writer.crash()
    for path in (bench.watched.top, bench.path, Path(f"{bench.path}-shm")):
        os.chown(path, NOBODY, NOBODY)
    if how == "symlink":
        os.symlink(shutil.move(f"{bench.path}-wal", tmp_path), f"{bench.path}-wal")
    assert "live.db" in bench.watched.snapshot().pending
    assert not bench.watched.paths()
