"""Captures the SQLite databases of a watched directory, with the reader that follows those below the root.

An entry needs the hash of the whole file at one commit. The reader therefore keeps a private copy up to date, from
which `deltas` stores the changed pages. No lock is ever taken, and SQLite never opens the user's files.
"""

from __future__ import annotations

import errno
import os
import stat
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from blake3 import blake3

from node.ingest.pages import Outcome
from node.ingest.sqlite import locks
from node.ingest.sqlite.header import stated_bytes
from node.ingest.sqlite.offline_copy import LOCAL_QUIET_SECONDS, InUseElsewhereError, copy_files
from node.ingest.sqlite.openers import opened_here
from node.ingest.sqlite.snapshot import HEADER_BYTES, TICK_NS, SnapshotError
from node.ingest.stability import is_database
from node.watch import content, deltas
from node.watch.access import FILE_FLAGS, Access
from node.watch.deltas import Hashes
from node.watch.parts import Parts
from node.watch.scan import stamp_of
from protocol.errors import NO_REASON, Code, Reason, reason_of
from storage.blobstore.leases import OpenState, writer_of
from storage.mounts import network_file_system
from storage.portable.sqlite_files import DatabaseFiles, remove_database
from storage.snapshots.entries import Entry, Extent
from storage.snapshots.listing import Listing

if TYPE_CHECKING:
    from node.watch.database_copy import DatabaseCopy

SECOND_NS = 10**9
WHOLE_BYTES_MAX = 128 << 10  # a smaller database is packed whole, which costs less than a part of its own
COPIED_BYTES_MAX, RECENT_SECONDS = 64 << 20, 60.0  # a closed one within both is expected to change again
COPIES_MAX, HASHES_MAX, SEEN_MAX = 32, 256, 10_000  # databases for which each is kept
NO_PAUSE = "it can be copied only while its writer pauses; `PRAGMA journal_mode=WAL` on a local disk avoids that"

T = TypeVar("T")


class NoPauseError(SnapshotError):
    """The writer's commits cannot be followed, and it did not pause for as long as one read of the file takes."""

    code = Code.FILE_CHANGING


@dataclass(frozen=True, slots=True)
class Database:
    """A database as a scan found it. `log_stamp` covers its WAL and journal, and is 0 if it has no sidecar files."""

    folder_fd: int
    path: str
    status: os.stat_result
    log_stamp: int


