"""Checks and compares SQLite databases, whose schemas may use their programs' own collations, functions and modules.

SQLite refuses to check such a database, although it is healthy. Stubs let the check run. It still reads every
page and record, and skips only what depends on the real definitions: index contents, key order and generated values.

The Python client ships this file too, so it must run on Python 3.9 with the standard library alone.
"""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice, zip_longest

STUBS_MAX = 1_000  # for one statement; each costs one more attempt to compile it
FINDINGS_MAX = 2**31 - 1  # SQLite's own limit: findings that stubs cause must not end the check
BUILT_IN_COLLATIONS = ("BINARY", "NOCASE", "RTRIM")

_COLLATION = re.compile(r"no such collation sequence: (.+)")
_FUNCTION = re.compile(r"(?:unknown function:|no such function:|wrong number of arguments to function) (.+?)(?:\(\))?$")
_UNTRUSTED = re.compile(r"unsafe use of .+\(\)")
_MODULE = re.compile(r"no such (?:module|tokenizer)|unknown tokenizer|vtable constructor failed")
_VALUE = re.compile(r"\S+ value in (.+)", re.DOTALL)
_TABLES = "SELECT name FROM sqlite_master WHERE type = 'table' AND rootpage > 0"
# The query planner's statistics are not data (sqlite.org/fileformat2.html, section 2.6).
_SCHEMA = "FROM sqlite_master WHERE name NOT GLOB 'sqlite_stat[1-4]'"


def load_schema(connection: sqlite3.Connection) -> list[str]:
    """Register stubs for a schema's custom collations so that its tables can be read, and return their names.

    A stub does not compare as the real collation does: scan the tables, and do not search them by such a key.
    """
    execute(connection, "SELECT 1 FROM sqlite_master LIMIT 1").fetchall()
    names = [_text(name) for _, name in connection.execute("PRAGMA collation_list").fetchall()]
    custom = [name for name in names if name.upper() not in BUILT_IN_COLLATIONS]
    for name in custom:
        connection.create_collation(name, _stub_collation)
    return custom


def have_same_rows(first: sqlite3.Connection, second: sqlite3.Connection) -> bool:
    """Whether two databases have the same schema and rows, which `VACUUM` preserves. Raises sqlite3.Error."""
    return all(ours == theirs for ours, theirs in zip_longest(_rows(first), _rows(second)))


def _rows(database: sqlite3.Connection) -> Iterator[object]:
    """Yield the settings and the schema, and then each table's name and rows. A row includes its values' types.

    A stub function makes a virtual generated column NULL. The schema and the other columns determine its real value.
    """
    load_schema(database)
    yield from database.execute("PRAGMA user_version")
    yield from database.execute("PRAGMA application_id")
    yield from database.execute(f"SELECT name, sql {_SCHEMA} ORDER BY name")
    tables = database.execute(f"SELECT name {_SCHEMA} AND type = 'table' AND rootpage > 0 ORDER BY name").fetchall()
    for (table,) in tables:
        yield table
        quoted = table.replace('"', '""')
        for row in execute(database, f'SELECT * FROM "{quoted}" NOT INDEXED'):  # noqa: S608 - the name is quoted
            yield row, list(map(type, row))


def findings(connection: sqlite3.Connection, pragma: str, limit: int) -> list[str]:
    """Run `quick_check` or `integrity_check` and return at most `limit` findings. Raises sqlite3.Error.

    If SQLite refuses because it lacks one of the schema's definitions, this checks as much as is possible without it.
    """
    with _ignoring_missing_definitions():
        return _run_check(connection, f"PRAGMA {pragma}({limit})")
    found: list[str] = []
    if pragma != "quick_check":  # before any stub exists, tables that need none can still be checked in full
        with _ignoring_missing_definitions():
            for statement in _table_checks(connection, pragma):
                with _ignoring_missing_definitions():
                    found += _run_check(connection, statement)
    return found[:limit] or list(islice(_structural_findings(connection), limit))


