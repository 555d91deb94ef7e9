"""Copies a live SQLite database to an immutable file with SQLite's backup API, without modifying the source.

The source is opened read-only, so the connection never checkpoints, rolls back or removes a sidecar. By journal mode:

* WAL: one read transaction spans the whole copy. Writers continue, and the WAL grows meanwhile.
* Rollback journal: a reader blocks commits, so the copy releases its lock between steps. SQLite restarts it after any
write. After a few restarts the file is copied under one lock, which blocks writers for one read of the file.
* WAL mode without a WAL file: a normal open would create sidecars owned by the agent's user, which could lock out the
owner. The source is read as an immutable file, and the copy is valid only if the file did not change.

POSIX locks belong to the process, so closing any descriptor of the source drops the copy's locks. Only one copy of a
source runs at a time, and other code checks `untouched` before opening one. Not all code can: if the WAL disappears
during a copy, the locks were lost, and the copy is discarded and retried.
"""

from __future__ import annotations

import os
import sqlite3
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import quote

from node.ingest.sqlite.checks import execute, findings
from node.ingest.stability import FileIdentity, log_identity
from protocol.errors import Code, SporeError
from storage.portable.sqlite_files import SQLITE_MAGIC, remove_database

PAGES_PER_STEP = 1024  # 4 MiB at the usual page size: a few milliseconds per lock and per check of `stop`
BUSY_SECONDS = 10.0  # without progress; twice the default busy timeout of writers
OUTPACED_SECONDS_MAX = 60.0  # after this long without a lock-free copy, blocking the writer beats risking its data
RESTARTS_MAX = 3  # each rereads the file, and a writer that has not paused by then is unlikely to pause soon
STEP_WAIT_SECONDS = 0.05  # how long SQLite waits for a lock before `stop` is checked
CROSSINGS_MAX = 5  # an error that repeats this often is real, and not a race with a writer
QUIET_TRIES = 3  # a database that is opened and closed this often is treated as in use
TICK_NS = 20_000_000  # file timestamps advance every 1 to 10 ms, so two writes in one tick look the same
PROGRESS_INSTRUCTIONS = 1000  # VM instructions between checks of `stop`; reading a b-tree counts as one
HEADER_BYTES = 100
_BUSY_CODES = (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_LOCKED)
# A read-only connection cannot distinguish a journal or WAL that is being deleted from one left by a crash. It then
# fails with one of these codes, and a retry succeeds.
_CROSSING_CODES = (
    sqlite3.SQLITE_READONLY_ROLLBACK,
    sqlite3.SQLITE_READONLY_RECOVERY,
    sqlite3.SQLITE_READONLY_CANTINIT,
    sqlite3.SQLITE_CANTOPEN,
    sqlite3.SQLITE_PROTOCOL,
)
_sources: set[tuple[int, int]] = set()  # device and inode of files being copied or inspected; one per thread
_sources_lock = threading.Lock()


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
    """Describes a snapshot. `change_counter` is the source's (header bytes 24 to 27); in WAL mode it changes only at
    checkpoints. `restarts` counts restarts caused by writers. `seconds` excludes the time spent waiting for them.
    """

    size_bytes: int
    change_counter: int
    seconds: float
    restarts: int
    source: SourceState

    def unchanged_since(self, source: Path) -> bool:
        """Return whether the database is certainly unchanged since this snapshot. Uses two stats and opens nothing."""
        try:
            now = state_of(source)
        except OSError:
            return False
        return self.source.settled and (now.database, now.log) == (self.source.database, self.source.log)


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
    source = Path(os.path.realpath(source))
    try:
        with _alone(source):
            copy = _Copy(source, destination, pages_per_step, busy_seconds, stop, immutable)
            state, change_counter = copy.take()
    except OSError as error:
        raise SnapshotFailedError(
            f"{source} cannot be copied ({error.strerror}); check the disk and the permissions"
        ) from error
    seconds = time.monotonic() - begun_seconds - copy.waited_seconds
    return SnapshotFacts(destination.stat().st_size, change_counter, seconds, copy.restarts, state)


def connect_at_rest(path: Path, stop: Callable[[], bool] = lambda: False, *, locks: bool = False) -> sqlite3.Connection:
    """Open an immutable database without touching sidecars. Its schema is untrusted, and `stop` interrupts queries.

    With `locks`, the database is a replica that the agent updates in place.
    """
    connection = sqlite3.connect(_uri(path, "mode=ro" if locks else "mode=ro&immutable=1"), uri=True)
    connection.set_progress_handler(lambda: int(stop()), PROGRESS_INSTRUCTIONS)
    for setting in ("trusted_schema=OFF", "cell_size_check=ON"):
        connection.execute(f"PRAGMA {setting}")
    return connection


def quick_check(path: Path, *, stop: Callable[[], bool] = lambda: False) -> str | None:
    """Return the first problem in an immutable database, or None. Raises OSError, SnapshotStoppedError."""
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
    return " ".join(found[0].split()) if found else None


