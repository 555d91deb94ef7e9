"""Reads the changes of one live file into snapshots, within its share of the processor. Every method blocks."""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from node.ingest.log_source import LogSource
from node.ingest.pages import Outcome, PageReader
from node.ingest.sqlite.header import used_meta
from node.ingest.sqlite.offline_copy import (
    LOCAL_QUIET_SECONDS,
    QUIET_SECONDS,
    InUseElsewhereError,
    copy_in_use,
    copy_quiet,
)
from node.ingest.sqlite.reset_detection import ResetCheck, ResetDetector, noted_sample
from node.ingest.sqlite.row_sample import continues
from node.ingest.sqlite.snapshot import OUTPACED_SECONDS_MAX, SnapshotFacts, SourceBusyError
from node.ingest.sqlite.source import DatabaseSource
from node.ingest.sqlite.unlocked_copy import ATTEMPT_SECONDS
from node.live import marks
from node.live.capture import Capture, Snapshot
from protocol.composites import Meta
from protocol.values import MODIFIED, Record
from storage.blobstore.access import umask_meta
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted
from storage.portable.sqlite_files import remove_database

SHARE_MAX = 0.05  # the share of a core for all laps of a node; the agent then stays within a tenth
UNASKED_SECONDS = 0.25  # for an attempt that nobody waits for
LOCKED_SECONDS_MAX = 5.0  # a database that stays locked longer is in exclusive mode, or its writer has crashed
VERIFY_SECONDS = 3600.0  # between laps of a changing file, which find writes that bypassed SQLite
OPENERS_SECONDS = 5.0  # between checks that the writer of a database on a shared root is still on this host
READ_TRIES, READ_AGAIN_SECONDS = 3, 0.05  # a query of the live file fails if it overlaps a checkpoint


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The agent's services that a tracker uses. The callbacks are thread-safe."""

    blobstore: BlobStore
    folder: Path  # on a local disk, for the page table
    on_part: Callable[[Accepted], None]
    stop: Callable[[], bool]
    may_open: Callable[[Path], bool]  # whether no other host can be writing this database
    on_lock: Callable[[], None]  # called before the last resort, a copy under a lock


