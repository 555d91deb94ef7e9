"""Opens a database's earlier state to compare their rows, after a rename, a crash or a doubtful replacement."""

import asyncio
import logging
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

from node.context.context import AgentContext
from node.replicas.live.stored_pages import open_copy_of, pages_in
from node.sqlite.reset_detection import Comparison, Loss
from node.sqlite.row_sample import open_readable, readable
from node.sqlite.snapshot import quick_check
from node.sqlite.table_comparison import lost_tables
from protocol.effects import CompareRows
from protocol.errors import SporeError
from protocol.events import RowsContained
from protocol.names import is_composite
from protocol.values import Record
from storage.blobstore.blobs import Blob
from storage.blobstore.file_io import hash_file
from storage.errors import FileGoneError
from storage.files import FileLayer

log = logging.getLogger(__name__)

HOLDERS_SECONDS = 15.0  # for a holder of an earlier state to answer; after a start, none is connected yet
FINAL_FLUSH_SECONDS = 1.0  # the last commits must not wait longer for a comparison
POLL_SECONDS = 0.2
_FAILURES = (SporeError, OSError, sqlite3.Error, UnicodeDecodeError)


async def compare_rows(context: AgentContext, effect: CompareRows, turn: asyncio.Lock) -> None:
    """Answer `CompareRows`. After any failure, the old name stays. `turn` limits the temp files to two."""
    try:
        async with turn:
            if await asyncio.to_thread(_contains_all, context, effect):
                context.post(RowsContained(effect.name, tuple(state[-1].digest for state in effect.earlier)))
    except _FAILURES as error:
        log.info("%s was renamed, but is kept because its rows could not be compared: %s", effect.name, error)


def loss_since(context: AgentContext, comparison: Comparison, records: Sequence[Record], copy: Path) -> Loss | None:
    """Return why a state must be kept, or None if an immutable database has its rows. Blocks."""
    began = time.monotonic()

    def stop() -> bool:
        is_late = context.ingestor.databases.is_final_flush and time.monotonic() > began + FINAL_FLUSH_SECONDS
        return is_late or context.ingestor.stopping

    try:
        if not is_composite(records[-1].name):
            with copy.open("rb") as file:
                if hash_file(FileLayer(), file.fileno()).digest == records[-1].digest:
                    return None
            if quick_check(copy, stop=stop):  # the copy of a closed file has had no check
                return comparison.in_doubt
        with _opened(context, records, stop) as earlier, open_readable(copy, stop) as later:
            return comparison.find_loss(later, earlier)
    except _FAILURES as error:
        log.info("the rows of %s could not be compared: %s", records[-1].name, error)
        return comparison.in_doubt


def _contains_all(context: AgentContext, effect: CompareRows) -> bool:
    def stop() -> bool:
        return context.ingestor.stopping

    with _opened(context, effect.later, stop) as later:
        for records in effect.earlier:
            with _opened(context, records, stop) as earlier:
                if lost_tables(later, earlier):
                    return False
    return True


@contextmanager
def _opened(context: AgentContext, records: Sequence[Record], stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
    """Open a temporary copy of a whole version or of a snapshot."""
    with ExitStack() as stack:
        blobs = [_fetch(context, record, stack, stop) for record in records]
        with open_copy_of(context.blobstore, pages_in(blobs, records[-1]), stop) as connection:
            yield readable(connection)


def _fetch(context: AgentContext, record: Record, stack: ExitStack, stop: Callable[[], bool]) -> Blob:
    """Open a record's content, and download it if necessary: a writer need not keep its durable segments.

    Raises FileGoneError if no holder answers in time.
    """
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
