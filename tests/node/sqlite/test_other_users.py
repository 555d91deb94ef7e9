"""Tests live databases beside leftover logs, unusual writers and the agent's own connections."""

import asyncio
import os
import sqlite3
import threading
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from node.capture.live.follower import Follower
from node.sqlite.pages import Outcome
from node.sqlite.snapshot import TICK_NS, try_exclusive_use
from tests.support.components.database_sources import PLAY, TOUCH, Bench, bench, writer

__all__ = ["bench", "writer"]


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


@pytest.mark.costly
def test_an_attempt_that_began_before_a_log_was_closed_answers_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    async def step(self: Follower, began: float, asked: bool) -> None:
        self.log.closed = True

    async def attempts() -> list[bool]:
        loop, answered = asyncio.get_running_loop(), []
        shared = SimpleNamespace(context=SimpleNamespace(loop=loop), quick=None, slow=None)
        follower = Follower(cast(Any, shared), "log/a", "a", None)
        for _ in range(2):
            await follower._attempt(loop.time())
            answered.append(not follower.requests.is_pending)
        return answered

    monkeypatch.setattr(Follower, "_poll", step)
    assert asyncio.run(attempts()) == [False, True]
