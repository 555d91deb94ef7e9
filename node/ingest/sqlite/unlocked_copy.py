"""Takes a whole snapshot of a database without locking it, so that its writer never waits for the agent."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from node.ingest.pages import BLOCK_PAGES, Outcome, PageReader, Pages, split
from node.ingest.sqlite.offline_copy import LOCAL_QUIET_SECONDS, InUseElsewhereError, copy_quiet
from node.ingest.sqlite.snapshot import (
    OutpacedError,
    SnapshotFacts,
    SnapshotFailedError,
    SourceBusyError,
    SourceDamagedError,
    snapshot_database,
    state_of,
)
from node.ingest.sqlite.source import DatabaseSource
from storage.portable.sqlite_files import remove_database

ATTEMPT_SECONDS = 2.0


class FileSink:
    """A `pages.Sink` that keeps a plain copy in an open file. It writes only what differs."""

    def __init__(self, fd: int) -> None:
        self._fd, self._page_bytes = fd, 0
        self.writes = 0

    def begin(self, page_bytes: int) -> None:
        self._page_bytes = page_bytes

    def block(self, block: int, content: bytes, skipped: int) -> None:
        if skipped:
            self.pages(list(split(block, content, self._page_bytes, skipped)))
        else:
            self._write(block * BLOCK_PAGES, content)

    def pages(self, pages: Pages) -> None:
        for page, content in pages:
            self._write(page, bytes(content))

    def _write(self, page: int, content: bytes) -> None:
        offset = page * self._page_bytes
        if os.pread(self._fd, len(content), offset) != content:
            self.writes += 1
            if os.pwrite(self._fd, content, offset) != len(content):
                raise SnapshotFailedError("there is no space for a snapshot; free some disk space")


def copy_unlocked(source: Path, temp_file: Path, destination: Path, *, stop: Callable[[], bool]) -> SnapshotFacts:
    """Take a snapshot like `snapshot_database`, with the same bytes. `temp_file` is deleted afterwards.

    Raises OutpacedError or another SnapshotError.
    """
    begun_seconds, path = time.monotonic(), os.path.realpath(source)
    try:
        state = state_of(source)
        with closing(DatabaseSource(path)) as live:
            facts = _copy_at_rest(live, destination, stop) or _copy_live(live, temp_file, destination, stop)
    except OSError as error:
        raise SnapshotFailedError(
            f"{source} cannot be copied ({error.strerror}); check the disk and the permissions"
        ) from error
    finally:
        remove_database(temp_file)
    return replace(facts, source=state, seconds=time.monotonic() - begun_seconds)


def _copy_at_rest(live: DatabaseSource, destination: Path, stop: Callable[[], bool]) -> SnapshotFacts | None:
    """Copy a database that is all in its main file and does not change meanwhile, without a second copy."""
    before = state_of(Path(live.path))
    if not (before.settled and live.poll()) or live.wal.frames:
        return None
    facts = None
    with suppress(SourceDamagedError):  # possibly torn by a write; the other method finds out
        facts = snapshot_database(Path(live.path), destination, stop=stop, immutable=True)
    if facts is not None and facts.unchanged_since(Path(live.path)) and facts.source == before:
        return facts
    remove_database(destination)
    return None


def _copy_live(live: DatabaseSource, temp_file: Path, destination: Path, stop: Callable[[], bool]) -> SnapshotFacts:
    with temp_file.open("x+b", buffering=0) as file:
        reader = PageReader(live, FileSink(file.fileno()))
        outcome = reader.read(ATTEMPT_SECONDS, stop)
        file.truncate(reader.size)
    if outcome is Outcome.DONE:
        return snapshot_database(temp_file, destination, stop=stop, immutable=True)
    if outcome is Outcome.OUTPACED:
        raise OutpacedError(f"{live.path} changes too fast to be copied without a lock; use `PRAGMA journal_mode=WAL`")
    try:
        return copy_quiet(Path(live.path), temp_file, destination, quiet_seconds=LOCAL_QUIET_SECONDS, stop=stop)
    except InUseElsewhereError:
        raise SourceBusyError(f"{live.path} is locked by its writers; try again later") from None
