"""Lets the threads that hash or encrypt large files yield the cores to a trainer."""

import os
import sys
import threading
from contextlib import suppress

NICE = 5  # as in the systemd unit. A thread with a much lower priority would be preempted for long with the GIL held.


def yield_to_programs() -> None:
    """Lower the priority of the calling thread for the rest of its life, unless the process has raised its own.

    The agent raises it during a notice. Only Linux has a nice value for each thread (setpriority(2)).
    """
    if sys.platform != "linux":
        return
    with suppress(OSError):
        if 0 <= os.getpriority(os.PRIO_PROCESS, os.getpid()) < NICE:
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICE)
