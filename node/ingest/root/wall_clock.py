"""The core's clock, which ignores steps of the wall clock after the agent has started, and file times on that clock."""

import time
from dataclasses import dataclass

from protocol.clock import HybridClock
from protocol.composites import Meta
from protocol.values import SAVED, SAVED_NS

STEP_NS_MIN = 1_000_000_000  # smaller differences are not worth a correction in each record
STEPS_MAX = 256  # months of a laptop's suspends


@dataclass(frozen=True, slots=True)
class _Step:
    since_ns: int  # the earliest file time after it
    total_ns: int  # with all earlier steps
    detected_ns: int  # on the steady clock
    until_ns: int = 0  # the latest file time before it; a step back repeats the times from `since_ns` up to this one


class SteadyClock:
    """An agent has one, so that the save times of its archives, snapshots and shares are comparable."""

    def __init__(self) -> None:
        self._offset_ns = _wall_offset_ns()
        self._compared_ns = self._now_ns()  # the last comparison with the wall clock
        self._steps = [_Step(0, 0, self._compared_ns)]  # newest first

    def now_ms(self) -> int:
        now_ns = self._now_ns()
        if now_ns - self._compared_ns >= STEP_NS_MIN:
            self._detect_step()
        return now_ns // 1_000_000

    def step_ns(self) -> int:
        """Return how far the wall clock has been set forward since the start. It is negative after a step back."""
        self._detect_step()
        return self._steps[0].total_ns

    def save_time_meta(self, saved_ns: int, modified_ns: int) -> Meta:
        """Return a put's save time, corrected for clock steps, or nothing if it is within 1 s of the mtime."""
        steady_ns = self._steady_ns(saved_ns)
        return ((SAVED_NS, steady_ns),) if abs(steady_ns - modified_ns) >= STEP_NS_MIN else ()

    def snapshot_time_meta(self, modified_ns: int, hybrid: HybridClock) -> Meta:
        """Return a snapshot's save time after a clock step. It is a timestamp, because the core converts no index."""
        steady_ns = self._steady_ns(modified_ns)
        if steady_ns == modified_ns:
            return ()
        return ((SAVED, hybrid.stamp_at(min(steady_ns // 1_000_000, self.now_ms()))),)

    def _now_ns(self) -> int:
        return self._offset_ns + int(time.monotonic() * 1e9)

    def _steady_ns(self, file_ns: int) -> int:
        """Subtract the steps that preceded a file's time. A later step, such as a suspend, has not affected it."""
        self._detect_step()
        limits_ns: list[int] = []  # a file server may have used the times that a step skipped
        for step in self._steps:
            if file_ns >= step.since_ns:
                if file_ns <= step.until_ns:  # it may be from before the step, and must not outrank coming saves
                    limits_ns.append(self._compared_ns)
                return min([file_ns - step.total_ns, *limits_ns])
            limits_ns.append(step.detected_ns)
        return file_ns

    def _detect_step(self) -> None:
        step_ns = _wall_offset_ns() - self._offset_ns
        if abs(step_ns - self._steps[0].total_ns) >= STEP_NS_MIN:
            since_ns = self._compared_ns + step_ns - STEP_NS_MIN  # a file system may round times down
            now_ns = self._now_ns()
            until_ns = now_ns + self._steps[0].total_ns
            self._steps = [_Step(since_ns, step_ns, now_ns, until_ns), *self._steps[: STEPS_MAX - 1]]
        self._compared_ns = self._now_ns()


def _wall_offset_ns() -> int:
    """Measure the wall clock against the monotonic one twice, because a pause between the reads lowers the result."""
    return max(time.time_ns() - time.monotonic_ns() for _ in range(2))
