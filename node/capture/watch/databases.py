"""Captures the SQLite databases of a watched directory, with the reader that follows those below the root.

An entry needs the hash of the whole file at one commit. The reader therefore keeps a private copy up to date, from
which `deltas` stores the changed pages. The user's files are never locked.
"""

import errno
import os
import stat
import time
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from blake3 import blake3

from node.base.files.stability import is_database
from node.capture.watch import content, deltas
from node.capture.watch.access import Access
from node.capture.watch.deltas import Hashes
from node.capture.watch.parts import Parts
from node.capture.watch.scan import NO_STAMP
from node.capture.watch.settings import Settings
from node.sqlite import locks
from node.sqlite.header import HEADER_BYTES, stated_bytes
from node.sqlite.offline_copy import LOCAL_QUIET_SECONDS, InUseElsewhereError, copy_files
from node.sqlite.openers import opened_here
from node.sqlite.pages import Outcome
from node.sqlite.snapshot import TICK_NS, SnapshotError
from protocol.clock import SECOND_NS
from protocol.errors import NO_REASON, Code, Reason, reason_of
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.mappings import tick_of
from storage.mounts import may_be_remote
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import DatabaseFiles, remove_database
from storage.snapshots.entries import Entry, Extent
from storage.snapshots.listing import Listing
from storage.snapshots.stamps import stamp_of

if TYPE_CHECKING:
    from node.capture.watch.database_copy import DatabaseCopy

WHOLE_BYTES_MAX = 128 << 10  # a smaller database is packed whole, which costs less than a part of its own
RECENT_SECONDS = 60.0  # a closed database that was written this recently is expected to change again
COPIED_BYTES_MAX = 64 << 20  # a larger one gets no private copy for that expectation alone
COPIES_MAX = 32  # databases that have a private copy on the agent's disk
HASHES_MAX = 256  # databases whose page hashes are in memory
SEEN_MAX = 10_000  # closed databases whose first size and mtime are remembered
NO_PAUSE = "it can be copied only while its writer pauses; `spore doctor` has advice"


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


class _Failure(NamedTuple):
    why: Reason  # of the last attempt to copy a database
    since: float  # the monotonic time of the first attempt that failed after the last success


