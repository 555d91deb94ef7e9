"""Copies a live SQLite database to an immutable file with SQLite's backup API, without modifying the source.

The source is opened read-only, so the connection never checkpoints, rolls back or removes a sidecar. By journal mode:

* WAL: one read transaction spans the whole copy. Writers continue, and the WAL grows meanwhile.
* Rollback journal: a reader blocks commits, so the copy releases its lock between steps. SQLite restarts it after any
write. After a few restarts the file is copied under one lock, which blocks writers for one read of the file.
* WAL mode without a WAL file: a normal open would create sidecars owned by the agent's user, which could lock out the
owner. The source is read as an immutable file, and the copy is valid only if the file did not change.

POSIX locks belong to the process, so closing any descriptor of the source drops the copy's locks. Only one copy of a
source runs at a time, and other code calls `try_exclusive_use` first. Not all code can: if the WAL disappears
during a copy, the locks were lost, and the copy is discarded and retried.
"""

import os
import sqlite3
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from pathlib import Path
from urllib.parse import quote

from node.base.files.stability import FileIdentity, log_identity
from node.sqlite.checks import execute, findings
from node.sqlite.header import HEADER_BYTES, is_database_header, is_wal_mode
from protocol.errors import Code, SporeError
from storage.blobstore.mappings import tick_of
from storage.blobstore.safe_paths import open_below
from storage.files import FileLayer
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import remove_database

PAGES_PER_STEP = 1024  # 4 MiB at the usual page size: a few milliseconds per lock and per check of `stop`
BUSY_SECONDS = 10.0  # without progress; twice the default busy timeout of writers
OUTPACED_SECONDS_MAX = 60.0  # after this long without a lock-free copy, blocking the writer beats risking its data
RESTARTS_MAX = 3  # each rereads the file, and a writer that has not paused by then is unlikely to pause soon
STEP_WAIT_SECONDS = 0.05  # how long SQLite waits for a lock before `stop` is checked
INSPECTION_SECONDS_MAX = 1.0  # a scan reserves a file only to read its header
RESERVE_POLL_SECONDS = 0.01
RACE_RETRIES_MAX = 5  # an error that repeats this often is real, and not a race with a writer
QUIET_TRIES = 3  # a database that is opened and closed this often is treated as in use
TICK_NS = 20_000_000  # file timestamps advance every 1 to 10 ms, so two writes in one tick look the same
PROGRESS_INSTRUCTIONS = 1000  # VM instructions between checks of `stop`; reading a b-tree counts as one
_BUSY_CODES = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
# A read-only connection cannot distinguish a journal or WAL that is being deleted from one left by a crash. It then
# fails with one of these codes, and a retry succeeds.
_RACE_CODES = (
    sqlite3.SQLITE_READONLY_ROLLBACK,
    sqlite3.SQLITE_READONLY_RECOVERY,
    sqlite3.SQLITE_READONLY_CANTINIT,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_PROTOCOL,
)
_READ_ONLY = "mode=ro"  # as URI parameters (sqlite.org/uri.html, section 3.3)
_IMMUTABLE = "mode=ro&immutable=1"  # SQLite takes no lock, and ignores the WAL and the journal
_reserved_files: set[tuple[int, int]] = set()  # device and inode of files being copied or inspected; one per thread
_reserved_files_lock = threading.Lock()


class SnapshotError(SporeError):
    """No snapshot was taken, and no file was left behind."""

    code = Code.IO_ERROR


class NotADatabaseError(SnapshotError):
    """The source is not a SQLite database, or is still empty."""

    code = Code.UNSUPPORTED_FILE


class SourceBusyError(SnapshotError):
    """Writers kept the source locked, or it is already being copied. A retry may succeed."""

    code = Code.FILE_IN_USE


class OutpacedError(SourceBusyError):
    """The writer commits too fast for its journals to be followed. Only a lock would give a consistent copy."""


class SourceDamagedError(SnapshotError):
    """The source is corrupt, or a crash left it in a state that only its own program may repair."""

    code = Code.DATA_DAMAGED


class SnapshotStoppedError(SnapshotError):
    """The caller's `stop` callback returned True."""

    code = Code.CANCELLED


class SnapshotFailedError(SnapshotError):
    """An I/O or permission error prevented the snapshot."""


class _LocksLostError(SourceBusyError):
    """The WAL disappeared during the copy, which may therefore be inconsistent."""


class _RestartedTooOften(Exception):
    """Writers keep restarting the stepwise copy of a rollback-journal database."""


