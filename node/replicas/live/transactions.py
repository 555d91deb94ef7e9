"""Reads and replaces the pages of a database replica while programs read it. Everything here blocks.

An update is one transaction under SQLite's own locks, so that readers never see a mixture of two snapshots, and SQLite
undoes an update that a crash has interrupted. If a program has the replica open in WAL mode, the transaction goes into
the WAL and waits for no reader. Otherwise it uses a rollback journal.
"""

import os
import sqlite3
import stat
import time
from abc import ABC, abstractmethod
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import chain
from pathlib import Path

from node.base.host.atomic_files import fsync_folder
from node.replicas.live.replica_notes import ChangedByUserError, InUseError, Signature
from node.replicas.live.wal_writer import WalWriter
from node.sqlite import journal, locks
from node.sqlite.header import HEADER_BYTES, is_database_header, is_wal_mode, page_bytes_of
from node.sqlite.snapshot import try_exclusive_use
from storage.blobstore.leases import hold_back_openers
from storage.errors import StoreError
from storage.files import FileLayer
from storage.portable.descriptors import open_descriptor
from storage.portable.sqlite_files import DatabaseFiles
from storage.segments.format import PAGE_SIZES

READ_WRITE = os.O_RDWR | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
READERS_SECONDS = 0.5  # how long new readers are held up while the current ones finish
BRIEF_SECONDS = 0.1  # enough for a short query, or for the copy of a small file
POLL_SECONDS = 0.002

Pages = Iterable[tuple[int, bytes]]  # each page's number, counted from 0, and its content


