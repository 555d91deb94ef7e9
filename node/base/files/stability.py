"""Inspects one file: whether it has a writer, whether it is a SQLite database, and its stat signature."""

import errno
import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from protocol.clock import HLC_MAX
from storage import presence
from storage.blobstore.leases import OpenState, writer_of
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SQLITE_LOGS, SQLITE_MAGIC


@dataclass(frozen=True, slots=True)
class FileIdentity:
    """A stat signature. While it is unchanged, the file's content is assumed to be unchanged."""

    device: int
    inode: int
    size_bytes: int
    mtime_ns: int

    @classmethod
    def of(cls, status: os.stat_result) -> FileIdentity:
        return cls(status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns)


def statuses_of(root: str, paths: Iterable[str]) -> dict[str, os.stat_result]:
    """Return the `lstat` of those paths below a directory that have one."""
    statuses = {}
    for path in paths:
        with suppress(OSError):
            statuses[path] = os.lstat(f"{root}/{path}")
    return statuses


def probe_file(path: str) -> tuple[os.stat_result, OpenState, bool]:
    """Return a regular file's stat, whether it has a writer, and whether it is a database, all from one descriptor.

    Raises OSError: ELOOP for a symlink, EINVAL for other special files. It never blocks on a FIFO or a leased file.
    """
    try:
        descriptor = os.open(path, FILE_FLAGS)
    except BlockingIOError:
        return os.lstat(path), OpenState.PRESENT, False  # another process, such as a file server, holds a write lease
    try:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise OSError(errno.EINVAL, "not a regular file", path)
        writer = writer_of(descriptor)
        later = os.fstat(descriptor)
        if writer is OpenState.NONE and FileIdentity.of(later) != FileIdentity.of(status):
            writer = OpenState.PRESENT  # a writer was active during the probe, so neither stat need be its last
        return later, writer, is_database(descriptor)
    finally:
        os.close(descriptor)


def is_database(descriptor: int) -> bool:
    return os.pread(descriptor, len(SQLITE_MAGIC), 0) == SQLITE_MAGIC


def read_ends(descriptor: int, size: int, sample_bytes: int) -> bytes:
    """Return both ends of a file's first `size` bytes. They stay the same if a program only appends."""
    length = min(size, sample_bytes)
    return os.pread(descriptor, length, 0) + os.pread(descriptor, length, size - length)


def has_log(database: str) -> bool:
    """Return whether a database has a WAL or journal, so that it is in use or its main file is incomplete."""
    return any(presence.may_exist(database + suffix) for suffix in SQLITE_LOGS)


def log_identity(database: str) -> FileIdentity | None:
    """Return the stat signature of a database's WAL, or None if the WAL is missing or empty."""
    try:
        status = os.lstat(database + "-wal")
    except OSError:
        return None
    return FileIdentity.of(status) if status.st_size else None


def last_commit_ns(file: Path) -> int:
    """Return a file's modification time. A database's WAL counts too, because commits go there first."""
    wal = log_identity(str(file))
    newest_ns = max(file.stat().st_mtime_ns, wal.mtime_ns if wal else 0)
    return min(newest_ns, HLC_MAX)  # the largest number in a record
