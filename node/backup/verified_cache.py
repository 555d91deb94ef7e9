"""Caches in `DIR/outside.db` which versions this node has verified in which bucket.

The cache only saves requests, so it is never fsynced. If it is unusable, it is deleted and continued in memory.
`keep_only` removes the rows of versions that the manifest has dropped.
"""

import sqlite3
from collections.abc import Collection
from contextlib import suppress
from itertools import batched
from pathlib import Path

from protocol.values import RecordKey

FILE = "outside.db"
LAST = RecordKey("\U0010ffff", 0, "")  # sorts after every version
ROWS_PER_STATEMENT = 200  # older SQLite versions allow 999 parameters
_SETUP = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = OFF;
CREATE TABLE IF NOT EXISTS verified (
    place TEXT, name TEXT, hlc INTEGER, origin TEXT, PRIMARY KEY (place, name, hlc, origin)
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS etags (
    place TEXT, name TEXT, hlc INTEGER, origin TEXT, etag TEXT, PRIMARY KEY (place, name, hlc, origin)
) WITHOUT ROWID;
CREATE TRIGGER IF NOT EXISTS forget_etag AFTER DELETE ON verified BEGIN
    DELETE FROM etags WHERE place = old.place AND name = old.name AND hlc = old.hlc AND origin = old.origin;
END;
"""
_ONE = "place = ? AND name = ? AND hlc = ? AND origin = ?"
_BETWEEN = "place = ? AND (name, hlc, origin) > (?, ?, ?) AND (name, hlc, origin) <= (?, ?, ?)"


class VerifiedCache:
    """A SQLite set of verified versions per bucket (`place`). Calls are quick enough for the event loop."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / FILE
        try:
            self._path.touch(0o600)  # private, because it contains artifact names
            self._connection = _opened(self._path)
        except sqlite3.Error, OSError:
            self._connection = self._reset()

    def has(self, place: str, key: RecordKey) -> bool:
        return bool(self._run(f"SELECT 1 FROM verified WHERE {_ONE}", place, *key))  # noqa: S608

    def etag(self, place: str, key: RecordKey) -> str:
        rows = self._run(f"SELECT etag FROM etags WHERE {_ONE}", place, *key)  # noqa: S608
        return rows[0][0] if rows else ""

    def set_etag(self, place: str, key: RecordKey, etag: str) -> None:
        self._run("INSERT OR REPLACE INTO etags VALUES (?, ?, ?, ?, ?)", place, *key, etag)

    def add(self, place: str, *keys: RecordKey) -> None:
        for some in batched(keys, ROWS_PER_STATEMENT, strict=False):
            rows = ", ".join(["(?, ?, ?, ?)"] * len(some))
            self._run(f"INSERT OR IGNORE INTO verified VALUES {rows}", *(v for key in some for v in (place, *key)))  # noqa: S608

    def below(self, place: str, kind: str) -> list[RecordKey]:
        """Return the verified versions whose names begin with `kind` and a slash."""
        statement = "SELECT name, hlc, origin FROM verified WHERE place = ? AND name > ? AND name < ?"
        return [RecordKey(*row) for row in self._run(statement, place, f"{kind}/", f"{kind}0")]

    def forget(self, place: str, key: RecordKey) -> None:
        self._run(f"DELETE FROM verified WHERE {_ONE}", place, *key)  # noqa: S608

    def forget_all(self, place: str) -> None:
        self._run("DELETE FROM verified WHERE place = ?", place)

    def keep_only(self, place: str, after: RecordKey, last: RecordKey, keys: Collection[RecordKey]) -> set[RecordKey]:
        """Delete the rows in the range (`after`, `last`] that are not in `keys`. Return the remaining ones."""
        rows = self._run(f"SELECT name, hlc, origin FROM verified WHERE {_BETWEEN}", place, *after, *last)  # noqa: S608
        known = {RecordKey(*row) for row in rows}
        for key in known.difference(keys):
            self.forget(place, key)
        return known.intersection(keys)

    def close(self) -> None:
        with suppress(sqlite3.Error):
            self._connection.close()

    def _run(self, statement: str, *values: object) -> list[tuple[str, int, str]]:
        try:
            return self._connection.execute(statement, values).fetchall()
        except sqlite3.Error:
            self.close()
            self._connection = self._reset()
            return self._connection.execute(statement, values).fetchall()

    def _reset(self) -> sqlite3.Connection:
        """Delete the file, and use an in-memory database until the agent restarts."""
        for ending in ("", "-wal", "-shm"):
            with suppress(OSError):
                self._path.with_name(FILE + ending).unlink()
        return _opened(":memory:")


def _opened(path: Path | str) -> sqlite3.Connection:
    connection = sqlite3.connect(path, isolation_level=None)
    try:
        connection.executescript(_SETUP)
    except sqlite3.Error:
        connection.close()
        raise
    return connection
