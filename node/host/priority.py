"""Raises the agent's CPU priority during shutdown: saving results then matters more than computing new ones."""

from __future__ import annotations

import os
from contextlib import suppress

NICE = -10


def raise_priority() -> None:
    """Raise the priority of every thread of this process, if permitted. New threads inherit it."""
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            os.setpriority(os.PRIO_PROCESS, int(thread), NICE)
