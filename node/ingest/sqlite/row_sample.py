"""Samples 16 rows of a database, to recognize later whether a snapshot continues it or is a new database.

Neither the inode nor a header counter shows a reset, so rows of the largest table are compared by content hash. Their
rowids are only hints, because VACUUM may renumber them. This module reads only immutable copies.
"""

from __future__ import annotations

import re
import sqlite3
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from hashlib import blake2b
from itertools import chain
from operator import itemgetter
from pathlib import Path

from node.ingest.sqlite.checks import load_schema
from node.ingest.sqlite.snapshot import connect_at_rest

OPENING = 5  # the first sampled rows count only if all of them match, because two databases may start alike
SAMPLED = 16
BETWEEN = 6  # rows from the middle; the rest come from both ends, where rows are deleted and appended
COUNTED_MAX = 4096  # rows counted to find the largest table; beyond this, the widest rowid range wins
VALUE_BYTES_MAX = 64 << 10  # the hashed prefix of a blob; its length is hashed too
HASH_BYTES = 8
TAIL_PERCENT = 5  # deleting a few recent rows is routine, and a recreated table starts much shorter
DISTINCTIVE_CHARACTERS = 10  # a value of this length, such as a timestamp or an id, rarely recurs by chance
_NOTE = re.compile(r"([0-9a-f]{16})\.([1-9]\d{0,4})\.((?:-?[0-9a-f]{0,16}:[0-9a-f]{16},){1,16})")
_ROWID_WORDS = ("rowid", "_rowid_", "oid")
_TABLES = (
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name NOT LIKE 'sqlite@_%' ESCAPE '@' "
    "ORDER BY name LIMIT 1000"
)
_COLUMNS = "SELECT name, pk, type FROM pragma_table_info(?) ORDER BY cid"

Values = tuple[object, ...]


@dataclass(frozen=True, slots=True)
class Sample:
    """A row sample. `columns` is the column count at the time, because later migrations append columns."""

    table: str  # a hash of the table name, which may be long
    columns: int
    rows: tuple[tuple[int | None, str], ...]  # the rowid, if the table has one, and the hash of the values

    def text(self) -> str:
        rows = "".join(f"{'' if rowid is None else format(rowid, 'x')}:{content}," for rowid, content in self.rows)
        return f"{self.table}.{self.columns}.{rows}"

    @classmethod
    def read(cls, text: str) -> Sample | None:
        """Parse the output of `text`. Return None for anything else, such as another release's format."""
        found = _NOTE.fullmatch(text)
        if found is None:
            return None
        rows = (row.split(":") for row in found[3].split(",")[:-1])
        try:
            return cls(found[1], int(found[2]), tuple((int(r, 16) if r else None, content) for r, content in rows))
        except ValueError:
            return None  # a minus sign without digits


