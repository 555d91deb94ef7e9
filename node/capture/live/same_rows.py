"""Compares two databases by their schema and rows, which `ANALYZE`, `PRAGMA optimize` and `VACUUM` preserve. Blocks."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from itertools import zip_longest

from node.sqlite.checks import load_schema
from node.sqlite.row_sample import quoted

# The query planner's statistics are not data (sqlite.org/fileformat2.html, section 2.6).
_SCHEMA = "FROM sqlite_master WHERE name NOT GLOB 'sqlite_stat[1-4]'"


def have_same_rows(first: sqlite3.Connection, second: sqlite3.Connection) -> bool:
    """Whether two databases have the same data. Stops at the first difference. Raises sqlite3.Error."""
    return all(ours == theirs for ours, theirs in zip_longest(_rows(first), _rows(second)))


def _rows(database: sqlite3.Connection) -> Iterator[object]:
    """Yield the settings and the schema, and then each table's name and rows. A row includes its values' types."""
    load_schema(database)
    yield from database.execute("PRAGMA user_version")
    yield from database.execute("PRAGMA application_id")
    yield from database.execute(f"SELECT name, sql {_SCHEMA} ORDER BY name")
    tables = database.execute(f"SELECT name {_SCHEMA} AND type = 'table' AND rootpage > 0 ORDER BY name").fetchall()
    for (table,) in tables:
        yield table
        for row in database.execute(f"SELECT * FROM {quoted(table)} NOT INDEXED"):  # noqa: S608 - the name is quoted
            yield row, list(map(type, row))
