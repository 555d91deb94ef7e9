"""Recognizes an SQLite database, and copies its files without SQLite, so that no lock or shared memory is involved.

A process loses all its POSIX locks on a file when it closes any descriptor of that file ("How To Corrupt An SQLite
Database File", 2.2). Do not copy a database on which this process holds a lock.

Mirrors send this file over SSH, so it must run on Python 3.8 and import nothing from this package.

A database is recognized by its first bytes, because users choose kinds and extensions freely.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Callable, NamedTuple

SQLITE_MAGIC = b"SQLite format 3\0"  # the first bytes of every database (sqlite.org/fileformat2.html, 1.3.1)
SQLITE_LOGS = ("-wal", "-journal")  # `-shm` is only an index of the WAL
SIDECARS = (*SQLITE_LOGS, "-shm")
WAL_HEADER_BYTES = 32  # includes the salts, which change when the WAL is reset (sqlite.org/fileformat2.html, 4.4)
JOURNAL_HEADER_BYTES = 16  # the magic, a count, and a random nonce for each transaction (section 4.1)
COPY_BYTES = 1 << 20


class DatabaseFiles(NamedTuple):
    """A database and its logs. `path` is relative to the directory descriptor `dir_fd`, if that is given."""

    path: str
    dir_fd: int | None = None
    flags: int = os.O_RDONLY
    opener: Callable[[str], int] | None = None  # opens a path in place of `os.open`

    def stat(self) -> dict[str, os.stat_result]:
        """Return the status of each existing file, by suffix. Opening a file makes NFS revalidate its attributes.

        The journal stays closed. NFS would keep it beyond its commit, and another host could then undo that commit.
        """
        found = {}
        for suffix in ("", "-wal"):
            with suppress(FileNotFoundError), open(self.open(suffix), "rb") as file:
                found[suffix] = os.fstat(file.fileno())
        with suppress(FileNotFoundError):
            found["-journal"] = os.lstat(f"{self.path}-journal", dir_fd=self.dir_fd)
        return found

    def copy(
        self, copy: str | Path, before: dict[str, os.stat_result], *, wal_may_grow: bool = False, until: float = 0
    ) -> bool:
        """Copy the files, and return whether the copies are consistent. SQLite recovers them as it does after a crash.

        They are consistent if no file changed since `before`, a result of `stat`. With `wal_may_grow`, it is enough
        that the main file did not change and the WAL was not reset. Raises FileNotFoundError if the database is
        missing, and TimeoutError once `time.monotonic()` passes a nonzero `until`.
        """
        expected = self._state(before, wal_may_grow)
        remove_database(copy)
        self._copy_file("", copy, until)
        for suffix in SQLITE_LOGS:
            with suppress(FileNotFoundError):
                self._copy_file(suffix, copy, until)
        return self._has_same_journal(copy) and self._state(self.stat(), wal_may_grow) == expected

    def _has_same_journal(self, copy: str | Path) -> bool:
        """Whether a copied journal still belongs to its transaction. A part of it would undo only some pages."""
        copied = b""
        with suppress(FileNotFoundError), open(f"{copy}-journal", "rb") as journal:
            copied = journal.read(JOURNAL_HEADER_BYTES)
        if not any(copied[:1]):  # without the magic, SQLite ignores it
            return True
        with suppress(FileNotFoundError), open(self.open("-journal"), "rb") as journal:
            return journal.read(JOURNAL_HEADER_BYTES) == copied
        return False

    def _state(self, found: dict[str, os.stat_result], wal_may_grow: bool) -> object:
        files = {suffix: (s.st_ino, s.st_size, s.st_mtime_ns, s.st_ctime_ns) for suffix, s in found.items()}
        if not wal_may_grow:
            return files
        with suppress(FileNotFoundError), open(self.open("-wal"), "rb") as wal:
            return files.get(""), wal.read(WAL_HEADER_BYTES)
        return files.get(""), b""

    def _copy_file(self, suffix: str, copy: str | Path, until: float) -> None:
        with open(self.open(suffix), "rb") as source, open(f"{copy}{suffix}", "wb") as target:
            for _ in range(0, os.fstat(source.fileno()).st_size, COPY_BYTES):  # ends even if the file keeps growing
                if until and time.monotonic() > until:
                    raise TimeoutError
                target.write(source.read(COPY_BYTES))

    def open(self, suffix: str) -> int:
        if self.opener is not None:
            return self.opener(self.path + suffix)
        return os.open(self.path + suffix, self.flags, dir_fd=self.dir_fd)


def database_of(path: str) -> str:
    """Return the database to which a sidecar file of this name would belong, or ""."""
    return path.rpartition("-")[0] if path.endswith(SIDECARS) else ""


def remove_database(path: str | Path) -> None:
    """Delete a database and its sidecar files, if they exist."""
    for suffix in ("", *SIDECARS):
        Path(f"{path}{suffix}").unlink(missing_ok=True)
