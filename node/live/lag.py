"""Measures for how long a live file's oldest change has been without its remote copies."""

from __future__ import annotations

from collections.abc import Callable

from protocol.values import Record

PENDING_MAX = 256  # snapshots without copies that are remembered; dropping one from the middle overstates the lag


class Lag:
    """All times are those of the event loop. The result errs on the high side by one polling interval."""

    def __init__(self, now_seconds: float) -> None:
        self._clean_at = now_seconds  # the newest snapshot has everything that was written before this time
        self._behind = True  # something may have been written since
        self._pending: list[tuple[float, Record]] = []  # snapshots, and the earliest time of the changes in each

    def woken(self, now_seconds: float) -> None:
        """Note that a file that was not polled has just changed."""
        self._clean_at = self._clean_at if self._behind else now_seconds

    def changed(self) -> None:
        self._behind = True

    def caught_up(self, began_seconds: float, index: Record | None = None) -> None:
        """Note that an attempt has saved everything written before it began, in a new snapshot if there is one."""
        if index is not None:
            self._pending.append((self._clean_at, index))
            if len(self._pending) > PENDING_MAX:
                del self._pending[1]
        self._clean_at, self._behind = began_seconds, False

    def unread_seconds(self, now_seconds: float) -> float:
        """Return the age of the oldest change that is in no snapshot."""
        return now_seconds - self._clean_at if self._behind else 0.0

    def seconds(self, now_seconds: float, is_durable: Callable[[Record], bool]) -> float:
        for at in reversed(range(len(self._pending))):
            if is_durable(self._pending[at][1]):
                del self._pending[: at + 1]
                break
        return now_seconds - self._pending[0][0] if self._pending else self.unread_seconds(now_seconds)
