"""Samples 16 rows of a database, to recognize later whether a snapshot continues it or is a new database.

A reset in place leaves no trace but in the rows, so those of the largest table are compared by content hash. Their
rowids are only hints, because VACUUM may renumber them. This module reads only immutable copies.
"""

import re
import sqlite3
import struct
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from hashlib import blake2b
from pathlib import Path

from node.sqlite.checks import load_schema
from node.sqlite.snapshot import connect_at_rest

END_ROWS = 5  # sampled at each end; the first ones count only if all of them match, because databases may start alike
SAMPLED = 16
MIDDLE_ROWS = 6  # rows from the middle; the rest come from both ends, where rows are deleted and appended
MIDDLE_MISSING_MAX = 4  # in a replacement; with fewer, scattered updates would often count as a reset
COUNTED_MAX = 4096  # rows counted to find the largest table; beyond this, the widest rowid range wins
COLUMNS_MAX = 999  # hashed in a row; `Table.read` selects two results for each and the rowid, and SQLite allows 2,000
VALUE_BYTES_MAX = 64 << 10  # the hashed prefix of a blob; its length is hashed too
HASH_BYTES = 8
TAIL_PERCENT = 5  # deleting a few recent rows is routine, and a recreated table starts much shorter
DISTINCTIVE_CHARACTERS = 10  # a value of this length, such as a timestamp or an id, rarely recurs by chance
_NOTED_ROW = re.compile(r"(-?[0-9a-f]{1,16}|):([0-9a-f]{16}),")
_NOTE = re.compile(rf"([0-9a-f]{{16}})\.([1-9]\d{{0,4}})\.(?:{_NOTED_ROW.pattern}){{1,16}}")
_ROWID_ALIASES = ("rowid", "_rowid_", "oid")
_TABLES = (
    "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name NOT LIKE 'sqlite@_%' ESCAPE '@' "
    "ORDER BY name LIMIT 1000"
)
_COLUMNS = "SELECT name, pk, type FROM pragma_table_info(?) ORDER BY cid"

Values = tuple[object, ...]
Row = tuple[int | None, Values]  # the rowid, if the table has one, and the values


@dataclass(frozen=True, slots=True)
class Sample:
    """A row sample. `columns` is the number of hashed columns, because later migrations append columns."""

    table: str  # a hash of the table name, which may be long
    columns: int
    rows: tuple[tuple[int | None, str], ...]  # the rowid, if the table has one, and the hash of the values

    def text(self) -> str:
        """Return the form in which a record stores the sample: `table.columns.rowid:hash,rowid:hash,`."""
        text = f"{self.table}.{self.columns}."
        for rowid, row_hash in self.rows:
            rowid_hex = "" if rowid is None else format(rowid, "x")
            text += f"{rowid_hex}:{row_hash},"
        return text

    @classmethod
    def read(cls, text: str) -> Sample | None:
        """Parse the output of `text`. Return None for anything else, such as another release's format.

        A later check looks for these rows, to tell whether the database was recreated since.
        """
        match = _NOTE.fullmatch(text)
        if match is None:
            return None
        rows = tuple((int(rowid, 16) if rowid else None, row_hash) for rowid, row_hash in _NOTED_ROW.findall(text))
        return cls(match[1], int(match[2]), rows)

    def rowids(self) -> list[int]:
        return [rowid for rowid, _ in self.rows if rowid is not None]

    def hashes(self) -> list[str]:
        return [row_hash for _, row_hash in self.rows]


