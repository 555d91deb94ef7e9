"""Detects whether a process on this host has a database open.

SQLite does not support processes on two hosts using one database, because the WAL index is shared memory. On a shared
root, only the host that runs the database's program may therefore open it. The evidence is `/proc/locks`, which shows
the locks of all users (a WAL connection always holds one), and the readable entries of `/proc/<pid>/fd`.
"""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from storage.processes import PROC, open_paths

LOCKS_BYTES_MAX = 8 << 20  # a hundred thousand locks
_LOCK = re.compile(r"^\d+:\s(?:-> )?\S+\s+\S+\s+\S+\s+(-?\d+)\s+([0-9a-f]+):([0-9a-f]+):(\d+)\s", re.MULTILINE)


def opened_here(database: Path, proc: Path = PROC) -> bool:
    """Return whether another process on this host certainly has the database or one of its sidecars locked or open.

    False does not prove the opposite: another user's descriptors are not visible. On a shared file system, only the
    host that runs the database's program can read it consistently while it is in use.
    """
    files = _identities(database)
    if not files.isdisjoint(_locked_files(proc)):
        return True
    return not files.isdisjoint(_open_files(proc, database.name))


def _identities(database: Path) -> set[tuple[int, int]]:
    """Return the device and inode of the database and of its sidecar files.

    /proc/locks names files only by these numbers. A missing file is left out.
    """
    found = set()
    for suffix in ("", "-wal", "-shm", "-journal"):
        try:
            status = os.stat(f"{database}{suffix}")
        except OSError:
            continue
        found.add((status.st_dev, status.st_ino))
    return found


def _locked_files(proc: Path) -> Iterator[tuple[int, int]]:
    """Yield the device and inode of each file that another process has locked (proc_locks(5)).

    Unlike descriptors, the locks of other users are visible. The agent's own locks say nothing about the writer.
    """
    try:
        with (proc / "locks").open("rb") as locks:
            text = locks.read(LOCKS_BYTES_MAX).decode(errors="replace")
    except OSError:
        return
    for process, major, minor, inode in _LOCK.findall(text):
        if int(process) != os.getpid():
            yield os.makedev(int(major, 16), int(minor, 16)), int(inode)


def _open_files(proc: Path, name: str) -> Iterator[tuple[int, int]]:
    """Yield the device and inode of each file that another visible process has open, if its name starts with `name`.

    This finds a connection that holds no lock at the moment. The name is checked first, to avoid a stat of every file.
    """
    for link, target in open_paths(proc):
        if os.path.basename(target).startswith(name):
            with suppress(OSError):  # closed in the meantime
                status = os.stat(link)
                yield status.st_dev, status.st_ino
