"""Decides how long small files wait for the next ones, so that they share one batch.

A batch costs its writer and each holder several syncs, transactions and messages, however many files it has. A file
waits only while files have recently arrived at a pace that promises another one in time.
"""

import math
from collections import deque

TOGETHER_MAX = 64  # small files per batch, which costs one call to a thread and one group commit
FILE_LAG_SECONDS = 0.5  # the default of a kind's `max_lag` for small files
TIMER_SECONDS = 0.02  # a wait ends this much before `max_lag`, because a timer can be late
PAUSE_FACTOR = 2  # the first file after this many times its `max_lag` leaves at once
ARRIVALS_MIN = 4  # fewer show no pace: they may be a model and its checksum
ARRIVALS_MAX = 8  # the pace is the mean interval of this many
INTERVALS_MAX = 3  # 95% of the files that arrive at random follow within this many mean intervals


class Gathering:
    """The recent arrivals of small files. A `deadline` is when the first of them reaches its `max_lag`."""

    def __init__(self) -> None:
        self._arrivals: deque[float] = deque(maxlen=ARRIVALS_MAX)
        self._waiting_count = 0

    def note_arrival(self, now: float, max_lag_seconds: float) -> None:
        if self._arrivals and now - self._arrivals[-1] > PAUSE_FACTOR * max_lag_seconds:
            self._arrivals.clear()
        self._arrivals.append(now)
        self._waiting_count += 1

    def note_departure(self, now: float, deadline: float) -> None:
        """Note that the waiting files have left. If one has waited in vain, its writer may have waited for it."""
        if self._waiting_count == 1 and now >= self.due_at(deadline) > self._arrivals[-1]:
            self._arrivals.clear()
        self._waiting_count = 0

    def due_at(self, deadline: float) -> float:
        """Return when the waiting files leave, unless another one arrives."""
        if not self._waiting_count or len(self._arrivals) < ARRIVALS_MIN:
            return -math.inf
        last = self._arrivals[-1]
        interval = (last - self._arrivals[0]) / (len(self._arrivals) - 1)
        latest = deadline - TIMER_SECONDS
        if last + interval > latest:
            return -math.inf
        return min(latest, last + INTERVALS_MAX * interval)
