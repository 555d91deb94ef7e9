"""Converts file times to the core's clock, which ignores steps of the wall clock after the agent has started."""

from __future__ import annotations

import time

from protocol.values import SAVED_NS

STEP_NS_MIN = 1_000_000_000  # smaller differences are not worth a correction in each record

_START_OFFSET_NS = time.time_ns() - time.monotonic_ns()


def save_time_meta(saved_ns: int, modified_ns: int) -> tuple[tuple[str, int], ...]:
    """Return metadata with the save time, corrected for clock steps, or nothing if it is within 1 s of the mtime."""
    steady_ns = saved_ns - (time.time_ns() - time.monotonic_ns() - _START_OFFSET_NS)
    return ((SAVED_NS, steady_ns),) if abs(steady_ns - modified_ns) >= STEP_NS_MIN else ()