@dataclass(frozen=True, slots=True)
class Table:
    """A table of an open database. All names are quoted, so they can be put into statements."""

    connection: sqlite3.Connection
    name: str
    columns: tuple[str, ...]  # the first COLUMNS_MAX
    key: tuple[str, ...]  # the rowid, or else the columns of the primary key
    rowid: str  # a name by which the rowid can be selected, or ""
    has_stable_rowids: bool  # it has an INTEGER PRIMARY KEY, so VACUUM does not renumber (sqlite.org/lang_vacuum.html)

    def read(self, columns: int, condition: str = "", *parameters: int) -> Iterator[Row]:
        """Yield the rows that match a condition, with their first `columns` values.

        A long blob is reduced to its length and prefix, so that memory use does not depend on the size of a row.
        """
        names = self.columns[:columns]
        short_values = []
        long_lengths = []
        for name in names:
            is_long = f"typeof({name}) = 'blob' AND length({name}) > {VALUE_BYTES_MAX}"
            short_values.append(f"CASE WHEN {is_long} THEN NULL ELSE {name} END")
            long_lengths.append(f"CASE WHEN {is_long} THEN length({name}) END")
        selected = ", ".join([self.rowid or "NULL", *short_values, *long_lengths])
        statement = f"SELECT {selected} FROM {self.name} {condition}"  # noqa: S608 - names are quoted
        lengths_at = 1 + len(names)
        no_long_blob = (None,) * len(names)
        for row in self.connection.execute(statement, parameters):
            rowid = row[0]
            values = row[1:lengths_at]
            lengths = row[lengths_at:]
            if lengths != no_long_blob:
                values = tuple(self._with_blob_prefixes(names, rowid, values, lengths))
            yield rowid, values

    def _with_blob_prefixes(
        self, names: Sequence[str], rowid: int | None, values: Values, lengths: Values
    ) -> Iterator[object]:
        """Yield a row's values. After the NULL that stands for a long blob, also yield its length and its prefix.

        The row's hash thus tells long blobs apart without reading them in full.
        """
        for name, value, length in zip(names, values, lengths, strict=True):
            yield value
            if length is not None:
                yield length
                yield self._blob_prefix(name, rowid)

    def _blob_prefix(self, column: str, rowid: int | None) -> bytes | None:
        """Read the beginning of a blob, if possible without loading the rest. None if the row has no rowid.

        `blobopen` fails for some tables with generated columns. `substr` then returns the same bytes, but SQLite loads
        the whole blob for it.
        """
        if rowid is None:
            return None
        try:
            blob = self.connection.blobopen(_unquoted(self.name), _unquoted(column), rowid, readonly=True)
        except sqlite3.OperationalError:
            statement = f"SELECT substr({column}, 1, ?) FROM {self.name} WHERE {self.rowid} = ?"  # noqa: S608
            row = self.connection.execute(statement, (VALUE_BYTES_MAX, rowid)).fetchone()
            prefix: bytes | None = row[0] if row else None  # a checkpoint of a live file may have removed the row
            return prefix
        with blob:
            return blob.read(VALUE_BYTES_MAX)

    def has_rowid(self, comparison: str, rowid: int) -> bool:
        """Whether some row's rowid is `=` or `>=` this one, as `comparison` says."""
        return any(self.read(0, f"WHERE {self.rowid} {comparison} ? LIMIT 1", rowid))

    def rowid_range(self) -> tuple[int, int]:
        """Return the lowest and the highest rowid. They are separate subqueries, so that SQLite scans no rows."""
        lowest = f"SELECT min({self.rowid}) FROM {self.name}"  # noqa: S608 - names are quoted
        highest = f"SELECT max({self.rowid}) FROM {self.name}"  # noqa: S608
        rowids: tuple[int, int] = self.connection.execute(f"SELECT ({lowest}), ({highest})").fetchone()
        return rowids

    def estimated_size(self) -> tuple[int, int]:
        """Return a key that orders tables by size without counting all their rows.

        It has the row count up to COUNTED_MAX, and for a table that reaches this limit, the span of its rowids.
        """
        capped_count = f"SELECT count(*) FROM (SELECT 1 FROM {self.name} LIMIT {COUNTED_MAX})"  # noqa: S608
        (count,) = self.connection.execute(capped_count).fetchone()
        if count < COUNTED_MAX or not self.rowid:
            return count, 0
        lowest, highest = self.rowid_range()
        return count, highest - lowest

    def sampled_rows(self) -> Iterator[Row]:
        """Yield the first rows, then the last rows, then rows at even distances between them. Some may repeat.

        Programs delete and append rows at the ends, so a spread sample lets some rows survive until the next check.
        """
        columns = len(self.columns)
        if not self.key:  # columns shadow every alias of the rowid
            yield from self.read(columns, f"LIMIT {SAMPLED}")
            return
        middle_rows = MIDDLE_ROWS if self.rowid else 0  # only a rowid can address the middle cheaply
        end_rows = (SAMPLED - middle_rows) // 2
        ascending = ", ".join(self.key)
        descending = ", ".join(f"{column} DESC" for column in self.key)
        yield from self.read(columns, f"ORDER BY {ascending} LIMIT {end_rows}")
        yield from self.read(columns, f"ORDER BY {descending} LIMIT {end_rows}")
        if middle_rows:
            lowest, highest = self.rowid_range()
            for number in range(1, middle_rows + 1):
                rowid = lowest + (highest - lowest) * number // (middle_rows + 1)
                yield from self.read(columns, f"WHERE {self.rowid} >= ? ORDER BY {self.rowid} LIMIT 1", rowid)

    def sample(self) -> Sample:
        hashed_rows = [(rowid, _row_hash(values)) for rowid, values in self.sampled_rows()]
        distinct_rows = tuple(dict.fromkeys(hashed_rows))
        return Sample(_name_hash(self.name), len(self.columns), distinct_rows)