class _Opener:
    """Opens the files of the database that is being read, relative to its directory and with the user's rights."""

    def __init__(self, access: Access) -> None:
        self._access = access
        self.database: Database | None = None

    def __call__(self, path: str) -> int:
        """Open the database, its WAL or its journal. Raises OSError unless the watching user may trust and read it.

        A WAL or journal of a third user is refused, because its pages would become the content of the database.
        """
        assert self.database is not None, "files are opened only while a database is stored"
        fd = os.open(os.path.basename(path), FILE_FLAGS, dir_fd=self.database.folder_fd)
        try:
            status = os.fstat(fd)
            user = self._access.user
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
        self._access = access
        self._listing = listing
        self._parts = parts
        self._opener = _Opener(access)
        self._copies: dict[str, DatabaseCopy] = {}
        self._hashes: dict[str, list[Hashes]] = {}  # of the listed entry, and of one that may have replaced it
        self._first_seen: dict[str, tuple[int, int]] = {}  # the size and mtime
        self._failures: dict[str, _Failure] = {}

    def is_live(self, fd: int, database: Database) -> bool:
        """Whether a file is a SQLite database that must be copied at a commit by `store`, and not as a plain file.

        It is if it has a WAL, a journal, a lock or a writer. So is a closed one that is likely to change again, because
        only its changed pages are then stored, provided that it has the size which its header states.
        """
        if database.log_stamp:
            return True
        if not is_database(fd):
            return False
        size = database.status.st_size
        if self._is_likely_to_change(database) and stated_bytes(os.pread(fd, HEADER_BYTES, 0)) == size:
            return True
        return locks.is_known_exclusive(fd, locks.SHARED) or writer_of(fd) is OpenState.PRESENT

    def _is_likely_to_change(self, database: Database) -> bool:
        """Whether a database has changed since it was first seen, or is of medium size and was written just now.

        Such a database is worth a private copy even while it is closed, because only its changed pages are then stored.
        """
        status = database.status
        state = (status.st_size, status.st_mtime_ns)
        if len(self._first_seen) > SEEN_MAX:
            self._first_seen.clear()
        has_changed = self._first_seen.setdefault(database.path, state) != state
        is_recent = time.time() - status.st_mtime < RECENT_SECONDS
        return has_changed or (is_recent and WHOLE_BYTES_MAX < status.st_size <= COPIED_BYTES_MAX)

    def store(self, database: Database, old: Entry | None, settings: Settings, retries: Iterator[bool]) -> Entry:
        """Store the newest commit, reusing the parts of the entry `old`. Raises SnapshotError, OSError, StoreError.

        `retries` is advanced after each copy; see `Moment.follow_copies`. A SnapshotError is remembered for `trouble`.
        """
        self._opener.database = database
        earlier_failure = self._failures.pop(database.path, None)
        failing_since = time.monotonic() if earlier_failure is None else earlier_failure.since
        try:
            return self._store_newest_commit(database, old, settings, retries)
        except SnapshotError as error:
            self._failures[database.path] = _Failure(reason_of(error), failing_since)
            raise

    def is_followed(self, path: str) -> bool:
        """Whether a database has a private copy, so that the next `store` can read only its changes."""
        return path in self._copies

    def trouble(self, path: str) -> Reason:
        """Return why the last `store` of a database failed and for how long that has been so, or NO_REASON."""
        failure = self._failures.get(path)
        if failure is None:
            return NO_REASON
        seconds = time.monotonic() - failure.since
        return Reason(failure.why.code, f"has had no new copy for {seconds:.0f} s: {failure.why}")

    def compare_all_pages(self, path: str) -> None:
        """Make the next `store` read a whole database, and not only the pages that it believes to have changed."""
        if path in self._copies:
            self._copies[path].source.gap = True

    def keep_only(self, paths: Collection[str]) -> None:
        """Free the private copies of all other databases, and forget their failures."""
        self._copies = {path: copy for path, copy in self._copies.items() if path in paths}
        self._failures = {path: failure for path, failure in self._failures.items() if path in paths}

    def _store_newest_commit(
        self, database: Database, old: Entry | None, settings: Settings, retries: Iterator[bool]
    ) -> Entry:
        """Store a database from its private copy, which follows the commits. Raises NoPauseError if it cannot keep up.

        The commits cannot be followed if another host may write the database, or if its writer keeps it locked. Its
        files are then copied during a pause of the writer instead.
        """
        files = DatabaseFiles(os.path.join(self._access.root, database.path), opener=self._opener)
        file_statuses = list(files.stat().values())
        entry = _entry_without_content(database, file_statuses)
        if database.status.st_size == 0:  # its first transaction is not committed yet
            return entry
        last_write_ns = max(status.st_mtime_ns for status in (database.status, *file_statuses))
        if not _wait_until_commits_show(files, last_write_ns):
            entry = entry._replace(stamp=NO_STAMP)  # so that the next scan reads the database again
        is_remote = may_be_remote(Path(files.path)) and not opened_here(Path(files.path))
        if is_remote or not locks.AVAILABLE:
            return self._store_during_pause(files, entry, old, TICK_NS / SECOND_NS, retries)
        old_hashes = self._known_hashes(old)
        copy = self._copies.pop(database.path, None) or self._new_copy(files.path)  # an exception discards it
        outcome = copy.update(settings.urgent, settings.stop)
        while outcome is Outcome.DONE and next(retries):
            copy.hashes(old_hashes)
            outcome = copy.update(settings.urgent, settings.stop)
        if copy.source.size > WHOLE_BYTES_MAX:  # a smaller one is stored whole each time, so its copy is not kept
            deltas.add_and_evict(self._copies, database.path, copy, COPIES_MAX)
        if outcome is Outcome.OUTPACED:
            raise NoPauseError(NO_PAUSE)
        if outcome is Outcome.LOCKED:
            return self._store_during_pause(files, entry, old, LOCAL_QUIET_SECONDS, retries)
        return self._store_pages(copy.fd, copy.hashes(old_hashes), entry, old)

    def _new_copy(self, path: str) -> DatabaseCopy:
        """Create an empty private copy of a database. Its first update reads the whole file."""
        from node.capture.watch.database_copy import DatabaseCopy  # numpy is not needed before the first live database

        return DatabaseCopy(path, self._opener, self._parts.blobstore)

    def _store_during_pause(
        self, files: DatabaseFiles, entry: Entry, old: Entry | None, quiet_seconds: float, retries: Iterator[bool]
    ) -> Entry:
        """Store a database from a plain copy of its files, which is consistent only if the writer pauses meanwhile.

        Raises NoPauseError if the database was written within `quiet_seconds`, or is written during the copy.
        """
        before = files.stat()
        main_file = before.get("")
        if main_file is None or abs(time.time() - main_file.st_mtime) < quiet_seconds:
            raise NoPauseError(NO_PAUSE)
        temp_file = self._parts.blobstore.temp_file(sum(status.st_size for status in before.values()))
        try:
            copy_files(files, before, temp_file, wal_may_grow=True)
            next(retries)  # the writer has paused, so one copy is enough
            with temp_file.open("rb") as file:
                hashes = deltas.hashes_of(file.fileno(), temp_file.stat().st_size, self._known_hashes(old))
                return self._store_pages(file.fileno(), hashes, entry, old)
        except InUseElsewhereError:
            raise NoPauseError(NO_PAUSE) from None
        finally:
            remove_database(temp_file)

    def _known_hashes(self, entry: Entry | None) -> Hashes | None:
        """Return the page hashes of exactly the content that an entry has, or None if they are not in memory.

        Only with them can the changed pages be found. Without them, the whole database is stored again.
        """
        if entry is None:
            return None
        for hashes in self._hashes.get(entry.path, []):
            if (hashes.text, hashes.size) == (entry.text, entry.size):
                return hashes
        return None

    def _store_pages(self, fd: int, hashes: Hashes, entry: Entry, old: Entry | None) -> Entry:
        """Store the pages of a private copy that differ from the entry `old`, and return `entry` with that content.

        All pages are stored if the database is small, or if the hashes of `old` are unknown. Those hashes are kept
        beside the new ones, because `old` stays listed if the update does not finish.
        """
        old_hashes = self._known_hashes(old)
        size = hashes.size
        if size > WHOLE_BYTES_MAX:
            kept = [hashes] if old_hashes is None else [hashes, old_hashes]
            deltas.add_and_evict(self._hashes, entry.path, kept, HASHES_MAX)
        extents: tuple[Extent, ...]
        if old is not None and (old.text, old.size) == (hashes.text, size):
            extents = old.extents
        elif size <= WHOLE_BYTES_MAX:
            _, extents = content.store(self._parts, fd, entry.path, entry.mode, content.first_bytes(size), size)
        elif old is None or old_hashes is None:
            extents = deltas.store(self._parts, fd, [(deltas.NEW, 0, size)])
        else:
            parts = self._listing.index.parts
            part_bytes = {number: parts[number].size for number, _, _ in old.extents if number in parts}
            planned = deltas.plan(old.extents, old_hashes, hashes, part_bytes)
            extents = deltas.store(self._parts, fd, planned)
        return entry._replace(text=hashes.text, extents=extents)


