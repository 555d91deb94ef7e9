"""How the interpreter, the memory allocator and the limit of open files are set: once, before an agent's threads."""

from __future__ import annotations

import ctypes
import gc
import os
import resource
import sys
from contextlib import suppress

SWITCH_SECONDS = 0.0005  # the loop gives up the interpreter at each look-up; threads must not keep it for 5 ms each
YOUNG_OBJECTS_MAX = 20_000  # between looks for cycles: a burst makes 50 values an artifact, and no cycle of them
ARENAS_MAX = 2  # of glibc, else one for each thread: what one has freed no other uses, some 20 MiB after bursts
M_ARENA_MAX = -8  # glibc's malloc.h
OPEN_FILES = 65_536  # as in the unit for systemd. A shell gives 1,024; each shard of an arriving checkpoint takes one


def tune() -> None:
    sys.setswitchinterval(SWITCH_SECONDS)
    # Else numpy starts a thread for each core, and we use none. Not in `os.environ`, which users' commands are given.
    os.putenv("OPENBLAS_NUM_THREADS", "1")
    gc.freeze()  # what was imported stays; it is not looked through again and again
    gc.set_threshold(YOUNG_OBJECTS_MAX, 20, 50)
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, ARENAS_MAX)
    allowed, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(OSError, ValueError):
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(allowed, min(most, OPEN_FILES)), most))
