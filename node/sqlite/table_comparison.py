"""Tells whether a database has every row of an earlier state. This takes one pass and constant memory."""

import sqlite3

from node.sqlite.checks import execute
from node.sqlite.row_sample import quoted

_TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name NOT GLOB 'sqlite_*'"


def lost_tables(later: sqlite3.Connection, earlier: sqlite3.Connection) -> list[str]:
    """Return the quoted names of the tables of which `later` lacks a row. Raises sqlite3.Error, UnicodeDecodeError.

    The rows must be in their old order, and may have further columns. Both connections come from `row_sample.readable`.
    """
    later_tables = _tables(later)
    lost = []
    for table in _tables(earlier):
        query = f"SELECT * FROM {table} NOT INDEXED"  # noqa: S608 - the name is quoted
        rows = execute(earlier, query)
        columns = len(rows.description)
        later_rows = execute(later, query) if table in later_tables else ()
        remaining = (row[:columns] for row in later_rows)
        if not all(row in remaining for row in rows):  # each search continues the last one
            lost.append(table)
    return lost


def _tables(connection: sqlite3.Connection) -> list[str]:
    return [quoted(name.decode()) for (name,) in connection.execute(_TABLES)]
