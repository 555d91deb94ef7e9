"""Reads processes and their open files from /proc, and chooses the recipients of a signal.

A signal never goes to a whole process group: a trainer fails before it can save if its data loader's workers die first
(torch/utils/data/_utils/signal_handling.py).
"""

import os
import re
import signal
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from itertools import pairwise

from node.base.host.process_status import CAUGHT, PARENT, SESSION, STATE, THREADS, stat_fields

SHELLS = frozenset({"sh", "bash", "dash", "ash", "zsh", "ksh", "busybox"})
DEPTH_MAX = 100  # far beyond any nesting of launchers; it ends a cycle, which a reused PID can cause
BASH_SCRIPT = "fd/255"  # bash keeps its script open under this number (shell.c, `open_shell_script`)
SCRIPT_BYTES_MAX = 1 << 16  # that are searched for a trap; job scripts are far shorter


@dataclass(frozen=True, slots=True)
class Process:
    """A running process. Bit N-1 of `handled` is set if it catches signal N."""

    pid: int
    parent: int
    session: int
    handled: int

    def handles(self, number: int) -> bool:
        """Whether the process has a handler for a signal."""
        return bool(self.handled >> (number - 1) & 1)

    def dies_after_exit_trap(self, number: int) -> bool:
        """Whether this is a shell that catches a signal only to run its EXIT trap before it dies.

        bash then catches every fatal signal (sig.c, `initialize_terminating_signals`), even SIGVTALRM, which no script
        traps. Only the script's text shows whether it also has a trap for this signal. A sourced file is not searched.
        """
        if not (self.handles(signal.SIGVTALRM) and self.is_shell):
            return False
        name = signal.Signals(number).name.removeprefix("SIG")
        # Any line but a comment, such as `#SBATCH --signal=B:USR1`, may be part of a trap.
        trap = re.compile(rf"^(?![ \t]*#).*(?:{name}|\btrap\b.*\s{number:d}\b)".encode(), re.IGNORECASE | re.MULTILINE)
        script = self._script()
        return bool(script) and trap.search(script) is None

    def _script(self) -> bytes:
        """Return the beginning of a shell's script: its file, or else the argument of `-c`."""
        arguments = _start_of(f"/proc/{self.pid}/cmdline").split(b"\0")[1:]
        after_c = (text for option, text in pairwise(arguments) if re.fullmatch(rb"-[a-z]*c[a-z]*", option))
        return _start_of(f"/proc/{self.pid}/{BASH_SCRIPT}") or next(after_c, b"")

    @property
    def is_shell(self) -> bool:
        """Whether the process runs a shell, judged by its executable. False if that cannot be read."""
        with suppress(OSError):
            return os.path.basename(os.readlink(f"/proc/{self.pid}/exe")) in SHELLS
        return False


class ProcessTree:
    """The processes that run now. It is empty if /proc is missing or belongs to another PID namespace."""

    def __init__(self) -> None:
        self._by_pid = {process.pid: process for process in _running()}

    def children(self, pid: int) -> list[Process]:
        """Return the running processes whose parent is `pid`."""
        return [process for process in self._by_pid.values() if process.parent == pid]

    def descendants(self, pid: int, without_sessions: Collection[int]) -> list[Process]:
        """Return the processes below `pid`, the nearest first. Those in `without_sessions` and below are left out.

        This finds the command's processes. Agents and relays are below this process too, but have sessions of their own
        by which callers exclude them.
        """
        found: list[Process] = []
        parents = {pid}
        for _ in range(DEPTH_MAX):
            level = [each for each in self._by_pid.values() if each.parent in parents]
            level = [each for each in level if each.session not in without_sessions]
            if not level:
                break
            found += level
            parents = {each.pid for each in level}
        return found

    def handlers(self, pid: int, number: int, depth: int = DEPTH_MAX) -> list[int]:
        """Return the topmost processes at or below `pid` that catch a signal.

        torchrun and shell scripts die of SIGUSR1 and SIGUSR2, which are meant for the trainers below them.
        """
        process = self._by_pid.get(pid)
        if process is None or not depth:
            return []
        if process.handles(number) and not process.dies_after_exit_trap(number):
            return [pid]
        return [found for child in self.children(pid) for found in self.handlers(child.pid, number, depth - 1)]

    def recipients(self, pid: int, number: int, depth: int = DEPTH_MAX) -> list[int]:
        """Return the processes to signal, so that the program that `pid` runs receives the signal.

        `pid` may be a shell or a launcher that does not pass the signal on. Signalling its whole group would kill the
        data loader's workers before the trainer can save.
        """
        if number in (signal.SIGUSR1, signal.SIGUSR2):
            return self.handlers(pid, number) or [pid]
        process = self._by_pid.get(pid)
        found = [pid]
        if number == signal.SIGINT and depth and process is not None and process.is_shell:
            # A shell assumes that its command got SIGINT from the terminal too, and waits for it.
            for child in self.children(pid):
                found += self.recipients(child.pid, number, depth - 1)
        return found


