"""Tests and takes SQLite's byte-range locks (os_unix.c; sqlite.org/walformat.html, section 2.3.1).

These are open file description locks. They conflict with SQLite's POSIX locks, even within one process, and closing
another descriptor of the file does not release them. Testing a lock does not take it.
"""

from __future__ import annotations

import fcntl
import os
import struct
import sys

PENDING = (1 << 30, 1)  # as (start, length): a writer waits for the readers to finish, and admits no new ones
RESERVED = ((1 << 30) + 1, 1)  # a writer has begun a transaction
SHARED = ((1 << 30) + 2, 510)  # readers lock it for reading, and a writer locks it while it changes the file
WAL_WRITE = (120, 1)  # in the `-shm` file: a writer locks it until the wal-index has its commit
CONNECTED = (128, 1)  # in the `-shm` file: every connection locks it for reading
AVAILABLE = sys.platform == "linux"
F_OFD_GETLK, F_OFD_SETLK = 36, 37  # from asm-generic/fcntl.h (Linux 3.15); conda-forge's Python lacks the names
_FLOCK = struct.Struct("hhqqi4x")


def holder(fd: int, lock: tuple[int, int]) -> tuple[int, int]:
    """Return the type of a lock on this range (F_UNLCK if there is none), and its process if that is visible."""
    asked = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, *lock, 0)
    kind, _, _, _, process = _FLOCK.unpack(fcntl.fcntl(fd, F_OFD_GETLK, asked))
    return kind, process


def is_exclusive(fd: int, lock: tuple[int, int]) -> bool:
    return holder(fd, lock)[0] == fcntl.F_WRLCK


def is_known_exclusive(fd: int, lock: tuple[int, int]) -> bool:
    """Like `is_exclusive`, but False on a system or a network file system that cannot tell."""
    try:
        return AVAILABLE and is_exclusive(fd, lock)
    except OSError:
        return False


def try_lock(fd: int, lock: tuple[int, int]) -> bool:
    """Lock a range for writing until the descriptor is closed. Return False if somebody else has a lock on it."""
    try:
        if AVAILABLE:
            fcntl.fcntl(fd, F_OFD_SETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, *lock, 0))
        else:
            fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, lock[1], lock[0])
    except (BlockingIOError, PermissionError):
        return False
    return True
