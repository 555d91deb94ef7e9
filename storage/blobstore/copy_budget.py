"""Bounds the space that small unsent copies take on a low disk: packs, segments, snapshots and puts.

They may use the space that is otherwise left to programs, or a full writer could send nothing. While the peers are
down, they would then fill the disk.
"""

import threading
import time
from collections.abc import Callable

from protocol.values import Digest

BUDGET_BYTES = 32 << 20  # four packs, which keep a link busy
COMMIT_SECONDS = 2.0  # a newer copy may have no record yet, and so counts as unsent


class CopyBudget:
    """Tracks the copies that were made on a low disk until they are replicated. Thread-safe."""

    def __init__(self, is_unsent: Callable[[Digest], bool], is_final_flush: Callable[[], bool]) -> None:
        self.is_unsent = is_unsent
        self.is_final_flush = is_final_flush
        self._is_disk_low = False  # at the last check
        self._lock = threading.Lock()
        self._copies: dict[Digest, tuple[int, float]] = {}  # their sizes, and when they were made

    def note_copy(self, digest: Digest, size_bytes: int) -> None:
        with self._lock:
            if self._is_disk_low:
                self._copies[digest] = (size_bytes, time.monotonic())

    def keep_bytes(self, free_bytes: int, usual_bytes: int, save_bytes: int, written_bytes: int) -> int:
        """Return the space that must stay free instead of `usual_bytes`, if a small write would leave `free_bytes`.

        The first copy may take the last bytes. Further ones leave the next save's room, if that exists without them.
        Before the final flush, they also stay within the budget, and leave as much as they take.
        """
        self._is_disk_low = free_bytes < usual_bytes
        unsent_bytes = written_bytes + self.unsent_bytes()
        keep_bytes = save_bytes if unsent_bytes and save_bytes <= free_bytes + unsent_bytes else 0
        if not self.is_final_flush():
            keep_bytes = max(keep_bytes, unsent_bytes) if unsent_bytes < BUDGET_BYTES else usual_bytes
        return min(keep_bytes, usual_bytes)

    def unsent_bytes(self) -> int:
        recorded_before = time.monotonic() - COMMIT_SECONDS
        total_bytes = 0
        with self._lock:
            for digest, (size_bytes, made_at) in [*self._copies.items()]:
                if made_at > recorded_before or self.is_unsent(digest):
                    total_bytes += size_bytes
                else:
                    del self._copies[digest]
        return total_bytes
