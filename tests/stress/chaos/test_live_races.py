"""Pauses the lock-free reader at random system calls and kills the writer, and checks every snapshot.

The pauses widen races that otherwise need an overloaded machine.
"""

import os
import random
import shutil
import sqlite3
import subprocess
import sys
import time
from contextlib import ExitStack, closing

import pytest

from node.sqlite.pages import Outcome
from node.sqlite.source import DatabaseSource
from tests.support.components.database_races import LENGTHS, disturbances, disturbed
from tests.support.components.live_files import Replicator
from tests.support.components.snapshots import Watched
from tests.support.programs.random_writer import MODES, WrittenDatabase

pytestmark = [pytest.mark.system, pytest.mark.release("kills")]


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


@pytest.mark.main
@pytest.mark.slow(cases=["truncate-*", "persist-*", "memory-*", "off-*", "exclusive*"])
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


WORKER = """
import os, random, sqlite3, sys, time
random.seed(sys.argv[2])
while True:
    row = random.randint(1, 1000)
    for step in (1, -1):  # the second commit gives a page its old bytes back
        database = sqlite3.connect(sys.argv[1], isolation_level=None, timeout=600)
        database.executescript(f'''
            PRAGMA synchronous={random.choice(("OFF", "FULL", "FULL"))}; PRAGMA wal_autocheckpoint=20; BEGIN IMMEDIATE;
            UPDATE cells SET value = value + {step} WHERE rowid = {row};
            INSERT INTO moves VALUES (x'{random.randbytes(40).hex()}', {row}, {step}); COMMIT''')
        # On a slow machine, the file would grow until the paused reader could never finish a snapshot.
        if os.stat(sys.argv[1]).st_size > 2 << 20:
            is_undone = f"(SELECT sum(step) FROM moves WHERE cell = {row}) = 0"
            database.execute(f"DELETE FROM moves WHERE cell = {row} AND {is_undone}")
        if random.random() < 0.05:
            database.executescript("PRAGMA busy_timeout=0; PRAGMA wal_checkpoint(TRUNCATE)" * (sys.argv[3] == "WAL"))
        database.close()
        time.sleep(random.random() * float(sys.argv[4]))
"""


@LENGTHS
@pytest.mark.parametrize("workers", [1, 4])
@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
def test_every_snapshot_beside_reconnecting_workers_is_one_commit(tmp_path, monkeypatch, mode, workers, snapshots):
    path = tmp_path / "live.db"
    with closing(sqlite3.connect(path)) as database:
        database.executescript(
            "CREATE TABLE moves(key UNIQUE, cell, step); CREATE TABLE cells AS WITH RECURSIVE n(k) AS (SELECT 1 UNION "
            f"SELECT k + 1 FROM n LIMIT 1000) SELECT 50 AS value, zeroblob(900) FROM n; PRAGMA journal_mode={mode}"
        )
    with ExitStack() as stack:
        processes = []
        for seed in range(workers):
            command = [sys.executable, "-I", "-S", "-c", WORKER, path, str(seed), mode, str(0.02 * workers)]
            processes.append(stack.enter_context(subprocess.Popen(command)))
            stack.callback(processes[-1].kill)
        for name in ("open", "pread", "fstat", "lstat"):
            monkeypatch.setattr(os, name, disturbed(getattr(os, name), None, 0))
        copy = stack.enter_context(closing(Replicator(DatabaseSource(str(path)), tmp_path)))
        while copy.snapshots < 3 * snapshots:
            time.sleep(random.random() * 0.03)
            assert all(process.poll() is None for process in processes)
            if copy.snapshot() is not Outcome.DONE:
                continue
            (tmp_path / "restored.db").write_bytes(copy.content())
            with closing(sqlite3.connect(tmp_path / "restored.db")) as restored:
                assert restored.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
                moved = restored.execute("SELECT cell, sum(step) FROM moves GROUP BY cell HAVING sum(step)").fetchall()
                assert restored.execute("SELECT rowid, value - 50 FROM cells WHERE value != 50").fetchall() == moved
