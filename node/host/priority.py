"""Going before everything else on a machine that will be taken away: what runs there has no future, its results do."""

from __future__ import annotations

import os
from contextlib import suppress

NICE = -10


def go_first() -> None:
    """Raise the priority of every thread of this process, where that is allowed; threads begun later inherit it."""
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            os.setpriority(os.PRIO_PROCESS, int(thread), NICE)
