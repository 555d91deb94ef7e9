"""Opens the pages of a stored snapshot or whole version. Everything here blocks."""

import sqlite3
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING

from node.replicas.live import marks
from node.sqlite.snapshot import NotADatabaseError, SnapshotStoppedError, connect_at_rest
from protocol.values import Digest, Record
from storage.blobstore.blobs import Blob, FileBlob
from storage.blobstore.blobstore import BlobStore
from storage.errors import FileGoneError
from storage.segments.format import SQLITE, SegmentError

if TYPE_CHECKING:  # this imports numpy, which a node without replicas does not need
    from node.replicas.live.plain_file import Content


def open_stored(blobstore: BlobStore, digest: Digest) -> Blob:
    """Open a part or a version in this root. Raises FileGoneError."""
    blob = blobstore.open_blob(digest) or blobstore.root_peers.open_private(digest)
    if blob is None:
        raise FileGoneError("this node does not have all content of the snapshot or version")
    return blob


@contextmanager
def content_of(blobstore: BlobStore, records: Sequence[Record], *, partial: bool = False) -> Iterator[Content]:
    """Open the pages of a snapshot or a whole version. After any damage, verify all blobs, so that repair begins."""
    with ExitStack() as stack:
        blobs = [stack.enter_context(closing(open_stored(blobstore, record.digest))) for record in records]
        try:
            yield pages_in(blobs, records[-1], partial=partial)
        except SegmentError:
            for blob in blobs:
                if isinstance(blob, FileBlob) and blobstore.place_at(blob.place.path):  # not a root peer's
                    blobstore.verify(blob.place)
            raise


def pages_in(blobs: Sequence[Blob], state: Record, *, partial: bool = False) -> Content:
    """Read the blobs of a snapshot, or the one of a database's whole version, as one file."""
    from node.replicas.live.whole_pages import WholePages
    from storage.segments.assembly import Assembly

    return Assembly(blobs, partial=partial) if marks.is_paged(state) else WholePages(blobs[0])


@contextmanager
def open_copy_of(blobstore: BlobStore, content: Content, stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
    """Assemble a database in a temp file and open it for queries. The file is deleted at exit.

    `spore find` needs this if the node has a snapshot's segments but no up-to-date replica, because SQLite reads only a
    plain file.
    """
    if content.description.content != SQLITE:
        raise NotADatabaseError
    temp_file = blobstore.temp_file(content.size)
    try:
        with temp_file.open("xb") as file:
            for _, block in content.runs():
                if stop():
                    raise SnapshotStoppedError("the search was cancelled")
                file.write(block)
        with closing(connect_at_rest(temp_file, stop)) as connection:
            yield connection
    finally:
        temp_file.unlink(missing_ok=True)
