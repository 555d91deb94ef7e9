"""Reads the rows that a stopped node's manifest still yields, however damaged it is."""

# ruff: noqa: S608 - statements are put together from this package's own column lists

import shutil
import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from protocol.values import NO_DIGEST, Digest, Hlc, Record, RecordKey
from protocol.wire.fields import WireError
from protocol.wire.rows import pack_record, unpack_record
from storage.manifest.file import PAGE_BYTES
from storage.manifest.migrations import migrate
from storage.manifest.rows import RECORD_COLUMNS, Row, record_of

PAGE_SIZES = (4096, PAGE_BYTES)  # in bytes, of all releases; a damaged header does not say which applies
PAGE_COUNT = slice(28, 32)  # in SQLite's header; with zero, the file's size decides
SKIP_MAX = 1 << 32  # rows that are skipped at once to get past damaged pages
_MALFORMED = (ValueError, TypeError, LookupError, AssertionError, WireError)


@dataclass(slots=True)
class Salvaged:
    records: dict[RecordKey, Record] = field(default_factory=dict)
    files: dict[str, Digest] = field(default_factory=dict)  # by path below the root
    last_hlc: Hlc = 0
    damage: str = ""  # SQLite's last error


def salvage(path: Path, scratch: Path | None = None) -> Salvaged:
    """Read a temporary copy below `scratch`, because recovery writes to it. Raises OSError and SchemaTooNewError."""
    try:
        return _read_copy(path, scratch, _migrate)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        readings = [_read_copy(path, scratch, partial(_replace_schema, size)) for size in PAGE_SIZES]
        found = max(readings, key=lambda each: len(each.records) + len(each.files))
        found.damage = found.damage or str(error)
        return found


def _read_copy(path: Path, scratch: Path | None, prepare: Callable[[Path], None]) -> Salvaged:
    found = Salvaged()
    with TemporaryDirectory(prefix="spore-manifest-", dir=scratch) as folder:
        copy = shutil.copyfile(path, Path(folder, "copy"))
        with suppress(FileNotFoundError):
            shutil.copyfile(f"{path}-wal", f"{copy}-wal")
        prepare(copy)
        with closing(sqlite3.connect(copy)) as connection:
            _read_records(connection, found)
            for order in ("ASC", "DESC"):  # each reads up to the first damaged page
                places = _rows(connection, f"SELECT path, digest FROM places ORDER BY path {order}", found)
                found.files |= {str(name): digest for name, digest in places if digest != NO_DIGEST}
            stated = _rows(connection, "SELECT CAST(value AS INTEGER) FROM facts WHERE key = 'last_hlc'", found)
            newest = max((key.hlc for key in found.records), default=0)
            (found.last_hlc,) = max(stated, default=(newest,))
    return found


def _migrate(path: Path) -> None:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        migrate(connection)
        connection.execute("SELECT count(*) FROM sqlite_master")


def _replace_schema(page_bytes: int, path: Path) -> None:
    """Take the header and the schema from a new manifest. Its tables begin at the same pages."""
    new = path.with_name("new")
    with closing(sqlite3.connect(new, isolation_level=None)) as connection:
        connection.executescript(f"PRAGMA page_size={page_bytes}; PRAGMA secure_delete=1")  # no text in free pages
        migrate(connection)
    content = bytearray(new.read_bytes())
    content[PAGE_COUNT] = bytes(4)
    with path.open("r+b") as file:
        for offset in range(0, len(content), page_bytes):
            page = content[offset : offset + page_bytes]
            if offset == 0 or b"CREATE " in page:
                file.seek(offset)
                file.write(page)


def _read_records(connection: sqlite3.Connection, found: Salvaged) -> None:
    after = 0
    skip = 1
    while skip < SKIP_MAX:
        for row in _rows(connection, f"SELECT rowid, {RECORD_COLUMNS} FROM records WHERE rowid > {after}", found):
            if row[0] > after:
                after = row[0]
                skip = 1
            with suppress(*_MALFORMED):
                record = unpack_record(pack_record(record_of(row[1:])))
                found.records[record.key] = record
        after += skip
        skip += 1 + skip // 8


def _rows(connection: sqlite3.Connection, statement: str, found: Salvaged) -> Iterator[Row]:
    try:
        yield from connection.execute(statement)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        found.damage = str(error)
