"""Lets the threads that hash or encrypt large files yield the cores to a trainer."""

import os
import sys
import threading
from contextlib import suppress

NICE = 5  # as in the systemd unit. A thread with a much lower priority would be preempted for long with the GIL held.

_is_urgent = threading.Event()


def stop_yielding() -> None:
    """Let later threads keep their priority. During a notice, saving matters more than computing."""
    _is_urgent.set()


def yield_to_programs() -> None:
    """Lower the priority of the calling thread for the rest of its life.

    Only Linux has a nice value for each thread (setpriority(2)). A priority that an operator has raised stays.
    """
    if sys.platform != "linux" or _is_urgent.is_set():
        return
    with suppress(OSError):
        if 0 <= os.getpriority(os.PRIO_PROCESS, os.getpid()) < NICE:
            os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), NICE)
