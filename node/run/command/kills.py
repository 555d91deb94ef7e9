"""Finds the files that were open for writing when a process of the command was killed, and records them as unclosed.

The kernel closes a killed process's files, and reports that like any other close. `KillMonitor` therefore checks at
each close whether the file's writer is dying from a signal. The check follows the close by about a millisecond, so a
file that was closed just before a kill may count as unclosed too. That errs toward the previous version.
"""

from __future__ import annotations

import json
import os
import select
import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from signal import SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGKILL, SIGSEGV

from node.ingest.checkpoints.containers import State, state_of
from node.ingest.checkpoints.formats import DamagedError, opened
from node.ingest.checkpoints.names import is_log, mentions_log
from node.ingest.stability import is_database
from node.restore.publication import private_folder
from node.run.command.processes import ProcessTree, exit_status, files_written_by
from node.run.command.save_activity import SaveActivity
from node.run.command.writes import WriteEvents
from node.watch.checkpoints import is_cut_off
from node.watch.file_sets import LOCK, FileSet
from node.watch.unclosed import RECORD, UnclosedFiles, record_unclosed
from storage.portable.sqlite_files import SIDECARS
from storage.snapshots.entries import ASIDE

ABRUPT = frozenset({SIGKILL, SIGSEGV, SIGBUS, SIGABRT, SIGILL, SIGFPE})  # no handler finishes a save after these
PROCESSES_MAX = 256  # each needs a descriptor; the topmost ones include the ranks
FILES_MAX = 1_000  # open or recently closed files that are remembered
SURVEY_SECONDS_MIN = 0.05  # between two readings of /proc
PAUSE_SECONDS_MIN = 0.001  # between two readings of the events
IDLE_FACTOR = 20  # either reading takes at most a twentieth of one core
RELAY_SECONDS = 0.1  # a shell exits this soon after its command was killed
TEXT_BYTES_MAX = 1 << 20  # of a file that is parsed as JSON
NO_STATE = (*SIDECARS, ".lock", ".pid")  # endings of files that stay open by design


@dataclass(slots=True)
class _CommandProcess:
    """A process of the command."""

    pidfd: int  # -1 if the kernel has none
    is_child: bool  # of `spore run`
    handled: int = 0  # bit N-1 is set if it has ever been seen to catch signal N
    status: int | None = None  # its wait status, once it is exiting


@dataclass(slots=True)
class _Write:
    """A file that is being written."""

    writers: set[int] = field(default_factory=set)  # empty until a survey finds it open
    is_surveyed: bool = False
    is_appended: bool = False  # like a log
    was_signalled: bool = False  # it was open when the command was asked to stop


class _WrittenFiles:
    """Follows which files are being written, and which were closed, from the events of one directory."""

    def __init__(self, root: str) -> None:
        self.open: dict[str, _Write] = {}
        self.closed_ns: dict[str, int] = {}  # when each file was last closed, oldest first
        self._last_closed: list[str] = []  # no file was written after these were closed
        self._root = root
        self._started_ns = time.time_ns()

    def record_write(self, path: str, suspects: dict[str, _Write]) -> None:
        """Note a write, and remove from `suspects` the closes that it proves deliberate.

        A writer that went on to the next file had closed the earlier ones itself. If the writer of an earlier file is
        known, that process is checked instead. A suspect is a closed file that will be recorded as cut off if its
        writer turns out to be dying from a signal.
        """
        self.open.setdefault(path, _Write())
        for earlier in self._last_closed:
            if earlier in suspects and not suspects[earlier].writers:
                del suspects[earlier]
        self._last_closed = []
        suspects.pop(path, None)

    def record_close(self, path: str, suspects: dict[str, _Write]) -> None:
        """Note a close, and add it to `suspects` if a kill would have cut the file off. Appending is harmless.

        The kernel reports the close of a killed process like any other, so the monitor must then check whether each
        suspect's writer is dying.
        """
        write = self.open.pop(path, None)
        if write is None and self._was_written_unnoticed(path):
            write = _Write()
        self.closed_ns.pop(path, None)  # so that it moves to the end
        self.closed_ns[path] = time.time_ns()
        if write is not None and not write.is_appended:
            suspects[path] = write
            self._last_closed = [*self._last_closed[-FILES_MAX:], path]

    def _was_written_unnoticed(self, path: str) -> bool:
        """Whether a file was written without an event: through a memory map, or before its directory was watched."""
        with suppress(OSError):
            return os.lstat(f"{self._root}/{path}").st_mtime_ns > self.closed_ns.get(path, self._started_ns)
        return False

    def closed_just_now(self) -> list[str]:
        """Return the files that were closed a moment ago with no write after them, as a kill would leave them."""
        since_ns = time.time_ns() - RELAY_SECONDS * 1e9
        return [path for path in self._last_closed if self.closed_ns.get(path, 0) > since_ns]

    def forget_oldest(self) -> None:
        """Bound the memory: a table that has reached twice its limit keeps only its newest paths."""
        for table in (self.open, self.closed_ns):
            if len(table) > 2 * FILES_MAX:
                for path in list(table)[:-FILES_MAX]:
                    del table[path]


