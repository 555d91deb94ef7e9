"""Checks whether a renamed database has every row of its snapshots under the old name."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress

from node.ingest.sqlite.checks import load_schema
from node.ingest.sqlite.row_sample import quoted
from node.ingest.sqlite.snapshot import connect_at_rest
from node.live.queries import open_copy_of
from node.live.replica_files import assembled
from node.runtime.context import AgentContext
from protocol.effects import CompareRows
from protocol.errors import SporeError
from protocol.events import RowsContained
from protocol.names import is_composite
from protocol.values import Record
from storage.blobstore.blobs import write_blob
from storage.blobstore.blobstore import BlobStore
from storage.errors import FileGoneError

_TABLES = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name NOT GLOB 'sqlite_*'"


async def compare_rows(context: AgentContext, effect: CompareRows, turn: asyncio.Lock) -> None:
    """Answer `CompareRows`. After any failure, the old name stays. `turn` limits the temp files to two."""
    async with turn:
        with suppress(SporeError, OSError, sqlite3.Error, UnicodeDecodeError):
            if await asyncio.to_thread(_contains_all, context.blobstore, effect, lambda: context.ingestor.stopping):
                context.post(RowsContained(effect.name, tuple(records[-1].digest for records in effect.earlier)))


def _contains_all(blobstore: BlobStore, effect: CompareRows, stop: Callable[[], bool]) -> bool:
    with _opened(blobstore, effect.later, stop) as later:
        for records in effect.earlier:
            with _opened(blobstore, records, stop) as earlier:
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
def _opened(blobstore: BlobStore, records: Sequence[Record], stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
    """Open a temporary copy of a whole version or of a snapshot."""
    with ExitStack() as stack:
        if is_composite(records[-1].name):
            assembly = stack.enter_context(assembled(blobstore, [record.digest for record in records]))
            connection = stack.enter_context(open_copy_of(blobstore, assembly, stop))
        else:
            temp_file = blobstore.temp_file(records[0].size)
            stack.callback(temp_file.unlink, missing_ok=True)
            blob = blobstore.open_blob(records[0].digest)
            if blob is None:
                raise FileGoneError(f"this node does not have {records[0].name}")
            with closing(blob), temp_file.open("xb") as file:
                write_blob(blob, file.fileno())
            connection = stack.enter_context(closing(connect_at_rest(temp_file, stop)))
        connection.text_factory = bytes  # text values may be invalid UTF-8
        load_schema(connection)
        yield connection
