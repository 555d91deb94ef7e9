"""Finds the databases that consist of several files, which are consistent only together.

These are the directories of RocksDB and LevelDB, and a file with its `.wal`, as of DuckDB. Each set has one file, its
*lock*, that is open for writing for as long as the database is. LMDB and HDF5 keep their data in one file.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Container
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import NamedTuple

from node.capture.watch.scan import FolderChanges
from node.saves.checkpoints import LEVELDB_FILE, NEVER_FINISHED
from node.saves.inspection import has_writer

LOCK = "LOCK"
CURRENT = "CURRENT"
WAL = ".wal"


class FileState(NamedTuple):
    size: int
    inode: int
    mtime_ns: int


@dataclass(frozen=True, slots=True)
class FileSet:
    """The files of one database. All names are in one directory."""

    lock: str

    def __contains__(self, name: str) -> bool:
        """Whether a name is one of the files, or that of a copy of one."""
        name = name.removesuffix(NEVER_FINISHED)
        if self.lock == LOCK:
            return LEVELDB_FILE.fullmatch(name) is not None
        return name in (self.lock, self.lock + WAL)

    def among(self, names: Collection[str]) -> list[str]:
        """Return those of the names that belong to this database."""
        return [name for name in names if name in self]

    def is_open(self, folder_fd: int) -> bool:
        """Whether a program is known to have the database open, which its lock file shows.

        The files of an open database may not match each other, so their copy must not replace a closed state.
        """
        return has_writer(self.lock, folder_fd)

    def state(self, folder_fd: int) -> dict[str, FileState]:
        """Return the state of each file that is on disk, to detect a change during a read. Raises OSError."""
        state = {}
        for name in self.among(os.listdir(folder_fd)):
            with suppress(FileNotFoundError):
                status = os.lstat(name, dir_fd=folder_fd)
                state[name] = FileState(status.st_size, status.st_ino, status.st_mtime_ns)
        return state


def split(found: FolderChanges, listed: Container[str]) -> tuple[list[FileSet], FolderChanges]:
    """Return the databases that have changes in a directory, and the changes that belong to no database.

    The files of such a database are consistent only together, so the caller reads them as one batch. `listed` has the
    directory's names in the listing.
    """
    changed = set(found.changed)

    def exists(name: str) -> bool:
        return name in changed or name in listed

    locks = set()
    members = set()
    for name in (*found.changed, *found.removed):
        lock = _lock_of(name, exists)
        if lock is not None:
            locks.add(lock)
            members.add(name)
    others = replace(
        found,
        changed=[name for name in found.changed if name not in members],
        removed=[name for name in found.removed if name not in members],
    )
    return [FileSet(lock) for lock in sorted(locks)], others


def _lock_of(name: str, exists: Callable[[str], bool]) -> str | None:
    """Return the lock file of the database that a file belongs to, or None. `exists` tests for a name beside it.

    A LevelDB directory is recognized by LOCK and CURRENT. Any other database is a pair of `NAME` and `NAME.wal`.
    """
    if exists(LOCK) and exists(CURRENT) and name in FileSet(LOCK):
        return LOCK
    original = name.removesuffix(NEVER_FINISHED)
    main_file = original.removesuffix(WAL)
    if exists(main_file) and (original.endswith(WAL) or exists(main_file + WAL)):
        return main_file
    return None
