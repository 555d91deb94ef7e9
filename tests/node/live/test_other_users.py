"""Tests live databases and their plain files beside leftover logs, unusual writers and the agent's own connections."""

from __future__ import annotations

import asyncio
import os
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from node.ingest.pages import Outcome
from node.ingest.sqlite.snapshot import TICK_NS, SnapshotStoppedError, try_exclusive_use
from node.live import marks, plain_file, replica_files
from node.live.follower import Follower
from node.live.queries import open_snapshot
from node.live.replica_files import NoUpdate, ReplicaFiles
from protocol.composites import Position, index_name
from protocol.values import Record
from storage.blobstore.safe_paths import place_of, signature_of
from tests.node.live.test_database_source import PLAY, TOUCH, Bench, bench, writer
from tests.support.live_files import dump_of, program

__all__ = ["bench", "writer"]
STREAM = "game/live.db"


def test_a_deleted_wal_that_keeps_a_link_is_not_followed(bench: Bench) -> None:
    """NFS renames a deleted file that is open, and `cp -al` links it."""
    bench.start("WAL")
    os.link(f"{bench.path}-wal", bench.folder / ".nfs0001")
    for sql in ("close", TOUCH.format(1), "close"):
        bench.run(sql)
    bench.check()


def test_a_crash_is_noticed_after_a_deleted_journal_has_kept_a_link(bench: Bench) -> None:
    bench.start("DELETE")
    bench.run(f"BEGIN; {PLAY}")
    bench.copy.source.poll()
    os.link(f"{bench.path}-journal", bench.folder / ".nfs0001")
    bench.run("ROLLBACK")
    (bench.folder / ".nfs0001").write_bytes(bytes(512))  # as SQLite leaves it unless `synchronous` is OFF
    bench.run("PRAGMA cache_size=5; BEGIN; UPDATE games SET moves = randomblob(2000)")
    bench.writer.crash()
    assert bench.copy.snapshot(0.02) is Outcome.LOCKED


def test_a_new_wal_index_with_the_old_inode_and_count_proves_nothing(bench: Bench) -> None:
    bench.start("WAL")
    for row in (1, 30):
        bench.copy.source.close()  # as after half a minute without a change
        os.link(f"{bench.path}-wal", bench.folder / "inode")
        bench.run("close")
        os.truncate(bench.folder / "inode", 0)
        os.rename(bench.folder / "inode", f"{bench.path}-wal")  # ext4 reuses the inode by itself
        bench.run(f"{TOUCH.format(row)}; PRAGMA wal_checkpoint(TRUNCATE)")
        bench.check()


def test_an_empty_wal_does_not_hide_half_a_transaction(bench: Bench) -> None:
    Path(f"{bench.path}-wal").touch()
    bench.start("DELETE")
    bench.run("PRAGMA cache_size=5; BEGIN; UPDATE games SET moves = randomblob(2000)")
    assert bench.copy.snapshot(0.2) is Outcome.LOCKED
    bench.run("COMMIT")
    bench.check()


@pytest.mark.parametrize(("mode", "in_scan"), [("TRUNCATE", False), ("TRUNCATE", True), ("DELETE", True)])
def test_commits_in_exclusive_mode_that_leave_the_change_counter_are_found(
    bench: Bench, mode: str, in_scan: bool
) -> None:
    bench.start(mode, rows=300)
    source = bench.copy.source

    def series() -> None:
        bench.run(f"PRAGMA locking_mode=EXCLUSIVE; BEGIN; {PLAY}; PRAGMA user_version=1")
        journal = Path(f"{bench.path}-journal")
        first = journal.read_bytes()
        bench.run("COMMIT")
        ended = journal.read_bytes()
        journal.write_bytes(first)  # the moment before the end of the commit
        source.poll()
        journal.write_bytes(ended)
        bench.run(f"BEGIN; {TOUCH.format(100)}")
        source.poll() if in_scan and mode == "TRUNCATE" else None
        bench.run("COMMIT")
        bench.run("close")
        time.sleep(2 * TICK_NS / 1e9)  # a more recent write causes a scan in any case
        source.poll()

    if in_scan:
        time.sleep(2 * TICK_NS / 1e9)
        bench.check()
        bench.check(scans=False)
    series()
    bench.check()


def test_the_source_leaves_the_locks_of_a_copy_through_sqlite_alone(bench: Bench) -> None:
    bench.start("WAL")
    closer = threading.Thread(target=bench.copy.source.close)
    with try_exclusive_use(bench.path.stat()), closing(sqlite3.connect(bench.path, isolation_level=None)) as copying:
        copying.executescript("BEGIN; SELECT count(*) FROM games")
        bench.copy.source.poll()
        closer.start()
        closer.join(0.05)
        assert bench.run(f"{PLAY}; PRAGMA wal_checkpoint(TRUNCATE)")[0][0] == 1, "our read transaction is in the way"
    closer.join()


def test_an_attempt_that_began_before_a_log_was_closed_answers_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    async def step(self: Follower, began: float, asked: bool) -> None:
        self.log.closed = True

    async def attempts() -> list[bool]:
        loop, answered = asyncio.get_running_loop(), []
        follower = Follower(cast(Any, SimpleNamespace(context=SimpleNamespace(loop=loop))), "log/a", "a", None, 0)
        for _ in range(2):
            await follower._attempt(loop.time())
            answered.append(not follower.requests.is_pending)
        return answered

    monkeypatch.setattr(Follower, "_poll", step)
    assert asyncio.run(attempts()) == [False, True]


