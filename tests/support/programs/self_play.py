"""Self-play workers that open a new connection for each game, as processes."""

from __future__ import annotations

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryFile

SCHEMA = "CREATE TABLE games(id INTEGER PRIMARY KEY, moves BLOB)"
STOP_SECONDS = 90
# Prints each game's mark and the monotonic time of its commit. It ends when its standard input is closed.
WORKER = """
import os, random, select, sqlite3, sys, time
path, pause = sys.argv[1], float(sys.argv[2])
while not select.select([0], [], [], random.uniform(0, 2) * pause)[0]:
    database = sqlite3.connect(path, timeout=30, isolation_level=None)
    try:
        moves = os.urandom(2000)
        database.execute("INSERT INTO games(moves) VALUES (?)", (moves,))
        line = f"{moves[100:116].hex()} {time.monotonic()}"
    except sqlite3.Error as error:
        line = f"error {error}"
    database.close()
    sys.stdout.write(line + "\\n")
    sys.stdout.flush()
"""


def create(path: Path, mib: int, mode: str = "WAL") -> None:
    """Create a closed database of games, which appears under its name when it is complete."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with closing(sqlite3.connect(path.with_name(".new"), isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=OFF")
        database.execute(SCHEMA)
        numbers = "WITH RECURSIVE n(k) AS (SELECT 1 UNION ALL SELECT k + 1 FROM n WHERE k < ?)"
        database.execute(f"{numbers} INSERT INTO games(moves) SELECT randomblob(2000) FROM n", (mib * 512,))
        database.execute(f"PRAGMA journal_mode={mode}")
    path.with_name(".new").rename(path)


def marks_in(path: Path, last: int = -1) -> set[bytes]:
    """Return the marks of all games in a database, or of the last ones."""
    with closing(sqlite3.connect(f"{path.as_uri()}?mode=ro", uri=True, timeout=30)) as database:
        rows = database.execute("SELECT substr(moves, 101, 16) FROM games ORDER BY id DESC LIMIT ?", (last,))
        return {mark for (mark,) in rows}


class Workers:
    """Plays until `stop` or the end of a `with` block. Each worker pauses for about `pause_seconds` after a game."""

    def __init__(self, path: Path, count: int, pause_seconds: float, program: tuple[str, ...] = ("-c", WORKER)) -> None:
        self._output = TemporaryFile("a+b")  # noqa: SIM115 - `stop` closes it
        self._read_bytes = 0
        self._games: dict[bytes, float] = {}
        self.errors: list[str] = []  # complete after `stop`
        command = [sys.executable, "-S", "-I", *program, str(path), str(pause_seconds)]
        self._processes = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=self._output) for _ in range(count)]

    def __enter__(self) -> Workers:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def games(self) -> dict[bytes, float]:
        """Return the time of each commit so far, by its mark: some random bytes of the game."""
        if not self._output.closed:
            fd = self._output.fileno()
            new = os.pread(fd, os.fstat(fd).st_size - self._read_bytes, self._read_bytes)
            for line in new.split(b"\n")[:-1]:
                self._read_bytes += len(line) + 1
                game, _, rest = line.decode().partition(" ")
                if game == "error":
                    self.errors.append(rest)
                else:
                    self._games[bytes.fromhex(game)] = float(rest)
        return dict(self._games)

    def stop(self) -> None:
        """Let each worker finish its game, and wait for it."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.close()
        for process in self._processes:
            if process.wait(STOP_SECONDS):
                self.errors.append(f"a worker has exited with {process.returncode}")
        self.games()
        self._output.close()
