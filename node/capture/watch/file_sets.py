"""Finds the databases that consist of several files, which are consistent only together.

These are the directories of RocksDB and LevelDB, and a file with its `.wal`, as of DuckDB. Each set has one file, its
*lock*, that is open for writing for as long as the database is. LMDB and HDF5 keep their data in one file.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace

from node.base.files.paths import name_of, parent_of
from node.base.files.stability import FileIdentity
from node.capture.watch.scan import FolderChanges
from node.saves.checkpoints import LEVELDB_FILE, NEVER_FINISHED
from node.saves.inspection import has_writer
from storage.snapshots.listing import Listing, joined

LOCK = "LOCK"
CURRENT = "CURRENT"
WAL = ".wal"


@dataclass(frozen=True, slots=True)
class FileSet:
    """The files of one database. They are in one directory, and `lock` is a path."""

    lock: str

    def __contains__(self, path: str) -> bool:
        """Whether a path in the directory is that of one of the files, or of a copy of one."""
        path = path.removesuffix(NEVER_FINISHED)
        if name_of(self.lock) == LOCK:
            return LEVELDB_FILE.fullmatch(name_of(path)) is not None
        return path in (self.lock, self.lock + WAL)

    def among(self, paths: Iterable[str]) -> list[str]:
        """Return those of the directory's paths that belong to this database."""
        return [path for path in paths if path in self]

    def is_open(self, folder_fd: int) -> bool:
        """Whether a program is known to have the database open, which its lock file shows.

        The files of an open database may not match each other, so their copy must not replace a closed state.
        """
        return has_writer(name_of(self.lock), folder_fd)

    def state(self, folder_fd: int) -> dict[str, FileIdentity]:
        """Return the state of each file that is on disk, to detect a change during a read. Raises OSError."""
        state = {}
        for name in os.listdir(folder_fd):
            path = joined(parent_of(self.lock), name)
            if path in self:
                with suppress(FileNotFoundError):
                    state[path] = FileIdentity.of(os.lstat(name, dir_fd=folder_fd))
        return state


def split(folder: str, found: FolderChanges, listing: Listing) -> tuple[list[FileSet], FolderChanges]:
    """Return the databases that have changes in a directory, and the changes that belong to no database.

    A LevelDB directory is recognized by LOCK and CURRENT. Any other database is a pair of `NAME` and `NAME.wal`.
    """
    changed = set(found.changed)

    def exists(path: str) -> bool:
        return path in changed or path in listing

    leveldb = FileSet(joined(folder, LOCK))
    is_leveldb = exists(leveldb.lock) and exists(joined(folder, CURRENT))
    locks = {}  # by the path of each member
    for path in (*found.changed, *found.removed):
        original = path.removesuffix(NEVER_FINISHED)
        main_file = original.removesuffix(WAL)
        if is_leveldb and path in leveldb:
            locks[path] = leveldb.lock
        elif exists(main_file) and (original != main_file or exists(main_file + WAL)):
            locks[path] = main_file
    others = replace(
        found,
        changed=[path for path in found.changed if path not in locks],
        removed=[path for path in found.removed if path not in locks],
    )
    return [FileSet(lock) for lock in sorted({*locks.values()})], others
