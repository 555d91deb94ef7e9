"""Keeps a private copy of a live database at one of its commits, without locking the database."""

import os
import time
import weakref
from collections.abc import Callable
from contextlib import closing

from node.capture.live.tracker import UNASKED_SECONDS, VERIFY_SECONDS
from node.capture.watch.content import BLOCK_BYTES
from node.capture.watch.deltas import Hashes, hashes_of
from node.sqlite.pages import Outcome, PageReader
from node.sqlite.snapshot import SnapshotFailedError
from node.sqlite.source import DatabaseSource
from node.sqlite.unlocked_copy import ATTEMPT_SECONDS, REGION_BYTES, FileSink
from node.sqlite.wal import Opener
from storage.blobstore.blobstore import BlobStore
from storage.errors import is_disk_full

assert REGION_BYTES == BLOCK_BYTES, "the regions of the sink are the blocks that are hashed"


class DatabaseCopy:
    """The copy is a file without a name, which is freed with this object. After an exception, discard the object."""

    def __init__(self, path: str, opener: Opener, blobstore: BlobStore) -> None:
        self._space = blobstore.space
        temp_file = blobstore.temp_file()
        self.fd = os.open(temp_file, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        weakref.finalize(self, os.close, self.fd)
        temp_file.unlink()
        self.source = DatabaseSource(path, opener)
        self._sink = FileSink(self.fd)
        self._reader = PageReader(self.source, self._sink)
        self._verified_at = time.monotonic()  # when all pages were last compared
        self._hashes: Hashes | None = None  # of the copy before the writes that the sink remembers

    def update(self, urgent: bool, stop: Callable[[], bool]) -> Outcome:
        """Bring the copy to the database's newest commit. It is consistent only if the outcome is DONE.

        All pages are compared every VERIFY_SECONDS, in case a change was missed. No file of the directory stays open,
        so that it can be unmounted.
        """
        if time.monotonic() - self._verified_at > VERIFY_SECONDS:
            self.source.gap = True  # makes the reader compare all pages
            self._verified_at = time.monotonic()
        try:
            with closing(self.source):
                self.source.poll()
                growth_bytes = max(0, self.source.size - os.fstat(self.fd).st_size)
                self._space.require_local(growth_bytes)
                outcome = self._reader.read(ATTEMPT_SECONDS if urgent else UNASKED_SECONDS, stop)
        except OSError as error:
            if not is_disk_full(error):
                raise
            raise SnapshotFailedError("the agent's disk is full; free some space") from None
        if outcome is Outcome.DONE:
            os.ftruncate(self.fd, self._reader.size)
        return outcome

    def hashes(self, listed: Hashes | None) -> Hashes:
        """Hash the copy. Call it after each update that is DONE. A new copy takes its page size from `listed`."""
        hashes = self._hashes
        self._hashes = None  # in case a read fails
        size = self._reader.size
        written = self._sink.written
        if hashes is None:
            hashes = hashes_of(self.fd, size, listed)
        elif written or size != hashes.size:
            common_blocks = min(size, hashes.size) // BLOCK_BYTES
            hashes = hashes_of(self.fd, size, hashes, set(range(common_blocks)) - written)
        written.clear()
        self._hashes = hashes
        return hashes
