"""The blob store's view of the manifest: thread-safe lookups, and chunk lists that await the next commit."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Mapping, Sequence

from protocol.values import DIGEST_BYTES, Digest, State
from storage.manifest.lookups import SharedLookups

NEAR_ROWS_MAX = 2_000  # per range, about a millisecond: a hundred checkpoints of twenty files
_NAMES_BELOW = f"""SELECT name FROM (
    SELECT name FROM records WHERE name >= ?1 AND name < ?2 ORDER BY name DESC LIMIT {NEAR_ROWS_MAX}
) WHERE substr(name, length(name) - length(?3) + 1) = ?3"""  # noqa: S608 - a constant


class ThreadLookups(SharedLookups):
    """Thread-safe lookups of committed rows and of pending chunk lists."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        super().__init__(connection)
        self._waiting: dict[Digest, bytes] = {}
        self._waiting_lock = threading.Lock()

    def save_leaves(self, digest: Digest, leaves: Sequence[Digest]) -> None:
        """Queue a chunk list for the next commit. If a crash loses it, it is computed again."""
        if any(len(part) != DIGEST_BYTES for part in (digest, *leaves)):
            raise ValueError(f"a chunk list holds digests of {DIGEST_BYTES} bytes each; verify it before saving it")
        with self._waiting_lock:
            self._waiting[digest] = b"".join(leaves)

    def load_leaves(self, digest: Digest) -> tuple[Digest, ...] | None:
        with self._waiting_lock:
            joined = self._waiting.get(digest)
        if joined is None:
            joined = self.stored_leaves(digest)
        if joined is None:
            return None
        return tuple(joined[start : start + DIGEST_BYTES] for start in range(0, len(joined), DIGEST_BYTES))

    def digests_of(self, name: str) -> tuple[Digest, ...]:
        """Return the digests of a name's live versions, newest first."""
        return tuple(record.digest for record in self.versions(name) if record.state is State.LIVE)

    def numbered_near(self, name: str, beginning: str, ending: str) -> set[str]:
        """Return other names that have this prefix, then a digit, and this suffix.

        The search covers the names just before `name` and the last names of all, because 900 sorts after 1000.
        """
        ends = (name, f"{beginning}:")  # the colon sorts right after the digits
        return {str(row[0]) for end in ends for row in self._rows(_NAMES_BELOW, f"{beginning}0", end, ending)} - {name}

    def waiting_leaves(self) -> dict[Digest, bytes]:
        """Return the chunk lists for the next transaction to write."""
        with self._waiting_lock:
            return dict(self._waiting)

    def leaves_committed(self, written: Mapping[Digest, bytes]) -> None:
        """Dequeue committed chunk lists, except those that were replaced meanwhile."""
        with self._waiting_lock:
            for digest, joined in written.items():
                if self._waiting.get(digest) == joined:
                    del self._waiting[digest]
