"""Reads pages of records and holdings for snapshot sync, and compares a peer's pages with the local rows.

SQLite reacquires the GIL for each result row, so a page is read as one row of concatenated columns. All functions block
and belong in a worker thread.

Attaching a peer's file instead would double the disk use, block puts during one long transaction, and make SQLite open
an untrusted file.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists; values are always bound

import json
import sqlite3
import struct
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from protocol.messages import TablePage, TableRows, TableWanted
from protocol.values import DIGEST_BYTES, STORE_BYTES, RecordKey
from protocol.wire.tables import TABLE_ROWS_MAX
from storage.manifest.lookups import connect_reader
from storage.manifest.rows import HOLDING_COLUMNS, RECORD_COLUMNS, Row

RECORD_ROWS = TABLE_ROWS_MAX // 2  # makes a page of records about as large as a page of holdings
VARYING_BYTES_MAX = 1 << 20  # names and metadata per page, which keeps it far below the message limit

_WIDTHS = {"digest": DIGEST_BYTES, "blake3": DIGEST_BYTES, "store": STORE_BYTES}
_RECORDS_AFTER = "records WHERE (name, hlc, origin) > (?, ?, ?) AND hlc >= ? ORDER BY name, hlc, origin LIMIT ?"
_HOLDINGS_AFTER = "holdings WHERE (digest, node, store) > (?, ?, ?) AND seq >= ? ORDER BY digest, node, store LIMIT ?"
_RECORDS_NAMED = "records WHERE name IN (SELECT value FROM json_each(?))"
_HOLDINGS_OF = (  # `json_each` supplies an index into the concatenated digests
    f"json_each(?2) AS each CROSS JOIN holdings ON digest = substr(?1, each.key * {DIGEST_BYTES} + 1, {DIGEST_BYTES})"
)


def read_page(path: Path, wanted: TableWanted) -> TablePage:
    """Read the committed rows after a key. Raises `sqlite3.Error`."""
    with closing(connect_reader(path)) as reader:  # a separate connection: skipping old rows may take seconds
        if not isinstance(wanted.after, RecordKey):
            holdings = _columns(reader, HOLDING_COLUMNS, _HOLDINGS_AFTER, *wanted.after, wanted.since, TABLE_ROWS_MAX)
            return TablePage(wanted.after, holdings)
        records = _columns(reader, RECORD_COLUMNS, _RECORDS_AFTER, *wanted.after, wanted.since, RECORD_ROWS)
    while len("".join(records[0]).encode()) + sum(map(len, records[-1])) > VARYING_BYTES_MAX:
        records = [column[: len(column) // 2] for column in records]
    return TablePage(wanted.after, records)


def sift(connection: sqlite3.Connection, page: TableRows) -> tuple[TableRows, TableRows]:
    """Split a page into new rows and rows whose name or key is known. Identical rows are omitted."""
    records, holdings = _sift_records(connection, page.records), _sift_holdings(connection, page.holdings)
    return TableRows(records[0], holdings[0]), TableRows(records[1], holdings[1])


def _sift_records(connection: sqlite3.Connection, rows: Sequence[Row]) -> tuple[Sequence[Row], Sequence[Row]]:
    here = _columns(connection, RECORD_COLUMNS, _RECORDS_NAMED, json.dumps([row[0] for row in rows]))
    if not here[0]:
        return rows, []
    names, same = set(here[0]), set(zip(*here, strict=True))
    return [row for row in rows if row[0] not in names], [row for row in rows if row[0] in names and row not in same]


def _sift_holdings(connection: sqlite3.Connection, rows: Sequence[Row]) -> tuple[Sequence[Row], Sequence[Row]]:
    digests = dict.fromkeys([row[0] for row in rows])
    here = _columns(connection, HOLDING_COLUMNS, _HOLDINGS_OF, b"".join(digests), json.dumps([0] * len(digests)))
    if not here[0]:
        return rows, []
    keys, same = set(zip(*here[:3], strict=True)), set(zip(*here, strict=True))
    differing = [row for row in rows if row not in same]
    return [row for row in differing if row[:3] not in keys], [row for row in differing if row[:3] in keys]


def _columns(connection: sqlite3.Connection, columns: str, source: str, *parameters: object) -> list[Sequence[Any]]:
    names = columns.split(", ")
    statement = f"SELECT {', '.join(map(_joined, names))} FROM (SELECT {columns} FROM {source})"
    return list(map(_parted, names, connection.execute(statement, parameters).fetchall()[0], strict=True))


def _joined(column: str) -> str:
    if column in _WIDTHS:
        whole = sqlite3.sqlite_version_info >= (3, 37)  # older ones stop at a zero byte; hex takes twice as long
        return f"CAST(group_concat({column}, '') AS BLOB)" if whole else f"group_concat(hex({column}), '')"
    return "json_group_array(hex(meta))" if column == "meta" else f"json_group_array({column})"


def _parted(column: str, joined: Any) -> Sequence[Any]:
    if column in _WIDTHS:
        content = bytes.fromhex(joined) if isinstance(joined, str) else joined or b""
        return [part for (part,) in struct.iter_unpack(f"{_WIDTHS[column]}s", content)]
    values: list[Any] = json.loads(joined)
    return list(map(bytes.fromhex, values)) if column == "meta" else values