@dataclass(frozen=True, slots=True)
class SourceState:
    """The stat signatures of a source before a copy. `settled` is False if a later write could keep them equal."""

    database: FileIdentity
    log: FileIdentity | None
    settled: bool


@dataclass(frozen=True, slots=True)
class SnapshotFacts:
    """Describes a snapshot. `restarts` counts those that writers caused, and `seconds` excludes waiting for them."""

    size_bytes: int
    seconds: float
    restarts: int
    source: SourceState

    def unchanged_since(self, source: Path) -> bool:
        """Return whether the database is certainly unchanged since this snapshot. Uses two stats and opens nothing.

        Equal stat signatures prove that only if they were settled: old enough that a later write had to change them. An
        unchanged database is not copied again, so any doubt counts as a change.
        """
        try:
            now = state_of(source)
        except OSError:
            return False
        before = self.source
        return before.settled and now.database == before.database and now.log == before.log


def snapshot_database(
    source: Path,
    destination: Path,
    *,
    pages_per_step: int = PAGES_PER_STEP,
    busy_seconds: float = BUSY_SECONDS,
    stop: Callable[[], bool] = lambda: False,
    immutable: bool = False,
) -> SnapshotFacts:
    """Write a consistent, checked and fsynced copy of `source` to the new file `destination`. Blocks.

    The copy is never in WAL mode, so readers create no sidecars. Copies of an unchanged source are byte-identical.
    With `immutable`, SQLite takes no lock and reads no log, and the caller must check that the source did not change.
    Raises SnapshotError, in which case `destination` does not exist.
    """
    begun_seconds = time.monotonic()
    source = source.resolve()
    reserve_by = begun_seconds + min(busy_seconds, INSPECTION_SECONDS_MAX)
    try:
        with exclusive_use(source, lambda: time.monotonic() >= reserve_by):
            copy = _Copy(source, destination, pages_per_step, busy_seconds, stop, immutable)
            state = copy.run()
    except sqlite3.Error as error:
        raise _snapshot_error_for(source, error) from error
    except OSError as error:
        raise copy_failed(source, error.strerror) from error
    seconds = time.monotonic() - begun_seconds - copy.progress.waited_seconds
    return SnapshotFacts(destination.stat().st_size, seconds, copy.progress.restarts, state)


def connect_at_rest(path: Path, stop: Callable[[], bool] = lambda: False, *, locks: bool = False) -> sqlite3.Connection:
    """Open an immutable database without touching sidecars. Its schema is untrusted, and `stop` interrupts queries.

    With `locks`, the database is a replica that the agent updates in place. A database may come from another node, so
    SQLite must not trust its content.
    """
    connection = sqlite3.connect(_uri(path, _READ_ONLY if locks else _IMMUTABLE), uri=True)
    connection.set_progress_handler(lambda: int(stop()), PROGRESS_INSTRUCTIONS)
    for setting in ("trusted_schema=OFF", "cell_size_check=ON"):
        connection.execute(f"PRAGMA {setting}")
    return connection


def quick_check(path: Path, *, stop: Callable[[], bool] = lambda: False) -> str | None:
    """Return the first problem that SQLite's `quick_check` finds in an immutable database, or None if it is sound.

    CHECK constraints are ignored, because a row that violates one is not damage. Raises OSError, SnapshotStoppedError.
    """
    if not path.stat().st_size:
        return "the file is empty"
    try:
        with closing(connect_at_rest(path, stop)) as connection:
            connection.text_factory = lambda text: text.decode(errors="replace")
            connection.execute("PRAGMA ignore_check_constraints=ON")
            found = findings(connection, "quick_check", 1)
    except sqlite3.Error as error:
        if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_INTERRUPT:
            raise SnapshotStoppedError(f"the check of {path} was cancelled") from error
        return str(error)
    if not found:
        return None
    return " ".join(found[0].split())  # on one line


class _Locking(Enum):
    """How long a copy keeps its read lock on the source."""

    PER_STEP = auto()  # a commit between two steps restarts the copy; an immutable source is not locked at all
    THROUGHOUT = auto()  # in one read transaction, so no writer can restart the copy


