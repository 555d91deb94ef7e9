"""Reads the exit status of a process that is not a child, and probes how much of it this kernel reports."""

import ctypes
import fcntl
import os
import struct
import subprocess
import sys
from contextlib import suppress
from functools import cache

LOST = -1  # in place of a wait status: the process has exited, and the kernel does not say how
PF_EXITING = 0x4  # linux/sched.h
SYS_PIDFD_OPEN = 434  # on x86-64, ARM and POWER, from Linux 5.3
# linux/pidfd.h, from Linux 6.15
PIDFD_GET_INFO = 0xC040FF0B
PIDFD_INFO_EXIT = 0x8
# Indexes into the result of `stat_fields`.
STATE = 0
PARENT = 1
SESSION = 3
FLAGS = 6
THREADS = 17
START_TICKS = 19
IGNORED = 30
CAUGHT = 31
EXIT_CODE = 49
_PIDFD_INFO = struct.Struct("Q52xi")  # the mask of valid fields, and the wait status


def stat_fields(pid: int) -> list[bytes]:
    """Return /proc/PID/stat from its third field, because the second may contain anything; see proc_pid_stat(5)."""
    with open(f"/proc/{pid}/stat", "rb", buffering=0) as file:
        return file.read().rpartition(b")")[2].split()


def open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when a process exits, or -1. conda-forge's Python has no such call."""
    pidfd: int = ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, pid, 0) if sys.platform == "linux" else -1
    return pidfd


def exit_status(pid: int, pidfd: int) -> int | None:
    """Return the wait status of a process that has begun to exit, or LOST. None if it still runs."""
    with suppress(OSError, IndexError):
        fields = stat_fields(pid)
        if int(fields[FLAGS]) & PF_EXITING:
            return int(fields[EXIT_CODE])
        return LOST if fields[STATE] in b"ZX" else None  # gVisor reports neither flags nor a status
    with suppress(OSError, ValueError):  # its parent has reaped it, so only the pidfd may still know
        response = fcntl.ioctl(pidfd, PIDFD_GET_INFO, _PIDFD_INFO.pack(PIDFD_INFO_EXIT, 0))
        valid_fields, status = _PIDFD_INFO.unpack(response)
        return int(status) if valid_fields & PIDFD_INFO_EXIT else LOST
    return LOST


def keeps_exit_status() -> bool:
    """Whether `exit_status` still knows a process that has been reaped. Raises OSError without pidfds."""
    with subprocess.Popen(["/bin/sh", "-c", ":"]) as child:
        pidfd = open_pidfd(child.pid)
    status = exit_status(child.pid, pidfd)
    os.close(pidfd)
    return status == 0


@cache
def shows_signals() -> bool:
    """Whether /proc shows signal handlers and fatal signals. Python ignores SIGXFSZ, so its own mask is never empty."""
    with suppress(OSError, IndexError):
        return stat_fields(os.getpid())[IGNORED] != b"0"
    return False
