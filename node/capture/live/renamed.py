"""Checks whether a renamed database has every row of its snapshots under the old name."""

from __future__ import annotations

import asyncio
import logging
import sqlite3
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager
from itertools import chain

from node.capture.context.context import AgentContext
from node.capture.live.stored_pages import open_copy_of
from node.sqlite.checks import load_schema
from node.sqlite.row_sample import quoted
from node.sqlite.snapshot import connect_at_rest
from protocol.effects import CompareRows
from protocol.errors import SporeError
from protocol.events import RowsContained
from protocol.names import is_composite
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob, write_blob
from storage.errors import FileGoneError

log = logging.getLogger(__name__)

_TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name NOT GLOB 'sqlite_*'"


async def compare_rows(context: AgentContext, effect: CompareRows, turn: asyncio.Lock) -> None:
    """Answer `CompareRows`. After any failure, the old name stays. `turn` limits the temp files to two."""
    try:
        async with turn, AsyncExitStack() as stack:
            records = {record.digest: record for record in chain(effect.later, *effect.earlier)}
            blobs = {digest: await _open_blob(context, record, stack) for digest, record in records.items()}
            if await asyncio.to_thread(_contains_all, context, blobs, effect):
                context.post(RowsContained(effect.name, tuple(state[-1].digest for state in effect.earlier)))
    except (SporeError, OSError, sqlite3.Error, UnicodeDecodeError) as error:
        log.info("%s was renamed, but is kept because its rows could not be compared: %s", effect.name, error)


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
    with _opened(context, blobs, effect.later) as later:
        for records in effect.earlier:
            with _opened(context, blobs, records) as earlier:
                if not _contains(later, earlier):
                    return False
    return True


def _contains(later: sqlite3.Connection, earlier: sqlite3.Connection) -> bool:
    """Whether each earlier table is a subsequence of the later one, which takes one pass and constant memory."""
    for (table,) in earlier.execute(_TABLES).fetchall():
        statement = f"SELECT * FROM {quoted(table.decode())} NOT INDEXED"  # noqa: S608 - the name is quoted
        remaining = later.execute(statement)
        if not all(row in remaining for row in earlier.execute(statement)):
            return False
    return True


@contextmanager
def _opened(
    context: AgentContext, blobs: Mapping[Digest, Blob], records: Sequence[Record]
) -> Iterator[sqlite3.Connection]:
    """Open a temporary copy of a whole version or of a snapshot."""
    from storage.segments.assembly import Assembly  # imports numpy

    def stop() -> bool:
        return context.ingestor.stopping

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
        connection.text_factory = bytes  # text values may be invalid UTF-8
        load_schema(connection)
        yield connection
