"""Copy a database that SQLite cannot be asked to open: a process on another host may have it open, or its own program
keeps it locked.

Its files are read like any others: no lock is taken or waited for, no memory shared. Database and log together are one
moment's state if neither changed while they were read, and that is certain only where nobody has written for a moment:
what another host writes may show here as much as a minute late. The copies are then opened, and recovered from their
log as after a crash, in a place of our own.
"""

from __future__ import annotations

import os
import sqlite3
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path

from node.ingest.sqlite.checks import execute
from node.ingest.sqlite.snapshot import (
    BUSY_SECONDS,
    SnapshotError,
    SnapshotFacts,
    SourceBusyError,
    SourceDamagedError,
    snapshot_database,
    state_of,
)
from protocol.errors import Code
from storage.portable.sqlite_files import DatabaseFiles, remove_database

QUIET_SECONDS = 120.0  # NFS clients keep what they know of a file for at most a minute
LOCAL_QUIET_SECONDS = 1.0  # well above the tick of the clock that stamps files


class InUseElsewhereError(SnapshotError):
    """It is written by nobody here, and was written lately."""

    code = Code.FILE_IN_USE


def copy_in_use(
    source: Path,
    temp_file: Path,
    destination: Path,
    *,
    busy_seconds: float = BUSY_SECONDS,
    stop: Callable[[], bool] = lambda: False,
) -> SnapshotFacts:
    """As `snapshot_database`, also where a program keeps the database locked for as long as it runs, or works at a long
    transaction: what was committed before is read past the lock, in a moment without writes."""
    try:
        return snapshot_database(source, destination, busy_seconds=busy_seconds, stop=stop)
    except SourceBusyError as locked:
        try:
            return copy_quiet(source, temp_file, destination, quiet_seconds=LOCAL_QUIET_SECONDS, stop=stop)
        except InUseElsewhereError:
            raise locked from None


def copy_quiet(
    source: Path,
    temp_file: Path,
    destination: Path,
    *,
    quiet_seconds: float = QUIET_SECONDS,
    stop: Callable[[], bool] = lambda: False,
) -> SnapshotFacts:
    """As `snapshot_database`, without opening `source`. `draft` is where its files are copied to on the way, and is
    gone afterwards. Raises InUseElsewhereError unless all of them are old enough."""
    begun_seconds, source = time.monotonic(), Path(os.path.realpath(source))
    files = DatabaseFiles(str(source))
    before = files.stat()
    state = state_of(source)
    if any(time.time() - status.st_mtime < quiet_seconds for status in before.values()):
        raise InUseElsewhereError(
            f"{source} is in use, and no process of this host is known to have it open: if one on another host has, "
            "SQLite forbids to open it here; name the host that is to copy it with snapshot_host in the hosts file"
        )
    try:
        if not files.copy(temp_file, before):
            raise InUseElsewhereError(f"{source} changed while it was copied; it is copied once it is quiet")
        _recover(source, temp_file)
        facts = snapshot_database(temp_file, destination, stop=stop)
        return replace(facts, source=state, seconds=time.monotonic() - begun_seconds)
    finally:
        remove_database(temp_file)


def _recover(source: Path, temp_file: Path) -> None:
    """Undo what a crash left half done: the first that opens a database for writing does it."""
    try:
        with closing(sqlite3.connect(temp_file)) as copy:
            copy.execute("PRAGMA locking_mode=EXCLUSIVE")
            execute(copy, "PRAGMA journal_mode=DELETE").fetchall()
    except sqlite3.Error as error:
        raise SourceDamagedError(f"{source} is damaged ({error}); restore it from an earlier version") from error
