"""Reads the changes of one live file into snapshots. Every method blocks."""

import math
import os
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path

from node.base.files.stability import last_commit_ns
from node.capture.live.capture import Capture, Snapshot
from node.ingest.root.log_source import LogSource
from node.replicas.live import marks
from node.sqlite.header import SCHEMA_COOKIE, pages_in_use, used_meta
from node.sqlite.offline_copy import InUseElsewhereError, copy_from_other_host, copy_in_use, copy_locked
from node.sqlite.page_sample import FREE_SHARE_MAX
from node.sqlite.pages import Outcome, PageReader
from node.sqlite.reset_detection import ResetCheck, ResetDetector, noted_sample
from node.sqlite.revalidation import revalidate_database
from node.sqlite.row_sample import continues, has_half
from node.sqlite.scan_lock import ScanLock
from node.sqlite.snapshot import (
    OUTPACED_SECONDS_MAX,
    SnapshotError,
    SnapshotFacts,
    SnapshotFailedError,
    SourceBusyError,
    SourceDamagedError,
)
from node.sqlite.source import DatabaseSource
from node.sqlite.succession import FILE, file_id, file_mark, is_other_file
from node.sqlite.unlocked_copy import ATTEMPT_SECONDS, copy_unlocked
from protocol.composites import Meta
from protocol.retention.rewrites import SHARE_MIN
from protocol.retention.shrinking import data_bytes
from protocol.retention.versions.lineage import SMALL_BYTES_MAX
from protocol.values import MODIFIED, Record
from storage.blobstore.access import umask_meta
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted
from storage.errors import StoreError
from storage.portable.sqlite_files import remove_database

UNASKED_SECONDS = 0.25  # for an attempt that nobody waits for
LOCKED_SECONDS_MAX = 5.0  # a database that stays locked longer is in exclusive mode, or its writer has crashed
VERIFY_SECONDS = 3600.0  # between full scans of a changing file, which find writes that bypassed SQLite
VERIFY_PAGES_MAX = 2048  # compared with each snapshot of a database, in place of those scans
BLOCK_SECONDS = (3.0, 4.0, 60.0)  # for each scan under a lock; Python's default busy timeout is 5 s
MISSED_LOG_WEIGHT = 0.1  # scales a scan's cost while logs are caught, so that such scans may take half a core
OPENERS_SECONDS = 5.0  # between checks that the writer of a database on a shared root is still on this host
REWRITTEN_SHARE = 0.25  # of a file; a reset that refills less of it counts as a loss of half the data
UNCHECKED_SHARE = 1 / 16  # a small database is checked after this much change, so the cost follows the changes
QUERY_TRIES = 3  # a query of the live file fails if it overlaps a checkpoint
QUERY_AGAIN_SECONDS = 0.05

CopyMethod = Callable[..., SnapshotFacts]  # takes the source, a scratch file, the destination and `stop`


class RowComparison(Enum):
    """Whether a live database still has the rows of an earlier version."""

    CONTINUED = auto()
    DISCONTINUED = auto()  # it may have been recreated, so the version may have the only copy of its rows
    UNKNOWN = auto()  # the database cannot be queried at the moment


@dataclass(frozen=True, slots=True)
class TrackerServices:
    """The agent's services that a tracker uses. The callbacks are thread-safe."""

    blobstore: BlobStore
    folder: Path  # on a local disk, for the page table
    on_part: Callable[[Accepted], None]  # receives each segment that fills up before its snapshot ends
    stop: Callable[[], bool]
    may_open: Callable[[Path], bool]  # whether no other host can be writing this database
    on_lock: Callable[[], None]  # called before the last resort, a scan under a lock
    is_shared: Callable[[Path], bool] = lambda path: False  # whether other hosts may see this database
    is_writer_down: Callable[[], bool] = lambda: False  # whether the host that wrote it is dead


