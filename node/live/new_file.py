"""Builds a holder's plain file in a temp file, beginning while the segments of its first snapshot arrive. Blocks."""

from __future__ import annotations

import os
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from node.live import plain_file
from node.live.replica_notes import ChangedByUserError
from node.live.transactions import JournalTransaction
from protocol.values import Digest
from storage.blobstore.file_io import TEMP_FILE_FLAGS
from storage.segments.assembly import Assembly, runs_of
from storage.segments.format import SQLITE, Segment


class NewFile:
    """A temp file that takes segments in any order, in 4 bytes of memory per page. Close it after any exception.

    Only `finish` decides the content: it replaces every page that did not come from the segment which the snapshot
    takes it from. A segment that is late, or that no snapshot needs, therefore costs only some writes.
    """

    def __init__(self, path: Path, stop: Callable[[], bool]) -> None:
        self.path = path
        self._stop = stop
        self.fd = os.open(path, TEMP_FILE_FLAGS | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        self.written: dict[Digest, array[int]] = {}  # the pages of each segment, in the order of writing
        self._page_bytes = 0

    def close(self) -> None:
        """Delete the file, unless it was renamed."""
        try:
            self.path.unlink(missing_ok=True)
        finally:
            os.close(self.fd)

    def add(self, digest: Digest, segment: Segment) -> None:
        """Write all pages of a segment that has just arrived, and note them so that `finish` need not repeat that."""
        self._use_page_size(segment.description.page_bytes)
        pages = segment.pages()
        plain_file.write_runs(runs_of(segment, pages), self.fd, self._stop)
        self.written[digest] = pages

    def finish(self, content: plain_file.Content, digests: Sequence[Digest]) -> int | None:
        """Make the file equal to a snapshot, by writing the pages that it lacks or has from the wrong segment.

        `digests` are those of the assembly's blobs, in order. Segments were written in the order of their arrival, so
        an old version of a page may have overwritten a newer one. Returns a database's checksum.
        """
        if isinstance(content, Assembly):
            self._use_page_size(content.description.page_bytes)
            positions = {digest: position for position, digest in enumerate(digests)}
            content.omit([(positions.get(digest), pages) for digest, pages in self.written.items()])
        plain_file.write_runs(content.runs(), self.fd, self._stop)
        os.ftruncate(self.fd, content.size)
        return self.checksum() if content.description.content == SQLITE else None

    def checksum(self) -> int | None:
        """Return the checksum of the database in this file, or None if it is no database."""
        with suppress(ChangedByUserError):
            return plain_file.checksum_of(JournalTransaction(self.path, self.fd), self._stop)
        return None

    def _use_page_size(self, page_bytes: int) -> None:
        """Note the page size. If it has changed, the pages written so far are at wrong offsets and no longer count."""
        if page_bytes != self._page_bytes:
            self._page_bytes = page_bytes
            self.written = {}
