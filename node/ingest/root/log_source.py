"""Tracks the changed pages of a log that a program appends to."""

import os
import time
from pathlib import Path

from node.base.files.stability import read_ends
from node.ingest.files.logs import end_of_copy
from node.sqlite.pages import BLOCK_PAGES, Pages, PageSet
from storage.blobstore.detaching import detach
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import hides_writes, tick_of
from storage.blobstore.safe_paths import open_below
from storage.files import FileLayer
from storage.segments.format import LOG

PAGE_BYTES = 4096


class LogSource:
    """A `node.sqlite.pages.Source` for a log. Text ends at its last complete line.

    The first page and the last page that was read must stay as they were. If they do not, or if the file was modified
    without growing, the program has rewritten it, which is a gap. Only a scan finds an edit between those pages, so the
    next poll after `needs_certainty` reports a gap if the file `may_differ`.
    """

    content, page_bytes = LOG, PAGE_BYTES

    def __init__(self, root: Path, path: str) -> None:
        self._root, self._path = root, path
        self.size = 0
        self.changed = PageSet()
        self.gap, self.intact = True, False
        self.final = False  # keep a `.log`'s partial line, such as a progress bar: the machine may be destroyed
        self.closed = False  # its program has closed it, so it is copied to its end
        self.stat = (0, 0, 0)  # the inode, size and mtime at the last poll
        self.sent_bytes = 0  # in the last snapshot, whose partial line the first poll must not take back
        self.may_differ = False  # it has grown or had a writer since the last scan began
        self.needs_certainty = False
        self.hides_writes = False  # see `storage.blobstore.mappings`
        self._fd = -1
        self._ends = b""

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def poll(self) -> bool:
        if self._fd < 0 or os.stat(self._root / self._path).st_ino != self.stat[0]:
            self.close()
            self._fd = open_below(FileLayer(), self._root, self._path)[0]
            detach(self._fd, bytes_min=0)
            self.hides_writes = hides_writes(self._fd)
        status, before = os.fstat(self._fd), self.stat
        self.stat = (status.st_ino, status.st_size, status.st_mtime_ns)
        has_grown = status.st_ino == before[0] and status.st_size > before[1]
        appended = has_grown and read_ends(self._fd, self.size, PAGE_BYTES) == self._ends
        self.intact = appended or self.stat == before
        if not self.intact and self.stat[:2] == before[:2] and self._is_growing():
            self.intact, self.stat = True, before  # a write sets the mtime before the size
        self.gap |= not self.intact
        self.may_differ |= appended
        if self.needs_certainty:
            self.needs_certainty = False
            self.gap |= self.may_differ or self.hides_writes
        if self.gap:
            is_recent = abs(time.time_ns() - status.st_mtime_ns) < tick_of(status.st_mtime_ns)
            self.may_differ = is_recent or writer_of(self._fd) is OpenState.PRESENT
        start = self.size if self.intact else 0
        if not any(before) and self.sent_bytes <= status.st_size:
            start = self.sent_bytes
        end = status.st_size
        if not self._is_still_closed():
            end = end_of_copy(self._fd, self._path, status.st_size, start, self.final)
        if self.intact and end > self.size:
            self.changed.update(range(self.size // PAGE_BYTES, -(-end // PAGE_BYTES)))
        self.size = end
        self._ends = read_ends(self._fd, self.size, PAGE_BYTES)
        return True

    def _is_still_closed(self) -> bool:
        """Whether the polled size is that of a closed log. Its program may have opened it again for the next line."""
        return self.closed and writer_of(self._fd) is not OpenState.PRESENT and not self._is_growing()

    def _is_growing(self) -> bool:
        os.sched_yield()
        return os.fstat(self._fd).st_size > self.stat[1]

    def _read(self, page: int, count: int) -> bytes:
        size = max(0, min(count * PAGE_BYTES, self.size - page * PAGE_BYTES))
        return os.pread(self._fd, size, page * PAGE_BYTES).ljust(size + -size % PAGE_BYTES, b"\0")

    def read_block(self, block: int) -> bytes:
        return self._read(block * BLOCK_PAGES, BLOCK_PAGES)

    def read_pages(self, pages: list[int]) -> tuple[Pages, list[int]]:
        return [(page, self._read(page, 1)) for page in pages], []
