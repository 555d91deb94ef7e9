"""Raises the agent's CPU priority during shutdown: saving results then matters more than computing new ones."""

import os
from contextlib import suppress
from pathlib import Path

from storage.thread_priority import stop_yielding

NICE = -10


def raise_priority(supervised: bool) -> None:
    """Raise the priority of every thread of this process, if permitted. New threads inherit it.

    With autogroups, Linux divides the CPU between sessions first, and a thread's nice value counts only within its
    session; see "The autogroup feature" in sched(7). So the session's priority is raised too, if this process or its
    supervising parent leads it. Any other session would keep the priority after the agent has exited.
    """
    stop_yielding()
    if os.getsid(0) == (os.getppid() if supervised else os.getpid()):
        with suppress(OSError):
            Path("/proc/self/autogroup").write_text(str(NICE))
    with suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            with suppress(ProcessLookupError):  # the thread has just ended
                os.setpriority(os.PRIO_PROCESS, int(thread), NICE)
