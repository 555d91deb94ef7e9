"""Writes chunks with O_DIRECT, for replicas that will not be read soon.

The disk reads each chunk from the buffer in which it was verified. This avoids page-cache copies and lock contention,
and does not evict a trainer's cached data. The file is still synced as usual. open(2) lists O_DIRECT's constraints.
"""

import ctypes
import errno
import mmap
import os
import resource
import threading
from contextlib import suppress
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from storage.files import Bytes, FileLayer, file_system_of, suppress_errno

# ext4 and XFS, from linux/magic.h. A network file system would wait for the server's disk on every chunk, and
# copy-on-write file systems gain nothing.
SUITED = frozenset({0xEF53, 0x58465342})
DESCRIPTORS_SHARE = 0.25  # above this share of the descriptor limit, the rest is left for essential files
HUGE_PAGE_BYTES = 2 * CHUNK_BYTES  # on x86-64, and on ARM with pages of 4 KiB

_unused_halves: list[memoryview] = []  # of huge pages; `append` and `pop` are atomic


def chunk_buffer() -> memoryview:
    """Return a new page-aligned buffer for one chunk, which is half of a huge page if the kernel has one.

    A direct write is then one segment for the disk instead of 256, and filling the buffer takes one page fault.
    """
    with suppress(IndexError):
        return _unused_halves.pop()
    page = _huge_page()
    _unused_halves.append(page[CHUNK_BYTES:])
    return page[:CHUNK_BYTES]


def _huge_page() -> memoryview:
    """Map twice the size and return the aligned part, because older kernels do not align a mapping themselves."""
    memory = mmap.mmap(-1, 2 * HUGE_PAGE_BYTES, mmap.MAP_PRIVATE)
    with suppress(OSError, AttributeError):  # ordinary pages work too
        memory.madvise(mmap.MADV_DONTFORK)  # open(2) requires this of private memory for O_DIRECT
        memory.madvise(mmap.MADV_HUGEPAGE)
    address = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    start = -address % HUGE_PAGE_BYTES
    return memoryview(memory)[start : start + HUGE_PAGE_BYTES]


def _is_spare(fd: int) -> bool:
    """Return whether few descriptors are in use, judging by a new one: the kernel assigns the lowest free number."""
    return fd < DESCRIPTORS_SHARE * resource.getrlimit(resource.RLIMIT_NOFILE)[0]


class DirectWrites:
    """Direct writes to one file, between `begin` and `end`. Thread-safe.

    Call `end` before reading the file: readahead could cache blocks that are still being written.
    """

    def __init__(self, files: FileLayer) -> None:
        self._files = files
        self._changed = threading.Condition()
        self._fd = -1
        self._writing = 0
        self._ended = False

    def begin(self, path: Path, fd: int) -> None:
        """Enable direct writes for the file that is open as `fd`. Does nothing if unsupported or after `end`."""
        with self._changed:
            if self._ended or self._fd >= 0 or not hasattr(os, "O_DIRECT"):
                return
            try:
                self._fd = self._files.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_DIRECT)
                suited = os.path.sameopenfile(self._fd, fd) and file_system_of(fd) in SUITED and _is_spare(self._fd)
            except OSError:
                suited = False
            if not suited:
                self.end()

    def write(self, chunk: Bytes, offset: int) -> bool:
        """Write a chunk; False if the caller must use a buffered write. Raises OSError."""
        with self._changed:
            if self._ended or self._fd < 0 or len(chunk) != CHUNK_BYTES:
                return False
            self._writing += 1
        try:
            with suppress_errno(errno.EINVAL):  # the buffer is not aligned
                self._files.pwrite(self._fd, chunk, offset)
                return True
        finally:
            with self._changed:
                self._writing -= 1
                self._changed.notify_all()
        return False

    def end(self) -> None:
        """Wait for the direct writes in progress, and disable further ones."""
        with self._changed:
            self._ended = True
            self._changed.wait_for(lambda: not self._writing)
            fd, self._fd = self._fd, -1
            if fd >= 0:
                with suppress(OSError):  # the sync on the other descriptor reports a failed write
                    self._files.close(fd)