def sample(database: Path, stop: Callable[[], bool] = lambda: False) -> Sample | None:
    """Hash some rows of a copy's largest table, for `continues`. None if it has no rows. Raises sqlite3.Error.

    A version's record keeps the sample, so that any node can later tell whether the database was recreated.
    """
    with open_readable(database, stop) as connection:
        tables = tables_by_size(connection)
        return tables[0].sample() if tables else None


def continues(database: Path, earlier: Sample, *, scan: bool = True, stop: Callable[[], bool] = lambda: False) -> bool:
    """Return whether a snapshot has enough rows of an earlier sample to be the same database, and not a recreated one.

    The rows are looked up at their old rowids and, with `scan`, in the whole table. Raises sqlite3.Error. After False,
    the earlier version is kept under a new name, because retention would drop the only copy of its rows.
    """
    with open_readable(database, stop) as connection:
        table = _sampled_table(connection, earlier)
        if table is None or len(table.columns) < earlier.columns:
            return False
        reused_rowids = _rowids_reused_after_shrinking(table, earlier.rowids())
        has_several_rows = any(table.read(0, "LIMIT 1 OFFSET 1"))
        return _has_rows_of(earlier, _candidate_rows(table, earlier, scan), reused_rowids, has_several_rows)


def has_half(database: Path, earlier: Sample, *, scan: bool = True, stop: Callable[[], bool] = lambda: False) -> bool:
    """Return whether a snapshot has at least half of a sample's rows, as a file that replaces a database must.

    The rows at the ends outnumber those from the middle, but stand for little of the table, so they do not suffice.
    The rows are looked up as by `continues`. Raises sqlite3.Error.
    """
    with open_readable(database, stop) as connection:
        return _has_half(connection, earlier, scan)


def has_lost_changed_table(later: sqlite3.Connection, earlier: sqlite3.Connection) -> bool:
    """Whether the largest table that differs between two states fails the test of `has_half`. Raises sqlite3.Error.

    An equal table proves nothing, because it may come from a template. A tiny one often has counters, and is skipped.
    """
    later_samples = [table.sample() for table in tables_by_size(later)]
    for table in tables_by_size(earlier):
        rows = table.sample()
        if rows not in later_samples and len(rows.rows) > END_ROWS:
            return not _has_half(later, rows, scan=True)
    return False


def _has_half(connection: sqlite3.Connection, earlier: Sample, scan: bool) -> bool:
    table = _sampled_table(connection, earlier)
    if table is None:
        return False
    hashes = earlier.hashes()
    missing = {*hashes}
    missing_max = len(missing) // 2
    middle_rows = {*hashes[2 * END_ROWS :]}  # without rowids, these are near the end
    for values in _candidate_rows(table, earlier, scan):
        missing.discard(_row_hash(values))
        if len(missing) <= missing_max and len(missing & middle_rows) <= MIDDLE_MISSING_MAX:
            return True
    return False


