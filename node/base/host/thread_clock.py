"""Reads a thread's CPU time without holding the GIL.

Reading this clock makes Linux update the thread's time slice, so busy threads are often preempted right there. With
`time.thread_time`, which keeps the GIL, all other threads of the process would then wait.
"""

import ctypes
import sys
import time

_Timespec = ctypes.c_long * 2
_LIBC = ctypes.CDLL(None) if sys.platform == "linux" and ctypes.sizeof(ctypes.c_long) == 8 else None


def thread_seconds() -> float:
    """Return the same value as `time.thread_time`."""
    spent = _Timespec()
    if _LIBC is None or _LIBC.clock_gettime(time.CLOCK_THREAD_CPUTIME_ID, spent):
        return time.thread_time()
    return float(spent[0] + spent[1] / 1e9)
