"""Compares a database's rows with those of an earlier state, after a rename or a crash."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager, suppress
from itertools import chain
from pathlib import Path

from node.capture.context.context import AgentContext
from node.capture.live.stored_pages import open_copy_of
from node.sqlite.checks import execute, load_schema
from node.sqlite.reset_detection import CHANGED_IN_CRASH, CRASHED, Loss
from node.sqlite.row_sample import Values, quoted
from node.sqlite.snapshot import connect_at_rest, quick_check
from protocol.effects import CompareRows
from protocol.errors import SporeError
from protocol.events import RowsContained
from protocol.names import is_composite
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob, write_blob
from storage.blobstore.file_io import hash_file
from storage.errors import FileGoneError
from storage.files import FileLayer

log = logging.getLogger(__name__)

HOLDERS_SECONDS = 15.0  # for a holder of an earlier state to answer; after a start, none is connected yet
FINAL_FLUSH_SECONDS = 1.0  # the last commits must not wait longer for a comparison
POLL_SECONDS = 0.2
_FAILURES = (SporeError, OSError, sqlite3.Error, UnicodeDecodeError)
_TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name NOT GLOB 'sqlite_*'"


async def compare_rows(context: AgentContext, effect: CompareRows, turn: asyncio.Lock) -> None:
    """Answer `CompareRows`. After any failure, the old name stays. `turn` limits the temp files to two."""
    try:
        async with turn, AsyncExitStack() as stack:
            records = {record.digest: record for record in chain(effect.later, *effect.earlier)}
            blobs = {digest: await _open_blob(context, record, stack) for digest, record in records.items()}
            if await asyncio.to_thread(_contains_all, context, blobs, effect):
                context.post(RowsContained(effect.name, tuple(state[-1].digest for state in effect.earlier)))
    except _FAILURES as error:
        log.info("%s was renamed, but is kept because its rows could not be compared: %s", effect.name, error)


def crash_loss(context: AgentContext, records: Sequence[Record], copy: Path) -> Loss | None:
    """Return why a state must be kept after a crash, or None if an immutable database has all its rows. Blocks."""
    began = time.monotonic()

    def stop() -> bool:
        is_late = context.ingestor.databases.is_final_flush and time.monotonic() > began + FINAL_FLUSH_SECONDS
        return is_late or context.ingestor.stopping

    try:
        with ExitStack() as stack:
            if not is_composite(records[-1].name):
                file = stack.enter_context(copy.open("rb"))
                if hash_file(FileLayer(), file.fileno()).digest == records[-1].digest:
                    return None
                if quick_check(copy, stop=stop):  # the copy of a closed file has had no check
                    return CRASHED
            blobs = {record.digest: _fetch(context, record, stack, stop) for record in records}
            earlier = stack.enter_context(_opened(context, blobs, records, stop))
            later = stack.enter_context(closing(connect_at_rest(copy, stop)))
            return _lost_rows(_readable(later), earlier)
    except _FAILURES as error:
        log.info("the rows of %s could not be compared: %s", records[-1].name, error)
        return CRASHED


def _lost_rows(later: sqlite3.Connection, earlier: sqlite3.Connection) -> Loss | None:
    """Compare every table. Like a sample, this allows for a new name of the largest one."""
    earlier_sizes = {table: size for table, size in _table_sizes(earlier).items() if size}
    later_sizes = _table_sizes(later)
    if not earlier_sizes:
        return None
    if not later_sizes:
        return CRASHED
    largest = _largest(earlier_sizes)
    successor = largest if largest in later_sizes else _largest(later_sizes)
    if not _has_table(later, successor, earlier, largest):
        return CRASHED
    for table in earlier_sizes.keys() - {largest}:
        if table not in later_sizes or not _has_table(later, table, earlier, table):
            return CHANGED_IN_CRASH
    return None


def _has_table(later: sqlite3.Connection, successor: str, earlier: sqlite3.Connection, table: str) -> bool:
    """Whether `successor` has all rows of an earlier table that is not empty. It may have further columns."""
    columns = len(next(_rows(earlier, table)))
    later_rows = (row[:columns] for row in _rows(later, successor))
    return _is_subsequence(_rows(earlier, table), later_rows)


def _table_sizes(connection: sqlite3.Connection) -> dict[str, int]:
    """Return the number of rows in each table, by its quoted name."""
    sizes = {}
    for table in _tables(connection):
        (sizes[table],) = execute(connection, f"SELECT count(*) FROM {table} NOT INDEXED").fetchone()  # noqa: S608
    return sizes


def _largest(sizes: Mapping[str, int]) -> str:
    return max(sizes, key=lambda table: (sizes[table], table))


def _fetch(context: AgentContext, record: Record, stack: ExitStack, stop: Callable[[], bool]) -> Blob:
    """Open a record's content from a thread. Unlike `_open_blob`, this waits for a holder. Raises FileGoneError."""
    blobstore = context.blobstore
    until = time.monotonic() + HOLDERS_SECONDS
    while (blob := blobstore.open_stored_or_staged(record)) is None:
        if stop() or time.monotonic() > until:
            raise FileGoneError(f"{record.name} could not be fetched")
        download = asyncio.run_coroutine_threadsafe(context.want(record), context.loop)
        stack.callback(blobstore.forget_staged, record)
        stack.callback(download.cancel)
        while not (download.done() or stop()):
            with suppress(TimeoutError):
                if download.result(POLL_SECONDS):  # the reason why it has failed
                    time.sleep(POLL_SECONDS)
    return stack.enter_context(closing(blob))


