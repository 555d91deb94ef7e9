"""Measures for how long a live file's oldest change has been without its remote copies."""

from collections.abc import Callable
from typing import NamedTuple

from protocol.values import Record

PENDING_MAX = 256  # snapshots without copies that are remembered; dropping one from the middle overstates the lag


class _Pending(NamedTuple):
    """A snapshot that is not known to have its remote copies."""

    oldest_change_at: float
    snapshot: Record


class Lag:
    """All times are those of the event loop. The result errs on the high side by one polling interval."""

    def __init__(self, now_seconds: float) -> None:
        self._saved_until = now_seconds  # the newest snapshot has everything that was written before this time
        self._has_unread = True  # something may have been written since
        self._pending: list[_Pending] = []  # oldest first

    def woken(self, now_seconds: float) -> None:
        """Note that an idle file, which was not polled, has just changed. Its idle time does not count as lag."""
        if not self._has_unread:
            self._saved_until = now_seconds

    def changed(self) -> None:
        """Note that the file may have changes that are in no snapshot, so that the lag grows until `caught_up`."""
        self._has_unread = True

    def caught_up(self, began_seconds: float, index: Record | None = None) -> None:
        """Note that an attempt has saved everything written before it began, in a new snapshot if there is one.

        Those changes still count as lag until that snapshot is durable, because they would be lost with this node.
        """
        if index is not None:
            self._pending.append(_Pending(self._saved_until, index))
            if len(self._pending) > PENDING_MAX:
                del self._pending[1]  # the first one determines the lag
        self._saved_until = began_seconds
        self._has_unread = False

    def unread_seconds(self, now_seconds: float) -> float:
        """Return the age of the oldest change that is in no snapshot, or 0 if there is none."""
        return now_seconds - self._saved_until if self._has_unread else 0.0

    def discard_durable(self, is_durable: Callable[[Record], bool]) -> None:
        """Stop tracking the newest durable snapshot and all before it, because it includes their changes."""
        for position in reversed(range(len(self._pending))):
            if is_durable(self._pending[position].snapshot):
                del self._pending[: position + 1]
                return

    def seconds(self, now_seconds: float, is_durable: Callable[[Record], bool]) -> float:
        """Return the age of the oldest change that is in no durable snapshot, and would be lost with this node."""
        self.discard_durable(is_durable)
        if self._pending:
            return now_seconds - self._pending[0].oldest_change_at
        return self.unread_seconds(now_seconds)