@dataclass(slots=True)
class _Copy:
    """One database copy in progress, with the time of its last progress and its total wait for locks."""

    source: Path
    destination: Path
    pages_per_step: int
    busy_seconds: float
    stop: Callable[[], bool]
    immutable: bool = False
    restarts: int = 0
    remaining_pages: int = sys.maxsize
    blocked_since_seconds: float = 0.0
    blocked: bool = False
    waited_seconds: float = 0.0

    def take(self) -> tuple[SourceState, int]:
        """Complete the copy, and return the source's state and change counter from before it."""
        for _ in range(CROSSINGS_MAX):
            with suppress(_LocksLostError):
                return self._take_once()
        return self._take_once()

    def _take_once(self) -> tuple[SourceState, int]:
        header = _header(self.source)
        self._create()
        try:
            state = self._copy_at_rest(header) or self._copy_in_use(header)
            self._finish()
        except sqlite3.Error as error:
            remove_database(self.destination)
            raise _explained(self.source, error) from error
        except BaseException:
            remove_database(self.destination)
            raise
        return state, int.from_bytes(header[24:28], "big")

    def _copy_at_rest(self, header: bytes) -> SourceState | None:
        """Copy a WAL-mode database that no process has open, as an immutable file. Return None if it is in use."""
        if self.immutable:
            state = state_of(self.source)
            self._backup("mode=ro&immutable=1", held=False)
            return state
        for _ in range(QUIET_TRIES):
            if not has_log_mode(header) or _log_exists(self.source):
                return None
            state = state_of(self.source)
            if not state.settled:
                time.sleep(2 * TICK_NS / 1e9)
                continue
            self._backup("mode=ro&immutable=1", held=False)
            if state_of(self.source).database == state.database and not _log_exists(self.source):
                return state
        return None

    def _copy_in_use(self, header: bytes) -> SourceState:
        state = state_of(self.source)
        try:
            self._backup("mode=ro", held=has_log_mode(header))
        except _RestartedTooOften:
            self._backup("mode=ro", held=True)
        return state

    def _backup(self, how: str, *, held: bool) -> None:
        """Copy all pages, and retry errors that may come from a race with a writer."""
        for _ in range(CROSSINGS_MAX):
            try:
                return self._back_up_once(how, held)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode not in _CROSSING_CODES:
                    raise
                self._stepped(True, sqlite3.SQLITE_BUSY, self.remaining_pages, 0)
                time.sleep(STEP_WAIT_SECONDS)
        return self._back_up_once(how, held)

    def _back_up_once(self, how: str, held: bool) -> None:
        """Run the backup API once. `held` keeps a read transaction open, so that no writer can restart the copy."""
        self.remaining_pages, self.blocked_since_seconds = sys.maxsize, time.monotonic()
        os.truncate(self.destination, 0)  # an earlier partial run has no journal to roll back
        with closing(_connect(self.source, how)) as reader, closing(_connect(self.destination, "mode=rw")) as writer:
            reader.execute("PRAGMA query_only=ON")
            for setting in ("locking_mode=EXCLUSIVE", "journal_mode=OFF", "synchronous=OFF"):
                writer.execute(f"PRAGMA {setting}").fetchall()  # a failed copy is discarded; `_finish` fsyncs
            if held:
                self._hold(reader)
            log = _log_inode(self.source)
            step = partial(self._stepped, held)
            reader.backup(writer, pages=self.pages_per_step, progress=step, sleep=STEP_WAIT_SECONDS)
            if held and _log_inode(self.source) != log:
                raise _LocksLostError(f"{self.source} was closed by its program while it was copied; try again later")
            execute(writer, "PRAGMA journal_mode=DELETE").fetchall()

    def _hold(self, reader: sqlite3.Connection) -> None:
        while True:
            try:
                reader.execute("BEGIN")
                execute(reader, "SELECT 1 FROM sqlite_schema LIMIT 1").fetchall()  # BEGIN alone takes no lock yet
                return
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode & 0xFF not in _BUSY_CODES:
                    raise
                reader.execute("ROLLBACK")
                self._stepped(True, error.sqlite_errorcode, self.remaining_pages, 0)
                time.sleep(STEP_WAIT_SECONDS)

    def _stepped(self, held: bool, code: int, remaining_pages: int, _total_pages: int) -> None:
        """Handle SQLite's progress callback. An exception aborts the copy."""
        if self.stop():
            raise SnapshotStoppedError(f"the snapshot of {self.source} was cancelled")
        now_seconds = time.monotonic()
        if code & 0xFF in _BUSY_CODES:
            self.blocked = True
            if now_seconds - self.blocked_since_seconds > self.busy_seconds:
                why = f"was locked by its writers for {self.busy_seconds:g} s"
                raise SourceBusyError(f"{self.source} {why}; shorten their transactions, or try again later")
            return
        self.waited_seconds += now_seconds - self.blocked_since_seconds if self.blocked else 0
        self.blocked, self.blocked_since_seconds = False, now_seconds
        if remaining_pages >= self.remaining_pages:
            self.restarts += 1
            if self.restarts > RESTARTS_MAX and not held:
                raise _RestartedTooOften
        self.remaining_pages = remaining_pages

    def _create(self) -> None:
        try:
            flags = os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC
            os.close(os.open(self.destination, flags, 0o600))  # private until it is published
        except FileExistsError as error:
            why = f"the snapshot's destination {self.destination} already exists; choose a new file"
            raise SnapshotFailedError(why) from error

    def _finish(self) -> None:
        problem = quick_check(self.destination, stop=self.stop)
        if problem is not None:
            raise SourceDamagedError(f"{self.source} is damaged ({problem}); restore it from an earlier version")
        for path in (self.destination, self.destination.parent):
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