def _start_of(path: str) -> bytes:
    """Return the beginning of a regular file, or nothing. Reading a pipe would take the text from its shell."""
    with suppress(OSError):
        if os.path.isfile(path):
            with open(path, "rb") as file:
                return file.read(SCRIPT_BYTES_MAX)
    return b""


def send_signal(number: int, pids: Iterable[int]) -> None:
    """Signal some processes. Those that have exited or belong to another user are skipped."""
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def shell_exit_code(status: int) -> int:
    """Convert a wait status as a shell does: to the exit code, or to 128 plus the number of the fatal signal."""
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


class FileUse(Enum):
    WRITTEN = auto()
    APPENDED = auto()
    MAPPED = auto()


def files_written_by(pid: int, root: str) -> dict[str, FileUse]:
    """Return the files below a directory that a process has open or mapped for writing, relative to that directory.

    The kill monitor uses this to learn whose kill could cut a file off, and which files stay usable after one.
    """
    prefix = f"{root}/"
    found = {}
    with suppress(OSError):
        for fd in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError, IndexError):
                path = os.readlink(f"/proc/{pid}/fd/{fd}")
                flags = _open_flags(pid, fd) if path.startswith(prefix) else os.O_RDONLY
                if flags & os.O_ACCMODE != os.O_RDONLY:
                    found[path] = FileUse.APPENDED if flags & os.O_APPEND else FileUse.WRITTEN
        with open(f"/proc/{pid}/maps", "rb") as maps:  # see proc_pid_maps(5)
            for name in re.findall(rb" rw.s \S+ \S+ \S+ +(%b.*)" % re.escape(os.fsencode(prefix)), maps.read()):
                found[os.fsdecode(name)] = FileUse.MAPPED
    return {path.removeprefix(prefix): use for path, use in found.items() if not path.endswith(" (deleted)")}


def _open_flags(pid: int, fd: str) -> int:
    """Return the flags with which a process opened a descriptor; see proc_pid_fdinfo(5)."""
    with open(f"/proc/{pid}/fdinfo/{fd}", "rb") as file:
        return int(file.read().partition(b"flags:")[2].split()[0], 8)


def _running() -> Iterator[Process]:
    """Yield each process that is not a zombie. Yields none if /proc shows the ids of another PID namespace.

    Callers send signals to these ids, and another namespace's ids would name the wrong processes.
    """
    try:
        if os.readlink("/proc/self") != str(os.getpid()):
            return
        names = os.listdir("/proc")
    except OSError:
        return
    for name in filter(str.isdigit, names):
        with suppress(OSError, IndexError):
            fields = stat_fields(int(name))
            if fields[STATE] != b"Z" or int(fields[THREADS]) > 1:  # the last thread closes the files
                yield Process(int(name), int(fields[PARENT]), int(fields[SESSION]), int(fields[CAUGHT]))
