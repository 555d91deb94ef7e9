"""The core's clock, which ignores steps of the wall clock after the agent has started, and file times on that clock."""

from __future__ import annotations

import time

from protocol.clock import HybridClock
from protocol.composites import Meta
from protocol.values import SAVED, SAVED_NS

STEP_NS_MIN = 1_000_000_000  # smaller differences are not worth a correction in each record


class SteadyClock:
    """An agent has one, so that the save times of its archives, snapshots and shares are comparable."""

    def __init__(self) -> None:
        self._offset_ns = _wall_offset_ns()

    def now_ms(self) -> int:
        return (self._offset_ns + int(time.monotonic() * 1e9)) // 1_000_000

    def step_ns(self) -> int:
        """Return how far the wall clock has been set forward since the start. It is negative after a step back."""
        step_ns = _wall_offset_ns() - self._offset_ns
        return step_ns if abs(step_ns) >= STEP_NS_MIN else 0

    def save_time_meta(self, saved_ns: int, modified_ns: int) -> Meta:
        """Return a put's save time, corrected for clock steps, or nothing if it is within 1 s of the mtime."""
        steady_ns = saved_ns - self.step_ns()
        return ((SAVED_NS, steady_ns),) if abs(steady_ns - modified_ns) >= STEP_NS_MIN else ()

    def snapshot_time_meta(self, modified_ns: int, hybrid: HybridClock) -> Meta:
        """Return a snapshot's save time after a clock step. It is a timestamp, because the core converts no index.

        A step forward, such as a suspend, is not subtracted, because the files may be older than the step.
        """
        step_ns = self.step_ns()
        if not step_ns:
            return ()
        steady_ms = max(0, modified_ns - min(step_ns, 0)) // 1_000_000
        return ((SAVED, hybrid.stamp_at(min(steady_ms, self.now_ms()))),)


def _wall_offset_ns() -> int:
    """Measure the wall clock against the monotonic one twice, because a pause between the reads lowers the result."""
    return max(time.time_ns() - time.monotonic_ns() for _ in range(2))
