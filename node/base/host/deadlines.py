"""Measures the time that is left until a deadline."""

import time


def seconds_until(deadline: float) -> float:
    """Return the seconds until a time of `time.monotonic`, or 0 if it has passed."""
    return max(0.0, deadline - time.monotonic())