@dataclass(slots=True)
class _Progress:
    """Counts the restarts of a copy and its waits for locks."""

    restarts: int = 0
    waited_seconds: float = 0.0
    _remaining_pages: int = sys.maxsize
    _last_step_at: float = 0.0
    _is_blocked: bool = False

    def begin_backup(self) -> None:
        """Note that the backup API starts from the first page at our request, which does not count as a restart."""
        self._remaining_pages = sys.maxsize
        self._last_step_at = time.monotonic()

    def note_blocked(self) -> float:
        """Note that a writer's lock has refused a step. Return the seconds since the last step that succeeded."""
        self._is_blocked = True
        return time.monotonic() - self._last_step_at

    def note_step(self, remaining_pages: int) -> bool:
        """Note a step that succeeded. Return whether SQLite has restarted the copy: no fewer pages remain than before.

        A write by another connection between two steps causes a restart (sqlite.org/c3ref/backup_finish.html).
        """
        now = time.monotonic()
        if self._is_blocked:
            self.waited_seconds += now - self._last_step_at
        self._is_blocked = False
        self._last_step_at = now
        was_restarted = remaining_pages >= self._remaining_pages
        if was_restarted:
            self.restarts += 1
        self._remaining_pages = remaining_pages
        return was_restarted


@dataclass(slots=True)
class _Copy:
    """One copy through the backup API. `snapshot_database` describes the fields."""

    source: Path
    destination: Path
    pages_per_step: int
    busy_seconds: float
    stop: Callable[[], bool]
    immutable: bool = False
    progress: _Progress = field(default_factory=_Progress)

    def run(self) -> SourceState:
        """Make the copy, and start again a few times if it lost its locks and so may be inconsistent.

        Returns the source's state from before the copy.
        """
        for _ in range(RACE_RETRIES_MAX):
            with suppress(_LocksLostError):
                return self._run_once()
        return self._run_once()

    def _run_once(self) -> SourceState:
        """Create, fill, check and sync the destination. Any failure deletes it, so that no partial copy remains."""
        header = _read_header(self.source)
        self._create_destination()
        try:
            state = self._copy_without_locks(header) or self._copy_with_locks(header)
            self._check_and_sync()
        except BaseException:
            remove_database(self.destination)
            raise
        return state

    def _copy_without_locks(self, header: bytes) -> SourceState | None:
        """Copy the source as an immutable file if the caller asked for that, or if it is a closed WAL-mode database.

        A normal open of such a database would create sidecars that belong to the agent's user. Without locks, the copy
        is valid only if the file did not change and no WAL appeared. Returns the source's state from before the copy,
        or None if the source must be copied with locks.
        """
        if self.immutable:
            state = state_of(self.source)
            self._back_up(_IMMUTABLE, _Locking.PER_STEP)
            return state
        for _ in range(QUIET_TRIES):
            if not is_wal_mode(header) or _wal_inode(self.source) is not None:
                return None
            state = state_of(self.source)
            if not state.settled:  # a write during the copy might not change the timestamps
                time.sleep((TICK_NS + tick_of(state.database.mtime_ns)) / 1e9)
                continue
            self._back_up(_IMMUTABLE, _Locking.PER_STEP)
            if state_of(self.source).database == state.database and _wal_inode(self.source) is None:
                return state
        return None

    def _copy_with_locks(self, header: bytes) -> SourceState:
        """Copy the source under SQLite's locks, and return its state from before the copy.

        In WAL mode a reader blocks nobody, so one transaction spans the copy. With a rollback journal a reader blocks
        commits, so the lock is held throughout only after writers have restarted the copy too often.
        """
        state = state_of(self.source)
        locking = _Locking.THROUGHOUT if is_wal_mode(header) else _Locking.PER_STEP
        try:
            self._back_up(_READ_ONLY, locking)
        except _RestartedTooOften:
            self._back_up(_READ_ONLY, _Locking.THROUGHOUT)
        return state

    def _back_up(self, open_mode: str, locking: _Locking) -> None:
        """Copy all pages, and retry a few times after the errors that a race with a writer can cause.

        A read-only connection takes a log that is being deleted for one that a crash has left (`_RACE_CODES`).
        """
        for _ in range(RACE_RETRIES_MAX):
            try:
                return self._back_up_once(open_mode, locking)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode not in _RACE_CODES:
                    raise
                self._wait_for_writer()
        return self._back_up_once(open_mode, locking)

    def _back_up_once(self, open_mode: str, locking: _Locking) -> None:
        """Run the backup API once, and leave the copy with a rollback journal, so that its readers create no sidecars.

        Raises _LocksLostError if the WAL was deleted or replaced during our read transaction, which SQLite allows only
        if this process has lost its locks.
        """
        self.progress.begin_backup()
        os.truncate(self.destination, 0)  # an earlier partial run has no journal to roll back
        with (
            closing(_connect(self.source, open_mode)) as reader,
            closing(_connect(self.destination, "mode=rw")) as writer,
        ):
            reader.execute("PRAGMA query_only=ON")
            # A failed copy is discarded, and `_check_and_sync` syncs a complete one.
            for setting in ("locking_mode=EXCLUSIVE", "journal_mode=OFF", "synchronous=OFF"):
                writer.execute(f"PRAGMA {setting}").fetchall()
            if locking is _Locking.THROUGHOUT:
                self._begin_read_transaction(reader)
            wal_before = _wal_inode(self.source)
            after_step = partial(self._after_step, locking)
            reader.backup(writer, pages=self.pages_per_step, progress=after_step, sleep=0)
            if locking is _Locking.THROUGHOUT and _wal_inode(self.source) != wal_before:
                raise _LocksLostError(f"{self.source} was closed by its program while it was copied; try again later")
            execute(writer, "PRAGMA journal_mode=DELETE").fetchall()

    def _begin_read_transaction(self, reader: sqlite3.Connection) -> None:
        """Take a read lock that lasts until the connection closes. Wait up to `busy_seconds` for writers.

        The whole copy then sees one commit, and no write can restart it.
        """
        while True:
            try:
                reader.execute("BEGIN")
                execute(reader, "SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()  # BEGIN alone takes no lock yet
                return
            except sqlite3.OperationalError as error:
                if _primary_code(error.sqlite_errorcode) not in _BUSY_CODES:
                    raise
                reader.execute("ROLLBACK")
                self._wait_for_writer()

    def _after_step(self, locking: _Locking, code: int, remaining_pages: int, _total_pages: int) -> None:
        """Abort the backup if it is cancelled, blocked for too long, or restarted too often. SQLite calls this.

        Python's `backup` retries without limit, so only an exception from here can end it early.
        """
        if _primary_code(code) in _BUSY_CODES:
            self._wait_for_writer()
            return
        self._require_not_cancelled()
        was_restarted = self.progress.note_step(remaining_pages)
        if was_restarted and self.progress.restarts > RESTARTS_MAX and locking is _Locking.PER_STEP:
            raise _RestartedTooOften

    def _wait_for_writer(self) -> None:
        """Pause before a retry. Raise instead if the copy is cancelled or has been blocked for too long."""
        self._require_not_cancelled()
        if self.progress.note_blocked() > self.busy_seconds:
            why = f"was locked by its writers for {self.busy_seconds:g} s"
            raise SourceBusyError(f"{self.source} {why}; shorten their transactions, or try again later")
        time.sleep(STEP_WAIT_SECONDS)

    def _require_not_cancelled(self) -> None:
        if self.stop():
            raise SnapshotStoppedError(f"the snapshot of {self.source} was cancelled")

    def _create_destination(self) -> None:
        """Create the empty destination. An existing file is refused, because a failed copy deletes the destination."""
        try:
            flags = os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC
            os.close(os.open(self.destination, flags, 0o600))  # private until it is published
        except FileExistsError as error:
            why = f"the snapshot's destination {self.destination} already exists; choose a new file"
            raise SnapshotFailedError(why) from error

    def _check_and_sync(self) -> None:
        """Refuse a damaged copy, which must not become a version. Make a sound one durable, with its name."""
        problem = quick_check(self.destination, stop=self.stop)
        if problem is not None:
            raise SourceDamagedError(f"{self.source} is damaged ({problem}); restore it from an earlier version")
        for path in (self.destination, self.destination.parent):
            with open_descriptor(path, os.O_RDONLY) as descriptor:
                os.fsync(descriptor)


@contextmanager
def try_exclusive_use(status: os.stat_result) -> Iterator[bool]:
    """Try to reserve a file for this thread until exit, and yield whether that succeeded.

    After False, the caller must not open the file: another thread may hold SQLite's POSIX locks on it, and closing any
    descriptor would drop them (sqlite.org/howtocorrupt.html, section 2.2).
    """
    identity = (status.st_dev, status.st_ino)
    with _reserved_files_lock:
        is_free = identity not in _reserved_files
        if is_free:
            _reserved_files.add(identity)
    try:
        yield is_free
    finally:
        if is_free:
            with _reserved_files_lock:
                _reserved_files.discard(identity)


def close_between_copies(fd: int, status: os.stat_result) -> None:
    """Close a descriptor once no snapshot of its file is running, since any close drops SQLite's POSIX locks."""
    while True:
        with _reserved_files_lock:
            if (status.st_dev, status.st_ino) not in _reserved_files:
                os.close(fd)
                return
        time.sleep(0.005)


@contextmanager
def open_beside_copies(
    path: str | Path, flags: int = FILE_FLAGS, *, dir_fd: int | None = None
) -> Iterator[tuple[int, os.stat_result]]:
    """Open a file that may be a database, yield it with its status, and `close_between_copies`. Raises OSError."""
    fd = os.open(path, flags, dir_fd=dir_fd)
    try:
        status = os.fstat(fd)
    except OSError:
        os.close(fd)
        raise
    try:
        yield fd, status
    finally:
        close_between_copies(fd, status)


@contextmanager
def open_in_root(root: Path, path: str) -> Iterator[tuple[int, os.stat_result]]:
    """Like `open_beside_copies`, for a regular file below the root. It follows no symlink, and raises StoreError."""
    fd, status = open_below(FileLayer(), root, path)
    try:
        yield fd, status
    finally:
        close_between_copies(fd, status)


@contextmanager
def exclusive_use(source: Path, gives_up: Callable[[], bool]) -> Iterator[None]:
    """Wait until `try_exclusive_use` succeeds, and keep the file until exit. Raises SourceBusyError."""
    while True:
        with try_exclusive_use(os.stat(source)) as is_free:
            if is_free:
                yield
                return
        if gives_up():
            raise SourceBusyError(f"{source} is being copied already; wait for that snapshot")
        time.sleep(RESERVE_POLL_SECONDS)


def _read_header(source: Path) -> bytes:
    """Read the database header, or raise NotADatabaseError for an empty file or one of another type.

    Never call this during a copy: closing the descriptor drops the process's locks.
    """
    with open_descriptor(source, os.O_RDONLY | os.O_NONBLOCK) as descriptor:
        status = os.fstat(descriptor)
        is_regular = stat.S_ISREG(status.st_mode)
        header = os.pread(descriptor, HEADER_BYTES, 0) if is_regular else b""
    if is_regular and not status.st_size:
        raise NotADatabaseError(f"{source} is empty and not yet a database; it is copied once something is written")
    if not is_database_header(header):
        raise NotADatabaseError(f"{source} is not a SQLite database; choose another kind for it, without snapshots")
    return header


def _wal_inode(source: Path) -> int | None:
    """Return the inode of a database's WAL file, or None if it has none."""
    try:
        return os.lstat(f"{source}-wal").st_ino
    except FileNotFoundError:
        return None


def state_of(source: Path) -> SourceState:
    """Return the current stat signatures of a database and its WAL.

    They are settled if the last write is more than one timestamp tick old, so that the next write must change them.
    """
    path = os.path.realpath(source)
    status = os.stat(path)
    log = log_identity(path)
    last_write_ns = max(status.st_mtime_ns, log.mtime_ns if log is not None else 0)
    is_settled = last_write_ns + tick_of(last_write_ns) < time.time_ns()
    return SourceState(FileIdentity.of(status), log, is_settled)


def _connect(path: Path, open_mode: str) -> sqlite3.Connection:
    """Connect without implicit transactions, and with a short busy timeout so that a waiting copy can be cancelled."""
    return sqlite3.connect(_uri(path, open_mode), uri=True, isolation_level=None, timeout=STEP_WAIT_SECONDS)


def _uri(path: Path, parameters: str) -> str:
    """Return a SQLite URI. The path is escaped, because a file name may contain `?`, `#` or `%`."""
    return f"file://{quote(os.fsencode(os.path.abspath(path)))}?{parameters}"


def _primary_code(extended_code: int) -> int:
    """Return the primary result code, which is the low byte of an extended one (sqlite.org/rescode.html, section 2)."""
    return extended_code & 0xFF


def _snapshot_error_for(source: Path, error: sqlite3.Error) -> SnapshotError:
    """Translate a SQLite error to the SnapshotError that tells the user what to do."""
    code = getattr(error, "sqlite_errorcode", 0)
    primary = _primary_code(code)
    if primary in _BUSY_CODES:
        return SourceBusyError(f"{source} is locked by its writers; try again later")
    if primary == sqlite3.SQLITE_NOTADB:
        return NotADatabaseError(f"{source} is not a SQLite database; choose another kind for it, without snapshots")
    if primary == sqlite3.SQLITE_CORRUPT:
        return SourceDamagedError(f"{source} is damaged ({error}); restore it from an earlier version")
    if code == sqlite3.SQLITE_READONLY_ROLLBACK:
        why = "was left in the middle of a transaction by a crash; open it once with the program that writes it"
        return SourceDamagedError(f"{source} {why}")
    if primary == sqlite3.SQLITE_FULL:
        return SnapshotFailedError(f"there is no space for a snapshot of {source}; free some disk space")
    name = getattr(error, "sqlite_errorname", "unknown")
    return copy_failed(source, f"{error}, {name}")


def copy_failed(source: Path, cause: str | None) -> SnapshotFailedError:
    return SnapshotFailedError(f"{source} cannot be copied ({cause}); check the disk and the permissions")
