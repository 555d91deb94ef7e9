"""Takes a whole snapshot of a database without locking it, so that its writer never waits for the agent."""

import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

from node.sqlite.offline_copy import InUseElsewhereError, copy_locked
from node.sqlite.pages import BLOCK_PAGES, Outcome, PageReader, Pages, split
from node.sqlite.snapshot import (
    OutpacedError,
    SnapshotFacts,
    SnapshotFailedError,
    SourceBusyError,
    SourceDamagedError,
    copy_failed,
    snapshot_database,
    state_of,
)
from node.sqlite.source import DatabaseSource
from storage.portable.sqlite_files import remove_database

ATTEMPT_SECONDS = 2.0
REGION_BYTES = 1 << 20  # the unit in which a sink remembers where it wrote


class FileSink:
    """A `pages.Sink` that keeps a plain copy in an open file. It writes only what differs."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._page_bytes = 0
        self.written: set[int] = set()  # the numbers of the changed regions; the owner clears it

    def begin(self, page_bytes: int) -> None:
        self._page_bytes = page_bytes

    def block(self, block: int, content: bytes, skipped: int) -> None:
        """Write a block of a full scan, except for the outdated pages in the bit mask `skipped`."""
        if skipped:
            self.pages(list(split(block, content, self._page_bytes, skipped)))
        else:
            self._write_if_different(block * BLOCK_PAGES, content)

    def pages(self, pages: Pages) -> None:
        """Write changed pages to their positions in the copy."""
        for page, content in pages:
            self._write_if_different(page, bytes(content))

    def _write_if_different(self, first_page: int, content: bytes) -> None:
        """Write consecutive pages unless the copy has them already. A short write means that the disk is full.

        `written` therefore has only real changes, and the owner need not hash an unchanged copy again.
        """
        offset = first_page * self._page_bytes
        if os.pread(self._fd, len(content), offset) == content:
            return
        last_byte = offset + len(content) - 1
        self.written.update(range(offset // REGION_BYTES, last_byte // REGION_BYTES + 1))
        if os.pwrite(self._fd, content, offset) != len(content):
            raise SnapshotFailedError("there is no space for a snapshot; free some disk space")


def copy_unlocked(source: Path, temp_file: Path, destination: Path, *, stop: Callable[[], bool]) -> SnapshotFacts:
    """Take a snapshot with the same bytes as `snapshot_database`, but without a lock that could delay the writer.

    An idle database is copied directly, and a changing one by way of `temp_file`, which is deleted afterwards.
    Raises OutpacedError or another SnapshotError.
    """
    begun_seconds = time.monotonic()
    path = os.path.realpath(source)
    try:
        state = state_of(source)
        with closing(DatabaseSource(path)) as live:
            facts = _copy_if_idle(live, destination, stop) or _copy_while_changing(live, temp_file, destination, stop)
    except OSError as error:
        raise copy_failed(source, error.strerror) from error
    finally:
        remove_database(temp_file)
    return replace(facts, source=state, seconds=time.monotonic() - begun_seconds)


def _copy_if_idle(live: DatabaseSource, destination: Path, stop: Callable[[], bool]) -> SnapshotFacts | None:
    """Copy a database straight from its main file, which saves an intermediate copy.

    That is consistent only if the main file has the last commit and does not change meanwhile. Otherwise this returns
    None and leaves no file behind.
    """
    path = Path(live.path)
    before = state_of(path)
    if not before.settled:
        return None  # a write during the copy might not change the timestamps
    if not live.poll():
        return None  # the file may have half a transaction
    if live.wal.generation.frames:
        return None
    with suppress(SourceDamagedError):  # possibly torn by a write; `_copy_while_changing` finds out
        facts = snapshot_database(path, destination, stop=stop, immutable=True)
        if facts.unchanged_since(path) and facts.source == before:
            return facts
    remove_database(destination)
    return None


def _copy_while_changing(
    live: DatabaseSource, temp_file: Path, destination: Path, stop: Callable[[], bool]
) -> SnapshotFacts:
    """Read the pages of one commit into `temp_file` while the writer goes on, and make the snapshot from that file.

    A database that stays locked is copied as bytes, provided that it is not being written.
    """
    with temp_file.open("x+b", buffering=0) as file:
        reader = PageReader(live, FileSink(file.fileno()))
        outcome = reader.read(ATTEMPT_SECONDS, stop)
        file.truncate(reader.size)
    if outcome is Outcome.DONE:
        return snapshot_database(temp_file, destination, stop=stop, immutable=True)
    if outcome is Outcome.OUTPACED:
        raise OutpacedError(f"{live.path} changes too fast to be copied without a lock; `spore doctor` has advice")
    try:
        return copy_locked(Path(live.path), temp_file, destination, stop=stop)
    except InUseElsewhereError:
        raise SourceBusyError(f"{live.path} is locked by its writers; try again later") from None
