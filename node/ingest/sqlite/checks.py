"""Checks an SQLite database whose schema may use collations, functions and modules that only its own program defines.

SQLite refuses to check such a database, although it is healthy. Placeholders let the check run. It still reads every
page and record, and skips only what depends on the real definitions: index contents, key order and generated values.

The Python client ships this file too, so it must run on Python 3.9 with the standard library alone.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

PLACEHOLDERS_MAX = 1_000  # for one statement; each costs one more attempt to compile it
FINDINGS_MAX = 2**31 - 1  # SQLite's own limit: findings that placeholders cause must not end the check
BUILT_IN_COLLATIONS = ("BINARY", "NOCASE", "RTRIM")

_COLLATION = re.compile(r"no such collation sequence: (.+)")
_FUNCTION = re.compile(r"(?:unknown function:|no such function:|wrong number of arguments to function) (.+?)(?:\(\))?$")
_UNTRUSTED = re.compile(r"unsafe use of .+\(\)")
_MODULE = re.compile(r"no such (?:module|tokenizer)|unknown tokenizer|vtable constructor failed")
_VALUE = re.compile(r"\S+ value in (.+)", re.DOTALL)
_TABLES = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0"


def load_schema(connection: sqlite3.Connection) -> list[str]:
    """Register stubs for a schema's custom collations so that its tables can be read, and return their names.

    A stub does not compare as the real collation does: scan the tables, and do not search them by such a key.
    """
    execute(connection, "SELECT 1 FROM sqlite_master LIMIT 1").fetchall()
    names = [_text(name) for _, name in connection.execute("PRAGMA collation_list").fetchall()]
    custom = [name for name in names if name.upper() not in BUILT_IN_COLLATIONS]
    for name in custom:
        connection.create_collation(name, _compare)
    return custom


def findings(connection: sqlite3.Connection, pragma: str, limit: int) -> list[str]:
    """Run `quick_check` or `integrity_check` and return at most `limit` findings. Raises sqlite3.Error."""
    with _unless_definition_is_missing():
        return _listed(connection, f"PRAGMA {pragma}({limit})")
    found: list[str] = []
    if pragma != "quick_check":  # before any placeholder exists, tables that need none can still be checked in full
        with _unless_definition_is_missing():
            for statement in _for_each_table(connection, pragma):
                with _unless_definition_is_missing():
                    found += _listed(connection, statement)
    return found[:limit] or list(islice(_structural_findings(connection), limit))


def _structural_findings(connection: sqlite3.Connection) -> Iterator[str]:
    connection.execute("PRAGMA ignore_check_constraints=ON")
    load_schema(connection)
    generated = _generated_columns(connection)
    try:
        yield from _trustworthy(execute(connection, f"PRAGMA quick_check({FINDINGS_MAX})"), generated)
    except sqlite3.OperationalError as error:
        if not _MODULE.search(str(error)):
            raise
        for statement in _for_each_table(connection, "quick_check"):  # they include the virtual tables' storage
            yield from _trustworthy(execute(connection, statement), generated)


def _trustworthy(cursor: sqlite3.Cursor, generated: set[str]) -> Iterator[str]:
    """Yield the integrity check's errors, except those that our stub collations and functions may have caused."""
    for (row,) in cursor:
        finding = _text(row)
        value = _VALUE.fullmatch(finding)
        if finding != "ok" and "PRIMARY KEY order" not in finding and not (value and value[1] in generated):
            yield finding


def execute(connection: sqlite3.Connection, statement: str) -> sqlite3.Cursor:
    """Execute a statement, registering a stub for each custom collation or function that SQLite reports missing."""
    tried: set[str] = set()
    while True:
        try:
            return connection.execute(statement)
        except sqlite3.DatabaseError as error:
            if str(error) in tried or len(tried) >= PLACEHOLDERS_MAX or not _define(connection, str(error)):
                raise
            tried.add(str(error))


def _define(connection: sqlite3.Connection, message: str) -> bool:
    """Register a stub for the collation or function that an SQLite error names. Return False for unrelated errors."""
    if collation := _COLLATION.search(message):
        connection.create_collation(collation[1], _compare)
    elif function := _FUNCTION.search(message):
        connection.create_function(function[1], -1, lambda *_: None, deterministic=True)
    elif _UNTRUSTED.search(message):
        # Python cannot mark a placeholder as innocuous. Functions with side effects stay forbidden in a schema.
        connection.execute("PRAGMA trusted_schema=ON")
    else:
        return False
    return True


@contextmanager
def _unless_definition_is_missing() -> Iterator[None]:
    """Suppress only the SQLite errors caused by a missing custom collation, function or module."""
    try:
        yield
    except sqlite3.DatabaseError as error:
        if not any(pattern.search(str(error)) for pattern in (_COLLATION, _FUNCTION, _UNTRUSTED, _MODULE)):
            raise


def _generated_columns(connection: sqlite3.Connection) -> set[str]:
    columns = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden = 2"
    return {
        f"{table}.{_text(column)}"
        for table in _tables(connection)
        for (column,) in connection.execute(columns, (table,))
    }


def _for_each_table(connection: sqlite3.Connection, pragma: str) -> list[str]:
    """Return the PRAGMA statement for each non-virtual table, and for `sqlite_master`, which covers the free list."""
    names = ["sqlite_master", *_tables(connection)]
    return ["PRAGMA {}('{}')".format(pragma, name.replace("'", "''")) for name in names]


def _tables(connection: sqlite3.Connection) -> list[str]:
    return [_text(name) for (name,) in connection.execute(_TABLES).fetchall()]


def _listed(connection: sqlite3.Connection, statement: str) -> list[str]:
    return [_text(row) for (row,) in connection.execute(statement).fetchall() if _text(row) != "ok"]


def _compare(first: str, second: str) -> int:
    return (first > second) - (first < second)


def _text(value: object) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
