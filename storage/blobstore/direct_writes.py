"""Writing chunks past the page cache, for copies that nobody is about to read.

The disk takes them straight out of the buffer in which they were verified: no page is cleared, filled or written back
for them, writers do not wait for each other, and a trainer's cached data is not pushed out. It promises nothing: the
file is synced as ever. What O_DIRECT asks for, and its dangers, are in the notes of open(2).
"""

from __future__ import annotations

import errno
import mmap
import os
import resource
import threading
from contextlib import suppress
from pathlib import Path

from protocol.chunks import CHUNK_BYTES
from storage.files import Bytes, FileLayer, file_system_of

# ext4 and XFS of linux/magic.h. A network file system would wait for its server's disk at each chunk, and those that
# copy on write gain nothing.
SUITED = frozenset({0xEF53, 0x58465342})
DESCRIPTORS_SHARE = 0.25  # of those that a process may have: where more are in use, the rest is for what must be opened


def chunk_buffer() -> memoryview:
    """Room for one chunk that begins at a page, as direct writes need it. Shared memory, which a fork leaves alone."""
    return memoryview(mmap.mmap(-1, CHUNK_BYTES))


def _is_spare(fd: int) -> bool:
    """A new descriptor is the lowest that is free, so it tells how many are in use at least."""
    return fd < DESCRIPTORS_SHARE * resource.getrlimit(resource.RLIMIT_NOFILE)[0]


class DirectWrites:
    """Of one file, from `begin` to `end`. Thread-safe.

    Whoever reads the file calls `end` first: reading ahead would fill the cache from blocks that are being written.
    """

    def __init__(self, files: FileLayer) -> None:
        self._files = files
        self._changed = threading.Condition()
        self._fd = -1
        self._writing = 0
        self._ended = False

    def begin(self, path: Path, fd: int) -> None:
        """For the file that is open as `fd`. Nothing happens where it cannot be, or once it has ended."""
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
        """False when it is to be written the usual way. Raises OSError."""
        with self._changed:
            if self._ended or self._fd < 0 or len(chunk) != CHUNK_BYTES:
                return False
            self._writing += 1
        try:
            self._files.pwrite(self._fd, chunk, offset)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return False  # its buffer does not begin where the disk wants it
        finally:
            with self._changed:
                self._writing -= 1
                self._changed.notify_all()
        return True

    def end(self) -> None:
        """Returns when no direct write is under way, and none will be."""
        with self._changed:
            self._ended = True
            self._changed.wait_for(lambda: not self._writing)
            fd, self._fd = self._fd, -1
            if fd >= 0:
                with suppress(OSError):  # the sync through the other descriptor tells of a failed write
                    self._files.close(fd)
