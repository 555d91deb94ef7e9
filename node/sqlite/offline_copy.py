"""Copies a database that SQLite cannot open, because another host may be using it or its program keeps it locked.

The files are copied without SQLite or shared memory. The copies are consistent if no file changed meanwhile. That is
certain only if the files were also idle for a moment before, and if their attributes come from the file server. Writes
that another host still delays are missing, as after a power cut there. SQLite then recovers the private copy from its
log, as it does after a crash.

With `journal_mode=MEMORY` or `OFF` there is no log, so a locked file may contain half a transaction and is not copied.
"""

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from node.base.files.stability import last_commit_ns
from node.sqlite import journal, locks
from node.sqlite.checks import execute
from node.sqlite.header import HEADER_BYTES, is_wal_mode
from node.sqlite.pages import PageSet
from node.sqlite.revalidation import revalidate
from node.sqlite.snapshot import (
    BUSY_SECONDS,
    SnapshotError,
    SnapshotFacts,
    SourceBusyError,
    SourceDamagedError,
    snapshot_database,
    state_of,
)
from protocol.errors import Code
from storage.blobstore.leases import OpenState, writer_of
from storage.mounts import is_on_fuse
from storage.portable.sqlite_files import DatabaseFiles, JournalInUseError, remove_database

QUIET_SECONDS = 120.0  # for a client that caches attributes even when a file is opened, as sshfs does for 20 s
REVALIDATED_QUIET_SECONDS = 2.0  # twice the resolution of the coarsest file servers
ABANDONED_SECONDS = 600.0  # no running program keeps a half-written transaction idle for so long
LOCAL_QUIET_SECONDS = 1.0  # well above the resolution of file timestamps


class InUseElsewhereError(SnapshotError):
    """No local process is known to use the database, but it was modified recently."""

    code = Code.FILE_IN_USE


def copy_in_use(
    source: Path,
    temp_file: Path,
    destination: Path,
    *,
    busy_seconds: float = BUSY_SECONDS,
    stop: Callable[[], bool] = lambda: False,
) -> SnapshotFacts:
    """Snapshot a database through SQLite. If it stays locked but is not being modified, copy its files directly.

    The second way serves a program in exclusive locking mode, which never releases its lock.
    """
    try:
        return snapshot_database(source, destination, busy_seconds=busy_seconds, stop=stop)
    except SourceBusyError as locked:
        try:
            return copy_locked(source, temp_file, destination, stop=stop)
        except InUseElsewhereError:
            raise locked from None


def copy_quiet(
    source: Path,
    temp_file: Path,
    destination: Path,
    *,
    quiet_seconds: float = QUIET_SECONDS,
    ignores_locks: bool = False,
    stop: Callable[[], bool] = lambda: False,
) -> SnapshotFacts:
    """Take a snapshot like `snapshot_database`, without opening `source` in SQLite.

    `temp_file` holds the raw copy and is deleted afterwards. Raises InUseElsewhereError if a file was modified within
    `quiet_seconds` or during the copy: without locks, only files that are not being written give a consistent copy.
    """
    begun_seconds = time.monotonic()
    source = source.resolve()
    files = DatabaseFiles(str(source))
    revalidate(source.parent)
    before = files.stat()
    state = state_of(source)
    if any(time.time() - status.st_mtime < quiet_seconds for status in before.values()):
        raise InUseElsewhereError(
            f"{source} is in use, but not by a known process on this host, and SQLite cannot share a database between "
            "hosts; run an agent on the host that writes it, or stop its program for a moment"
        )
    try:
        copy_files(files, before, temp_file, ignores_locks=ignores_locks)
        facts = snapshot_database(temp_file, destination, stop=stop)
        return replace(facts, source=state, seconds=time.monotonic() - begun_seconds)
    finally:
        remove_database(temp_file)


def copy_locked(source: Path, temp_file: Path, destination: Path, *, stop: Callable[[], bool]) -> SnapshotFacts:
    """Call `copy_quiet` for a database that a program on this host keeps locked."""
    return copy_quiet(source, temp_file, destination, quiet_seconds=LOCAL_QUIET_SECONDS, stop=stop)


def copy_from_other_host(
    source: Path, temp_file: Path, destination: Path, *, is_writer_down: bool, stop: Callable[[], bool]
) -> SnapshotFacts:
    """Call `copy_quiet` with the shortest pause that the file system allows.

    NFS 3 keeps a dead host's locks until that host has rebooted (nfs(5), "Using file locks"). But a program may outlive
    its agent, and its lock may be the only sign of half a transaction, so that lock is ignored only after a long time.
    """
    is_abandoned = is_writer_down and time.time() - last_commit_ns(source) / 1e9 > ABANDONED_SECONDS
    quiet_seconds = QUIET_SECONDS if is_on_fuse(source) else REVALIDATED_QUIET_SECONDS
    return copy_quiet(
        source, temp_file, destination, quiet_seconds=quiet_seconds, ignores_locks=is_abandoned, stop=stop
    )


