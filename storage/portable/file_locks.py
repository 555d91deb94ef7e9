"""Locks between processes, with flock(2). The kernel releases a lock when its file is closed or its process ends."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import IO

from .descriptors import open_descriptor

LOCK_FILE_MODE = 0o600  # any user who can open a file can lock it, and keep its owner waiting


def try_lock(file: int | IO[bytes], *, shared: bool = False) -> bool:
    """Lock an open file, or return False if another process holds it. Raises OSError if its file system cannot lock."""
    operation = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    try:
        fcntl.flock(file, operation | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def lock_if_supported(file: int | IO[bytes]) -> bool:
    """Like `try_lock`, but a file system without locks counts as success."""
    try:
        return try_lock(file)
    except OSError:
        return True


def take_lock(path: Path) -> FileIO | None:
    """Return a lock file that stays locked until it is closed, or None if another process holds it. Raises OSError."""
    file = _open_lock_file(path)
    try:
        if try_lock(file):
            return file
    except OSError:
        file.close()
        raise
    file.close()
    return None


@contextmanager
def locked(path: Path, mode: int = LOCK_FILE_MODE) -> Iterator[None]:
    """Wait for the lock of a directory or of a lock file, and hold it. Raises OSError."""
    flags = os.O_RDONLY if path.is_dir() else os.O_RDWR | os.O_CREAT
    with open_descriptor(path, flags, mode) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def _open_lock_file(path: Path) -> FileIO:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, LOCK_FILE_MODE)
    with suppress(PermissionError):  # another user owns it and has granted access
        os.fchmod(descriptor, LOCK_FILE_MODE)  # an earlier release may have left it readable
    return FileIO(descriptor, "r+")