def _entry_without_content(database: Database, file_statuses: Iterable[os.stat_result]) -> Entry:
    """Return a database's entry as if it were empty. Its mtime is that of the last write to it or to a nonempty log."""
    status = database.status
    mtimes_ns = [each.st_mtime_ns for each in file_statuses if each.st_size]
    mtime_ns = max([status.st_mtime_ns, *mtimes_ns])
    stamp = database.log_stamp or stamp_of(status)
    return Entry(database.path, stamp, "f", stat.S_IMODE(status.st_mode), mtime_ns, blake3().hexdigest())


def may_hide_next_write(time_ns: int, age_ns: int) -> bool:
    """Whether a file's times are whole seconds and so recent that another write could leave them unchanged."""
    tick_ns = tick_of(time_ns)
    return tick_ns > TICK_NS and age_ns < tick_ns


def _wait_until_commits_show(files: DatabaseFiles, last_write_ns: int) -> bool:
    """Wait for the end of the clock tick of the last write. Return whether every later commit changes a file's times.

    That is not so while a writer holds the WAL's lock: a commit whose frames are already in the WAL becomes visible
    through shared memory, which changes no time. The caller then records no stamp, so the database is read again.
    """
    age_ns = time.time_ns() - last_write_ns
    time.sleep(min(TICK_NS, max(0, TICK_NS - age_ns)) / SECOND_NS)
    if may_hide_next_write(last_write_ns, age_ns):
        return False
    with suppress(FileNotFoundError, PermissionError), open(files.open("-shm"), "rb") as index:
        return not locks.is_known_exclusive(index.fileno(), locks.WAL_WRITE)
    return True
