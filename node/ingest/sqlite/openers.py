"""Whether a process of this host has a database open.

SQLite forbids that processes on two hosts use one database at a time, however carefully each locks: a write-ahead log
is shared through memory, and what one of them maps, cuts off or resets is pulled from under the other. So on a root
that other hosts use as well, a live database may be opened only where its own program runs. Linux tells of it in two
places: every lock in `/proc/locks`, whoever holds it (a connection with a write-ahead log always holds one), and every
open file below `/proc/<pid>/fd`, for those processes whose files we may see.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

PROC = Path("/proc")
LOCKS_BYTES_MAX = 8 << 20  # a hundred thousand locks
_LOCK = re.compile(r"^\d+:\s(?:-> )?\S+\s+\S+\s+\S+\s+(-?\d+)\s+([0-9a-f]+):([0-9a-f]+):(\d+)\s", re.MULTILINE)


def opened_here(database: Path, proc: Path = PROC) -> bool:
    """Whether another process of this host certainly has it open. False where that cannot be seen."""
    files = _identities(database)
    return not files.isdisjoint(_locked(proc)) or not files.isdisjoint(_opened(proc, database.name))


def _identities(database: Path) -> set[tuple[int, int]]:
    """Device and inode of the database and of the files that SQLite keeps beside it."""
    found = set()
    for suffix in ("", "-wal", "-shm", "-journal"):
        try:
            status = os.stat(f"{database}{suffix}")
        except OSError:
            continue
        found.add((status.st_dev, status.st_ino))
    return found


def _locked(proc: Path) -> Iterator[tuple[int, int]]:
    """Files with a lock of another process (proc_locks(5)); the device numbers are in hexadecimal."""
    try:
        with (proc / "locks").open("rb") as locks:
            text = locks.read(LOCKS_BYTES_MAX).decode(errors="replace")
    except OSError:
        return
    for process, major, minor, inode in _LOCK.findall(text):
        if int(process) != os.getpid():
            yield os.makedev(int(major, 16), int(minor, 16)), int(inode)


def _opened(proc: Path, name: str) -> Iterator[tuple[int, int]]:
    """Files of this name, or beginning with it, that processes have open whose descriptors we may read."""
    for process in _entries(proc):
        if not process.isdecimal() or int(process) == os.getpid():
            continue
        folder = proc / process / "fd"
        for descriptor in _entries(folder):
            try:
                if os.path.basename(os.readlink(folder / descriptor)).startswith(name):
                    status = os.stat(folder / descriptor)
                    yield status.st_dev, status.st_ino
            except OSError:
                continue  # closed meanwhile


def _entries(folder: Path) -> list[str]:
    try:
        return os.listdir(folder)
    except OSError:
        return []  # another user's process, or one that has ended