def _sampled_table(connection: sqlite3.Connection, earlier: Sample) -> Table | None:
    """Return the table that a sample was taken from, or the largest one in case it has been renamed."""
    for table in _tables(connection):
        if _name_hash(table.name) == earlier.table:
            return table
    tables = tables_by_size(connection)
    return tables[0] if tables else None


def _candidate_rows(table: Table, earlier: Sample, scan: bool) -> Iterator[Values]:
    """Yield the rows at the sampled rowids. With `scan`, then yield all rows if VACUUM may have renumbered them.

    The cheap lookups come first, because the caller stops as soon as it has recognized the database.
    """
    for rowid in earlier.rowids() if table.rowid else ():
        for _, values in table.read(earlier.columns, f"WHERE {table.rowid} = ?", rowid):
            yield values
    if scan and not table.has_stable_rowids:
        for _, values in table.read(earlier.columns):
            yield values


def _rowids_reused_after_shrinking(table: Table, old_rowids: Collection[int]) -> set[int]:
    """Return the sampled rowids that still exist, but only if the table ends well before its old end.

    In such a table, other content at a sampled rowid suggests a reset. In any other, it is an update in place.
    """
    if not (table.rowid and old_rowids):
        return set()
    highest = max(old_rowids)
    start_of_tail = highest - (highest - min(old_rowids)) * TAIL_PERCENT // 100
    if table.has_rowid(">=", start_of_tail):
        return set()
    return {rowid for rowid in old_rowids if table.has_rowid("=", rowid)}


def _has_rows_of(
    earlier: Sample, rows: Iterable[Values], reused_rowids: Collection[int | None], has_several_rows: bool
) -> bool:
    """Return whether `rows` has more of the sampled rows than a recreated database would have by chance.

    Short rows such as (game, ply, move) recur by chance, and two databases may begin alike. So one of these must hold:

    - A row with a distinctive value is found, other than the first rows.
    - All first rows, or all last rows, are found.
    - Apart from the first rows, more rows are found than have been replaced at one of `reused_rowids`.

    Any one row may recur, such as a game that is played twice. It suffices only if it is all that the table has left,
    or if the table was tiny, like one of counters that are updated beside a constant.
    """
    hashes = earlier.hashes()
    wanted = {*hashes}
    ends = _ends_of(hashes)
    first_rows = ends[0] if ends else set()
    at_reused_rowids = {row_hash for rowid, row_hash in earlier.rows if rowid in reused_rowids}
    found_min = 2 if has_several_rows and len(wanted) > END_ROWS else 1
    found: set[str] = set()
    has_distinctive_row = False
    for values in rows:
        row_hash = _row_hash(values)
        if row_hash not in wanted:
            continue
        found.add(row_hash)
        has_distinctive_row |= row_hash not in first_rows and any(map(_is_distinctive, values))
        if len(found) < found_min:
            continue
        if has_distinctive_row or any(end <= found for end in ends):
            return True
        replaced = at_reused_rowids - found
        if len(found - first_rows) > len(replaced):
            return True
    return False


def _ends_of(hashes: Sequence[str]) -> list[set[str]]:
    """Return the hashes of a sample's first rows, and of its last rows unless chance could match all of those.

    The sample of a small table has no separate ends. `_has_rows_of` takes a database as continued if it still has all
    rows of one end.
    """
    if len(hashes) != SAMPLED:
        return []
    first_rows = set(hashes[:END_ROWS])
    last_rows = set(hashes[END_ROWS : 2 * END_ROWS])
    if len(last_rows) <= END_ROWS // 2:
        return [first_rows]  # the last rows mostly repeat each other, so one or two chance matches would cover them
    return [first_rows, last_rows]


def _is_distinctive(value: object) -> bool:
    """Whether a value is long enough, like a timestamp or an id, that a recreated database is unlikely to repeat it."""
    length = len(value) if isinstance(value, bytes) else len(str(value))
    return length >= DISTINCTIVE_CHARACTERS