class KillMonitor:
    """Watches one run's directory while its command runs. `agents` has the sessions that are not the command's."""

    def __init__(self, folder: Path, agents: Collection[int], globs: Sequence[str] = ()) -> None:
        self._root = os.path.realpath(folder)
        self._agents = agents
        self._files = _WrittenFiles(self._root)
        self._events = WriteEvents(self._root)
        self.activity = SaveActivity(self._root, globs)
        self._processes: dict[int, _CommandProcess] = {}
        self._next_survey_at = 0.0
        self._next_read_at = 0.0
        self._saw_kill = False  # of any process of the command
        self._has_recorded = False
        self._killed_saves: set[str] = set()  # the saves whose writers were all seen, and all died of an ABRUPT signal

    def add_child(self, pid: int) -> None:
        """Track the command's first process, so that its death is noticed even before the first survey."""
        self._track_process(pid, is_child=True)

    def before_stop(self) -> None:
        """Note the processes and their open files, because a signal to stop is about to be sent.

        If a process handles the signal and then dies of it, only the files that are open now may have been cut off.
        """
        self._record_killed_writes(())
        self._survey_processes()
        for write in self._files.open.values():
            write.was_signalled = True

    def wait(self, seconds: float, others: Sequence[KillMonitor] = ()) -> None:
        """Sleep until a file is written or a process exits, but at most `seconds`, and then check the closed files.

        `others` watch further directories, and are checked too. Pauses keep the monitor's share of the CPU small. The
        supervisor sleeps here, because only a check soon after a close can tell whether a kill caused it.
        """
        pause_seconds = max(0.0, self._next_read_at - time.monotonic())
        time.sleep(min(seconds, pause_seconds))
        exited = self._await_events(seconds, others)
        cpu_began = time.thread_time()
        self._record_killed_writes(exited)
        cpu_seconds = time.thread_time() - cpu_began
        self._next_read_at = time.monotonic() + max(PAUSE_SECONDS_MIN, IDLE_FACTOR * cpu_seconds)
        is_survey_allowed = time.monotonic() >= self._next_survey_at
        if is_survey_allowed and any(not write.is_surveyed for write in self._files.open.values()):
            self._survey_processes()
        for other in others:
            other.wait(0.0)

    def _await_events(self, seconds: float, others: Sequence[KillMonitor]) -> list[int]:
        """Block until any monitor has a file event or a tracked process exits. Returns the processes that exited.

        Waking at once matters, because a killed process's status may be gone as soon as its parent has reaped it.
        """
        pid_by_fd = {process.pidfd: pid for pid, process in self._processes.items()}
        event_fds = [monitor._events.fd for monitor in (self, *others)]
        poll = select.poll()
        for fd in (*event_fds, *pid_by_fd):
            if fd >= 0:
                poll.register(fd, select.POLLIN)
        ready = poll.poll(seconds * 1000)
        return [pid_by_fd[fd] for fd, _ in ready if fd in pid_by_fd]

    def reaped(self, pid: int, status: int) -> None:
        """Check the files that a child closed as it exited."""
        if pid in self._processes:
            self._processes[pid].status = status
            self._record_killed_writes([pid])

    def finish(self, succeeded: bool) -> None:
        """Complete the record of unclosed files once the command has ended.

        After a failure, files whose format shows that they are cut off are added. After a success the record is
        deleted, because the command has dealt with its killed processes. It stays while a killed writer's save is still
        unfinished, because a script such as `python train.py | tee log` succeeds whatever happens to the trainer.
        """
        self._record_killed_writes(list(self._processes))
        self._events.close()
        if not succeeded:  # an exception or a handler's exit closes a file in the middle of a save
            cut_off = [path for path in self._files.closed_ns if is_cut_off(Path(self._root, path))]
            self._record_unclosed(cut_off)
        elif self._has_recorded and self._killed_saves.isdisjoint(UnclosedFiles.read(self._root).mtimes_ns):
            with suppress(OSError):
                os.unlink(f"{self._root}/{RECORD}")
                os.rmdir(f"{self._root}/{ASIDE}")

    # --- processes ---

    def _track_process(self, pid: int, is_child: bool) -> _CommandProcess:
        """Return the entry of a process. A new one gets a pidfd if possible, which reports its exit at once.

        The monitor checks the tracked processes at each close, to learn whether a kill has closed the file.
        """
        if pid not in self._processes:
            self._processes[pid] = _CommandProcess(-1, is_child)
            if hasattr(os, "pidfd_open"):  # conda-forge's Python lacks it
                with suppress(OSError):  # before Linux 5.3, or forbidden by a container
                    self._processes[pid].pidfd = os.pidfd_open(pid)
        return self._processes[pid]

    def _survey_processes(self) -> None:
        """Read /proc to learn the command's processes, their signal handlers, and which of them writes each open file.

        A killed process cannot be asked any more, so this must be known beforehand.
        """
        cpu_began = time.thread_time()
        running = ProcessTree().descendants(os.getpid(), self._agents)[:PROCESSES_MAX]
        writes = {f"{self._root}/{path}": write for path, write in self._files.open.items()}
        for process in running:
            tracked = self._track_process(process.pid, is_child=False)
            tracked.is_child |= process.parent == os.getpid()
            tracked.handled |= process.handled
            for path, is_appended in files_written_by(process.pid, writes).items():
                writes[path].writers.add(process.pid)
                writes[path].is_appended = is_appended
        for write in writes.values():
            write.is_surveyed = True
        cpu_seconds = time.thread_time() - cpu_began
        self._next_survey_at = time.monotonic() + max(SURVEY_SECONDS_MIN, IDLE_FACTOR * cpu_seconds)
        self._record_killed_writes(self._exited_unnoticed({process.pid for process in running}))

    def _exited_unnoticed(self, running: Collection[int]) -> list[int]:
        """Return the tracked processes that are gone, and whose exit neither a pidfd nor `reaped` will report."""
        unreported = [pid for pid, process in self._processes.items() if process.pidfd < 0 and not process.is_child]
        return [pid for pid in unreported if pid not in running]

    def _exit_status(self, pid: int) -> int:
        """Return a process's wait status if it is exiting, or else 0."""
        member = self._processes[pid]
        if member.status is None:
            member.status = exit_status(pid, member.pidfd)
        return member.status or 0

    def _was_killed_during(self, pid: int, write: _Write) -> bool:
        """Whether a process is dying from a signal that may have cut a write short.

        If so, the file is recorded as unclosed, so that the agent does not store half a save as whole.
        """
        process = self._processes[pid]
        status = self._exit_status(pid)
        if not os.WIFSIGNALED(status):
            return False
        number = os.WTERMSIG(status)
        if number in ABRUPT:
            return True
        has_handler = process.handled >> (number - 1) & 1
        if has_handler:  # it may have saved in the handler, and then raised the signal again
            return write.was_signalled
        return bool(write.writers) or process.is_child  # a trainer terminates its idle workers after its last save

    # --- files ---

    def _record_killed_writes(self, exited: Collection[int]) -> None:
        """Read the events, and record the files that a kill has closed, so that the agent does not store them as whole.

        If a file's writer is unknown, the kill of any process counts. The `exited` processes are then forgotten.
        """
        unclosed = []
        for path, write in self._read_closes().items():
            possible_writers = write.writers & self._processes.keys() if write.writers else self._processes
            killed = {pid for pid in possible_writers if self._was_killed_during(pid, write)}
            if killed:
                unclosed.append(path)
            crashed = {pid for pid in killed if os.WTERMSIG(self._exit_status(pid)) in ABRUPT}
            if crashed and crashed == write.writers and self.activity.checkpoint_of(path):
                self._killed_saves.add(path)
        for pid in exited:
            status = self._exit_status(pid)
            self._saw_kill |= os.WIFSIGNALED(status)
            reports_a_kill = os.WEXITSTATUS(status) - 128 in ABRUPT  # as a shell does for its command
            if reports_a_kill and not self._saw_kill:  # that command was never seen
                unclosed += self._files.closed_just_now()
            process = self._processes.pop(pid)
            if process.pidfd >= 0:
                os.close(process.pidfd)
        self._record_unclosed([path for path in unclosed if not _is_usable_without_close(self._root, path)])

    def _read_closes(self) -> dict[str, _Write]:
        """Apply the queued events, and return the closed files that a kill may have closed, apart from logs.

        The caller checks whether their writers are dying. The events also tell `activity` whether a save is in
        progress, which delays the notice signal.
        """
        suspects: dict[str, _Write] = {}
        for path, is_close in self._events.read():
            if is_log(path) or path.endswith(NO_STATE):
                continue
            self.activity.record_event(path, is_close)
            if is_close:
                self._files.record_close(path, suspects)
            else:
                self._files.record_write(path, suspects)
        self._files.forget_oldest()
        return suspects

    def _record_unclosed(self, paths: list[str]) -> None:
        """Add files to the record that the agent and the next restore read. A failure to write it is ignored."""
        if paths:
            with suppress(OSError):  # on a full disk, the checks of the formats still apply
                private_folder(self._root, ASIDE)
                self._has_recorded = True
                record_unclosed(self._root, paths)