class Holder:
    """The plain file of the bench's database."""

    def __init__(self, bench: Bench) -> None:
        root, self.bench, self.stopping = bench.folder / "root", bench, False
        (root / ".spore").mkdir(parents=True)
        self.path, self.blobstore = root / "live.db", cast(Any, bench.copy.store)
        self.blobstore.store = SimpleNamespace(root=root, own=root / ".spore")
        self.blobstore.space = SimpleNamespace(can_spare=lambda size: True)
        self.restart()

    def restart(self) -> None:
        self.files = ReplicaFiles(self.blobstore, lambda: self.stopping)
        self.files.load()

    def records(self) -> list[Record]:
        self.bench.check()
        number, meta = self.bench.copy.snapshots + 1, ((marks.CONTENT, "sqlite"),)
        name = index_name(STREAM, Position("0" * 16, number))
        return [Record(name, number, "a", digest, digest, 1, 0o644, meta=meta) for digest in self.bench.copy.digests]

    def update(self) -> Path | NoUpdate:
        self.bench.run(PLAY)
        return self.files.update(self.records(), ["live.db"])

    def commit_as_user(self) -> str:
        with program(self.path) as user:
            user.run(TOUCH.format(1))
            return str(user.run("dump"))


@pytest.fixture
def holder(bench: Bench) -> Holder:
    bench.start("WAL")
    made = Holder(bench)
    assert made.update() == made.path
    return made


@pytest.mark.parametrize("finished", [False, True])
@pytest.mark.parametrize("taken_over", [False, True])
def test_a_commit_after_an_interrupted_update_makes_the_file_the_users(
    holder: Holder, monkeypatch: pytest.MonkeyPatch, finished: bool, taken_over: bool
) -> None:
    def crash(*_: object) -> None:
        raise SnapshotStoppedError("killed")

    with monkeypatch.context() as patched, pytest.raises(SnapshotStoppedError):  # noqa: PT012
        patched.setattr(
            *((ReplicaFiles, "_note_of_finished") if finished else (plain_file, "_with_new_counters")), crash
        )
        holder.update()
    theirs = holder.commit_as_user() if taken_over else None
    holder.restart()
    assert holder.files.owns("live.db", holder.path.stat()) != taken_over
    holder.update()
    assert dump_of(holder.path) == (theirs or holder.bench.run("dump"))


def test_a_commit_just_before_an_update_is_not_overwritten(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> None:
    assembled, theirs = replica_files.assembled, []

    def after_commit(*arguments: Any, **options: Any) -> Any:
        theirs.append(holder.commit_as_user())
        return assembled(*arguments, **options)

    monkeypatch.setattr(replica_files, "assembled", after_commit)
    assert holder.update() is NoUpdate.CHANGED_BY_USER
    assert holder.update() is NoUpdate.NO_FREE_PATH
    assert [dump_of(holder.path)] == theirs


def test_a_search_keeps_its_lock_while_updates_are_tried(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain_file, "READERS_SECONDS", 0.01)
    with open_snapshot(holder.blobstore, holder.records(), lambda: holder.path, lambda: False) as search:
        rows = search.execute("SELECT id FROM games")
        assert rows.fetchone() is not None
        assert holder.update() is NoUpdate.IN_USE
        assert holder.update() is NoUpdate.IN_USE
        rows.close()
    assert holder.update() == holder.path


@pytest.mark.parametrize("reason", list(NoUpdate))
def test_a_search_reads_a_copy_if_the_replica_was_not_updated(holder: Holder, reason: NoUpdate) -> None:
    with open_snapshot(holder.blobstore, holder.records(), lambda: reason, lambda: False) as search:
        _, _, opened_file = search.execute("PRAGMA database_list").fetchone()
        assert Path(opened_file) != holder.path
        assert search.execute("SELECT id FROM games").fetchone() is not None


def test_an_update_that_waits_during_a_removal_still_excludes_later_ones(holder: Holder) -> None:
    awaited = holder.files._lock_of(STREAM)
    holder.files.remove(STREAM, to_trash=False)
    with awaited:
        assert holder.files._lock_of(STREAM).locked()


def test_a_takeover_is_synced_and_is_not_copied_twice(holder: Holder, monkeypatch: pytest.MonkeyPatch) -> None:
    path = holder.path.with_name("whole.db")
    path.write_bytes(holder.path.read_bytes())
    version = Record("game/whole.db", 1, "a", b"d" * 32, b"d" * 32, path.stat().st_size)
    place = place_of(path.name, version.digest, signature_of(path.stat()))
    holder.blobstore.revalidator = Mock()
    synced: list[Path] = []
    monkeypatch.setattr(replica_files, "fsync_folder", synced.append)
    assert holder.files.take_over(version, place)
    assert path.parent in synced
    monkeypatch.setattr("shutil.copyfile", Mock(side_effect=AssertionError))
    assert not holder.files.take_over(version, place)