@dataclass(frozen=True, slots=True)
class _Table:
    """A table, with quoted names. `rowid` is its rowid alias or "". `keyed`: it has an INTEGER PRIMARY KEY."""

    connection: sqlite3.Connection
    name: str
    columns: tuple[str, ...]
    key: tuple[str, ...]
    rowid: str
    keyed: bool

    def read(self, columns: int, condition: str = "", *parameters: int) -> Iterator[tuple[int | None, Values]]:
        """Yield rows with their first `columns` values. A long blob is reduced to its length and prefix."""
        names = self.columns[:columns]
        long = [f"typeof({name}) = 'blob' AND length({name}) > {VALUE_BYTES_MAX}" for name in names]
        values = [f"CASE WHEN {is_long} THEN NULL ELSE {name} END" for name, is_long in zip(names, long, strict=True)]
        lengths = [f"CASE WHEN {is_long} THEN length({name}) END" for name, is_long in zip(names, long, strict=True)]
        selected = ", ".join([self.rowid or "NULL", *values, *lengths])
        statement = f"SELECT {selected} FROM {self.name} {condition}"  # noqa: S608 - names are quoted
        last, none = len(names) + 1, (None,) * len(names)
        for row in self.connection.execute(statement, parameters):
            yield row[0], row[1:last] if row[last:] == none else tuple(self._whole(names, row[0], row[1:]))

    def _whole(self, names: Sequence[str], rowid: int | None, row: Values) -> Iterator[object]:
        for name, value, length in zip(names, row[: len(names)], row[len(names) :], strict=True):
            yield value
            if length is not None:
                yield length
                yield self._beginning(name, rowid)

    def _beginning(self, column: str, rowid: int | None) -> object:
        if rowid is None:
            return None
        with self.connection.blobopen(_bare(self.name), _bare(column), rowid, readonly=True) as blob:
            return blob.read(VALUE_BYTES_MAX)

    def has_rowid(self, comparison: str, rowid: int) -> bool:
        return bool(list(self.read(0, f"WHERE {self.rowid} {comparison} ? LIMIT 1", rowid)))

    def ends(self) -> tuple[int, int]:
        """Return the lowest and the highest rowid."""
        lowest, highest = (
            self.connection.execute(f"SELECT {end}({self.rowid}) FROM {self.name}").fetchone()[0]  # noqa: S608
            for end in ("min", "max")
        )
        return int(lowest), int(highest)

    def size(self) -> tuple[int, int]:
        """Return the row count, capped at `COUNTED_MAX`, and the rowid range."""
        counted = f"SELECT count(*) FROM (SELECT 1 FROM {self.name} LIMIT {COUNTED_MAX})"  # noqa: S608
        count = int(self.connection.execute(counted).fetchone()[0])
        if count < COUNTED_MAX or not self.rowid:
            return count, 0
        lowest, highest = self.ends()
        return count, highest - lowest

    def spread(self) -> Iterator[tuple[int | None, Values]]:
        """Yield rows from both ends and from the middle."""
        columns, between = len(self.columns), BETWEEN if self.rowid else 0
        if not self.key:  # columns shadow every alias of the rowid
            yield from self.read(columns, f"LIMIT {SAMPLED}")
            return
        ends = (SAMPLED - between) // 2
        yield from self.read(columns, f"ORDER BY {', '.join(self.key)} LIMIT {ends}")
        yield from self.read(columns, f"ORDER BY {', '.join(f'{part} DESC' for part in self.key)} LIMIT {ends}")
        if between:
            lowest, highest = self.ends()
            for number in range(1, between + 1):
                place = lowest + (highest - lowest) * number // (between + 1)
                yield from self.read(columns, f"WHERE {self.rowid} >= ? ORDER BY {self.rowid} LIMIT 1", place)


def sample(database: Path, stop: Callable[[], bool] = lambda: False) -> Sample | None:
    """Sample the largest table of a copy. Return None if there are no rows. Raises sqlite3.Error."""
    with closing(_opened(database, stop)) as connection:
        table = _largest(connection)
        if table is None:
            return None
        found = dict.fromkeys((rowid, _hash(values)) for rowid, values in table.spread())
        return Sample(_short(table.name), len(table.columns), tuple(found))


def continues(database: Path, earlier: Sample, *, scan: bool = True, stop: Callable[[], bool] = lambda: False) -> bool:
    """Return whether a snapshot contains rows of `earlier`, at their old rowids or, with `scan`, anywhere.
    Raises sqlite3.Error.
    """
    with closing(_opened(database, stop)) as connection:
        named = (table for table in _tables(connection) if _short(table.name) == earlier.table)
        table = next(named, None) or _largest(connection)
        if table is None or len(table.columns) < earlier.columns:
            return False
        places = [rowid for rowid, _ in earlier.rows if rowid is not None] if table.rowid else []
        there = (table.read(earlier.columns, f"WHERE {table.rowid} = ?", rowid) for rowid in places)
        rows = chain(chain.from_iterable(there), table.read(earlier.columns) if scan and not table.keyed else ())
        has_shrunk = bool(places) and not table.has_rowid(">=", _start_of_tail(places))
        reused = {rowid for rowid in places if has_shrunk and table.has_rowid("=", rowid)}
        return _has_rows_of(earlier, (values for _, values in rows), reused)


def _start_of_tail(rowids: Collection[int]) -> int:
    """Return the first of the last rowids, which a program may delete without the table counting as shrunk."""
    return max(rowids) - (max(rowids) - min(rowids)) * TAIL_PERCENT // 100


