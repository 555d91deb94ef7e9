"""A database that another process writes, and checks of its snapshots."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

# The writer is a separate process, because POSIX locks do not conflict within one process. It inserts games and keeps
# their total score in a second table.
WRITER = """
import os, sqlite3, sys, threading, time
path, journal = sys.argv[1:3]

def connect():
    database = sqlite3.connect(path, isolation_level=None, timeout=0)
    database.execute(f"PRAGMA journal_mode={journal}")
    database.execute("PRAGMA synchronous=OFF")
    return database

database = connect()
database.execute("CREATE TABLE IF NOT EXISTS games (id INTEGER PRIMARY KEY, score INTEGER, moves BLOB)")
database.execute("CREATE TABLE IF NOT EXISTS totals (score INTEGER)")
database.execute("INSERT INTO totals SELECT 0 WHERE NOT EXISTS (SELECT 1 FROM totals)")

def play():
    try:
        database.execute("BEGIN IMMEDIATE")
        database.execute("INSERT INTO games (score, moves) VALUES (7, randomblob(200))")
        database.execute("UPDATE totals SET score = score + 7")
        database.execute("COMMIT")
        return "done"
    except sqlite3.OperationalError:
        if database.in_transaction:
            database.execute("ROLLBACK")
        return "busy"

for line in sys.stdin:
    command = line.strip()
    answer = "done"
    if command == "play":
        answer = play()
    elif command == "fill":
        database.execute("BEGIN")
        for _ in range(2000):
            database.execute("INSERT INTO games (score, moves) VALUES (7, randomblob(200))")
        database.execute("UPDATE totals SET score = score + 14000")
        database.execute("COMMIT")
    elif command == "lock":
        database.execute("BEGIN EXCLUSIVE")
    elif command == "begin":
        database.execute("BEGIN EXCLUSIVE")
        database.execute("INSERT INTO games (score, moves) VALUES (7, randomblob(200))")
        database.execute("UPDATE totals SET score = score + 7")
    elif command == "commit":
        database.execute("COMMIT")
    elif command == "spill":
        database.execute("PRAGMA cache_size=5")
        database.execute("BEGIN")
        database.execute("UPDATE games SET score = 8, moves = randomblob(200)")
    elif command == "die":
        os._exit(9)
    elif command == "leave":
        database.close()
        break
    elif command in ("hurry", "keep reopening"):
        print("done", flush=True)
        threading.Thread(target=lambda: (sys.stdin.read(), os._exit(0)), daemon=True).start()
        while True:
            play()
            if command == "keep reopening":
                database.close()
                while True:
                    try:
                        database = connect()
                        break
                    except sqlite3.OperationalError:
                        pass
            time.sleep(0.001 if journal == "wal" else 0)  # else it outgrows what can be checked fifty times
    print(answer, flush=True)
"""


class Writer:
    """Controls the writer process with one command per line."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def tell(self, command: str) -> str:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write(command + "\n")
        self._process.stdin.flush()
        return self._process.stdout.readline().strip()

    def end(self, command: str) -> None:
        self.tell(command)
        self._process.wait(60)


@contextmanager
def writing(path: Path, journal: str) -> Iterator[Writer]:
    command = [sys.executable, "-c", WRITER, str(path), journal]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Writer(process)
        finally:
            process.kill()


def games_in(snapshot: Path) -> int:
    """Check that a snapshot is consistent and self-contained, and return its number of games."""
    with closing(sqlite3.connect(f"file://{snapshot}?mode=ro", uri=True)) as connection:
        assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        assert connection.execute("PRAGMA journal_mode").fetchone() == ("delete",)
        games, score = connection.execute("SELECT COUNT(*), COALESCE(SUM(score), 0) FROM games").fetchone()
        assert connection.execute("SELECT score FROM totals").fetchone() == (score,)
    assert sorted(path.name for path in snapshot.parent.glob(f"{snapshot.name}*")) == [snapshot.name]
    return int(games)


def folder_state(folder: Path) -> dict[str, tuple[int, int, int, bytes]]:
    """Return the state of each file in a directory. Readers modify the shared-memory index, so only its presence
    counts.
    """
    state = {}
    for path in sorted(folder.iterdir()):
        status, shared = path.stat(), path.name.endswith("-shm")
        content = path.read_bytes() if path.is_file() and not shared else b""
        state[path.name] = (status.st_ino, status.st_size, 0 if shared else status.st_mtime_ns, content)
    return state
