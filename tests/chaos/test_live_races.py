"""Pauses the lock-free reader at random system calls and kills the writer, and checks every snapshot.

The pauses widen races that otherwise need an overloaded machine. `LIVE_SNAPSHOTS` changes the length of the soak tests.
"""

import os
import random
import shutil
import time
from contextlib import closing, contextmanager

import pytest

from node.ingest.pages import Outcome
from node.ingest.sqlite.source import DatabaseSource
from tests.support.live_files import Replicator
from tests.support.random_writer import MODES, WrittenDatabase
from tests.support.snapshots import Watched

SNAPSHOTS = int(os.environ.get("LIVE_SNAPSHOTS", "2000"))
LENGTHS = pytest.mark.parametrize(
    "snapshots",
    [5, pytest.param(SNAPSHOTS, marks=[pytest.mark.soak, pytest.mark.timeout(7_200)])],
    ids=["short", "long"],
)


def disturbed(function, database, kill_chance):
    def call(*arguments, **options):
        chance = random.random()
        if chance < kill_chance:
            database.kill_writer()
            database.restart_writer()
        elif chance < 0.02:
            time.sleep(random.choice((0.001, 0.005, 0.03)) * random.random())
        return function(*arguments, **options)

    return call


@contextmanager
def disturbances(database, snapshots):
    with pytest.MonkeyPatch.context() as patch:
        for name in ("open", "pread", "fstat", "lstat"):
            patch.setattr(os, name, disturbed(getattr(os, name), database, max(0.0002, 0.01 / snapshots)))
        yield


@LENGTHS
@pytest.mark.parametrize("style", MODES)
def test_every_snapshot_of_a_paused_reader_is_a_recent_commit(tmp_path, style, snapshots):
    path, restored = tmp_path / "live.db", tmp_path / "restored.db"
    database = WrittenDatabase(path, tmp_path, style, MODES[style], ballast_mib=0, pause=0.03)
    try:
        with closing(Replicator(DatabaseSource(str(path)), tmp_path)) as copy:
            while copy.snapshots < snapshots:
                time.sleep(random.random() * 0.03)
                assert database.writer.poll() is None
                committed = database.last_commit()
                with disturbances(database, snapshots):
                    outcome = copy.snapshot()
                if outcome is Outcome.DONE:
                    restored.write_bytes(copy.content())
                    assert database.commit_in(restored) >= committed
                    copy.store.blobs = {digest: copy.store.blobs[digest] for digest in copy.digests}
    finally:
        database.kill_writer()


@LENGTHS
@pytest.mark.parametrize("style", MODES)
def test_every_snapshot_of_a_watched_database_is_a_recent_commit(tmp_path, style, snapshots):
    watched = Watched(tmp_path)
    database = WrittenDatabase(watched.top / "live.db", tmp_path, style, MODES[style], ballast_mib=1, pause=0.03)
    try:
        while len(watched.indexes) < snapshots:
            time.sleep(random.random() * 0.03)
            assert database.writer.poll() is None
            committed = database.last_commit()
            with disturbances(database, snapshots):
                update = watched.snapshot()
            if not update.pending:
                watched.restore(tmp_path / "back")
                assert database.commit_in(tmp_path / "back/live.db") >= committed
                shutil.rmtree(tmp_path / "back")
                watched.parts = {
                    part.digest: watched.parts[part.digest] for part in watched.listing.index.parts.values()
                }
    finally:
        database.kill_writer()
