"""Compares a restored database or continuous file with its replacement."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from storage.portable.no_follow import FILE_FLAGS

PAGE_BYTES = 4096
_TABLES = "SELECT name FROM old.sqlite_master WHERE type = 'table' AND rootpage > 0"


def keeps_most_rows(old: str, new: str) -> bool:
    """Whether the database `new` has over half of the rows of `old` unchanged. False if they cannot be compared."""
    with suppress(sqlite3.Error), closing(sqlite3.connect(_uri(new), uri=True)) as database:
        database.execute("PRAGMA trusted_schema=OFF")
        database.execute("ATTACH ? AS old", (_uri(old),))
        total = 0
        lost = 0
        for (name,) in database.execute(_TABLES).fetchall():
            table = '"' + name.replace('"', '""') + '"'
            total += _count(database, f"SELECT DISTINCT * FROM old.{table}")  # noqa: S608 - the name is quoted
            lost += _count(database, f"SELECT * FROM old.{table} EXCEPT SELECT * FROM main.{table}")  # noqa: S608
        return not lost or 2 * lost < total
    return False


def keeps_most_pages(old: str, new: str) -> bool:
    """Whether the file `new` has over half of the pages of `old` unchanged. Pages of zeros do not count."""
    with suppress(OSError), open(os.open(old, FILE_FLAGS), "rb") as before, open(new, "rb") as after:
        total = 0
        lost = 0
        while page := before.read(PAGE_BYTES):
            replacement = after.read(len(page))
            if page != bytes(len(page)):
                total += 1
                lost += page != replacement
        return not lost or 2 * lost < total
    return False


def _count(database: sqlite3.Connection, query: str) -> int:
    return int(database.execute(f"SELECT count(*) FROM ({query})").fetchone()[0])  # noqa: S608


def _uri(path: str) -> str:
    """An immutable database gets no locks and no sidecars (https://www.sqlite.org/uri.html#uriimmutable)."""
    return f"{Path(path).absolute().as_uri()}?mode=ro&immutable=1"