@contextmanager
def untouched(status: os.stat_result) -> Iterator[bool]:
    """Yield False if a file is being snapshotted and must not be opened. Otherwise block snapshots of it until exit."""
    identity = (status.st_dev, status.st_ino)
    with _sources_lock:
        free = identity not in _sources
        if free:
            _sources.add(identity)
    try:
        yield free
    finally:
        if free:
            with _sources_lock:
                _sources.discard(identity)


def close_between_copies(fd: int, status: os.stat_result) -> None:
    """Close a descriptor once no snapshot of its file is running, since any close drops SQLite's POSIX locks."""
    while True:
        with _sources_lock:
            if (status.st_dev, status.st_ino) not in _sources:
                os.close(fd)
                return
        time.sleep(0.005)


@contextmanager
def _alone(source: Path) -> Iterator[None]:
    """Allow one copy of a source at a time in this process, under whichever path."""
    with untouched(os.stat(source)) as free:
        if not free:
            raise SourceBusyError(f"{source} is being copied already; wait for that snapshot")
        yield


def _header(source: Path) -> bytes:
    """Read the database header. Never call this during a copy: closing the descriptor drops the process's locks."""
    descriptor = os.open(source, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        status = os.fstat(descriptor)
        header = os.pread(descriptor, HEADER_BYTES, 0) if stat.S_ISREG(status.st_mode) else b""
    finally:
        os.close(descriptor)
    if stat.S_ISREG(status.st_mode) and not status.st_size:
        raise NotADatabaseError(f"{source} is empty and not yet a database; it is copied once something is written")
    if len(header) < HEADER_BYTES or not header.startswith(SQLITE_MAGIC):
        raise NotADatabaseError(f"{source} is not a SQLite database; choose another kind for it, without snapshots")
    return header


def has_log_mode(header: bytes) -> bool:
    return header[18] == 2 or header[19] == 2  # the file format's write and read versions


def _log_exists(source: Path) -> bool:
    return os.path.lexists(f"{source}-wal")


def _log_inode(source: Path) -> int | None:
    try:
        return os.stat(f"{source}-wal").st_ino
    except FileNotFoundError:
        return None


def state_of(source: Path) -> SourceState:
    """Return the current stat signatures of a database and its WAL."""
    path = os.path.realpath(source)
    status = os.stat(path)
    log = log_identity(path)
    latest_ns = max(status.st_mtime_ns, log.mtime_ns if log is not None else 0)
    return SourceState(FileIdentity.of(status), log, settled=latest_ns + TICK_NS < time.time_ns())


def _connect(path: Path, how: str) -> sqlite3.Connection:
    return sqlite3.connect(_uri(path, how), uri=True, isolation_level=None, timeout=STEP_WAIT_SECONDS)


def _uri(path: Path, how: str) -> str:
    """Return a SQLite URI with the path escaped."""
    return f"file://{quote(os.fsencode(os.path.abspath(path)))}?{how}"


def _explained(source: Path, error: sqlite3.Error) -> SnapshotError:
    """Translate a SQLite error to a SnapshotError."""
    code, name = getattr(error, "sqlite_errorcode", 0), getattr(error, "sqlite_errorname", "unknown")
    if code & 0xFF in _BUSY_CODES:
        return SourceBusyError(f"{source} is locked by its writers; try again later")
    if code & 0xFF == sqlite3.SQLITE_NOTADB:
        return NotADatabaseError(f"{source} is not a SQLite database; choose another kind for it, without snapshots")
    if code & 0xFF == sqlite3.SQLITE_CORRUPT:
        return SourceDamagedError(f"{source} is damaged ({error}); restore it from an earlier version")
    if code == sqlite3.SQLITE_READONLY_ROLLBACK:
        why = "was left in the middle of a transaction by a crash; open it once with the program that writes it"
        return SourceDamagedError(f"{source} {why}")
    if code & 0xFF == sqlite3.SQLITE_FULL:
        return SnapshotFailedError(f"there is no space for a snapshot of {source}; free some disk space")
    return SnapshotFailedError(f"{source} cannot be copied ({error}, {name}); check the disk and the permissions")
