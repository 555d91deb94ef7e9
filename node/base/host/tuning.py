"""Tunes the interpreter, the memory allocator and the open file limit."""

import ctypes
import gc
import os
import sys
from contextlib import suppress

from node.base.host.fast_start import YOUNG_OBJECTS_MAX, raise_open_files_limit

SWITCH_SECONDS = 0.0005  # the event loop releases the GIL at each lookup; a thread must not keep it for 5 ms
ARENAS_MAX = 2  # by default glibc has one arena per thread, which wastes about 20 MiB after bursts
M_ARENA_MAX = -8  # glibc's malloc.h
OPEN_FILES = 65_536  # as in the systemd unit; a shell allows 1,024, and each arriving shard needs one


def release_free_memory() -> None:
    """Return the free pages inside the heap to the kernel. By itself, glibc returns only its end: malloc_trim(3)."""
    with suppress(AttributeError):  # not glibc
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def tune() -> None:
    """Call it once, before starting any thread."""
    sys.setswitchinterval(SWITCH_SECONDS)
    # Keep numpy from starting an unused thread per core. `os.environ` stays unchanged, since users' commands inherit
    # it.
    os.putenv("OPENBLAS_NUM_THREADS", "1")
    gc.set_threshold(YOUNG_OBJECTS_MAX, 20, 50)
    with suppress(AttributeError):  # not glibc
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, ARENAS_MAX)
    raise_open_files_limit(OPEN_FILES)
