"""Decides when a database replica on a shared root is replaced by a rename, and not updated in place. Blocks.

An update in place needs SQLite's locks. They may not reach the readers on other hosts, and a dead host may hold them.
A server does not know which files its clients have open, so a replaced file keeps a name in `.spore/replaced` for a
while. A query that has begun on it would otherwise fail with a stale file handle.
"""

import os
import secrets
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from storage.blobstore.blobstore import BlobStore

FOLDER = "replaced"  # below `.spore`
BYTES_PER_SECOND = 4_000_000  # for all replicas together, so the replaced files take about 2.4 GB at most
KEPT_SECONDS = 600.0
KEPT_SECONDS_MIN = 90.0  # if space is short; an NFS client may resolve the path to the old file for 60 s (acdirmax)
SWEEP_SECONDS = 30.0
DEAD_LOCK_SECONDS = 10.0  # a live reader's query usually ends sooner, and its connection then keeps the file


class Replacements:
    """The pace of replacements, and the replaced files. One thread at a time asks about each stream."""

    def __init__(self, blobstore: BlobStore) -> None:
        self._blobstore = blobstore
        self._due_at: dict[str, float] = {}
        self._swept_at = -SWEEP_SECONDS
        self._suspects: dict[str, float | None] = {}  # since when each has been locked, if it is

    def is_due(self, stream: str) -> bool:
        return time.monotonic() >= self._due_at.get(stream, 0.0)

    def postpone(self, stream: str, size_bytes: int) -> None:
        """Begin the pause after a copy. The replicas that are pausing share BYTES_PER_SECOND."""
        others = [each for each in list(self._due_at) if each != stream and not self.is_due(each)]
        self._due_at[stream] = time.monotonic() + size_bytes * (len(others) + 1) / BYTES_PER_SECOND

    def forget(self, stream: str) -> None:
        self._due_at.pop(stream, None)
        self.note_unlocked(stream)

    # --- the locks of dead hosts ---

    def suspect(self, streams: Iterable[str]) -> None:
        """Note that a node of the root has gone. Its agent or its programs may have locked any of these replicas."""
        self._suspects |= dict.fromkeys(streams)

    def suspects(self) -> list[str]:
        return list(self._suspects)

    def note_locked(self, stream: str) -> None:
        """Note that a lock has prevented an update."""
        if self._suspects.get(stream, 0.0) is None:
            self._suspects[stream] = time.monotonic()

    def note_unlocked(self, stream: str) -> None:
        self._suspects.pop(stream, None)

    def is_long_locked(self, stream: str) -> bool:
        """Whether a replica has been locked for long, and without a break since a node of the root has gone."""
        locked_at = self._suspects.get(stream)
        return locked_at is not None and time.monotonic() - locked_at >= DEAD_LOCK_SECONDS

    # --- replaced files ---

    def keep(self, path: Path) -> None:
        """Give a file a second name before it is replaced, if the file system has hard links."""
        folder = self._blobstore.store.own / FOLDER
        with suppress(OSError):
            folder.mkdir(exist_ok=True)
            os.link(path, folder / f"{int(time.time())}-{secrets.token_hex(8)}")

    def sweep(self) -> None:
        """Delete the replaced files whose time is up, also those of other nodes."""
        if time.monotonic() - self._swept_at < SWEEP_SECONDS:
            return
        self._swept_at = time.monotonic()
        for file in list((self._blobstore.store.own / FOLDER).glob("[0-9]*-*")):
            with suppress(OSError, ValueError):
                age_seconds = abs(time.time() - int(file.name.partition("-")[0]))
                if age_seconds > (KEPT_SECONDS if self._blobstore.space.can_spare(0) else KEPT_SECONDS_MIN):
                    file.unlink()
