"""The interface through which the ingestor hands live databases and logs to `node.capture.live`, a higher layer."""

import os
from pathlib import Path
from typing import Protocol

from node.ingest.root.found import Found
from node.sqlite.reset_detection import Comparison, Loss
from protocol.errors import Reason
from protocol.values import Digest, Record


class LiveStreams(Protocol):
    """Replicates live files as streams.

    A `path` of "" means all files. Times are those of the event loop.
    """

    def offer(self, found: Found) -> bool:
        """Follow a database or a log that has changed, if it should have a stream. Return whether it is followed."""

    def gone(self, path: str) -> None:
        """Stop following a file that was deleted."""

    def is_enabled(self) -> bool:
        """Whether files may get streams on this system."""

    def follows(self, path: str) -> bool: ...

    def replaces(self, path: str) -> bool:
        """Whether a file's stream takes the place of whole versions."""

    def knows(self, path: str, status: os.stat_result) -> bool:
        """Whether a file is a log that its stream has in full, or a replica that was assembled here. Thread-safe."""

    def has_assembled(self, path: str, status: os.stat_result) -> bool:
        """Whether a file is a replica that was assembled here, and that no user has changed. Thread-safe."""

    def is_replica(self, path: str) -> bool:
        """Like `has_assembled`, but read a database whose stat has changed: a reader may have caused that. Blocks."""

    def is_assembled_in_root(self, path: str) -> bool:
        """Like `is_replica`, but on a shared root only the node that updates the file looks for edits. Blocks."""

    def newest(self, name: str) -> list[Record]:
        """Return the newest snapshot of a name, or nothing."""

    def records_of(self, state: Record) -> list[Record]:
        """Return the records with the content of a version or a snapshot, or nothing if one of them is missing."""

    def loss_since(self, comparison: Comparison, version: Record, copy: Path) -> Loss | None:
        """Return why a whole version must be kept, or None if a copy has its rows. Blocks."""

    def saved(self, path: str) -> tuple[float, Record | None]:
        """Return when a follower's last successful attempt began, and the snapshot that has what it read."""

    def is_predecessors(self, version: Record) -> bool:
        """Whether an earlier machine with this name wrote a version, which is therefore kept whatever its rows are."""

    async def learn_deletions(self) -> None:
        """Just after a start, wait briefly for the peers' rows, so that a found database does not undo a deletion."""

    def was_deleted(self, name: str, mtime_ns: int) -> bool:
        """Whether a file's name was deleted after its last write."""

    def has_expired(self, name: str, mtime_ns: int, is_copied: bool = False) -> bool:
        """Like `was_deleted`, for `expire_after`. With `is_copied`, this run has seen the file as it is now."""

    def is_outranked(self, version: Record) -> bool:
        """Whether an earlier machine with this name, whose clock was ahead, wrote the name's newest state."""

    def ask(self, path: str) -> None:
        """Request a snapshot with everything that has been written so far."""

    def unanswered(self, asked_seconds: float, path: str) -> list[str]:
        """Return the files for which no attempt has begun and ended since `asked_seconds`."""

    async def sync(self, path: str, until_seconds: float) -> bool:
        """If a stream replaces a file's whole versions, ask for a snapshot. Return whether it was attempted in time."""

    def troubles(self, path: str) -> dict[str, Reason]:
        """Return, by artifact name, why the last attempt failed."""

    def overdue(self) -> dict[str, Reason]:
        """Return, by artifact name, the files with changes that have waited longer than usual for a snapshot."""

    def digests(self) -> list[Digest]:
        """Return the digests of the index and the parts of each file's newest snapshot."""

    def lags(self) -> dict[str, float]:
        """Return, by name, the age in seconds of each live file's oldest change that lacks its remote copies."""