class Tracker:
    """Reads one file. One thread at a time may use it. After an error other than a busy file, it must be closed."""

    def __init__(self, path: str, is_log: bool, services: TrackerServices) -> None:
        self._services = services
        self._root = services.blobstore.store.root
        self._path = (self._root / path).resolve()  # a WAL is next to the file, not to its symlink
        self._database = None if is_log else DatabaseSource(f"{self._path}")
        self.source: DatabaseSource | LogSource = self._database or LogSource(self._root, path)
        self.capture = Capture(self.source.content, services.blobstore, services.folder, services.on_part)
        self._reader = PageReader(self.source, self.capture)
        self.saved_bytes = 0  # the size of the file in the last snapshot
        self.file_mark = ""  # of a database in that snapshot
        self._file_id = ""  # of the whole copy's original
        self.has_kept_cells = False  # that snapshot has changed many pages, but has lost no row
        self.scan_seconds: float | None = None  # the CPU time of the last attempt, if it had a full scan
        self._check_seconds = 0.0  # the CPU time of the last check for a reset, until a scan has counted it
        self._stored_bytes = 0  # for the last snapshot, with its failed attempts
        self._all_stored_bytes = 0  # up to that snapshot
        self._checked_bytes = 0  # `_all_stored_bytes` at the last check for a reset
        self.damage: SourceDamagedError | None = None  # found by the integrity check of the last local copy
        self._whole_copy: SnapshotFacts | None = None  # set if the last snapshot was read from a whole copy
        self._copy_again: CopyMethod = copy_unlocked  # for a query of that snapshot's file
        self._failing_since: float | None = None
        self._schema_cookie = b""  # at the last call of `has_new_schema`
        self._scanned_at = -math.inf
        self._next_verified_page = 0
        self._local_writer_seen_at = -math.inf
        self._is_shared = not is_log and services.is_shared(self._path)
        self._local_stamp_ns = 0  # the last modification time that this host's own writes explain

    def close(self) -> None:
        self.source.close()
        self.capture.close()

    @property
    def needs_scan(self) -> bool:
        """Whether the next snapshot must read the whole file, because some changed pages may be unknown."""
        return self._reader.needs_scan

    def may_have_changes(self, is_requested: bool = False) -> bool:
        """Poll the file. Return False only if the last snapshot certainly has its state, and has lost no segment."""
        if self._is_shared and is_requested:
            revalidate_database(self._path)
        if self._whole_copy is not None and self._whole_copy.unchanged_since(self._path):
            return self.capture.has_lost  # a poll would only find the lock that made the whole copy necessary
        if self._is_shared and self._was_written_elsewhere():
            return True  # this host's view of the wal-index may lack those commits
        is_stable = self.source.poll()
        return not is_stable or self.needs_scan or bool(self.source.changed) or self.capture.has_lost

    def _was_written_elsewhere(self) -> bool:
        stamp_ns = last_commit_ns(self._path)
        if stamp_ns != self._local_stamp_ns and self._is_written_here(time.monotonic()):
            self._local_stamp_ns = stamp_ns
        return stamp_ns != self._local_stamp_ns

    def take(self, is_requested: bool, is_last_chance: bool) -> Snapshot | None:
        """Read the newest commit into a snapshot. Return None if it equals the last one.

        `is_requested` means that a caller waits, and `is_last_chance` that the agent is shutting down. Both make the
        attempt try harder. Raises SnapshotError and StoreError.
        """
        began_at = time.monotonic()
        cpu_before = time.thread_time()
        written_before = self.capture.written_bytes
        verify_seconds = 2 * VERIFY_SECONDS if is_requested else VERIFY_SECONDS  # a preemption notice is short
        if began_at - self._scanned_at > verify_seconds:
            self.source.gap = True  # forces a full scan, which finds writes that bypassed SQLite
        elif self._database:
            self._verify_next_pages(began_at)
        needed_scan = self.needs_scan
        gaps_before = self._reader.gaps
        self.scan_seconds = None
        self.capture.may_compact = not is_last_chance  # the last commits must not wait for pages that have copies
        if self.capture.is_empty:  # the first snapshot stores the whole file
            self._services.blobstore.space.require_local(self.source.size)
        try:
            size = self._read(is_requested, is_last_chance)
        finally:
            if needed_scan or self._reader.gaps != gaps_before or self.needs_scan:
                self._note_scan(began_at, time.thread_time() - cpu_before, self.capture.written_bytes - written_before)
        self._failing_since = None
        may_count_as_rewrite = self.capture.changed_bytes >= SHARE_MIN * (1 - FREE_SHARE_MAX) * self.saved_bytes
        self.has_kept_cells = may_count_as_rewrite and self.capture.has_kept_cells()
        self.saved_bytes = size
        self._stored_bytes = self.capture.written_bytes - self._all_stored_bytes
        self._all_stored_bytes = self.capture.written_bytes
        meta = self._file_meta()
        snapshot = self.capture.finish(size)
        if snapshot is None:
            return None
        return replace(snapshot, meta=meta + snapshot.meta)

    def _verify_next_pages(self, now: float) -> None:
        """Spread the periodic scan over the snapshots, so that it delays no commit of a busy database."""
        pages = max(1, self.source.size // self.source.page_bytes)
        seconds_per_page = VERIFY_SECONDS / pages
        due = int((now - self._scanned_at) / seconds_per_page)
        first = self._next_verified_page % pages
        count = min(due, VERIFY_PAGES_MAX, pages - first)
        self.source.changed.update(range(first, first + count))
        self._next_verified_page = first + count
        self._scanned_at += count * seconds_per_page

    def _note_scan(self, began_at: float, cpu_seconds: float, stored_bytes: int) -> None:
        """Note the cost of a full scan, by which the follower postpones the next one.

        Only the share of the file that was unchanged counts, because the changed pages had to be stored in any case.
        The last check for a reset counts too, because each scan causes one.
        """
        stored_share = stored_bytes / max(1, self.source.size)
        self._scanned_at = began_at
        self.scan_seconds = cpu_seconds * max(0.0, 1 - stored_share) + self._check_seconds
        self._check_seconds = 0.0
        if self._database and self._database.has_caught_log:
            self._database.has_caught_log = False
            self.scan_seconds *= MISSED_LOG_WEIGHT

    def _read(self, is_requested: bool, is_last_chance: bool) -> int:
        """Bring the capture to the state of one commit, and return the file's size.

        This follows the changed pages without a lock where it can. A whole copy is the fallback for a database that
        another host may write, or that stays locked.
        """
        now = time.monotonic()
        stop = self._services.stop
        if self._database and not self._is_written_here(now):
            is_writer_down = self._services.is_writer_down()
            copy = partial(copy_from_other_host, is_writer_down=is_writer_down)
            return self._read_whole_copy(copy, again=copy)
        self._whole_copy = None
        self._copy_again = copy_unlocked
        self.capture.prepare(self.source)
        outcome = self._reader.read(ATTEMPT_SECONDS if is_requested else UNASKED_SECONDS, stop)
        if outcome is Outcome.DONE:
            return self._reader.size

        if self._failing_since is None:
            self._failing_since = now
        failing_seconds = now - self._failing_since
        if outcome is Outcome.LOCKED:
            if is_requested or failing_seconds > LOCKED_SECONDS_MAX:
                return self._read_locked_database()
            why = "is locked by its writers"
        else:
            if self._database and (is_last_chance or failing_seconds > OUTPACED_SECONDS_MAX):
                return self._read_under_lock()
            why = "changes faster than it can be read"
        raise SourceBusyError(f"{self._path} {why}; `spore doctor` has advice")

    def _read_under_lock(self) -> int:
        """As the last resort, finish the scan under a read lock, and return the file's size.

        Another process holds the lock, and releases it in time even if the agent is paused. A WAL that restarts too
        fast even under the lock needs a read transaction, and so a copy through SQLite.
        """
        stop = self._services.stop
        self._services.on_lock()
        for block_seconds in BLOCK_SECONDS:
            with closing(ScanLock()) as lock:
                lock.acquire(f"{self._path}", block_seconds)
                if self._reader.read(UNASKED_SECONDS, stop) is Outcome.DONE:
                    return self._reader.size
                if lock.is_held:
                    break  # a longer lock would not help
        try:
            return self._read_whole_copy(copy_in_use)
        except (SourceDamagedError, SnapshotFailedError) as error:  # a writer can tear a copy of a closed database
            raise SourceBusyError(f"{error}") from error  # any other error would discard the pages that were sent

    def _is_written_here(self, now: float) -> bool:
        """Whether no other host can be writing the database, so that its locks and logs can be trusted here.

        The check may search /proc, so a yes is reused for a few seconds, unless a gap hints at another writer.
        """
        is_fresh = now - self._local_writer_seen_at <= OPENERS_SECONDS
        if is_fresh and not self.needs_scan:
            return True
        may_open = self._services.may_open(self._path)
        self._local_writer_seen_at = now if may_open else -math.inf
        return may_open

    def _read_locked_database(self) -> int:
        """Copy a locked database's files during a pause of its writer, and read that copy. Return its size.

        The lock of a writer in exclusive mode does not end, so waiting for it would never give a snapshot.
        """
        try:
            return self._read_whole_copy(copy_locked)
        except InUseElsewhereError:  # its advice is for a writer on another host
            why = "stays locked and keeps changing; `spore doctor` has advice"
            raise InUseElsewhereError(f"{self._path} {why}") from None

    def _read_whole_copy(self, copy: CopyMethod, again: CopyMethod = copy_locked) -> int:
        """Make a temporary copy of a database that cannot be followed, and store its changed pages. Return its size.

        The stream thus continues, and sends only those pages, even while the live file cannot be read directly.
        Queries then copy it with `again`.
        """
        self._file_id = file_id(self._path)
        with self._temporary_copy(copy, self.source.size) as (destination, facts):
            if file_id(self._path) != self._file_id:
                raise SourceBusyError(f"{self._path} was replaced while it was read; try again")
            self.source.gap = True  # the capture will have the copy's pages, which the live source knows nothing about
            with closing(DatabaseSource(str(destination))) as copied:
                reader = PageReader(copied, self.capture)
                self.capture.prepare(copied)
                if reader.read(ATTEMPT_SECONDS, self._services.stop) is not Outcome.DONE:
                    raise SourceBusyError(f"the copy of {self._path} changed while it was read; try again")
        self._whole_copy = facts
        self._copy_again = again
        return reader.size

    @contextmanager
    def _temporary_copy(self, copy: CopyMethod, size: int) -> Iterator[tuple[Path, SnapshotFacts]]:
        blobstore = self._services.blobstore
        destination = blobstore.temp_file(size)
        try:
            yield destination, copy(self._path, blobstore.temp_file(), destination, stop=self._services.stop)
        finally:
            remove_database(destination)

    def _file_meta(self) -> Meta:
        """Return the metadata that describes the file, and note its `file_mark`."""
        status = os.stat(self._path)
        meta: Meta = (
            (marks.CONTENT, self.source.content),
            (marks.BYTES, self.saved_bytes),
            (marks.MODE, status.st_mode & 0o777),
            (MODIFIED, last_commit_ns(self._path)),
        )
        if self._database:
            is_direct = self._whole_copy is None
            self.file_mark = file_mark(self._database.file_id, self.capture.header) if is_direct else self._file_id
            meta += ((FILE, self.file_mark), *used_meta(self.capture.header, self.saved_bytes))
        return meta + umask_meta(self._root, self._path)

    # --- recreated databases ---

    @property
    def is_small(self) -> bool:
        """Whether queries read a local copy of the database, and so see the commits in its WAL too."""
        return self.saved_bytes <= SMALL_BYTES_MAX

    def has_changed_much(self, sampled: Record) -> bool:
        """Whether a notable share of the pages was written or freed since the check of the snapshot `sampled`."""
        freed_bytes = data_bytes(sampled) - pages_in_use(self.capture.header) * self.source.page_bytes
        return max(freed_bytes, self._all_stored_bytes - self._checked_bytes) >= UNCHECKED_SHARE * self.saved_bytes

    def was_rewritten(self) -> bool:
        """Whether much of the main file changed in the last snapshot. The WAL is left out, because checks ignore it."""
        assert self._database, "a log is not checked for resets"
        wal_bytes = self._database.wal.generation.frames * self.source.page_bytes
        return self._stored_bytes - wal_bytes >= REWRITTEN_SHARE * self.saved_bytes

    def has_new_schema(self) -> bool:
        """Return whether the database's schema has changed since the last call, as it does with `DROP TABLE`."""
        before = self._schema_cookie
        self._schema_cookie = self.capture.header[SCHEMA_COOKIE]
        return before not in (b"", self._schema_cookie)

    def is_schema_visible(self) -> bool:
        """Whether a query sees the last snapshot's schema. Until then, it still finds a dropped table."""
        if self.is_small:
            return True
        if not self._can_be_queried():
            return False
        return self.source.read_block(0)[SCHEMA_COOKIE] == self.capture.header[SCHEMA_COOKIE]

    def _can_be_queried(self) -> bool:
        """Whether this is a database whose main file, without the WAL, has about the rows of its last commit."""
        return self._database is not None and self._database.is_main_file_representative()

    def compare_rows(self, version: Record) -> RowComparison:
        """Decide whether the database still has the rows sampled from a version.

        The result is UNKNOWN while the database cannot be queried. Otherwise, a version without a sample is continued.
        The caller must therefore rule out a version of an older release, which has rows but no sample.

        The follower deletes a whole version only after CONTINUED.
        """
        rows = noted_sample(version)
        has_enough = has_half if is_other_file(version, self.file_mark) else continues
        has_rows = self._query(lambda path: rows is None or has_enough(path, rows, stop=self._services.stop))
        if has_rows is None:
            return RowComparison.UNKNOWN
        return RowComparison.CONTINUED if has_rows else RowComparison.DISCONTINUED

    def check_reset(
        self, detector: ResetDetector, sampled: Record | None, is_replaced: bool = False
    ) -> ResetCheck | None:
        """Check whether the database was recreated since the snapshot `sampled`, and take a new sample of its rows.

        Returns None while the database cannot be queried, or if the path no longer has the last snapshot's file.
        """
        earlier = [sampled] if sampled else []
        self._checked_bytes = self._all_stored_bytes
        cpu_before = time.thread_time()
        stop = self._services.stop
        check = self._query(lambda path: detector.check(path, earlier, stop, is_live=True, is_replaced=is_replaced))
        self._check_seconds = time.thread_time() - cpu_before
        is_same_file = not self.file_mark or self.file_mark.startswith(file_id(self._path))
        return check if is_same_file else None

    def query_any_size[T](self, query: Callable[[Path], T], on_failure: T) -> T:
        """Query a copy of the newest commit, whatever its size. That fails if it is damaged or cannot be made."""
        try:
            return self._query_copy(query)
        except SnapshotError, StoreError, OSError, sqlite3.Error:
            return on_failure

    def _query[T](self, query: Callable[[Path], T]) -> T | None:
        """Return the result of a query of the live database, or None if it cannot be queried now."""
        assert self._database, "a log has no rows"
        self.damage = None
        if self.is_small:
            try:
                return self._query_copy(query)
            except SourceDamagedError as error:
                self.damage = error
                return None
            except SnapshotError, StoreError, OSError, sqlite3.Error:
                if self._database.wal.generation.frames:
                    return None
        return self._query_main_file(query)

    def _query_copy[T](self, query: Callable[[Path], T]) -> T:
        """Query a temporary copy of the newest commit, which also gets SQLite's integrity check."""
        with self._temporary_copy(self._copy_again, self.saved_bytes) as (copy, _):
            return query(copy)

    def _query_main_file[T](self, query: Callable[[Path], T]) -> T | None:
        """Query the main file as if it were immutable, which takes no lock and ignores the WAL.

        The query can therefore fail during a checkpoint, and is then repeated.
        """
        if not self._can_be_queried():
            return None
        for _ in range(QUERY_TRIES):
            with suppress(sqlite3.Error):
                return query(self._path)
            time.sleep(QUERY_AGAIN_SECONDS)
        return None