async def _open_blob(context: AgentContext, record: Record, stack: AsyncExitStack) -> Blob:
    """Open a record's content, and fetch it if necessary: a writer need not keep its durable segments."""
    blobstore = context.blobstore
    blob = await asyncio.to_thread(blobstore.open_blob, record.digest)
    if blob is None and not await context.want(record):
        stack.push_async_callback(asyncio.to_thread, blobstore.forget_staged, record)
        blob = await asyncio.to_thread(blobstore.open_staged, record)
    if blob is None:
        raise FileGoneError(f"{record.name} could not be fetched")
    stack.callback(context.close_later, blob.close)
    return blob


def _contains_all(context: AgentContext, blobs: Mapping[Digest, Blob], effect: CompareRows) -> bool:
    def stop() -> bool:
        return context.ingestor.stopping

    with _opened(context, blobs, effect.later, stop) as later:
        for records in effect.earlier:
            with _opened(context, blobs, records, stop) as earlier:
                if not _contains(later, earlier):
                    return False
    return True


def _contains(later: sqlite3.Connection, earlier: sqlite3.Connection) -> bool:
    """Whether each earlier table is a subsequence of the later one, which takes one pass and constant memory."""
    return all(_is_subsequence(_rows(earlier, table), _rows(later, table)) for table in _tables(earlier))


def _is_subsequence(rows: Iterator[Values], remaining: Iterator[Values]) -> bool:
    return all(row in remaining for row in rows)


def _tables(connection: sqlite3.Connection) -> list[str]:
    """Return the quoted names of the tables."""
    return [quoted(name.decode()) for (name,) in connection.execute(_TABLES).fetchall()]


def _rows(connection: sqlite3.Connection, table: str) -> Iterator[Values]:
    """Query a table only once a row is needed, because an empty table may have been dropped."""
    cursor = execute(connection, f"SELECT * FROM {table} NOT INDEXED")  # noqa: S608 - the name is quoted
    yield from iter(cursor.fetchone, None)  # a cursor would be closed after its connection


def _readable(connection: sqlite3.Connection) -> sqlite3.Connection:
    connection.text_factory = bytes  # text values may be invalid UTF-8
    load_schema(connection)
    return connection


@contextmanager
def _opened(
    context: AgentContext, blobs: Mapping[Digest, Blob], records: Sequence[Record], stop: Callable[[], bool]
) -> Iterator[sqlite3.Connection]:
    """Open a temporary copy of a whole version or of a snapshot."""
    from storage.segments.assembly import Assembly  # imports numpy

    with ExitStack() as stack:
        if is_composite(records[-1].name):
            assembly = Assembly([blobs[record.digest] for record in records])
            connection = stack.enter_context(open_copy_of(context.blobstore, assembly, stop))
        else:
            temp_file = context.blobstore.temp_file(records[0].size)
            stack.callback(temp_file.unlink, missing_ok=True)
            with temp_file.open("xb") as file:
                write_blob(blobs[records[0].digest], file.fileno())
            connection = stack.enter_context(closing(connect_at_rest(temp_file, stop)))
        yield _readable(connection)
