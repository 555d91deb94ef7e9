"""What a test starts ends with it, also when the test is killed and can stop nothing any more."""

from __future__ import annotations

import ctypes
import signal

PR_SET_PDEATHSIG = 1  # of prctl(2)


def die_with_the_parent() -> None:
    """To be called in a child: the kernel kills it as soon as the thread that started it is gone."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
