"""Opens a database's snapshot for `spore find`: the replica if this node keeps one, else a temporary copy. Blocks."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from node.replicas.live import marks
from node.replicas.live.noted_files import NoUpdate
from node.replicas.live.stored_pages import content_of, open_copy_of
from node.sqlite.snapshot import NotADatabaseError, connect_at_rest, exclusive_use
from protocol.values import Record, text_in
from storage.blobstore.blobstore import BlobStore
from storage.errors import FileGoneError, NoSpaceError
from storage.segments.format import SQLITE


@contextmanager
def open_snapshot(
    blobstore: BlobStore,
    records: Sequence[Record] | None,
    update: Callable[[], Path | NoUpdate],
    stop: Callable[[], bool],
) -> Iterator[sqlite3.Connection]:
    """Open a database's snapshot for queries: this node's replica if it has one, and otherwise a temporary copy.

    `records` are the snapshot's, or None if a part is not here. `update` brings the replica up to the snapshot and
    returns its path, or the reason why it did not.
    """
    if not records:
        raise FileGoneError("it does not have all parts of the database")
    if text_in(records[-1].meta, marks.CONTENT) != SQLITE:
        raise NotADatabaseError
    replica: Path | NoUpdate = NoUpdate.NOT_KEPT
    with suppress(NoSpaceError):
        replica = update()
    if isinstance(replica, Path):
        # Even an update that gives up would close the file, which releases the POSIX lock of our query.
        with exclusive_use(replica, stop), closing(connect_at_rest(replica, stop, locks=True)) as connection:
            yield connection
        return
    with content_of(blobstore, records) as content, open_copy_of(blobstore, content, stop) as connection:
        yield connection