def _has_rows_of(earlier: Sample, rows: Iterable[Values], reused: Collection[int | None]) -> bool:
    """Return whether `rows` has a distinctive sampled row, one whole end of the sample, or more than were replaced.

    Rows such as (game, ply, move) recur by chance in a recreated database. A missing row counts as replaced if its
    rowid is in `reused`. That is empty unless the table has shrunk, so that updates in place are no reset.
    """
    contents = [content for _, content in earlier.rows]
    ends = [set(contents[:OPENING]), set(contents[OPENING : 2 * OPENING])] if len(contents) == SAMPLED else []
    if ends and len(ends[-1]) <= OPENING // 2:
        ends.pop()  # the last rows mostly repeat each other, so one or two chance matches would cover them
    replaced = {content for rowid, content in earlier.rows if rowid in reused}
    wanted, opening, found = set(contents), ends[0] if ends else set(), set[str]()
    for values in rows:
        if (content := _hash(values)) not in wanted:
            continue
        found.add(content)
        if content not in opening and any(map(_is_distinctive, values)):
            return True
        if any(end <= found for end in ends) or len(found - opening) > len(replaced - found):
            return True
    return False


def _is_distinctive(value: object) -> bool:
    return len(value if isinstance(value, bytes) else str(value)) >= DISTINCTIVE_CHARACTERS


def _opened(database: Path, stop: Callable[[], bool]) -> sqlite3.Connection:
    connection = connect_at_rest(database, stop)
    connection.text_factory = bytes  # text values may be invalid UTF-8
    try:
        load_schema(connection)
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def _tables(connection: sqlite3.Connection) -> Iterator[_Table]:
    """Yield the ordinary user tables, with their stored columns."""
    for (name,) in connection.execute(_TABLES).fetchall():
        with suppress(UnicodeDecodeError):  # a statement cannot refer to a name that is not UTF-8
            described = connection.execute(_COLUMNS, (name.decode(),)).fetchall()
            columns = tuple(quoted(column.decode()) for column, _, _ in described)
            key = tuple(quoted(column.decode()) for column, place, _ in sorted(described, key=itemgetter(1)) if place)
            rowid = _rowid_of(connection, quoted(name.decode()), columns)
            keyed = bool(rowid) and [kind.upper() for _, place, kind in described if place] == [b"INTEGER"]
            yield _Table(connection, quoted(name.decode()), columns, (rowid,) if rowid else key, rowid, keyed)


def _rowid_of(connection: sqlite3.Connection, table: str, columns: Sequence[str]) -> str:
    """Return the first rowid alias that no column shadows, or "" if there is none."""
    taken = {column.lower() for column in columns}
    word = next((word for word in _ROWID_WORDS if quoted(word) not in taken), "")
    try:
        connection.execute(f"SELECT {word or 'NULL'} FROM {table} LIMIT 0")  # noqa: S608 - names are quoted
    except sqlite3.OperationalError:
        return ""  # a table WITHOUT ROWID
    return word


def _largest(connection: sqlite3.Connection) -> _Table | None:
    """Return the table with approximately the most rows, or None if all are empty."""
    ranked = [(table.size(), table.name, table) for table in _tables(connection)]
    (count, _), _, table = max(ranked, key=itemgetter(0, 1), default=((0, 0), "", None))
    return table if count else None


def _hash(values: Values) -> str:
    """Hash a row's values and their types. Text values arrive as bytes."""
    content = blake2b(digest_size=HASH_BYTES)
    for value in values:
        if isinstance(value, bytes):
            content.update(b"b%d:" % len(value) + value)
        elif isinstance(value, float):
            content.update(b"f" + struct.pack("<d", value))
        else:
            content.update(b"i%d;" % value if isinstance(value, int) else b"n")
    return content.hexdigest()


def _short(name: str) -> str:
    return blake2b(name.encode("utf-8", "surrogateescape"), digest_size=HASH_BYTES).hexdigest()


def quoted(name: str) -> str:
    """Quote a table or column name for use in a statement."""
    return '"' + name.replace('"', '""') + '"'


def _bare(name: str) -> str:
    return name[1:-1].replace('""', '"')
