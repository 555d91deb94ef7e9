"""Tracks the changed pages of a live SQLite database in any journal mode, without SQLite and without a lock.

The writer therefore never waits for the agent, and its checkpoints work as if the agent were not there. A write that no
log explains is a *gap*, after which the reader scans the whole file (`node.sqlite.pages`).

- In WAL mode, the log names the changed pages (`wal`).
- A rollback journal, or a WAL that the program deletes at each close, exists only for milliseconds. `activity`
  catches it, lists its pages, and tells whether any write happened outside the logs that it caught.
- A journal that is emptied or reused instead of deleted proves nothing, and neither does one in memory. With
  `journal_mode=TRUNCATE`, `PERSIST`, `MEMORY` or `OFF`, or `locking_mode=EXCLUSIVE`, every write is therefore a gap.
"""

import fcntl
import os
import sys
from dataclasses import dataclass

from node.sqlite import journal, locks
from node.sqlite.activity import Evidence
from node.sqlite.header import (
    HEADER_BYTES,
    change_counter_of,
    is_database_header,
    is_wal_mode,
    page_bytes_of,
    pages_in_use,
    stated_bytes,
)
from node.sqlite.pages import BLOCK_PAGES, Pages, PageSet
from node.sqlite.snapshot import NotADatabaseError, close_between_copies
from node.sqlite.succession import file_id
from node.sqlite.wal import Continuity, Opener, WalFollower, is_at
from node.sqlite.write_monitor import WriteMonitor
from storage.blobstore.detaching import open_detached
from storage.portable.sqlite_files import DatabaseFiles
from storage.segments.format import PAGE_SIZES, SQLITE


@dataclass(slots=True)
class _Interval:
    """The evidence since the last stable poll, which is a poll that found a committed state."""

    initial_counter: int = 0  # the database's change counter at that poll
    is_wal_proven: bool = False  # that poll read a WAL, and every later commit in that WAL was read too
    is_wal_deleted: bool = False  # that WAL was deleted, and a later one is no concern of `is_wal_proven`
    was_written: bool = False  # the database file may have been written
    overlapped_write: bool = False  # the database file may have been written while the latest poll read the logs


