"""Ensures that child processes exit with their test, even if the test is killed."""

import ctypes
import signal

PR_SET_PDEATHSIG = 1  # see prctl(2)


def die_with_the_parent() -> None:
    """Call this in a child process. The kernel then kills the child when the thread that started it exits."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
