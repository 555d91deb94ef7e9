"""Tracks the changed pages of a live SQLite database in any journal mode, without SQLite and without a lock.

The writer therefore never waits for the agent, and its checkpoints work as if the agent were not there. A write that no
log explains is a *gap*, after which the reader scans the whole file (`node.ingest.pages`).

- In WAL mode, the log names the changed pages (`wal`).
- A rollback journal, or a WAL that the program deletes at each close, exists only for milliseconds. Between two
  snapshots it is missed, which is a gap. During the full scan that follows, the source is polled after every block and
  opens each log while it exists. The change counter, and inotify's count of created logs, prove that it missed none.
- A journal that is emptied or reused instead of deleted proves nothing, and neither does one in memory. With
  `journal_mode=TRUNCATE`, `PERSIST`, `MEMORY` or `OFF`, or `locking_mode=EXCLUSIVE`, every write is therefore a gap.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from node.ingest.pages import BLOCK_PAGES, Pages, PageSet
from node.ingest.sqlite import journal, locks
from node.ingest.sqlite.header import (
    HEADER_BYTES,
    change_counter_of,
    is_database_header,
    is_wal_mode,
    page_bytes_of,
    pages_in_use,
    stated_bytes,
)
from node.ingest.sqlite.snapshot import NotADatabaseError, close_between_copies
from node.ingest.sqlite.wal import Continuity, Opener, WalFollower, is_at, open_file
from node.ingest.sqlite.wal_format import WORD_MASK
from node.ingest.sqlite.write_monitor import WriteMonitor
from storage.segments.format import PAGE_SIZES, SQLITE


@dataclass(slots=True)
class _Interval:
    """The evidence since the last stable poll, which is a poll that found a committed state."""

    initial_counter: int = 0  # the database's change counter at that poll
    journals: int = 0  # the deleted journals of consecutive transactions that were read
    was_written: bool = False  # the database file may have been written
    had_wal: bool = False  # a WAL has existed since the last stable poll without one
    overlapped_write: bool = False  # the database file may have been written while the latest poll read the logs


@dataclass(slots=True)
class _WalStatus:
    """The state of the WAL at one poll."""

    is_present: bool = False
    is_new: bool = False  # this poll has opened it for the first time
    was_deleted: bool = False  # the WAL of the previous poll was deleted; there may be a new one
    continuity: Continuity = Continuity.UNPROVEN


class DatabaseSource:
    """A `pages.Source` for the database at a path without symlinks. One thread at a time may use it."""

    content = SQLITE

    def __init__(self, path: str, opener: Opener = open_file) -> None:
        self.path = path
        self._opener = opener
        # `pages.Source` describes these five.
        self.page_bytes = 4096
        self.size = 0
        self.changed = PageSet()
        self.gap = True
        self.intact = False

        self.replaced = False  # another file has taken the path; the caller resets this
        self.wal = WalFollower(path, self.changed, opener)
        self._fd = -1
        self._inode = 0
        self._journal_fd = -1
        self._writes = WriteMonitor()
        self._interval = _Interval()

    def close(self) -> None:
        """Close the database and its logs. This waits for a copy through SQLite, whose locks it would release."""
        if self._fd >= 0:
            close_between_copies(self._fd, os.fstat(self._fd))
        self.wal.close()
        if self._journal_fd >= 0:
            os.close(self._journal_fd)
        self._fd = -1
        self._journal_fd = -1

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Count writes and logs with inotify during a full scan, so that not every commit is a gap that restarts it."""
        self._writes.start_watch(self.path)
        try:
            yield
        finally:
            self._writes.stop_watch()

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
        """
        if self._fd < 0:
            return False
        header_in_wal = self.wal.read(0)
        if header_in_wal is None:
            return True
        return pages_in_use(header_in_wal) >= 0.9 * pages_in_use(self._read_header())

    def poll(self) -> bool:
        """Catch up with the writer, and return whether a committed state can be read now.

        This adds the pages that the logs name to `changed`, and sets `gap` if the logs do not explain every write. The
        reader can then copy only the changed pages, and needs a full scan only after a gap.
        """
        self.intact = False
        interval = self._interval
        generation_before = self.wal.generation.number
        is_same_file = self._open_database()
        first_header = self._read_header()
        was_locked = locks.is_exclusive(self._fd, locks.SHARED)
        was_connected = locks.is_known_locked(self._fd, locks.SHARED)  # in WAL mode, even an idle connection locks it

        # The logs are read between two checks for writes. A write in between counts for this poll and for the next.
        was_written = self._writes.was_written(self._fd) or interval.overlapped_write
        wal = self._follow_wal()
        is_journal_new = self._follow_journal()
        self._writes.count_logs(opened=int(wal.is_new) + int(is_journal_new))
        header = self._read_header()
        file_bytes = os.fstat(self._fd).st_size
        interval.overlapped_write = self._writes.was_written(self._fd)
        was_written |= interval.overlapped_write
        interval.was_written |= was_written
        interval.had_wal |= wal.was_deleted

        # A poll is stable if it has seen one committed state. `intact` tells the reader that no write has spoiled
        # the pages that it read since the last poll.
        if self._uses_wal(wal, header):
            self._check_wal_explains_writes(wal)
            if not self._is_stable_with_wal(wal, was_connected):
                return False
            are_reads_intact = generation_before == self.wal.generation.number  # only a restart overwrites frames
        else:
            if was_locked or first_header != header or not self._is_stable_without_wal(header):
                return False
            self._check_journals_explain_writes(header)
            are_reads_intact = not was_written
        is_same_page_size = self._update_size(header, file_bytes)
        self.intact = are_reads_intact and is_same_file and is_same_page_size
        self._end_interval(header)
        return True

    def _end_interval(self, header: bytes) -> None:
        """After a stable poll, make its state the one against which the next writes must be explained."""
        self._interval.initial_counter = change_counter_of(header)
        self._interval.was_written = False
        self._writes.begin_interval()
        if self.gap:  # the full scan reads only the database file, where these pages are outdated
            self.changed.update(self.wal.generation.pages())

    def _open_database(self) -> bool:
        """Open the file at the path, unless it is open. Return False, with a gap, if it is another file than before.

        Nothing that was read applies to another file, so the gap forces a full scan. `replaced` makes the follower keep
        the last snapshot until it has checked for a reset.
        """
        if self._fd >= 0 and os.stat(self.path).st_ino == self._inode:
            return True
        self.close()
        self._fd = self._opener(self.path)
        inode = os.fstat(self._fd).st_ino
        if inode == self._inode:
            return True
        if self._inode:
            self.replaced = True
        self._inode = inode
        self.gap = True
        self.wal.reset()
        return False

    def _read_header(self) -> bytes:
        """Read the header from the database file. A WAL may have a newer one."""
        return os.pread(self._fd, HEADER_BYTES, 0)

    # --- WAL mode ---

    def _follow_wal(self) -> _WalStatus:
        """Read the new commits: first the rest of a WAL that was deleted while we had it open, then the current WAL.

        The result tells whether a commit may have been missed, for example between two WALs.
        """
        wal = self.wal
        path = f"{self.path}-wal"
        status = _WalStatus()
        if wal.fd >= 0 and not is_at(wal.fd, path):
            status.was_deleted = True
            if wal.poll(deleted=True) is Continuity.PROVEN:  # it is closed now, so a raced poll is not repeated
                status.continuity = Continuity.PROVEN
            wal.close()
            wal.reset()
        if wal.fd < 0:
            inode_before = wal.inode
            try:
                wal.open(self._opener(path))
            except FileNotFoundError:
                wal.reset()
            status.is_new = wal.fd >= 0 and wal.inode != inode_before
            if inode_before and wal.inode != inode_before:
                status.was_deleted = True  # while our descriptor was closed
        if wal.fd >= 0:
            status.is_present = True
            status.continuity = wal.poll()
        return status

    def _uses_wal(self, wal: _WalStatus, header: bytes) -> bool:
        """Whether the rules for a WAL apply to this poll, instead of those for a rollback journal.

        An empty WAL alone does not decide: beside a database with a rollback journal, SQLite ignores and keeps it.
        """
        if not (wal.is_present or wal.was_deleted):
            return False
        return self.wal.generation.header is not None or is_wal_mode(header)

    def _check_wal_explains_writes(self, wal: _WalStatus) -> None:
        """Set `gap` if the database file was written and we may have missed a commit in the WAL.

        A commit leaves the WAL only through a checkpoint, which writes the database file. Without such a write, no
        commit can have been missed (fileformat2.html, sections 4.3 and 4.4).
        """
        self._interval.had_wal = True
        # If a new WAL has taken the place of a deleted one, `continuity` describes only the new one.
        may_have_missed_wal = wal.was_deleted and (self._writes.has_missed_log or wal.is_present)
        may_have_missed_commit = wal.continuity is Continuity.UNPROVEN or may_have_missed_wal
        if may_have_missed_commit and self._interval.was_written:
            self.gap = True

    def _is_stable_with_wal(self, wal: _WalStatus, was_connected: bool) -> bool:
        """Whether this poll has seen one committed state of a database in WAL mode."""
        if wal.continuity is Continuity.RACED:
            return False
        if wal.is_present and self.wal.has_unsalted_commit and was_connected:
            return False  # the writer sees a commit that we cannot read; after a crash, SQLite discards that commit
        # Without a commit in the log, the size comes from the database file, which must not be newer than the log.
        has_commit = self.wal.generation.file_pages > 0
        return has_commit or not self._interval.overlapped_write

    # --- rollback journals ---

    def _follow_journal(self) -> bool:
        """Read a journal that was just deleted, and open the next one. Return whether a new one was opened.

        SQLite deletes a journal to end its transaction. It is complete then, and still readable through our descriptor.
        """
        path = f"{self.path}-journal"
        if self._journal_fd >= 0 and not is_at(self._journal_fd, path):
            self._read_deleted_journal()
            os.close(self._journal_fd)
            self._journal_fd = -1
        if self._journal_fd < 0:
            with suppress(FileNotFoundError):
                self._journal_fd = self._opener(path)
                return True
        return False

    def _read_deleted_journal(self) -> None:
        """Mark the pages of a finished transaction as changed, or note a missed log if it is not the next transaction.

        The journal has the change counter from before its transaction, and each commit adds 1 to that counter.
        """
        interval = self._interval
        transaction = None if self.gap else journal.read_journal(self._journal_fd)  # a gap rereads all pages anyway
        expected_counter = (interval.initial_counter + interval.journals) & WORD_MASK
        if transaction is None or transaction.counter != expected_counter:
            self._writes.has_missed_log = True
            return
        self.changed.update(transaction.pages)
        # No journal lists appended pages. If the file has shrunk since we measured it, they replace known pages.
        self.changed.update(range(transaction.old_pages, self.size // self.page_bytes))
        interval.journals += 1

    def _is_stable_without_wal(self, header: bytes) -> bool:
        """Whether the database file has a committed state, and still has this header.

        A writer changes the file only under an exclusive lock. An active journal without a RESERVED lock is hot: its
        writer has crashed (sqlite.org/lockingv3.html, section 4.0). The reader takes no lock, so it could otherwise
        copy half a transaction.
        """
        has_active_journal = self._journal_fd >= 0 and journal.is_active(self._journal_fd)
        if has_active_journal and not locks.is_exclusive(self._fd, locks.RESERVED):
            return False  # a crash has left half a transaction in the file
        if locks.is_exclusive(self._fd, locks.SHARED):
            return False
        return self._read_header() == header

    def _check_journals_explain_writes(self, header: bytes) -> None:
        """Set `gap` if the database has changed and the journals that we read do not account for all of it.

        The changed pages are then unknown, so the reader must scan the whole file.
        """
        interval = self._interval
        commits = (change_counter_of(header) - interval.initial_counter) & WORD_MASK
        has_changed = interval.was_written or commits > 0
        if has_changed and not self._has_journal_of_each_commit(commits):
            self.gap = True
        interval.journals = 0
        interval.had_wal = False

    def _has_journal_of_each_commit(self, commits: int) -> bool:
        """Whether we have read one journal for each commit that the change counter shows, and nothing else wrote.

        Only then do the journals name every changed page, which spares the reader a full scan.
        """
        if self._interval.had_wal or self._writes.has_missed_log:
            return False
        if commits == 0 or commits != self._interval.journals:
            return False
        # A deleted journal may have been rolled back, and the one that exists now may have been used for a commit.
        return self._journal_fd < 0 or self._writes.is_journal_unused()

    # --- size ---

    def _update_size(self, header: bytes, file_bytes: int) -> bool:
        """Adopt the size of the last commit, and mark appended pages as changed.

        Returns False, with a gap, if the page size has changed, because the old page numbers then mean nothing.
        """
        page_bytes, pages = self._committed_size(header, file_bytes)
        is_same_page_size = page_bytes == self.page_bytes
        if not is_same_page_size:
            self.gap = True
        if not self.gap:
            self.changed.update(range(self.size // page_bytes, pages))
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
