"""Runs random transactions on a SQLite database, and notes each state's fingerprint before it commits."""

from __future__ import annotations

import os
import shutil
import signal
import sqlite3
import subprocess
import sys
import tempfile
import zlib
from contextlib import closing
from pathlib import Path

from tests.support.clusters.agents import GENEROUS_SECONDS

MODES = {
    **{mode.lower(): mode for mode in ("WAL", "DELETE", "TRUNCATE", "PERSIST", "MEMORY", "OFF")},
    **{"reopened": "WAL", "switching": "WAL", "exclusive": "DELETE", "exclusive_wal": "WAL"},
}
UNRECOVERABLE = ("MEMORY", "OFF")  # a kill in a transaction damages the database itself, so it comes between two
WRITER = """
import os, random, signal, sqlite3, sys, time, zlib
path, oracle, mode, style, pause = sys.argv[1:]
notes = os.open(oracle, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

def connect():
    database = sqlite3.connect(path, isolation_level=None, timeout=0)
    database.executescript("PRAGMA cache_size=20; PRAGMA wal_autocheckpoint=100")
    return database

def rows(count):
    for _ in range(count):
        moves = random.randbytes(random.choice((50, 2000, 9000)))
        yield random.randbytes(8), zlib.crc32(moves), moves

def transaction(action):
    database.execute("BEGIN IMMEDIATE")
    database.executemany("INSERT INTO games(tag, crc, moves) VALUES (?, ?, ?)", rows(300 if "huge" in action else 2))
    if action == "delete" and style != "growing":
        database.execute("DELETE FROM games WHERE id % 7 = 0 OR id < (SELECT max(id) - 400 FROM games)")
    if action == "update":
        oldest = "(SELECT min(id) FROM games)"
        database.executemany(f"UPDATE games SET tag = ?, crc = ?, moves = ? WHERE id = {oldest}", rows(1))
    if action == "schema":
        database.execute(random.choice(("CREATE INDEX IF NOT EXISTS more ON games(crc)", "DROP INDEX IF EXISTS more")))
    if "rollback" in action:
        return database.execute("ROLLBACK")
    database.execute("UPDATE state SET number = number + 1")
    state = "SELECT (SELECT number FROM state), (SELECT count(*) FROM sqlite_master), sum(id * crc % 1000003)"
    os.write(notes, b"%d %d %d\\n" % database.execute(f"{state} FROM games").fetchone())
    database.execute("COMMIT")
    os.write(notes, b"committed %d\\n" % database.execute("SELECT number FROM state").fetchone())

database = connect()
if style == "exclusive_wal":
    database.execute("PRAGMA locking_mode=EXCLUSIVE")
database.execute(f"PRAGMA journal_mode={mode}")
ACTIONS = {"play": 70, "update": 8, "delete": 4, "schema": 3, "rollback": 3, "huge": 1, "huge rollback": 1,
           "checkpoint": 8, "vacuum": style != "growing", "switch": 2 * (style == "switching"),
           "lock": 15 * (style == "exclusive")}
if mode == "OFF":  # where ROLLBACK is undefined
    ACTIONS.update({"rollback": 0, "huge rollback": 0})
while True:
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    (action,) = random.choices(list(ACTIONS), list(ACTIONS.values()))
    if action == "checkpoint":
        how = random.choice(("PASSIVE", "FULL", "RESTART", "TRUNCATE"))
        is_blocked = database.execute(f"PRAGMA wal_checkpoint({how})").fetchone()[0]
        assert not is_blocked or style == "kept", "the checkpoint was blocked"  # the scan lock runs one when it ends
    elif action == "vacuum":
        database.execute("VACUUM")
    elif action == "switch":
        database.execute(f"PRAGMA journal_mode={random.choice(('WAL', 'DELETE', 'TRUNCATE', 'PERSIST'))}")
    elif action == "lock":
        database.execute("PRAGMA locking_mode=EXCLUSIVE")
        for _ in range(random.randint(1, 4)):
            transaction(random.choice(("play", "update", "delete", "rollback")))
        database.executescript("PRAGMA locking_mode=NORMAL; SELECT * FROM state")
    else:
        transaction(action)
    if style in ("reopened", "kept"):
        database.close()
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
    time.sleep(random.random() * float(pause))
    if style in ("reopened", "kept"):
        database = connect()
"""


class WrittenDatabase:
    """A database, its writer, and the writer's notes in `folder`. The writer sleeps up to `pause` seconds per step."""

    def __init__(self, path: Path, folder: Path, style: str, mode: str, ballast_mib: int, pause: float) -> None:
        self.oracle = folder / f"{style}.states"
        self._signal = signal.SIGTERM if mode in UNRECOVERABLE else signal.SIGKILL
        path.parent.mkdir(exist_ok=True)
        with closing(sqlite3.connect(folder / "new.db")) as database:
            database.executescript(
                "PRAGMA journal_mode=OFF; CREATE TABLE games(id INTEGER PRIMARY KEY, tag UNIQUE, crc, moves);"
                "CREATE TABLE state AS SELECT 0 AS number; CREATE TABLE ballast(bytes);"
            )
            while os.path.getsize(folder / "new.db") < ballast_mib << 20:
                database.execute("INSERT INTO ballast VALUES (randomblob(1 << 20))")
                database.commit()
        (folder / "new.db").rename(path)
        self.oracle.write_text("0 4 0\ncommitted 0\n")
        self.command = [sys.executable, "-I", "-S", "-c", WRITER, str(path), str(self.oracle), mode, style, str(pause)]
        self.writer = subprocess.Popen(self.command)

    def kill_writer(self) -> None:
        self.writer.send_signal(self._signal)
        assert self.writer.wait() == -self._signal, "the writer never waits for a lock, so SQLITE_BUSY ends it"

    def restart_writer(self) -> None:
        self.writer = subprocess.Popen(self.command)

    def last_commit(self) -> int:
        return int(self.oracle.read_text().rpartition("committed ")[2].split()[0])

    def commit_in(self, path: Path) -> int:
        """Check that a file is the database at some commit, and return its number. A file that fails is kept."""
        try:
            return self._commit_in(path)
        except (AssertionError, sqlite3.Error) as failure:
            kept = shutil.copy(path, tempfile.mkdtemp(prefix="spore-bad-database-"))
            failure.add_note(f"{path}, from the writer {self.oracle.stem!r}, is kept as {kept}")
            raise

    def _commit_in(self, path: Path) -> int:
        with closing(sqlite3.connect(f"file://{path}?mode=rw", uri=True, timeout=GENEROUS_SECONDS)) as copy:
            copy.execute("BEGIN")
            assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)], path
            games = copy.execute("SELECT id, moves FROM games")
            fingerprint = sum(number * zlib.crc32(moves) % 1_000_003 for number, moves in games)
            number, schema = copy.execute("SELECT number, (SELECT count(*) FROM sqlite_master) FROM state").fetchone()
        assert f"\n{number} {schema} {fingerprint}\n" in f"\n{self.oracle.read_text()}", path
        return int(number)