class Tracker:
    """One thread at a time may use it. After an exception other than SourceBusyError, it must be closed."""

    def __init__(self, path: str, is_log: bool, around: Surroundings) -> None:
        self._around, self._root = around, around.blobstore.store.root
        self._path = Path(os.path.realpath(self._root / path))  # a WAL is next to the file, not to its symlink
        self.source: DatabaseSource | LogSource
        self.source = LogSource(self._root, path) if is_log else DatabaseSource(str(self._path))
        self.capture = Capture(self.source.content, around.blobstore, around.folder, around.on_part)
        self._reader = PageReader(self.source, self.capture)
        self.saved_bytes = 0  # the size of the file in the last snapshot
        self._copied: SnapshotFacts | None = None  # set if the last snapshot was read from a whole copy
        self._failing_since: float | None = None
        self._lapped_at = self._opened_at = -float("inf")
        self.lap_seconds: float | None = None  # the CPU time of the last attempt, if it had a lap

    def close(self) -> None:
        self.source.close()
        self.capture.close()

    @property
    def needs_lap(self) -> bool:
        return self._reader.needs_lap

    def look(self) -> bool:
        """Return whether there may be something to snapshot."""
        if self._copied is not None and self._copied.unchanged_since(self._path):
            return self.capture.has_lost
        stable = self.source.poll()
        return not stable or self.needs_lap or bool(self.source.changed) or self.capture.has_lost

    def take(self, asked: bool, last_chance: bool) -> Snapshot | None:
        """Read the newest commit. Return None if it equals the last snapshot. Raises SnapshotError and StoreError."""
        now, began, written = time.monotonic(), time.thread_time(), self.capture.written_bytes
        self.source.gap |= now - self._lapped_at > VERIFY_SECONDS
        gaps, self.lap_seconds = self._reader.gaps - self.needs_lap, None
        if self.capture.is_empty:
            self._around.blobstore.space.require_local(self.source.size)
        try:
            size = self._read(asked, last_chance)
        finally:
            # Storing a page takes longer than comparing it, and is not what the share is meant to limit.
            stored = (self.capture.written_bytes - written) / max(1, self.source.size)
            if gaps != self._reader.gaps or self.needs_lap:
                self._lapped_at, self.lap_seconds = now, (time.thread_time() - began) * max(0.0, 1 - stored)
        self._failing_since, self.saved_bytes = None, size
        meta, snapshot = self._meta(), self.capture.finish(size)
        return snapshot and replace(snapshot, meta=meta)

    def _read(self, asked: bool, last_chance: bool) -> int:
        now, stop = time.monotonic(), self._around.stop
        if isinstance(self.source, DatabaseSource) and not self._is_written_here(now):
            return self._read_copy(lambda *paths: copy_quiet(*paths, quiet_seconds=QUIET_SECONDS, stop=stop))
        self._copied = None
        self.capture.prepare(self.source)
        outcome = self._reader.read(ATTEMPT_SECONDS if asked else UNASKED_SECONDS, stop)
        if outcome is Outcome.DONE:
            return self._reader.size
        self._failing_since = self._failing_since or now
        failing_seconds = now - self._failing_since
        if outcome is Outcome.LOCKED and (asked or failing_seconds > LOCKED_SECONDS_MAX):
            try:
                return self._read_copy(lambda *paths: copy_quiet(*paths, quiet_seconds=LOCAL_QUIET_SECONDS, stop=stop))
            except InUseElsewhereError:  # its advice is for a writer on another host
                why = "stays locked and keeps changing; `PRAGMA journal_mode=WAL` avoids that"
                raise InUseElsewhereError(f"{self._path} {why}") from None
        is_overdue = last_chance or failing_seconds > OUTPACED_SECONDS_MAX
        if outcome is Outcome.OUTPACED and is_overdue and isinstance(self.source, DatabaseSource):
            self._around.on_lock()
            return self._read_copy(lambda *paths: copy_in_use(*paths, stop=stop))
        why = "is locked by its writers" if outcome is Outcome.LOCKED else "changes faster than it can be read"
        raise SourceBusyError(f"{self._path} {why}; `PRAGMA journal_mode=WAL` avoids that")

    def _is_written_here(self, now: float) -> bool:
        if self.needs_lap or now - self._opened_at > OPENERS_SECONDS:
            self._opened_at = now if self._around.may_open(self._path) else -float("inf")
        return now - self._opened_at <= OPENERS_SECONDS

    def _read_copy(self, copy: Callable[[Path, Path, Path], SnapshotFacts]) -> int:
        """Make a whole copy of a database that cannot be followed, and read its changed pages from there."""
        blobstore = self._around.blobstore
        aside, destination = blobstore.temp_file(), blobstore.temp_file(self.source.size)
        try:
            facts = copy(self._path, aside, destination)
            self.source.gap = True
            with closing(DatabaseSource(str(destination))) as private:
                reader = PageReader(private, self.capture)
                self.capture.prepare(private)
                if reader.read(ATTEMPT_SECONDS, self._around.stop) is not Outcome.DONE:
                    raise SourceBusyError(f"the copy of {self._path} changed while it was read; try again")
        finally:
            remove_database(destination)
        self._copied = facts
        return reader.size

    def _meta(self) -> Meta:
        """Return the metadata that describes the file."""
        status, written_ns = os.stat(self._path), 0
        with suppress(OSError):
            written_ns = os.stat(f"{self._path}-wal").st_mtime_ns
        described = (
            (marks.CONTENT, self.source.content),
            (marks.BYTES, self.saved_bytes),
            (marks.MODE, status.st_mode & 0o777),
            (MODIFIED, max(0, status.st_mtime_ns, written_ns)),
        )
        used = used_meta(self.capture.header, self.saved_bytes) if isinstance(self.source, DatabaseSource) else ()
        return (*described, *used, *umask_meta(self._root, self._path))

    # --- recreated databases ---

    def was_replaced(self) -> bool:
        """Return whether another file has taken the database's path since the last call."""
        if not isinstance(self.source, DatabaseSource):
            return False
        replaced, self.source.replaced = self.source.replaced, False
        return replaced

    def has_rows_of(self, version: Record) -> bool | None:
        """Return whether the database continues a version, or None if that cannot be told at the moment.

        The query reads the main file as if it were immutable, which takes no lock and ignores the WAL.
        """
        rows = noted_sample(version)
        if not isinstance(self.source, DatabaseSource) or not self.source.is_main_file_typical():
            return None
        for _ in range(READ_TRIES):
            with suppress(sqlite3.Error):
                return rows is None or continues(self._path, rows, stop=self._around.stop)
            time.sleep(READ_AGAIN_SECONDS)
        return None

    def judge(self, detector: ResetDetector, compared: Record | None) -> ResetCheck | None:
        """Check whether the database was recreated since the snapshot `compared`. None: that cannot be told now."""
        if not isinstance(self.source, DatabaseSource) or not self.source.is_main_file_typical():
            return None
        if compared is not None and self.has_rows_of(compared) is None:
            return None
        return detector.judge(self._path, [compared] if compared else [], self._around.stop)