class Transaction(ABC):
    """One access to a replica. `signature` describes the files at the time when they had the content that it knows."""

    def __init__(self, path: Path, fd: int) -> None:
        self.path = path
        self.fd = fd
        self.data_fds = [fd]  # the open files that receive pages
        self.signature = Signature.of(path, os.fstat(fd))
        header = os.pread(fd, HEADER_BYTES, 0)
        self.page_bytes = page_bytes_of(header)
        if not is_database_header(header) or self.page_bytes not in PAGE_SIZES:
            raise ChangedByUserError
        self.file_pages = -(-self.signature.size // self.page_bytes)

    def read(self, page: int) -> bytes:
        """Return the content that a page has before `commit`."""
        return os.pread(self.fd, self.page_bytes, page * self.page_bytes)

    @abstractmethod
    def lock(self) -> None:
        """Take the locks that `commit` needs. Raise InUseError if that fails, or if a program has written meanwhile."""

    @abstractmethod
    def commit(self, numbers: array[int], pages: Pages, file_pages: int) -> None:
        """Replace the pages with these numbers, and set the size of the database."""

    @abstractmethod
    def finish(self, mtime_ns: int) -> None:
        """Give the file this modification time, unless another program may be writing to it."""

    def _set_time(self, mtime_ns: int, *descriptors: int) -> None:
        for fd in descriptors:
            os.utime(fd, ns=(time.time_ns(), mtime_ns))
        self.signature = Signature.of(self.path, os.fstat(self.fd))


class JournalTransaction(Transaction):
    """Writes in the order of a commit with a rollback journal (sqlite.org/lockingv3.html, section 5).

    It reads without a lock, and never takes the RESERVED lock. A program that finds that lock while it runs
    `PRAGMA journal_mode=WAL` would fail at once, whatever its busy timeout.
    """

    def __init__(self, path: Path, fd: int) -> None:
        super().__init__(path, fd)
        self._is_locked = False
        if self.signature.wal_bytes:  # the file alone may lack a user's commits
            raise InUseError

    def lock(self) -> None:
        if self._is_locked:
            return
        # A program such as `cp` ignores SQLite's locks, but it waits for a lease.
        _within(BRIEF_SECONDS, lambda: hold_back_openers(self.fd) or locks.is_known_locked(self.fd, locks.SHARED))
        if not _within(READERS_SECONDS, self._lock_out_readers):
            _, process = locks.holder(self.fd, locks.SHARED)
            raise InUseError(process)
        if self.signature != Signature.of(self.path, os.fstat(self.fd)):
            raise InUseError
        self._is_locked = True

    def _lock_out_readers(self) -> bool:
        return locks.try_lock(self.fd, locks.PENDING) and locks.try_lock(self.fd, locks.SHARED)

    def commit(self, numbers: array[int], pages: Pages, file_pages: int) -> None:
        if not os.path.samestat(os.lstat(self.path), os.fstat(self.fd)):
            raise InUseError  # the journal would damage the file that has replaced this one
        self._write_journal(numbers, file_pages)
        for page, content in pages:
            FileLayer().pwrite(self.fd, content, page * self.page_bytes)
        os.ftruncate(self.fd, file_pages * self.page_bytes)
        os.fsync(self.fd)
        Path(f"{self.path}-journal").unlink(missing_ok=True)  # this commits the transaction
        fsync_folder(self.path.parent)

    def finish(self, mtime_ns: int) -> None:
        with suppress(InUseError):
            self.lock()
            self._set_time(mtime_ns, self.fd)

    def _write_journal(self, changed: array[int], new_pages: int) -> None:
        """Write and sync the journal from which SQLite can undo an update. A journal that fails halfway is deleted.

        It has the existing pages that the update overwrites or cuts off. A rollback removes appended pages by itself.
        """
        lock_page = locks.PENDING.start // self.page_bytes  # SQLite takes its record for the end of the journal
        affected = chain(changed, range(new_pages, self.file_pages))
        originals = ((page, self.read(page)) for page in affected if page < self.file_pages and page != lock_page)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        try:
            with open(os.open(f"{self.path}-journal", flags, os.fstat(self.fd).st_mode & 0o777), "wb") as file:
                file.writelines(journal.journal_of(originals, self.page_bytes, self.file_pages))
                file.flush()
                os.fsync(file.fileno())
        except OSError:
            Path(f"{self.path}-journal").unlink(missing_ok=True)
            raise
        fsync_folder(self.path.parent)


class WalTransaction(Transaction):
    """Acts as one more connection in WAL mode, and holds the write lock from its start.

    A real connection recovers the WAL, checkpoints it, and deletes it if no other program is connected. Any thread
    that closes one of the files would drop that connection's POSIX locks, so this class takes them a second time.
    """

    def __init__(self, path: Path, fd: int, cleanup: ExitStack) -> None:
        descriptors = cleanup.enter_context(ExitStack())  # closed after the connection
        self._connection = cleanup.enter_context(closing(_connect(path)))
        cleanup.callback(locks.unlock, fd, locks.SHARED)
        if not _within(BRIEF_SECONDS, lambda: locks.try_lock(fd, locks.SHARED, shared=True)):
            raise InUseError
        self._connection.execute("PRAGMA schema_version").fetchall()
        self._wal_fd = descriptors.enter_context(open_descriptor(f"{path}-wal", READ_WRITE))
        self._index_fd = descriptors.enter_context(open_descriptor(f"{path}-shm", READ_WRITE))
        # Recent versions of SQLite keep the WAL while this lock is held (`unixIsSharingShmNode` in os_unix.c).
        cleanup.callback(locks.unlock, self._index_fd, locks.CONNECTED)
        if not (locks.try_lock(self._index_fd, locks.CONNECTED, shared=True) and self._take_write_lock()):
            raise InUseError
        super().__init__(path, fd)
        self.data_fds.append(self._wal_fd)
        self._wal = WalWriter(self._wal_fd, self._index_fd, self.page_bytes)
        if self._wal.index.frames:
            self.file_pages = self._wal.index.file_pages

    def _take_write_lock(self) -> bool:
        return _within(BRIEF_SECONDS, lambda: locks.try_lock(self._index_fd, locks.WAL_WRITE))

    def read(self, page: int) -> bytes:
        return self._wal.read(page) or super().read(page)

    def lock(self) -> None:
        """Do nothing, because readers may go on during a commit to the WAL."""

    def commit(self, numbers: array[int], pages: Pages, file_pages: int) -> None:
        self._wal.commit(pages, len(numbers), file_pages)
        fsync_folder(self.path.parent)  # the reader that created the WAL has not synced its name
        self.signature = Signature.of(self.path, os.fstat(self.fd))

    def finish(self, mtime_ns: int) -> None:
        """Also move the WAL's pages into the file. Moving only some would leave the file unsound for `cp`."""
        locks.unlock(self._index_fd, locks.WAL_WRITE)
        if _within(BRIEF_SECONDS, self._wal.has_only_current_readers):
            with suppress(sqlite3.Error):  # the pages stay in the WAL
                self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        if self._take_write_lock() and self._wal.read_index().commits == self._wal.index.commits:
            self._set_time(mtime_ns, self.fd, self._wal_fd)


@contextmanager
def begin(path: Path, *, is_shared: bool = False) -> Iterator[Transaction]:
    """Open a replica for one transaction. Raises InUseError, ChangedByUserError, StoreError and OSError.

    Hosts that share a file do not share the memory of its wal-index, so such a file always gets a rollback journal.
    """
    with ExitStack() as cleanup:
        status = os.lstat(path)
        if not stat.S_ISREG(status.st_mode):
            raise ChangedByUserError
        if not cleanup.enter_context(try_exclusive_use(status)):
            raise InUseError  # by a search of this process
        if not _recover(path):
            raise InUseError
        cleanup.callback(_recover, path)  # a read-only program could not roll back an update that has failed
        fd = cleanup.enter_context(open_descriptor(path, READ_WRITE))
        has_wal = is_wal_mode(os.pread(fd, HEADER_BYTES, 0)) and os.path.lexists(f"{path}-wal")
        try:
            transaction = None
            if has_wal and not is_shared:
                with suppress(InUseError):  # a writer that has not written yet still lets us verify the file
                    transaction = WalTransaction(path, fd, cleanup)
            yield transaction or JournalTransaction(path, fd)
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode & 0xFF == sqlite3.SQLITE_BUSY:
                raise InUseError from error
            raise StoreError(f"SQLite cannot open {path}: {error}") from error
        except sqlite3.DatabaseError as error:  # the file is no longer a sound database
            raise ChangedByUserError from error


def _recover(path: Path) -> bool:
    """Let SQLite roll back an interrupted transaction. Return False if a journal stays because its writer is alive."""
    if _has_active_journal(path):
        with suppress(sqlite3.Error), closing(_connect(path)) as connection:
            connection.execute("PRAGMA schema_version").fetchall()
    return not _has_active_journal(path)


def _has_active_journal(path: Path) -> bool:
    return os.path.lexists(f"{path}-journal") and journal.may_be_active(DatabaseFiles(f"{path}").opened("-journal"))


def _connect(path: Path) -> sqlite3.Connection:
    return sqlite3.connect(f"{path.absolute().as_uri()}?mode=rw", uri=True, timeout=BRIEF_SECONDS)


def _within(seconds: float, attempt: Callable[[], bool]) -> bool:
    """Repeat an attempt until it succeeds or the time is up, and return whether it has succeeded."""
    until = time.monotonic() + seconds
    while not attempt():
        if time.monotonic() > until:
            return False
        time.sleep(POLL_SECONDS)
    return True
