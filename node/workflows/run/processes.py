"""Reads the process tree from /proc, and chooses the processes that must receive a signal.

A signal never goes to a whole process group: a trainer fails before it can save if its data loader's workers die first
(torch/utils/data/_utils/signal_handling.py).
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

SHELLS = frozenset({"sh", "bash", "dash", "ash", "zsh", "ksh", "busybox"})
DEPTH_MAX = 8  # launchers nest less deeply, as in sh, uv, accelerate, torchrun, python


@dataclass(frozen=True, slots=True)
class Process:
    """A running process. Bit N-1 of `handled` is set if it catches signal N."""

    pid: int
    parent: int
    session: int
    handled: int

    def handles(self, number: int) -> bool:
        return bool(self.handled >> (number - 1) & 1)

    @property
    def is_shell(self) -> bool:
        with suppress(OSError):
            return os.path.basename(os.readlink(f"/proc/{self.pid}/exe")) in SHELLS
        return False


class ProcessTree:
    """The processes that run now. It is empty if /proc is missing or belongs to another PID namespace."""

    def __init__(self) -> None:
        self._by_pid = {process.pid: process for process in _running()}

    def children(self, pid: int) -> list[Process]:
        return [process for process in self._by_pid.values() if process.parent == pid]

    def handlers(self, pid: int, number: int, depth: int = DEPTH_MAX) -> list[int]:
        """Return the topmost processes at or below `pid` that catch a signal.

        torchrun and shell scripts die of SIGUSR1 and SIGUSR2, which are meant for the trainers below them.
        """
        process = self._by_pid.get(pid)
        if process is None or not depth:
            return []
        if process.handles(number):
            return [pid]
        return [found for child in self.children(pid) for found in self.handlers(child.pid, number, depth - 1)]

    def recipients(self, pid: int, number: int, depth: int = DEPTH_MAX) -> list[int]:
        """Return the processes to signal, so that the program that `pid` runs receives the signal."""
        if number in (signal.SIGUSR1, signal.SIGUSR2):
            return self.handlers(pid, number) or [pid]
        process = self._by_pid.get(pid)
        if number == signal.SIGINT and depth and process is not None and process.is_shell:
            # A shell assumes that its command got SIGINT from the terminal too, and waits for it.
            return [
                pid,
                *(each for child in self.children(pid) for each in self.recipients(child.pid, number, depth - 1)),
            ]
        return [pid]


def _running() -> Iterator[Process]:
    """Parse /proc/PID/stat of each process that is not a zombie; see proc_pid_stat(5)."""
    try:
        names = os.listdir("/proc") if os.readlink("/proc/self") == str(os.getpid()) else []
    except OSError:
        return
    for name in filter(str.isdigit, names):
        with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()  # from the third field; the name may contain anything
            if fields[0] != b"Z":
                yield Process(int(name), int(fields[1]), int(fields[3]), int(fields[31]))