@contextmanager
def open_readable(database: Path, stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
    with closing(connect_at_rest(database, stop)) as connection:
        yield readable(connection)


def readable(connection: sqlite3.Connection) -> sqlite3.Connection:
    """Prepare a connection, so that its rows can be read whatever their collations and text encoding are."""
    connection.text_factory = bytes  # text values may be invalid UTF-8
    load_schema(connection)
    return connection


def _tables(connection: sqlite3.Connection) -> Iterator[Table]:
    """Yield the ordinary user tables, except those with a name that is not UTF-8, to which no statement can refer."""
    for (name,) in connection.execute(_TABLES).fetchall():
        with suppress(UnicodeDecodeError):
            yield _describe_table(connection, name.decode())


def _describe_table(connection: sqlite3.Connection, name: str) -> Table:
    """Look up a table's stored columns, and the key by which its rows can be ordered and found again.

    A sample takes rows from both ends of that order, and a later check looks them up by their rowids.
    """
    columns = []
    primary_key = []  # the position in the key, the name and the declared type of each of its columns
    for raw_name, key_position, declared_type in connection.execute(_COLUMNS, (name,)).fetchall():
        column = quoted(raw_name.decode())
        columns.append(column)
        if key_position:
            primary_key.append((key_position, column, declared_type.upper()))
    primary_key.sort()
    rowid = _rowid_alias(connection, quoted(name), columns)
    key = (rowid,) if rowid else tuple(column for _, column, _ in primary_key)
    key_types = [declared_type for _, _, declared_type in primary_key]
    has_stable_rowids = bool(rowid) and key_types == [b"INTEGER"]
    return Table(connection, quoted(name), tuple(columns[:COLUMNS_MAX]), key, rowid, has_stable_rowids)


def _rowid_alias(connection: sqlite3.Connection, table: str, columns: Sequence[str]) -> str:
    """Return a name that selects a table's rowid. Return "" if it has no rowid, or its columns shadow all names.

    Sampled rows are looked up by their rowids, which avoids a scan of the table.
    """
    column_names = {column.lower() for column in columns}
    alias = next((alias for alias in _ROWID_ALIASES if quoted(alias) not in column_names), "")
    try:
        connection.execute(f"SELECT {alias or 'NULL'} FROM {table} LIMIT 0")  # noqa: S608 - names are quoted
    except sqlite3.OperationalError:
        return ""  # a table WITHOUT ROWID
    return alias


def tables_by_size(connection: sqlite3.Connection) -> list[Table]:
    """Return the tables that have rows, beginning with the one that has approximately the most. Names break a tie."""
    filled = []
    for table in _tables(connection):
        count, rowid_span = table.estimated_size()
        if count:
            filled.append((count, rowid_span, table.name, table))
    return [table for *_, table in sorted(filled, reverse=True)]


def _row_hash(values: Values) -> str:
    """Hash a row's values and their types. Text values arrive as bytes. Records store these hashes.

    A later check compares them to recognize the database, so this encoding must never change.
    """
    hasher = blake2b(digest_size=HASH_BYTES)
    for value in values:
        if isinstance(value, bytes):
            hasher.update(b"b%d:" % len(value) + value)
        elif isinstance(value, float):
            hasher.update(b"f" + struct.pack("<d", value))
        elif isinstance(value, int):
            hasher.update(b"i%d;" % value)
        else:
            hasher.update(b"n")
    return hasher.hexdigest()


def _name_hash(name: str) -> str:
    """Return the short hash by which a sample names its table, because the name itself may be long."""
    return blake2b(name.encode("utf-8", "surrogateescape"), digest_size=HASH_BYTES).hexdigest()


def quoted(name: str) -> str:
    """Quote a table or column name for use in a statement."""
    return '"' + name.replace('"', '""') + '"'


def _unquoted(name: str) -> str:
    """Undo `quoted`, for an interface that takes a name instead of a statement."""
    return name[1:-1].replace('""', '"')