class DatabaseSource:
    """A `pages.Source` for the database at a path without symlinks. One thread at a time may use it."""

    content = SQLITE

    def __init__(self, path: str, opener: Opener = open_detached) -> None:
        self.path = path
        self._opener = opener
        # `pages.Source` describes these five.
        self.page_bytes = 4096
        self.size = 0
        self.changed = PageSet()
        self.gap = True
        self.intact = False

        self.file_id = ""  # of the file that was opened last
        self.has_caught_log = False  # a deleted log was read; the caller resets this
        self._writes = WriteMonitor()
        self.wal = WalFollower(path, self.changed, opener, self._writes.may_have_new_index)
        self._fd = -1
        self._inode = 0
        self._interval = _Interval()

    def close(self) -> None:
        """Close the database and its logs. This waits for a copy through SQLite, whose locks it would release."""
        if self._fd >= 0:
            close_between_copies(self._fd, os.fstat(self._fd))
        self.wal.close()
        self._fd = -1

    def read_block(self, block: int) -> bytes:
        """Read a block from the database file alone. Pages that a WAL has appended are not there, and read as zeros."""
        block_bytes = BLOCK_PAGES * self.page_bytes
        start = block * block_bytes
        size = max(0, min(block_bytes, self.size - start))
        return os.pread(self._fd, size, start).ljust(size, b"\0")

    def read_pages(self, pages: list[int]) -> tuple[Pages, list[int]]:
        """Read the newest committed version of each page, from the WAL or else from the database file.

        Also returns the numbers of the pages that came from the database file. The writer overwrites those in place,
        so the caller must check that they have not changed meanwhile.
        """
        found: Pages = []
        from_database_file = []
        for page in pages:
            content = self.wal.read(page)
            if content is None:
                content = os.pread(self._fd, self.page_bytes, page * self.page_bytes)
                from_database_file.append(page)
            found.append((page, content.ljust(self.page_bytes, b"\0")))
        return found, from_database_file

    def is_main_file_representative(self) -> bool:
        """Whether a query of the database file alone, without the WAL, would see about the rows of the last commit.

        That is false if the commits in the WAL have freed a tenth of the pages: the file then still has deleted rows.
        It is also false if they have doubled the pages: the file may then lack all rows of a sample.
        """
        if self._fd < 0:
            return False
        header_in_wal = self.wal.read(0)
        if header_in_wal is None:
            return True
        main_pages = pages_in_use(self._read_header())
        return 0.9 * main_pages <= pages_in_use(header_in_wal) <= 2 * main_pages

    def poll(self) -> bool:
        """Catch up with the writer, and return whether a committed state can be read now.

        This adds the pages that the logs name to `changed`, and sets `gap` if the logs do not explain every write. The
        reader can then copy only the changed pages, and needs a full scan only after a gap.
        """
        self.intact = False
        interval = self._interval
        generation_before = self.wal.generation
        had_frames = generation_before.frames > 0
        is_same_file = self._open_database()

        # The logs are read between two checks for writes. A write in between counts for this poll and for the next.
        interval.was_written |= self._writes.was_written(self._fd, begins_poll=True) or interval.overlapped_write
        first_header = self._read_header()
        lock_type, _ = locks.holder(self._fd, locks.SHARED)  # in WAL mode, even an idle connection locks it
        continuity = self._follow_wal()
        header = self._read_header()
        file_bytes = os.fstat(self._fd).st_size
        interval.overlapped_write = self._writes.was_written(self._fd)
        interval.was_written |= interval.overlapped_write

        # A poll is stable if it has seen one committed state.
        uses_wal = self._uses_wal(header)
        if uses_wal:
            is_stable = self._is_stable_with_wal(continuity, was_connected=lock_type != fcntl.F_UNLCK)
        else:
            is_stable = lock_type != fcntl.F_WRLCK and first_header == header and self._is_stable_without_wal(header)
        evidence = self._writes.take_evidence() if is_stable else None
        if evidence is None:
            return False
        self._apply(evidence, header)
        is_same_page_size = self._update_size(header, file_bytes, evidence.file_pages_min)
        are_frames_intact = not had_frames or generation_before is self.wal.generation  # a restart overwrites them
        self.intact = are_frames_intact and is_same_file and is_same_page_size
        self._end_interval(header, uses_wal)
        return True

    def _apply(self, evidence: Evidence, header: bytes) -> None:
        """Mark the pages of the deleted logs as changed, and set `gap` unless the logs explain every write.

        A commit leaves a WAL only through a checkpoint, which writes the database file. Without such a write, no commit
        can have been missed (fileformat2.html, sections 4.3 and 4.4).
        """
        interval = self._interval
        self.changed.update(evidence.pages.take(sys.maxsize))
        self.wal.total_frames += evidence.records
        self.has_caught_log |= evidence.records > 0
        if interval.is_wal_proven and not interval.is_wal_deleted:
            return
        counter = change_counter_of(header)
        if interval.was_written or counter != interval.initial_counter:
            self.gap |= not self._explains_writes(evidence, counter)

    def _explains_writes(self, evidence: Evidence, counter: int) -> bool:
        """Whether the logs that were read name every page that was written since the last stable poll."""
        if evidence.has_missed_log or (evidence.needs_follower and not self._interval.is_wal_proven):
            return False
        log = evidence.current
        has_commits = self.wal.generation.frames > 0 and not self.wal.has_unsalted_commit
        # An event follows its write. Only a commit in the WAL shows that the event of an earlier restart has arrived.
        if log is not None and log.has_writes and (log.is_reused or not has_commits):
            return False
        if evidence.has_wal or (log is not None and has_commits):
            return not evidence.counters
        # Each commit adds 1 to the change counter. A journal that was rolled back or reused breaks the sequence.
        counters = [*evidence.counters, counter]
        first = self._interval.initial_counter
        return counter != first and counters == list(range(first, first + len(counters)))

    def _end_interval(self, header: bytes, uses_wal: bool) -> None:
        """After a stable poll, make its state the one against which the next writes must be explained."""
        overlapped_write = self._interval.overlapped_write
        self._interval = _Interval(change_counter_of(header), uses_wal, overlapped_write=overlapped_write)
        if self.gap:  # the full scan reads only the database file, where these pages are outdated
            self.changed.update(self.wal.generation.pages())

    def _open_database(self) -> bool:
        """Open the file at the path, unless it is open. Return False, with a gap, if it is another file than before.

        Nothing that was read applies to another file, so the gap forces a full scan.
        """
        if self._fd >= 0 and os.stat(self.path).st_ino == self._inode:
            return True
        self.close()
        self._fd = self._opener(self.path)
        inode = os.fstat(self._fd).st_ino
        identity = file_id(self._fd)
        self._writes.watch(self.path)
        if identity == self.file_id:
            return True
        self._inode = inode
        self.file_id = identity
        self.gap = True
        self.wal.reset()
        return False

    def _read_header(self) -> bytes:
        """Read the header from the database file. A WAL may have a newer one."""
        return os.pread(self._fd, HEADER_BYTES, 0)

    # --- WAL mode ---

    def _follow_wal(self) -> Continuity:
        """Read the new commits: first the rest of a WAL that was deleted while we had it open, then the current WAL."""
        wal = self.wal
        interval = self._interval
        path = f"{self.path}-wal"
        if wal.fd >= 0 and not is_at(wal.fd, path):
            if not interval.is_wal_deleted:
                interval.is_wal_proven &= wal.poll(deleted=True) is Continuity.PROVEN
            interval.is_wal_deleted = True
            wal.close()
            wal.reset()
        if wal.fd < 0:
            try:
                wal.open(self._opener(path))
            except FileNotFoundError:
                wal.reset()
        continuity = wal.poll() if wal.fd >= 0 else Continuity.UNPROVEN
        if continuity is Continuity.UNPROVEN and not interval.is_wal_deleted:
            interval.is_wal_proven = False
        return continuity

    def _uses_wal(self, header: bytes) -> bool:
        """Whether the rules for a WAL apply to this poll, instead of those for a rollback journal.

        An empty WAL alone does not decide: beside a database with a rollback journal, SQLite ignores and keeps it.
        """
        if self.wal.fd < 0:
            return False
        return self.wal.generation.header is not None or is_wal_mode(header)

    def _is_stable_with_wal(self, continuity: Continuity, was_connected: bool) -> bool:
        """Whether this poll has seen one committed state of a database in WAL mode."""
        if continuity is Continuity.RACED:
            return False
        if self.wal.has_unsalted_commit and was_connected:
            return False  # the writer sees a commit that we cannot read; after a crash, SQLite discards that commit
        # Without a commit in the log, the size comes from the database file, which must not be newer than the log.
        has_commit = self.wal.generation.file_pages > 0
        return has_commit or not self._interval.overlapped_write

    # --- rollback journals ---

    def _is_stable_without_wal(self, header: bytes) -> bool:
        """Whether the database file has a committed state, and still has this header.

        A writer changes the file only under an exclusive lock. An active journal without a RESERVED lock is hot: its
        writer has crashed (sqlite.org/lockingv3.html, section 4.0). The reader takes no lock, so it could otherwise
        copy half a transaction.
        """
        if self._has_hot_journal():
            return False  # a crash has left half a transaction in the file
        if locks.is_exclusive(self._fd, locks.SHARED):
            return False
        return self._read_header() == header

    def _has_hot_journal(self) -> bool:
        """Whether the database may have an active journal without a writer."""
        if locks.is_exclusive(self._fd, locks.RESERVED):
            return False
        files = DatabaseFiles(self.path, opener=self._opener)
        is_active = journal.may_be_active(files.open_journal(self._fd, is_written_here=True))
        return is_active and not locks.is_exclusive(self._fd, locks.RESERVED)

    # --- size ---

    def _update_size(self, header: bytes, file_bytes: int, pages_min: int) -> bool:
        """Adopt the size of the last commit, and mark the pages that were appended or cut off as changed.

        Returns False, with a gap, if the page size has changed, because the old page numbers then mean nothing.
        """
        page_bytes, pages = self._committed_size(header, file_bytes)
        is_same_page_size = page_bytes == self.page_bytes
        if not is_same_page_size:
            self.gap = True
        if not self.gap:
            pages_before = self.size // page_bytes
            self.changed.update(range(min(pages_min, pages_before, pages), max(pages_before, pages)))
        self.page_bytes = page_bytes
        self.size = pages * page_bytes
        return is_same_page_size

    def _committed_size(self, header: bytes, file_bytes: int) -> tuple[int, int]:
        """Return the page size and the page count: from the WAL's last commit, or else from the database file.

        Raises NotADatabaseError, and sets `gap` because a later database at this path is unrelated to what was read.
        """
        generation = self.wal.generation
        if generation.header is not None and generation.file_pages:
            return generation.header.page_bytes, generation.file_pages
        page_bytes = page_bytes_of(header)
        if not is_database_header(header) or page_bytes not in PAGE_SIZES:
            self.gap = True
            raise NotADatabaseError(f"{self.path} is empty or is not a SQLite database")
        size = stated_bytes(header) or file_bytes
        return page_bytes, size // page_bytes