def copy_files(
    files: DatabaseFiles,
    before: dict[str, os.stat_result],
    copy: Path,
    *,
    wal_may_grow: bool = False,
    ignores_locks: bool = False,
) -> None:
    """Copy a database's files as `DatabaseFiles.copy` does, and recover its last commit in the main file of the copy.

    The copy is refused if the recovery could not give a committed state, or would touch a file outside the copy.
    `before` has the files' stats by suffix. Raises SnapshotError and OSError. The caller removes the copy in any case.
    """
    if not ignores_locks and _is_locked(files) and not _has_own_log(files, before):
        raise SourceBusyError(
            f"{files.path} is locked and has no journal, so it may contain half a transaction; it is copied once it "
            "is unlocked, and `PRAGMA journal_mode=WAL` avoids the wait"
        )
    if not ignores_locks and _would_lose_unsalted_commit(files):
        raise SourceBusyError(
            f"{files.path} has a commit without checksums in its WAL, which SQLite can write after `ROLLBACK TO`; it "
            "is copied once its program runs `PRAGMA wal_checkpoint(TRUNCATE)` or closes it"
        )
    if not files.copy(copy, before, wal_may_grow=wal_may_grow, ignores_locks=ignores_locks):
        why = "changed while it was copied, or is in a transaction"
        raise InUseElsewhereError(f"{files.path} {why}; it can be copied once it is idle")
    if journal.names_super_journal(f"{copy}-journal"):
        raise SourceBusyError(
            f"{files.path} is in a transaction of several databases; if its program has crashed, run that again"
        )
    _recover(files.path, copy)


def _is_locked(files: DatabaseFiles) -> bool:
    """Whether a writer has the exclusive lock under which it may have written half a transaction to the main file."""
    with files.opened("") as fd:
        return locks.is_known_exclusive(fd, locks.SHARED)


def _has_own_log(files: DatabaseFiles, found: dict[str, os.stat_result]) -> bool:
    """Whether the writer that has locked a database keeps a log on disk, from which a copy can be recovered.

    An inactive journal may be left over from an earlier writer, while this one keeps its journal in memory. It counts
    only if it was written no earlier than the database, and a process may still have it open for writing.
    """
    with files.opened("") as fd:
        header = os.pread(fd, HEADER_BYTES, 0)
    if is_wal_mode(header):  # only a checkpoint writes the file, and its WAL is deleted last
        return True
    try:
        with files.opened("-journal") as fd:
            was_written_last = os.fstat(fd).st_mtime_ns >= found[""].st_mtime_ns
            return journal.is_active(fd) or (was_written_last and writer_of(fd) is not OpenState.NONE)
    except FileNotFoundError:
        return False
    except JournalInUseError as error:
        advice = "it is copied once it is unlocked, and `PRAGMA journal_mode=WAL` avoids the wait"
        raise InUseElsewhereError(f"{files.path} is locked on NFS; {advice}") from error


def _would_lose_unsalted_commit(files: DatabaseFiles) -> bool:
    """Whether a running program may see a commit that the recovery of a copy would discard. `wal` explains why."""
    with files.opened("") as fd:
        if not locks.is_known_locked(fd, locks.SHARED):
            return False
    from node.sqlite.wal import WalFollower  # numpy is not needed before the first live database

    with closing(WalFollower(files.path, PageSet())) as wal:
        try:
            wal.open(files.open("-wal"))
        except FileNotFoundError:
            return False
        wal.poll(deleted=True)  # ignores the wal-index, as the recovery does
        return wal.has_unsalted_commit


def _recover(source: str, temp_file: Path) -> None:
    """Bring a private copy's main file to its last commit. SQLite applies the WAL, or rolls back the journal.

    The caller then reads only the main file, which could otherwise lack commits or have half a transaction.
    """
    try:
        with closing(sqlite3.connect(temp_file)) as copy:
            copy.execute("PRAGMA locking_mode=EXCLUSIVE")
            execute(copy, "PRAGMA journal_mode=DELETE").fetchall()
    except sqlite3.Error as error:
        raise SourceDamagedError(f"{source} is damaged ({error}); restore it from an earlier version") from error
