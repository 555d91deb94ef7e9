"""Changes a directory at random, in the ways that programs do, and compares it with a restored copy."""

from __future__ import annotations

import hashlib
import os
import sqlite3
from contextlib import closing
from pathlib import Path
from random import Random
from typing import BinaryIO

from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.packs import PACKED_BYTES_MAX
from tests.support.disks.mapped_files import Mapping, write_through_mapping

FILES = ("values", "table.h5", "sub/replay.memmap", "sub/blob")
LOGS = ("train.log", "stdout", "sub/train.log.0", "progress")
JOURNAL_MODES = ("WAL", "DELETE", "TRUNCATE", "PERSIST", "MEMORY", "OFF")
SIZES = (1, 100, 5_000, 70_000, 70_000, PACKED_BYTES_MAX + 1)
# A single byte in table.h5 could be the start of a signature, and spore rightly calls such a file cut off.
TABLE, TABLE_BYTES_MIN = "table.h5", 9


class Writers:
    """The programs that write to `top`. Files, mappings and connections stay open between steps."""

    def __init__(self, top: Path, chance: Random) -> None:
        self.top, self._chance = top, chance
        self.steps: list[str] = []
        self._files: dict[Path, BinaryIO] = {}
        self._mappings: dict[Path, Mapping] = {}
        self._connections: dict[Path, sqlite3.Connection] = {}
        (top / "sub").mkdir(parents=True)
        for name in FILES:
            self._write(top / name)

    def step(self) -> None:
        on_files = (self._write, self._append, self._truncate, self._rename, self._keep_time, self._edit, self._close)
        choices = (
            (FILES, on_files),
            (FILES, (self._map_briefly, self._map, self._map)),
            (LOGS, (self._log, self._log, self._edit_log, self._close)),
            ([f"{mode}.db" for mode in JOURNAL_MODES], (self._commit, self._commit, self._close)),
        )
        names, actions = self._chance.choice(choices)
        name, action = self._chance.choice(names), self._chance.choice(actions)
        self.steps.append(f"{action.__name__[1:]} {name}")
        action(self.top / name)

    def do_everything(self) -> None:
        """Change files in each way, and commit in each journal mode. Only logs and databases stay open."""
        self.steps.append("do everything")
        actions = (self._rename, self._write, self._append, self._truncate, self._keep_time, self._edit, self._map)
        for number, action in enumerate(actions):
            path = self.top / FILES[number % len(FILES)]
            action(path)
            self._close(path)
        self._edit_log(self.top / LOGS[0])
        for mode in JOURNAL_MODES:
            self._commit(self.top / f"{mode}.db")

    def write_to_mappings(self) -> None:
        """Write to pages that are dirty already."""
        self.steps.append("write to mappings")
        for mapping in self._mappings.values():
            mapping.increment()

    def map_each_briefly(self) -> None:
        self.steps.append("map each briefly")
        for name in FILES:
            self._map_briefly(self.top / name)

    def close_all(self) -> None:
        self.steps.append("close all")
        for path in [*self._files, *self._mappings, *self._connections]:
            self._close(path)

    def differences(self, restored: Path) -> list[str]:
        """Return the names that differ. A database is compared by its rows."""
        here, there = self._contents(self.top), self._contents(restored)
        return sorted(name for name in here.keys() | there.keys() if here.get(name) != there.get(name))

    def _contents(self, top: Path) -> dict[str, object]:
        found: dict[str, object] = {}
        for path in top.rglob("*"):
            name = str(path.relative_to(top))
            if path in self._connections:  # closing another descriptor would drop the connection's locks
                found[name] = _rows(self._connections[path])
            elif name.endswith(".db"):
                with closing(sqlite3.connect(f"file:{path}?immutable=1", uri=True)) as connection:
                    found[name] = _rows(connection)
            elif path.is_file() and not name.endswith(SIDECARS):
                found[name] = hashlib.sha256(path.read_bytes()).digest()
        return found

    def _size(self, path: Path) -> int:
        size = self._chance.choice(SIZES)
        return max(size, TABLE_BYTES_MIN) if path.name == TABLE else size

    def _bytes(self, path: Path) -> bytes:
        return self._chance.randbytes(self._size(path))

    def _open(self, path: Path) -> BinaryIO:
        if path not in self._files:
            self._files[path] = open(os.open(path, os.O_RDWR | os.O_CREAT, 0o644), "r+b", 0)  # noqa: SIM115
        return self._files[path]

    def _close(self, path: Path) -> None:
        for handles in (self._files, self._mappings, self._connections):
            if path in handles:
                handles.pop(path).close()

    def _write(self, path: Path) -> None:
        self._close(path)
        path.write_bytes(self._bytes(path))

    def _append(self, path: Path) -> None:
        with path.open("ab") as file:
            file.write(self._bytes(path))

    def _truncate(self, path: Path) -> None:
        self._close(path)
        os.truncate(path, self._size(path))

    def _rename(self, path: Path) -> None:
        """Move a file over another one, and write a new one in its place."""
        other = self.top / self._chance.choice(FILES)
        self._close(path)
        self._close(other)
        if other.name == TABLE and path.stat().st_size < TABLE_BYTES_MIN:
            os.truncate(path, TABLE_BYTES_MIN)
        path.rename(other)
        self._write(path)

    def _keep_time(self, path: Path) -> None:
        before = path.stat()
        with path.open("r+b") as file:
            file.write(self._chance.randbytes(1))
        os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))

    def _edit(self, path: Path) -> None:
        os.pwrite(self._open(path).fileno(), self._chance.randbytes(1), self._chance.randrange(path.stat().st_size))

    def _map_briefly(self, path: Path) -> None:
        write_through_mapping(path, self._chance.randrange(path.stat().st_size))

    def _map(self, path: Path) -> None:
        if path not in self._mappings:
            self._mappings[path] = Mapping(path)
        self._mappings[path].increment()

    def _log(self, path: Path) -> None:
        file = self._open(path)
        file.seek(0, os.SEEK_END)
        file.write(f"loss {self._chance.random()}\n".encode() * self._chance.choice((1, 1_000)))

    def _edit_log(self, path: Path) -> None:
        self._log(path)
        os.pwrite(self._open(path).fileno(), b"%d" % self._chance.randrange(10), path.stat().st_size // 2)
        self._log(path)

    def _commit(self, path: Path) -> None:
        if path not in self._connections:
            self._connections[path] = sqlite3.connect(path, timeout=60)
            self._connections[path].execute(f"PRAGMA journal_mode={path.stem}")
        with self._connections[path] as connection:
            connection.execute("CREATE TABLE IF NOT EXISTS rows(id INTEGER PRIMARY KEY, value)")
            for _ in range(self._chance.choice((1, 50))):
                row = (self._chance.randrange(100), self._chance.randbytes(500))
                connection.execute("INSERT OR REPLACE INTO rows VALUES (?, ?)", row)


def _rows(connection: sqlite3.Connection) -> list[object]:
    return [*connection.execute("PRAGMA integrity_check"), *connection.execute("SELECT * FROM rows ORDER BY id")]
