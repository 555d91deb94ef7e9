"""Pauses the lock-free reader at random system calls and kills the writer, and checks every snapshot.

The pauses widen races that otherwise need an overloaded machine. `LIVE_SNAPSHOTS` changes the length.
"""

import os
import random
import time
from contextlib import closing

import pytest

from node.ingest.pages import Outcome
from node.ingest.sqlite.source import DatabaseSource
from tests.support.live_files import Replicator
from tests.support.random_writer import MODES, WrittenDatabase

SNAPSHOTS = int(os.environ.get("LIVE_SNAPSHOTS", "2000"))


def disturbed(function, database):
    def call(*arguments, **options):
        chance = random.random()
        if chance < 0.0002:
            database.kill_writer()
            database.restart_writer()
        elif chance < 0.02:
            time.sleep(random.choice((0.001, 0.005, 0.03)) * random.random())
        return function(*arguments, **options)

    return call


@pytest.mark.soak
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize("style", MODES)
def test_every_snapshot_of_a_paused_reader_is_a_recent_commit(tmp_path, monkeypatch, style):
    path, restored = tmp_path / "live.db", tmp_path / "restored.db"
    database = WrittenDatabase(path, tmp_path, style, MODES[style], ballast_mib=0, pause=0.03)
    try:
        with closing(Replicator(DatabaseSource(str(path)), tmp_path)) as copy:
            while copy.snapshots < SNAPSHOTS:
                time.sleep(random.random() * 0.03)
                committed = database.last_commit()
                with monkeypatch.context() as patch:
                    for name in ("open", "pread", "fstat", "lstat"):
                        patch.setattr(os, name, disturbed(getattr(os, name), database))
                    outcome = copy.snapshot()
                if outcome is Outcome.DONE:
                    restored.write_bytes(copy.content())
                    assert database.commit_in(restored) >= committed
                    copy.store.blobs = {digest: copy.store.blobs[digest] for digest in copy.digests}
    finally:
        database.kill_writer()
