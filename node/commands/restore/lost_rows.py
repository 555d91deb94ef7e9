"""Compares a restored database with its replacement."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from node.sqlite.row_sample import quoted
from node.sqlite.snapshot import connect_at_rest

_TABLES = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0 AND name NOT GLOB 'sqlite_*'"
_SCHEMA = "SELECT sql FROM sqlite_master ORDER BY sql"


def keeps_all_rows(old: Path, new: Path) -> bool:
    """Whether the database `new` has the schema and every row of `old`, in their order. False after any error."""
    with suppress(sqlite3.Error), closing(connect_at_rest(old)) as before, closing(connect_at_rest(new)) as after:
        tables = [quoted(name) for (name,) in before.execute(_TABLES)]
        queries = [f"SELECT * FROM {table} NOT INDEXED" for table in tables]  # noqa: S608 - the names are quoted
        for query in (_SCHEMA, *queries):
            remaining = after.execute(query)
            if not all(row in remaining for row in before.execute(query)):  # each search continues the last one
                return False
        return True
    return False
