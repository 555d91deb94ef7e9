"""One look at a file: whether it has a writer, whether it is a database, and how one state of it is recognised."""

from __future__ import annotations

import errno
import os
import stat
from dataclasses import dataclass

from storage.blobstore.leases import OpenState, writer_of
from storage.portable.sqlite_files import SQLITE_LOGS, SQLITE_MAGIC


@dataclass(frozen=True, slots=True)
class FileIdentity:
    """One state of one file: while all four are equal, the bytes are taken to be the same."""

    device: int
    inode: int
    size_bytes: int
    mtime_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> FileIdentity:
        return cls(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


def look(path: str) -> tuple[os.stat_result, OpenState, bool]:
    """Stat the regular file at `path`, and say whether it has a writer and whether it is an SQLite database, all
    through one descriptor.

    Raises OSError as `open` does; a symlink raises ELOOP and anything but a regular file EINVAL. O_NONBLOCK keeps a
    FIFO, or a file leased by somebody else, from holding us up.
    """
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
    except BlockingIOError:
        return os.lstat(path), OpenState.PRESENT, False  # another process holds a write lease (a file server, say)
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "not a regular file", path)
        return status, writer_of(descriptor), is_database(descriptor)
    finally:
        os.close(descriptor)


def is_database(descriptor: int) -> bool:
    return os.pread(descriptor, len(SQLITE_MAGIC), 0) == SQLITE_MAGIC


def has_log(database: str) -> bool:
    """Whether SQLite has a log beside a database: then it is in use, or the file alone is not the whole of it."""
    return any(os.path.lexists(database + suffix) for suffix in SQLITE_LOGS)


def log_identity(database: str) -> FileIdentity | None:
    """The write-ahead log beside a database; None when there is none or nothing in it."""
    try:
        status = os.lstat(database + "-wal")
    except OSError:
        return None
    return FileIdentity.of(status) if status.st_size else None
