"""Kills writers, their agent and the holders at random, and checks every database that can be restored.

Each must pass `integrity_check` and equal its source at a commit that is no older than the last acknowledged one. The
oracle is a file in which each writer notes the fingerprint of every state before it commits. `LIVE_KILLS` and
`LIVE_SEED` change the soak tests.
"""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
import time
import zlib
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import pytest

from node.demo.local_fleet import LocalFleet
from node.ipc.errors import CommandError
from node.workflows.get.download import fetch
from tests.support.agents import GENEROUS_SECONDS, lines, running, started

KILLS, SEED = int(os.environ.get("LIVE_KILLS", "1000")), int(os.environ.get("LIVE_SEED", "1"))
MODES = {"wal": "WAL", "reopened": "WAL", "journal": "DELETE", "switching": "WAL"}
WRITER = """
import os, random, sqlite3, sys, time, zlib
path, oracle, mode, style = sys.argv[1:]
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
database.execute(f"PRAGMA journal_mode={mode}")
ACTIONS = {"play": 70, "update": 8, "delete": 4, "schema": 3, "rollback": 3, "huge": 1, "huge rollback": 1,
           "checkpoint": 8, "vacuum": style != "growing", "switch": 2 * (style == "switching")}
while True:
    (action,) = random.choices(list(ACTIONS), list(ACTIONS.values()))
    if action == "checkpoint":
        how = random.choice(("PASSIVE", "FULL", "RESTART", "TRUNCATE"))
        assert not database.execute(f"PRAGMA wal_checkpoint({how})").fetchone()[0], "the checkpoint was blocked"
    elif action == "vacuum":
        database.execute("VACUUM")
    elif action == "switch":
        database.execute(f"PRAGMA journal_mode={random.choice(('WAL', 'DELETE', 'TRUNCATE', 'PERSIST'))}")
    else:
        transaction(action)
    if style == "reopened":
        database.close()
    time.sleep(random.random() / 5)
    if style == "reopened":
        database = connect()
"""


class Database:
    """A database, its writer, and what the writer has noted."""

    def __init__(self, fleet: LocalFleet, style: str, mode: str, ballast_mib: int) -> None:
        self.fleet, self.relative, self.name = fleet, f"games/{style}.db", f"game/a/games/{style}.db"
        path, self.oracle = fleet.nodes["a"].root / self.relative, fleet.folder / f"{style}.states"
        path.parent.mkdir(exist_ok=True)
        with closing(sqlite3.connect(fleet.folder / "new.db")) as database:
            database.executescript(
                "PRAGMA journal_mode=OFF; CREATE TABLE games(id INTEGER PRIMARY KEY, tag UNIQUE, crc, moves);"
                "CREATE TABLE state AS SELECT 0 AS number; CREATE TABLE ballast(bytes);"
            )
            while os.path.getsize(fleet.folder / "new.db") < ballast_mib << 20:
                database.execute("INSERT INTO ballast VALUES (randomblob(1 << 20))")
                database.commit()
        (fleet.folder / "new.db").rename(path)
        self.oracle.write_text("0 4 0\ncommitted 0\n")
        self.command = [sys.executable, "-I", "-S", "-c", WRITER, str(path), str(self.oracle), mode, style]
        self.writer = subprocess.Popen(self.command)
        self.acknowledged = -1

    def kill_writer(self) -> None:
        self.writer.kill()
        assert self.writer.wait() == -9, "the writer never waits for a lock, so SQLITE_BUSY ends it"

    def restart_writer(self) -> None:
        self.writer = subprocess.Popen(self.command)

    def acknowledge(self) -> bool:
        committed = int(self.oracle.read_text().rpartition("committed ")[2].split()[0])
        try:
            self.fleet.ask("a", "wait", name=self.name, copies=2, timeout_seconds=GENEROUS_SECONDS)
        except CommandError as error:
            is_first_copy = error.code == "timeout" and self.acknowledged < 0  # a gigabyte on a busy machine
            if error.code not in ("file_in_use", "not_found") and not is_first_copy:  # the writer was in a transaction
                raise
            return False
        self.acknowledged = committed
        return True

    def commit_in(self, path: Path) -> int:
        """Check that a file is the database at some commit, and return its number."""
        with closing(sqlite3.connect(f"file://{path}?mode=rw", uri=True, timeout=GENEROUS_SECONDS)) as copy:
            copy.execute("BEGIN")
            assert copy.execute("PRAGMA integrity_check").fetchall() == [("ok",)], path
            games = copy.execute("SELECT id, moves FROM games")
            fingerprint = sum(number * zlib.crc32(moves) % 1_000_003 for number, moves in games)
            number, schema = copy.execute("SELECT number, (SELECT count(*) FROM sqlite_master) FROM state").fetchone()
        assert f"\n{number} {schema} {fingerprint}\n" in f"\n{self.oracle.read_text()}", path
        return int(number)

    def check(self, holder: str) -> None:
        if self.acknowledged < 0:
            return
        restored = fetch({"name": self.name}, str(self.fleet.folder / "restored.db"), self.fleet.nodes[holder].folder)[
            1
        ]
        assert self.commit_in(restored) >= self.acknowledged, f"{self.name} on {holder}"
        if (replica := self.fleet.nodes[holder].root / "peers/a" / self.relative).exists():
            self.commit_in(replica)


def kill_at_random(kills: int, seed: int, modes: dict[str, str], ballast_mib: int = 1) -> Counter[str]:
    chance, done = Random(seed), Counter[str]()
    with running(copy_max="512 KiB") as fleet, ExitStack() as stack:
        databases = [Database(fleet, style, mode, ballast_mib) for style, mode in modes.items()]
        for database in databases:
            stack.callback(lambda database=database: (database.writer.kill(), database.writer.wait()))
            fleet.until(database.acknowledge, "the first copies", 20 * GENEROUS_SECONDS)
        for number in range(kills):
            database = chance.choice(databases)
            done["acknowledged"] += database.acknowledge()
            time.sleep(chance.choice((0, 0.05, 0.7)) * chance.random())
            victim = (
                ("writer", "a", "b")[number] if number < 3 else chance.choice(("writer", "writer", "a", "a", *"bc"))
            )
            database.kill_writer() if victim == "writer" else fleet.kill(victim)
            done[victim] += 1
            holder = chance.choice([node for node in "bc" if node != victim])
            for each in databases if victim == "a" else [database]:
                each.check(holder)
            database.restart_writer() if victim == "writer" else started(fleet, victim)
        for database in databases:
            database.kill_writer()
            last = database.commit_in(fleet.nodes["a"].root / database.relative)  # this also recovers it
            assert database.acknowledge()
            database.acknowledged = last
            database.check("b")
            done["largest"] = max(done["largest"], (fleet.folder / "restored.db").stat().st_size)
        assert not [line for node in fleet.nodes for line in lines(fleet, node) if "Traceback" in line]
    assert done["acknowledged"] > kills / 2
    return done


def test_databases_survive_a_kill_of_their_writer_its_agent_and_a_holder() -> None:
    kill_at_random(3, SEED, MODES)


@pytest.mark.soak
@pytest.mark.timeout(4 * 3_600)
def test_databases_survive_a_thousand_kills() -> None:
    print(kill_at_random(KILLS, SEED, MODES))


@pytest.mark.soak
@pytest.mark.timeout(3_600)
def test_a_database_survives_kills_while_it_grows_past_the_lock_page() -> None:
    """SQLite leaves out the page that contains the byte 2**30."""
    assert kill_at_random(max(3, KILLS // 50), SEED, {"growing": "WAL"}, ballast_mib=1022)["largest"] > 1 << 30
