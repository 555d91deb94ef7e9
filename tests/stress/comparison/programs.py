"""The file operations of the user's programs. Each runs once in a site's root and once in the plain directory."""

import os
import shutil
import sqlite3
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

SIDECARS = ("-wal", "-shm", "-journal")
BUSY_SECONDS = 30


class Programs:
    """Changes one directory, and keeps its live databases and logs open."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._databases: dict[str, sqlite3.Connection] = {}
        self._logs: dict[str, BinaryIO] = {}
        root.mkdir(parents=True, exist_ok=True)

    def _prepare(self, path: str) -> Path:
        target = self.root / path
        target.parent.mkdir(parents=True, exist_ok=True)
        return target

    def write_in_place(self, path: str, content: bytes) -> None:
        self._prepare(path).write_bytes(content)

    def write_by_rename(self, path: str, content: bytes) -> None:
        temporary = self._prepare(f"{path}.tmp")
        temporary.write_bytes(content)
        temporary.rename(self.root / path)

    def write_directory(self, path: str, members: Mapping[str, bytes]) -> None:
        """Build a directory elsewhere, delete its predecessor, and rename it into place."""
        for name, content in members.items():
            self.write_in_place(f"unfinished.tmp/{name}", content)
        self.delete(path)
        self.move("unfinished.tmp", path)

    def commit(self, path: str, rows: Sequence[bytes], journal_mode: str) -> None:
        """Insert rows in one transaction. `journal_mode` applies to a new database."""
        if path not in self._databases:
            target = self._prepare(path)
            is_new = not target.exists()
            database = self._databases[path] = sqlite3.connect(target, timeout=BUSY_SECONDS)
            if is_new:
                database.execute(f"PRAGMA journal_mode={journal_mode}")
                database.execute("CREATE TABLE games (id INTEGER PRIMARY KEY, moves BLOB)")
        with self._databases[path] as database:
            database.executemany("INSERT INTO games (moves) VALUES (?)", [(row,) for row in rows])

    def append(self, path: str, rows: Sequence[bytes]) -> None:
        if path not in self._logs:
            self._logs[path] = self._prepare(path).open("ab")
        self._logs[path].writelines(f'{{"moves": "{row.hex()}"}}\n'.encode() for row in rows)
        self._logs[path].flush()

    def close(self, path: str) -> None:
        for opened in (self._databases, self._logs):
            if path in opened:
                opened.pop(path).close()

    def close_all(self) -> None:
        for path in [*self._databases, *self._logs]:
            self.close(path)

    def move(self, path: str, destination: str) -> None:
        self.close(path)
        (self.root / path).rename(self._prepare(destination))

    def delete(self, path: str, pause_seconds: float = 0.0) -> None:
        """Act like `rm -rf`. The pause after each file of a directory imitates large files."""
        self.close(path)
        target = self.root / path
        if target.is_dir():
            for member in sorted(target.rglob("*.dat")):
                member.unlink(missing_ok=True)
                time.sleep(pause_seconds)
            shutil.rmtree(target, ignore_errors=True)
            return
        for suffix in ("", *SIDECARS):
            Path(f"{target}{suffix}").unlink(missing_ok=True)

    def backdate(self, path: str, modified: float) -> None:
        target = self.root / path
        for each in (target, *target.rglob("*")):
            os.utime(each, (modified, modified))
