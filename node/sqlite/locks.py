"""Tests and takes SQLite's byte-range locks (os_unix.c; sqlite.org/walformat.html, section 2.3.1).

These are open file description locks. They conflict with SQLite's POSIX locks, even within one process, and closing
another descriptor of the file does not release them. Testing a lock does not take it.
"""

import fcntl
import os
import struct
import sys
from typing import NamedTuple


class LockRange(NamedTuple):
    start: int
    length: int


PENDING = LockRange(1 << 30, 1)  # a writer waits for the readers to finish, and admits no new ones
RESERVED = LockRange((1 << 30) + 1, 1)  # a writer has begun a transaction
SHARED = LockRange((1 << 30) + 2, 510)  # readers lock it for reading, and a writer locks it while it changes the file
WAL_WRITE = LockRange(120, 1)  # in the `-shm` file: a writer locks it until the wal-index has its commit
CONNECTED = LockRange(128, 1)  # in the `-shm` file: every connection locks it for reading
AVAILABLE = sys.platform == "linux"
F_OFD_GETLK = 36  # from asm-generic/fcntl.h (Linux 3.15); conda-forge's Python lacks the names
F_OFD_SETLK = 37
_FLOCK = struct.Struct("hhqqi4x")
_LOCKF_COMMANDS = {
    fcntl.F_RDLCK: fcntl.LOCK_SH | fcntl.LOCK_NB,
    fcntl.F_WRLCK: fcntl.LOCK_EX | fcntl.LOCK_NB,
    fcntl.F_UNLCK: fcntl.LOCK_UN,
}


def holder(fd: int, lock: LockRange) -> tuple[int, int]:
    """Return the type of a lock on this range (F_UNLCK if there is none), and its process if that is visible.

    This asks which lock would block a write lock, because every lock does.
    """
    answer = fcntl.fcntl(fd, F_OFD_GETLK, _request(fcntl.F_WRLCK, lock))
    kind, _, _, _, process = _FLOCK.unpack(answer)
    return kind, process


def is_exclusive(fd: int, lock: LockRange) -> bool:
    """Whether somebody else has locked a range for writing. Raises OSError if the file system cannot tell."""
    kind, _ = holder(fd, lock)
    return kind == fcntl.F_WRLCK


def is_known_exclusive(fd: int, lock: LockRange) -> bool:
    """Whether somebody else has locked a range for writing. False on a system or file system that cannot tell."""
    return _known_type(fd, lock) == fcntl.F_WRLCK


def is_known_locked(fd: int, lock: LockRange) -> bool:
    """Whether somebody else has any lock on a range. False on a system or file system that cannot tell."""
    return _known_type(fd, lock) != fcntl.F_UNLCK


def _known_type(fd: int, lock: LockRange) -> int:
    try:
        return holder(fd, lock)[0] if AVAILABLE else fcntl.F_UNLCK
    except OSError:
        return fcntl.F_UNLCK


def try_lock(fd: int, lock: LockRange, *, shared: bool = False) -> bool:
    """Lock a range until the descriptor is closed. Return False at once if somebody else has a conflicting lock.

    A holder takes SQLite's own locks in this way, so that its update of a replica excludes a user's connections.
    """
    try:
        _set(fd, lock, fcntl.F_RDLCK if shared else fcntl.F_WRLCK)
    except BlockingIOError, PermissionError:
        return False
    return True


def unlock(fd: int, lock: LockRange) -> None:
    """Release a lock that `try_lock` has taken."""
    _set(fd, lock, fcntl.F_UNLCK)


def _set(fd: int, lock: LockRange, kind: int) -> None:
    if AVAILABLE:
        fcntl.fcntl(fd, F_OFD_SETLK, _request(kind, lock))
    else:
        fcntl.lockf(fd, _LOCKF_COMMANDS[kind], lock.length, lock.start)


def _request(kind: int, lock: LockRange) -> bytes:
    """Return the `struct flock` for a lock on a range. Open file description locks require a process id of 0."""
    return _FLOCK.pack(kind, os.SEEK_SET, lock.start, lock.length, 0)