def _is_usable_without_close(root: str, path: str) -> bool:
    """Whether a file is valid after its writer's kill: its format proves it whole, or it is a database or a log.

    Such a file is not recorded as unclosed, so that a kill does not cost its newest content.
    """
    folder, _, name = path.rpartition("/")
    if name in FileSet(LOCK) and Path(root, folder, "CURRENT").exists():  # RocksDB recovers from a crash
        return True
    try:
        with opened(Path(root, path)) as file:
            size = os.fstat(file.fileno()).st_size
            container_state = state_of(file.fileno(), size, path)
            if container_state is not None:
                return container_state is State.WHOLE
            if is_database(file.fileno()):
                return True
            start = file.read(TEXT_BYTES_MAX)
    except DamagedError:
        return True  # it was deleted or renamed
    is_text_log = mentions_log(name) and b"\0" not in start
    if is_text_log or _is_json(start):
        return True
    first_line, newline, _ = start.partition(b"\n")
    is_text = b"\0" not in start  # binary weights may follow a line of hyperparameters
    return is_text and bool(newline) and _is_json(first_line)  # one row per line


def _is_json(content: bytes) -> bool:
    """Whether some bytes are a complete JSON object or array. A number does not count, as it may be cut off."""
    try:
        return isinstance(json.loads(content), dict | list)
    except (ValueError, RecursionError):
        return False