def _structural_findings(connection: sqlite3.Connection) -> Iterator[str]:
    """Yield the damage that `quick_check` finds with stubs in place of the schema's own collations and functions.

    No stub can replace the module of a virtual table. If one is missing, the ordinary tables are checked one by one.
    This is the fallback that still finds damage in a database which SQLite refuses to check.
    """
    connection.execute("PRAGMA ignore_check_constraints=ON")
    load_schema(connection)
    generated = _generated_columns(connection)
    try:
        yield from _findings_not_from_stubs(execute(connection, f"PRAGMA quick_check({FINDINGS_MAX})"), generated)
    except sqlite3.OperationalError as error:
        if not _MODULE.search(str(error)):
            raise
        for statement in _table_checks(connection, "quick_check"):  # they include the virtual tables' storage
            yield from _findings_not_from_stubs(execute(connection, statement), generated)


def _findings_not_from_stubs(cursor: sqlite3.Cursor, generated: set[str]) -> Iterator[str]:
    """Yield a check's errors, except those that our stubs may have caused in a healthy database.

    They would make the caller refuse a sound database as damaged.
    """
    for (row,) in cursor:
        finding = _text(row)
        if finding == "ok":
            continue
        if "PRIMARY KEY order" in finding:
            continue  # a stub collation sorts differently
        wrong_value = _VALUE.fullmatch(finding)
        if wrong_value and wrong_value[1] in generated:
            continue  # a stub function makes a generated column NULL
        yield finding


def execute(connection: sqlite3.Connection, statement: str) -> sqlite3.Cursor:
    """Execute a statement, registering a stub for each custom collation or function that SQLite reports missing.

    An error that no stub can fix, or that repeats although it got its stub, is raised.
    """
    fixed_errors: set[str] = set()
    while True:
        try:
            return connection.execute(statement)
        except sqlite3.DatabaseError as error:
            message = str(error)
            if message in fixed_errors or len(fixed_errors) >= STUBS_MAX:
                raise
            if not _register_stub(connection, message):
                raise
            fixed_errors.add(message)


def _register_stub(connection: sqlite3.Connection, message: str) -> bool:
    """Register a stub for the collation or function that an SQLite error names. Return False for unrelated errors.

    SQLite compiles no statement that needs a missing definition, so `execute` tries again with the stub.
    """
    if collation := _COLLATION.search(message):
        connection.create_collation(collation[1], _stub_collation)
    elif function := _FUNCTION.search(message):
        connection.create_function(function[1], -1, lambda *_: None, deterministic=True)
    elif _UNTRUSTED.search(message):
        # Python cannot mark a stub as innocuous. Functions with side effects stay forbidden in a schema.
        connection.execute("PRAGMA trusted_schema=ON")
    else:
        return False
    return True


@contextmanager
def _ignoring_missing_definitions() -> Iterator[None]:
    """Suppress only the SQLite errors caused by a missing custom collation, function or module."""
    try:
        yield
    except sqlite3.DatabaseError as error:
        if not any(pattern.search(str(error)) for pattern in (_COLLATION, _FUNCTION, _UNTRUSTED, _MODULE)):
            raise


def _generated_columns(connection: sqlite3.Connection) -> set[str]:
    """Return `table.column` for each virtual generated column, whose value SQLite computes during a check.

    A stub function makes such a value NULL, so a finding about one of these columns is not evidence of damage.
    """
    query = "SELECT name FROM pragma_table_xinfo(?) WHERE hidden = 2"
    generated = set()
    for table in _tables(connection):
        for (column,) in connection.execute(query, (table,)):
            generated.add(f"{table}.{_text(column)}")
    return generated


def _table_checks(connection: sqlite3.Connection, pragma: str) -> list[str]:
    """Return a PRAGMA statement that checks each non-virtual table, and `sqlite_master`, which covers the free list."""
    statements = []
    for table in ("sqlite_master", *_tables(connection)):
        escaped = table.replace("'", "''")
        statements.append(f"PRAGMA {pragma}('{escaped}')")
    return statements


def _tables(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the tables that have pages in the file, which leaves out the virtual ones."""
    return [_text(name) for (name,) in connection.execute(_TABLES).fetchall()]


def _run_check(connection: sqlite3.Connection, statement: str) -> list[str]:
    """Run a checking PRAGMA and return its findings. A sound database yields the single row "ok", which is none."""
    lines = [_text(row) for (row,) in connection.execute(statement).fetchall()]
    return [line for line in lines if line != "ok"]


def _stub_collation(first: str, second: str) -> int:
    """Compare two strings by code point, in place of a collation that only the database's own program has."""
    return (first > second) - (first < second)


def _text(value: object) -> str:
    """Return a query's value as a string, whether the connection's `text_factory` yields bytes or strings."""
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
