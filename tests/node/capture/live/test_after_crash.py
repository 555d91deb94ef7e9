"""Tests that a database's last snapshot survives if a crash of its machine may have undone confirmed rows."""

import asyncio
import sqlite3
from contextlib import closing
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.capture.live import resets
from node.capture.live.follower import Follower, Shared
from node.sqlite.reset_detection import ResetDetector
from protocol.composites import Position, index_name
from protocol.retention.live_retention import HOUR_MS, LivePolicy
from protocol.values import Record
from tests.support.components.live_files import MemoryStore, tracker_of
from tests.support.core.cores import NOW

pytestmark = pytest.mark.costly

CREATE = "CREATE TABLE games(id INTEGER PRIMARY KEY, moves)"
DAY_MS = 24 * HOUR_MS


def play(rows):
    numbers = f"WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < {rows})"
    return f"{numbers} INSERT INTO games SELECT k + (SELECT coalesce(max(id), 0) FROM games), randomblob(100) FROM n"


class Writer:
    """A database, its follower and its pruned snapshots. `copied` has those that have got a name `NAME~<time>`."""

    def __init__(self, folder, monkeypatch):
        self.path = folder / "live.db"
        self.store = MemoryStore(folder)
        self.now_ms = NOW
        self.snapshots = []
        self.digests = []
        self.copied = []
        self.follower = None
        self.context = MagicMock(now_ms=lambda: self.now_ms)
        self.context.core.streams.snapshots = lambda name: self.snapshots
        self.context.core.streams.whole = lambda index: [MagicMock(digest=digest) for digest in self.digests]
        self.context.core.ctx.versions = lambda name: []
        self.context.loop.time = lambda: 0.0
        self.context.loop.run_in_executor = AsyncMock(side_effect=lambda threads, work, *rest: work(*rest))
        self.context.ingestor.databases.reset_detector = lambda path: ResetDetector(lambda digest: folder / "none")
        monkeypatch.setattr(resets, "has_crashed_since", lambda manifest, time_ns: True)
        monkeypatch.setattr(resets.ResetGuard, "_preserve", self._preserve)

    async def _preserve(self, snapshot, event=""):
        self.copied.append(snapshot)
        return True

    async def _commit(self, snapshot, meta):
        self.digests = [*snapshot.needs, snapshot.index.digest]
        name = index_name("game/live.db", Position("0" * 16, 1))
        return Record(name, self.now_ms << 16, "a", snapshot.index.digest, b"", snapshot.index.size, meta=meta)

    def _resume_tracker(self, digests):
        tracker = tracker_of(self.path.name, self.store)
        tracker.capture.resume(digests)
        return tracker

    def start_agent(self):
        self.close()
        shared = Shared(self.context, MagicMock(), None, None)
        self.follower = Follower(shared, "game/live.db", self.path.name, asyncio.Lock())
        self.follower._commit = self._commit
        self.follower._resume_tracker = self._resume_tracker
        self.begin_epoch()

    def begin_epoch(self):
        self.close()
        asyncio.run(self.follower._begin_epoch())

    def close(self):
        if self.follower is not None and self.follower._tracker is not None:
            self.follower._tracker.close()

    def execute(self, sql):
        with closing(sqlite3.connect(self.path)) as database:
            database.executescript(f"PRAGMA synchronous=OFF; {sql}")

    def snapshot(self, sql="", pause_ms=1_000):
        self.execute(sql)
        self.now_ms += pause_ms
        self.follower._tracker.may_have_changes()
        asyncio.run(self.follower._snapshot(self.follower._tracker, 0.0, True))
        snapshots = list(dict.fromkeys([self.follower.head, *self.snapshots]))
        kept = LivePolicy().kept(snapshots, {}, self.now_ms)
        self.snapshots = [index for index in snapshots if index in kept]
        return self.follower.head

    def confirm_and_lose(self, sql):
        """Take a snapshot of a commit, and undo that commit as a power cut does."""
        older = self.path.read_bytes()
        confirmed = self.snapshot(sql)
        self.path.write_bytes(older)
        return confirmed


@pytest.fixture
def writer(tmp_path, monkeypatch):
    with closing(Writer(tmp_path, monkeypatch)) as made:
        made.execute("PRAGMA user_version=1")
        made.start_agent()
        yield made


def test_the_last_snapshot_before_a_crash_stays_in_the_history_for_seven_days(writer):
    writer.snapshot(f"{CREATE} WITHOUT ROWID; {play(2000)}")
    confirmed = writer.confirm_and_lose(play(2))
    writer.execute(play(3))
    writer.start_agent()
    writer.snapshot()
    for _ in range(3):
        writer.snapshot(play(1), 2 * DAY_MS)
    assert confirmed in writer.snapshots
    (report,) = writer.context.report.call_args_list
    assert f"--version {confirmed.digest.hex()[:12]}" in str(report)
    writer.snapshot(play(1), 2 * DAY_MS)
    assert confirmed not in writer.snapshots


def test_a_database_that_was_found_intact_is_not_compared_again_after_an_idle_time(writer):
    writer.snapshot(f"{CREATE}; {play(2000)}")
    writer.start_agent()
    writer.snapshot()
    asyncio.run(writer.follower._resets.repeat_failed_check(writer.follower._tracker, None, writer.follower.head))
    writer.begin_epoch()
    writer.snapshot("DELETE FROM games WHERE id = 2000")
    assert not writer.copied
