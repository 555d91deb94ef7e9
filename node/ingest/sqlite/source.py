"""Tracks the changed pages of a live SQLite database in any journal mode, without SQLite and without a lock.

The writer therefore never waits for the agent, and its checkpoints work as if the agent were not there.

- In WAL mode, the log names the changed pages (`wal`).
- A rollback journal, or a WAL that the program deletes at each close, exists only for milliseconds. Between two
  batches it is missed, which is a gap. During the lap that follows, the source is polled after every block and opens
  each log while it exists. The change counter, and inotify's count of created logs, prove that it has missed none.
- A journal that is emptied or reused instead of deleted proves nothing, and neither does one in memory. With
  `journal_mode=TRUNCATE`, `PERSIST`, `MEMORY` or `OFF`, or `locking_mode=EXCLUSIVE`, every write is therefore a gap.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from node.ingest.pages import BLOCK_PAGES, Pages, PageSet
from node.ingest.sqlite import journal, locks
from node.ingest.sqlite.activity import Activity
from node.ingest.sqlite.header import page_bytes_of, stated_bytes
from node.ingest.sqlite.snapshot import HEADER_BYTES, TICK_NS, NotADatabaseError, close_between_copies
from node.ingest.sqlite.wal import WORD, Opener, WalFollower, is_at, open_file
from storage.portable.sqlite_files import SQLITE_MAGIC
from storage.segments.format import PAGE_SIZES, SQLITE

FORMAT_VERSIONS, WAL_MODE = slice(18, 20), 2  # in the database header


class DatabaseSource:
    """A `pages.Source` for the database at a path without symlinks. One thread at a time may use it."""

    content = SQLITE

    def __init__(self, path: str, opener: Opener = open_file) -> None:
        self.path, self._opener = path, opener
        self.page_bytes, self.size = 4096, 0
        self.changed = PageSet()
        self.gap, self.intact = True, False
        self.replaced = False  # another file has taken the path; the caller resets this
        self.wal = WalFollower(path, self.changed, opener)
        self._fd = self._journal = -1
        self._inode = 0
        self._stat = (0, 0, 0)
        self._aged = False  # `_stat` was old enough that any later write changes it
        self._settled = False  # or inotify reports such a write
        self._overlapped = False  # the last poll may have overlapped a write
        self._created = 0  # logs that inotify has reported, and that are not in `_unopened` yet
        self._activity: Activity | None = None
        self._unopened: int | None = None  # logs that were created and not opened; None until the first poll
        self._counter = 0  # the change counter at the last stable poll
        self._deleted = 0  # journals of consecutive transactions since then that were read after their deletion
        self._written = False  # since then
        self._missed = False  # a log, or a write that no log describes, since then
        self._had_wal = False

    def close(self) -> None:
        if self._fd >= 0:
            close_between_copies(self._fd, os.fstat(self._fd))
        self.wal.close()
        if self._journal >= 0:
            os.close(self._journal)
        self._fd = self._journal = -1

    @contextmanager
    def watched(self) -> Iterator[None]:
        with suppress(OSError):  # without inotify, only a lap between two commits succeeds
            self._activity, self._unopened, self._missed = Activity(self.path), None, True
        try:
            yield
        finally:
            if self._activity is not None:
                self._activity.close()
                self._activity, self._settled = None, self._aged

    def read_block(self, block: int) -> bytes:
        start = block * BLOCK_PAGES * self.page_bytes
        size = max(0, min(BLOCK_PAGES * self.page_bytes, self.size - start))
        return os.pread(self._fd, size, start).ljust(size, b"\0")

    def read_pages(self, pages: list[int]) -> tuple[Pages, list[int]]:
        found: Pages = []
        exposed = []
        for page in pages:
            content = self.wal.read(page)
            if content is None:
                content = os.pread(self._fd, self.page_bytes, page * self.page_bytes)
                exposed.append(page)
            found.append((page, content.ljust(self.page_bytes, b"\0")))
        return found, exposed

    def is_main_file_typical(self) -> bool:
        """Whether the main file has about the rows of the last commit: the WAL has not freed a tenth of the pages."""
        if self._fd < 0 or (newest := self.wal.read(0)) is None:
            return self._fd >= 0
        return _pages_in_use(newest) >= 0.9 * _pages_in_use(os.pread(self._fd, HEADER_BYTES, 0))

    def poll(self) -> bool:
        self.intact, generation = False, self.wal.generation
        same_file = self._open()
        header, locked = os.pread(self._fd, HEADER_BYTES, 0), locks.is_exclusive(self._fd, locks.SHARED)
        # The logs are read between two checks for writes. A write in between counts for this poll and for the next.
        written = self._was_written() | self._overlapped
        news = self._follow_wal()
        self._count_logs(news.opened + self._follow_journal())
        latest, file_bytes = os.pread(self._fd, HEADER_BYTES, 0), os.fstat(self._fd).st_size
        self._overlapped = self._was_written()
        written |= self._overlapped
        self._written |= written
        self._had_wal |= news.ended
        # SQLite ignores an empty WAL beside a database with a rollback journal, and never deletes it.
        if (news.present or news.ended) and (self.wal.header is not None or WAL_MODE in latest[FORMAT_VERSIONS]):
            stable = self._with_wal(news)
            intact = generation == self.wal.generation
        else:
            stable, intact = not locked and header == latest and self._without_wal(header), not written
        if stable:
            self.intact = self._measure(latest, file_bytes) and intact and same_file
            self._written = False
            self._missed = self._activity is None
            self.changed.update(self.wal.pages() if self.gap else ())
        return stable

    def _open(self) -> bool:
        """Open the file at the path, unless it is open. Return False if that is another file than before."""
        if self._fd >= 0 and os.stat(self.path).st_ino == self._inode:
            return True
        self.close()
        self._fd = self._opener(self.path)
        before, self._inode = self._inode, os.fstat(self._fd).st_ino
        if before != self._inode:
            self.gap, self.replaced = True, self.replaced or bool(before)
            self.wal.forget()
        return before == self._inode

    def _was_written(self) -> bool:
        """Return whether a write to the database file since the last call cannot be ruled out."""
        written, unlogged, created = self._activity.since() if self._activity else (False, False, 0)
        self._created += created
        self._missed |= unlogged
        now_ns = time.time_ns()  # before the stat, which a pause of this thread would otherwise age
        status = os.fstat(self._fd)
        stat = (status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        written |= stat != self._stat or not self._settled
        self._stat = stat
        self._aged = not now_ns - TICK_NS <= status.st_ctime_ns <= time.time_ns() + TICK_NS
        self._settled = self._aged or self._activity is not None
        return written

    def _count_logs(self, opened: int) -> None:
        """Compare the logs that were created with those that were opened."""
        created, self._created = self._created, 0
        # The balance is negative while the event of a log that we have opened is still to be read.
        self._unopened = None if self._unopened is None else self._unopened + created - opened
        if self._activity is None or self._unopened is None or self._unopened > 0:
            self._unopened, self._missed = 0, True

    # --- WAL mode ---

    def _follow_wal(self) -> _WalNews:
        """Read the rest of a WAL that was deleted, and then the one at the path."""
        news, wal = _WalNews(), self.wal
        if wal.fd >= 0 and not is_at(wal.fd, f"{self.path}-wal"):
            news.ended, news.proven = True, bool(wal.poll(deleted=True))
            wal.close()
            wal.forget()
        if wal.fd < 0:
            known = wal.inode
            try:
                wal.open(self._opener(f"{self.path}-wal"))
            except FileNotFoundError:
                wal.forget()
            news.opened = wal.fd >= 0 and wal.inode != known
            news.ended |= bool(known) and wal.inode != known  # it was deleted while our descriptor was closed
        if wal.fd >= 0:
            news.present, news.proven = True, wal.poll()
        return news

    def _with_wal(self, news: _WalNews) -> bool:
        """Decide whether the log explains all writes to the database file. Return whether it can be read now."""
        self._had_wal = True
        if news.proven is False or (news.ended and (self._missed or news.present)):
            self.gap |= self._written
        # Without a commit in the log, the size comes from the database file, which must not be newer than the log.
        return news.proven is not None and not (self._overlapped and not self.wal.file_pages)

    # --- rollback journals ---

    def _follow_journal(self) -> bool:
        """Note the pages of a journal that was just deleted. Return whether a new one was opened."""
        if self._journal >= 0 and not is_at(self._journal, f"{self.path}-journal"):
            ended = None if self.gap else journal.read_journal(self._journal)
            if ended is not None and ended.counter == (self._counter + self._deleted) & WORD:
                self._note_pages(ended)
                self._deleted += 1
            else:
                self._missed = True
            os.close(self._journal)
            self._journal = -1
        if self._journal < 0:
            with suppress(FileNotFoundError):
                self._journal = self._opener(f"{self.path}-journal")
                return True
        return False

    def _note_pages(self, transaction: journal.Transaction) -> None:
        """Mark a transaction's pages as changed, and those that it may have appended after an unmeasured truncation."""
        self.changed.update(transaction.pages)
        self.changed.update(range(transaction.old_pages, self.size // self.page_bytes))

    def _without_wal(self, header: bytes) -> bool:
        """Decide whether the journals explain all writes to the database file. Return whether it can be read now."""
        if self._journal >= 0 and journal.is_active(self._journal) and not locks.is_exclusive(self._fd, locks.RESERVED):
            return False  # a crash has left half a transaction in the file
        if locks.is_exclusive(self._fd, locks.SHARED) or os.pread(self._fd, HEADER_BYTES, 0) != header:
            return False
        commits = (_counter_in(header) - self._counter) & WORD
        # A deleted journal may have been rolled back, and the one that exists now may have been used for a commit.
        is_unused = self._activity is not None and self._activity.is_journal_unused and not self._created
        explained = 0 < commits == self._deleted and (self._journal < 0 or is_unused) and not self._missed
        if (self._written or commits) and (self._had_wal or not explained):
            self.gap = True
        self._deleted, self._had_wal = 0, False
        return True

    # --- size ---

    def _measure(self, header: bytes, file_bytes: int) -> bool:
        """Update the page size and the size. Return False if the page size has changed."""
        if self.wal.header is not None and self.wal.file_pages:
            page_bytes, pages = self.wal.header.page_bytes, self.wal.file_pages
        else:
            page_bytes = page_bytes_of(header)
            if len(header) < HEADER_BYTES or not header.startswith(SQLITE_MAGIC) or page_bytes not in PAGE_SIZES:
                self.gap = True
                raise NotADatabaseError(f"{self.path} is empty or is not a SQLite database")
            pages = (stated_bytes(header) or file_bytes) // page_bytes
        same = page_bytes == self.page_bytes
        self.gap |= not same
        if not self.gap:
            self.changed.update(range(self.size // page_bytes, pages))
        self.page_bytes, self.size = page_bytes, pages * page_bytes
        self._counter = _counter_in(header)
        return same


class _WalNews:
    """The state of the WAL at one poll."""

    present = opened = ended = False
    proven: bool | None = False  # as `WalFollower.poll` returns it


def _counter_in(header: bytes) -> int:
    return int.from_bytes(header[journal.CHANGE_COUNTER])


def _pages_in_use(header: bytes) -> int:
    return int.from_bytes(header[28:32]) - int.from_bytes(header[36:40])
