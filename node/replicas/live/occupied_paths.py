"""Finds out whether programs are using the file at a replica's path, and bounds the wait for them. Blocks.

A program that has migrated a replica's schema expects that schema at its next connection. The file therefore stays
until the program has stopped reading it, but only for a limited time, because it receives no new data meanwhile.
"""

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from node.sqlite import locks
from node.sqlite.header import HEADER_BYTES, is_wal_mode
from node.sqlite.snapshot import try_exclusive_use
from protocol.fleet import Fleet
from storage.blobstore.leases import OpenState, hold_back_openers, writer_of
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS

UNUSED_SECONDS = 5.0  # a program that connects for each query does so more often than this
KEPT_SECONDS_MAX = 60.0
COPY_SECONDS_MAX = 4.0  # an idle read-only connection looks like a copy, and must still get its updates


class OccupiedPaths:
    """The paths of replicas at which a file is in the way or in use. One thread at a time asks about each path."""

    def __init__(self, root: Path, fleet: Callable[[], Fleet]) -> None:
        self._root = root
        self._fleet = fleet
        self._found_at: dict[str, float] = {}
        self._used_at: dict[str, float] = {}
        self._copied_since: dict[str, float] = {}

    def is_new(self, path: str) -> bool:
        """Whether the file at an unwatched path has yet to be compared with the replica that belongs there."""
        return self._fleet().is_for_replicas(path) and path not in self._found_at

    def forget(self, path: str) -> None:
        self._found_at.pop(path, None)
        self._used_at.pop(path, None)

    def may_set_aside(self, path: str) -> bool:
        """Whether the file at a path should go to the trash now. A file that a program has open never does."""
        now = time.monotonic()
        found_at = self._found_at.setdefault(path, now)
        if not self._fleet().in_replicas_folder(path):
            return False
        if self._was_read(path):
            self._used_at[path] = now
        is_unused = now - self._used_at.get(path, found_at) > UNUSED_SECONDS
        return (is_unused or now - found_at > KEPT_SECONDS_MAX) and not self.is_open(path)

    def _was_read(self, path: str) -> bool:
        """Whether a file was read since the last call. Even `relatime` renews an access time of 0 (mount(8))."""
        with suppress(OSError):
            status = os.lstat(self._root / path)
            if status.st_atime_ns:
                os.utime(self._root / path, ns=(0, status.st_mtime_ns), follow_symlinks=False)
                return True
        return False

    def is_open(self, path: str) -> bool:
        """Whether a program on this host has a file open, or one on any host has locked it."""
        return self._probe(path, lambda fd: locks.is_known_locked(fd, locks.SHARED) or not hold_back_openers(fd))

    def is_reserved(self, path: str) -> bool:
        """Whether a program has begun to write to a database that has a rollback journal."""
        return self._probe(path, lambda fd: locks.is_known_locked(fd, locks.RESERVED))

    def is_locked_here(self, path: str) -> bool:
        """Whether a program on this host is reading a database, or is connected to it in WAL mode."""
        return self._probe(path, lambda fd: locks.holder(fd, locks.SHARED)[1] > 0)

    def is_locked_elsewhere(self, path: str) -> bool:
        """Whether a reader or an agent on another host has locked a database, and no program is writing to it."""
        return not (self.is_locked_here(path) or self.is_reserved(path)) and self.may_be_locked(path)

    def may_be_locked(self, path: str) -> bool:
        """Try the locks of an update. F_OFD_GETLK misses another host's read lock on NFS 3 (seen with Linux 6.1)."""
        ranges = (locks.PENDING, locks.SHARED)
        flags = FILE_FLAGS | os.O_RDWR
        return self._probe(path, lambda fd: not all(locks.try_lock(fd, each) for each in ranges), flags)

    def is_in_wal_mode(self, path: str) -> bool:
        return self._probe(path, lambda fd: is_wal_mode(os.pread(fd, HEADER_BYTES, 0)))

    def has_writer(self, path: str) -> bool:
        return self._probe(path, lambda fd: writer_of(fd) is OpenState.PRESENT)

    def awaits_copier(self, path: str) -> bool:
        """Whether an update should wait for a program such as `cp`, which reads a database without SQLite's locks."""
        now = time.monotonic()
        since = self._copied_since.pop(path, now)
        if now - since < COPY_SECONDS_MAX and self._probe(path, _has_only_unlocked_readers):
            self._copied_since[path] = since
            return True
        return False

    def _probe(self, path: str, is_used: Callable[[int], bool], flags: int = FILE_FLAGS) -> bool:
        """Ask a question about an open file. A search of this process counts as use, and must keep its locks."""
        with suppress(OSError), try_exclusive_use(os.lstat(self._root / path)) as is_free:
            if not is_free:
                return True
            with open_descriptor(self._root / path, flags) as fd:
                return is_used(fd)
        return False


def _has_only_unlocked_readers(fd: int) -> bool:
    if hold_back_openers(fd) or locks.is_known_locked(fd, locks.SHARED):
        return False
    return writer_of(fd) is OpenState.NONE
