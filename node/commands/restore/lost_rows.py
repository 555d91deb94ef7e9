"""Compares a restored database with its replacement."""

import sqlite3
from contextlib import closing, suppress
from pathlib import Path

from node.sqlite.row_sample import readable
from node.sqlite.snapshot import connect_at_rest
from node.sqlite.table_comparison import lost_tables

_SCHEMA = "SELECT sql FROM sqlite_master"


def keeps_all_rows(old: Path, new: Path) -> bool:
    """Whether the database `new` has the schema and every row of `old`, in their order. False after any error."""
    with (
        suppress(sqlite3.Error, UnicodeDecodeError),
        closing(connect_at_rest(old)) as before,
        closing(connect_at_rest(new)) as after,
    ):
        has_schema = {*before.execute(_SCHEMA)} <= {*after.execute(_SCHEMA)}
        return has_schema and not lost_tables(readable(after), readable(before))
    return False