class _Opener:
    """Opens the files of the database that is being read, relative to its directory and with the user's rights."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self.database: Database | None = None

    def __call__(self, path: str) -> int:
        assert self.database is not None, "files are opened only while a database is taken"
        fd = os.open(os.path.basename(path), FILE_FLAGS, dir_fd=self.database.folder_fd)
        try:
            status, user = os.fstat(fd), self._access.user
            if not stat.S_ISREG(status.st_mode):
                raise OSError(errno.EINVAL, "it or its WAL or journal is not a regular file")
            if user and status.st_uid not in (user, self.database.status.st_uid):
                raise PermissionError(errno.EACCES, "it has a WAL or journal of another user")
            self._access.check(fd, status)
        except OSError:
            os.close(fd)
            raise
        return fd


class Databases:
    """Reads the databases of one watched directory, for one thread at a time."""

    def __init__(self, access: Access, listing: Listing, parts: Parts) -> None:
        self._access, self._listing, self._parts, self._open = access, listing, parts, _Opener(access)
        self._copies: dict[str, DatabaseCopy] = {}
        self._hashes: dict[str, list[Hashes]] = {}  # of the listed entry, and of one that may have replaced it
        self._first_seen: dict[str, tuple[int, int]] = {}  # the size and mtime
        self._troubles: dict[str, tuple[Reason, float]] = {}  # why the last attempt failed, and since when they do

    def is_live(self, fd: int, database: Database) -> bool:
        """Whether an open file must be read by `take`. A closed database that was never seen to change need not."""
        if database.log_stamp or not is_database(fd):
            return bool(database.log_stamp)
        status, state = database.status, (database.status.st_size, database.status.st_mtime_ns)
        if len(self._first_seen) > SEEN_MAX:
            self._first_seen.clear()
        has_changed = self._first_seen.setdefault(database.path, state) != state
        is_recent = time.time() - status.st_mtime < RECENT_SECONDS
        may_change = is_recent and WHOLE_BYTES_MAX < status.st_size <= COPIED_BYTES_MAX
        if (has_changed or may_change) and stated_bytes(os.pread(fd, HEADER_BYTES, 0)) == status.st_size:
            return True
        return locks.is_known_exclusive(fd, locks.SHARED) or writer_of(fd) is OpenState.PRESENT

    def take(self, database: Database, old: Entry | None, urgent: bool, stop: Callable[[], bool]) -> Entry:
        """Store the newest commit, reusing the parts of the entry `old`. Raises SnapshotError, OSError, StoreError."""
        self._open.database, began = database, time.monotonic()
        since = self._troubles.pop(database.path, (NO_REASON, began))[1]
        try:
            return self._take(database, old, urgent, stop)
        except SnapshotError as error:
            self._troubles[database.path] = reason_of(error), since
            raise

    def trouble(self, path: str) -> Reason:
        """Return why the last `take` of a database failed and for how long that has been so, or NO_REASON."""
        why, since = self._troubles.get(path, (NO_REASON, 0.0))
        return why and Reason(why.code, f"has had no new copy for {time.monotonic() - since:.0f} s: {why}")

    def keep_only(self, paths: Collection[str]) -> None:
        """Free the private copies of all other databases."""
        self._copies = {path: copy for path, copy in self._copies.items() if path in paths}
        self._troubles = {path: trouble for path, trouble in self._troubles.items() if path in paths}

    def _take(self, database: Database, old: Entry | None, urgent: bool, stop: Callable[[], bool]) -> Entry:
        path, status = database.path, database.status
        files = DatabaseFiles(os.path.join(self._access.root, path), opener=self._open)
        found = [status, *files.stat().values()]
        mtime_ns = max(each.st_mtime_ns for each in found if each.st_size or each is status)
        stamp = database.log_stamp or stamp_of(status)
        entry = Entry(path, stamp, "f", stat.S_IMODE(status.st_mode), mtime_ns, blake3().hexdigest())
        if not status.st_size:  # its first transaction is not committed yet
            return entry
        if not _outwait(files, max(each.st_mtime_ns for each in found)):
            entry = entry._replace(stamp=0)
        is_remote = network_file_system(Path(files.path)) is not None and not opened_here(Path(files.path))
        if is_remote or not locks.AVAILABLE:
            return self._take_files(files, entry, old, TICK_NS / SECOND_NS)
        copy = self._copies.pop(path, None) or self._new_copy(files.path)
        outcome = copy.update(urgent, stop)
        if copy.source.size > WHOLE_BYTES_MAX:
            _remember(self._copies, path, copy, COPIES_MAX)
        if outcome is Outcome.OUTPACED:
            raise NoPauseError(NO_PAUSE)
        if outcome is Outcome.LOCKED:
            return self._take_files(files, entry, old, LOCAL_QUIET_SECONDS)
        copy.hashes = copy.hashes or self._hash(copy.fd, old)
        return self._store(copy.fd, copy.hashes, entry, old)

    def _new_copy(self, path: str) -> DatabaseCopy:
        from node.watch.database_copy import DatabaseCopy  # numpy is not needed before the first live database

        return DatabaseCopy(path, self._open, self._parts.blobstore)

    def _take_files(self, files: DatabaseFiles, entry: Entry, old: Entry | None, quiet_seconds: float) -> Entry:
        """Copy the files of a database that stays locked, or that another host may be writing, during a pause."""
        before = files.stat()
        if "" not in before or abs(time.time() - before[""].st_mtime) < quiet_seconds:
            raise NoPauseError(NO_PAUSE)
        temp_file = self._parts.blobstore.temp_file(sum(each.st_size for each in before.values()))
        try:
            copy_files(files, before, temp_file, wal_may_grow=True)
            with temp_file.open("rb") as file:
                return self._store(file.fileno(), self._hash(file.fileno(), old), entry, old)
        except InUseElsewhereError:
            raise NoPauseError(NO_PAUSE) from None
        finally:
            remove_database(temp_file)

    def _hashes_of(self, entry: Entry | None) -> Hashes | None:
        known = self._hashes.get(entry.path, []) if entry else []
        return next((each for each in known if entry and (each.text, each.size) == (entry.text, entry.size)), None)

    def _hash(self, fd: int, old: Entry | None) -> Hashes:
        return deltas.hashes_of(fd, os.fstat(fd).st_size, self._hashes_of(old))

    def _store(self, fd: int, hashes: Hashes, entry: Entry, old: Entry | None) -> Entry:
        before, size = self._hashes_of(old), hashes.size
        if size > WHOLE_BYTES_MAX:
            _remember(self._hashes, entry.path, [hashes, *filter(None, [before])], HASHES_MAX)
        extents: tuple[Extent, ...]
        if old is not None and (old.text, old.size) == (hashes.text, size):
            extents = old.extents
        elif size <= WHOLE_BYTES_MAX:
            extents = content.store(self._parts, fd, entry.path, entry.mode, [(0, size)] * bool(size), size)[1]
        elif old is None or before is None:
            extents = deltas.store(self._parts, fd, [(deltas.NEW, 0, size)])
        else:
            index = self._listing.index
            sizes = {number: index.parts[number].size for number, _, _ in old.extents if number in index.parts}
            extents = deltas.store(self._parts, fd, deltas.plan(old.extents, before, hashes, sizes))
        return entry._replace(text=hashes.text, extents=extents)


def _outwait(files: DatabaseFiles, mtime_ns: int) -> bool:
    """Wait for the end of the clock tick of the last write. Return whether every later commit changes a file's times.

    A commit whose frames are already in the WAL becomes visible through shared memory, which changes no time.
    """
    age_ns = time.time_ns() - mtime_ns
    time.sleep(min(TICK_NS, max(0, TICK_NS - age_ns)) / SECOND_NS)
    if not mtime_ns % SECOND_NS and age_ns < 2 * SECOND_NS:  # the file system has whole seconds
        return False
    with suppress(FileNotFoundError, PermissionError), open(files.open("-shm"), "rb") as index:
        return not locks.is_known_exclusive(index.fileno(), locks.WAL_WRITE)
    return True


def _remember(kept: dict[str, T], path: str, value: T, count_max: int) -> None:
    """Add a value, and forget the one that was added longest ago if there are too many."""
    kept.pop(path, None)
    kept[path] = value
    if len(kept) > count_max:
        del kept[next(iter(kept))]
