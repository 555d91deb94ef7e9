"""Decides when a file or directory that does not settle is copied as it is, and how often."""

import time
from collections import OrderedDict
from collections.abc import Iterator
from contextlib import contextmanager

from protocol.links.tables import forget_oldest

BUSY_SECONDS = 30.0  # most writers finish sooner, and the copy still begins to leave within a minute
INCOMPLETE_SECONDS = 600.0  # no framework pauses this long in the middle of a checkpoint
PAUSE_FACTOR = 10  # copying one path takes at most a tenth of the time
PAUSE_SECONDS_MIN = 10.0  # each copy is a version, which costs every node something however small it is
PATHS_MAX = 100_000  # bounds the memory, as a deleted path may never be reported


class CopyPacing:
    """Tracks how long each path has been open or changing, and when its next copy is due. Times are monotonic."""

    def __init__(self) -> None:
        self.unsettled_since: OrderedDict[str, float] = OrderedDict()
        self.next_copy_at: OrderedDict[str, float] = OrderedDict()

    def wait_seconds(self, path: str, is_final: bool = False) -> float:
        """Record that a path is open or changing, and return the time until it is copied as it is. 0 means now.

        The path must have been unsettled for BUSY_SECONDS, and the pause after its last copy must be over.
        A final flush waits for neither.
        """
        now = time.monotonic()
        since = self.unsettled_since.get(path, now)
        _remember(self.unsettled_since, path, since)
        return 0.0 if is_final else max(since + BUSY_SECONDS - now, self.pause_seconds(path))

    def pause_seconds(self, path: str) -> float:
        """Return the rest of the pause after a path's last copy."""
        return max(0.0, self.next_copy_at.get(path, 0.0) - time.monotonic())

    def note_settled(self, path: str) -> None:
        """Record that a whole version was accepted, or that the path is gone. Its next writer gets BUSY_SECONDS."""
        self.unsettled_since.pop(path, None)

    @contextmanager
    def copying(self, path: str, pause_seconds_min: float = PAUSE_SECONDS_MIN) -> Iterator[None]:
        """Measure a copy, and begin the pause after it, also if the copy fails."""
        began = time.monotonic()
        try:
            yield
        finally:
            now = time.monotonic()
            _remember(self.next_copy_at, path, now + max(pause_seconds_min, PAUSE_FACTOR * (now - began)))


def _remember(times: OrderedDict[str, float], path: str, seconds: float) -> None:
    times[path] = seconds
    forget_oldest(times, PATHS_MAX)
