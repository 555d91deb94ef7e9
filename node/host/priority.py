"""Raises the agent's CPU priority during shutdown: saving results then matters more than computing new ones."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

NICE = -10


def raise_priority(pid: int) -> None:
    """Raise the priority of every thread of a process, if permitted. New threads inherit it.

    With autogroups, Linux divides the CPU between sessions first, and a thread's nice value counts only within its
    session; see "The autogroup feature" in sched(7). So a session that the process leads is raised too. Any other
    session is left alone, because it outlives the process.
    """
    with suppress(OSError):
        if os.getsid(pid) == pid:
            Path(f"/proc/{pid}/autogroup").write_text(str(NICE))
    with suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(ProcessLookupError):  # the thread has just ended
                os.setpriority(os.PRIO_PROCESS, int(thread), NICE)
