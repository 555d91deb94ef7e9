"""Finds the files that were open for writing when a process of the command was killed, and records them as unclosed.

The kernel closes a killed process's files, and reports that like any other close. `KillMonitor` therefore checks at
each close whether the file's writer is dying from a signal. The check follows the close by about a millisecond, so a
file that was closed just before a kill may count as unclosed too. That errs toward the previous version. If the
kernel no longer knows how the writer has exited, `lost_writers` applies.

It also records the continuous files (see `written_files`), and the last writes before an abort. A script may hide the
abort of its trainer, as `python train.py; echo done` does, so the exit of each process counts.
"""

import math
import os
import select
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from signal import SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGINT, SIGKILL, SIGSEGV

from node.base.host.process_status import LOST, exit_status, open_pidfd, shows_signals
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.run.command.lost_writers import LostWriters
from node.run.command.processes import FileUse, ProcessTree, files_written_by, shell_exit_code
from node.run.command.save_activity import SaveActivity
from node.run.command.writes import Event, WriteEvents
from node.run.command.written_files import Write, WrittenFiles
from node.saves.checkpoints import is_cut_off, is_usable_without_close
from node.saves.names import is_log
from node.saves.save_names import is_report
from node.saves.unclosed import PAUSE_SECONDS, Mark, UnclosedFiles, delete_record, record_unclosed
from storage.portable.sqlite_files import SIDECARS

ABRUPT = frozenset({SIGKILL, SIGSEGV, SIGBUS, SIGABRT, SIGILL, SIGFPE})  # no handler finishes a save after these
PROCESSES_MAX = 256  # each needs a descriptor; the writers come first, and then the topmost ones
SURVEY_SECONDS_MIN = 0.05  # between two readings of /proc
PAUSE_SECONDS_MIN = 0.001  # between two readings of the events
PAUSE_SECONDS_MAX = 0.05  # a killed writer's status may be gone after a pause
IDLE_FACTOR = 20  # either reading takes at most a twentieth of one core
SURVEY_SECONDS_MAX = 10.0  # a file can be opened and mapped without any event
EXCEPTION_CODES = (1, 101)  # most languages exit with 1 after an uncaught exception, and Rust with 101
FULL_DISK_BYTES = 1 << 20  # a file system may refuse a write while this much is still free
NO_STATE = (*SIDECARS, ".lock", ".pid")  # endings of files that stay open by design


@dataclass(slots=True)
class _CommandProcess:
    """A process of the command."""

    pidfd: int  # -1 if the kernel has none
    is_child: bool  # of `spore run`
    is_job: bool = False  # its parent is a shell, which may ignore its exit code
    handled: int = 0  # bit N-1 is set if it has ever been seen to catch signal N
    status: int | None = None  # its wait status or LOST, once it is exiting

    @property
    def is_lost(self) -> bool:
        """Whether it has exited, and neither the kernel nor `reaped` will say how."""
        return self.status == LOST and not self.is_child


class KillMonitor:
    """Watches one run's directory while its command runs. `agents` has the sessions that are not the command's."""

    def __init__(self, folder: Path, agents: Collection[int], globs: Sequence[str] = ()) -> None:
        self._root = os.path.realpath(folder)
        self._agents = agents
        self._files = WrittenFiles(self._root, globs)
        self._events = WriteEvents(self._root)
        self._lost_writers = LostWriters(self._root)
        self.activity = SaveActivity(self._root, globs)
        self._processes: dict[int, _CommandProcess] = {}
        self._next_survey_at = 0.0
        self._next_read_at = 0.0
        self._has_pidfds = True
        self._saw_kill = False  # of any process of the command
        self._stopped_at = math.inf  # when the command was first asked to stop
        self._has_unsurveyed_close = False
        self._continuous: set[str] = set()  # as recorded
        record_unclosed(self._root, UnclosedFiles.read(self._root).continuous(), Mark.ORDINARY)
        self._cut_writes: set[str] = set()  # their marks outlast a success, because their own writers were aborted
        self._followed_by_exit: Write | None = None  # a job has exited since this write, so its writer may be gone

    @property
    def changed_at(self) -> float:
        """See `WriteEvents.changed_at`."""
        return self._events.changed_at

    def add_child(self, pid: int) -> None:
        """Track the command's first process, so that its death is noticed even before the first survey."""
        self._has_pidfds = self._track_process(pid, is_child=True).pidfd >= 0

    def before_stop(self) -> None:
        """Note the processes and their open files, because a signal to stop is about to be sent.

        If a process handles the signal and then dies of it, only the files that are open now may have been cut off.
        """
        self._record_killed_writes(())
        self._survey_processes()
        for write in self._files.open.values():
            write.was_signalled = True
        self._stopped_at = min(self._stopped_at, time.monotonic())

    def wait(self, seconds: float, others: Sequence[KillMonitor] = (), signal_fd: int = -1) -> None:
        """Sleep until a write, an exit or a signal, but at most `seconds`, and then check the closed files.

        `others` watch further directories, and are checked too. Pauses keep the monitor's share of the CPU small. The
        supervisor sleeps here, because only a check soon after a close can tell whether a kill caused it.
        """
        exited = self._await_events(seconds, others, signal_fd)
        cpu_began = time.thread_time()
        self._record_killed_writes(exited)
        cpu_seconds = time.thread_time() - cpu_began
        self._next_read_at = time.monotonic() + max(PAUSE_SECONDS_MIN, IDLE_FACTOR * cpu_seconds)
        has_news = self._has_unsurveyed_close or any(not write.is_surveyed for write in self._files.open.values())
        has_news |= not (self._events.is_watching and self._has_pidfds)  # only a survey finds writes or exits then
        if time.monotonic() >= self._next_survey_at + (0 if has_news else SURVEY_SECONDS_MAX):
            self._survey_processes()
        self._lost_writers.expire(min(self._stopped_at, time.monotonic()) - PAUSE_SECONDS)
        for other in others:
            other.wait(0.0)

    def _await_events(self, seconds: float, others: Sequence[KillMonitor], signal_fd: int) -> list[int]:
        """Block until any monitor has a file event or a tracked process exits. Returns the processes that exited.

        Waking at once matters, because a killed process's status may be gone as soon as its parent has reaped it.
        """
        pid_by_fd = {process.pidfd: pid for pid, process in self._processes.items()}
        event_fds = [monitor._events.fd for monitor in (self, *others)]
        poll = select.poll()
        for fd in (signal_fd, *event_fds, *pid_by_fd):
            if fd >= 0:
                poll.register(fd, select.POLLIN)
        read_at = min(self._next_read_at, time.monotonic() + min(seconds, PAUSE_SECONDS_MAX))
        ready = poll.poll(seconds * 1000)
        pause_seconds = read_at - time.monotonic()
        if pause_seconds > 0:  # sleeping before the poll would cost a quiet command a second wake-up
            time.sleep(pause_seconds)
            ready = poll.poll(0)
        return [pid_by_fd[fd] for fd, _ in ready if fd in pid_by_fd]

    def reaped(self, pid: int, status: int) -> None:
        """Check the files that a child closed as it exited."""
        if pid in self._processes:
            self._processes[pid].status = status
            self._record_killed_writes([pid])

    def finish(self, succeeded: bool, code: int) -> None:
        """Complete the record of unclosed files once the command has ended.

        After a success, only the marks of the writes that an aborted process has left remain. The other marks are
        about files that a killed process had only inherited.
        """
        self._record_killed_writes(list(self._processes))
        self._events.close()
        if not _is_crash(code):
            self._lost_writers.revoke()
        if not succeeded:
            self._record_last_writes(code)
            return
        record = UnclosedFiles.read(self._root)
        marked = {*record.mtimes_ns, *record.marks}
        if marked.isdisjoint(self._cut_writes):
            delete_record(self._root)
        else:
            record_unclosed(self._root, marked - self._cut_writes - record.continuous(), Mark.ORDINARY)

    def _record_aborts(self, exited: Collection[int]) -> None:
        """Record the last writes if a process that may have made them has crashed.

        That is a known writer of the last file, or else the first job to exit after it. The exit of a later job says
        nothing about the trainer: the script may have terminated a helper, or run a program that fails.
        """
        last = self._files.last_state
        if last is None:
            return
        jobs = [pid for pid in exited if self._processes[pid].is_job and last is not self._followed_by_exit]
        if jobs:
            self._followed_by_exit = last
        codes = {pid: shell_exit_code(self._exit_status(pid)) for pid in exited}
        crashes = [codes[pid] for pid in jobs if _is_crash(codes[pid])]
        for pid, code in codes.items():  # a trainer terminates its idle workers, so SIGTERM does not count here
            has_failed = code in EXCEPTION_CODES or code - 128 in ABRUPT
            if has_failed and last.writers == {pid} and not self._processes[pid].is_child:
                crashes.append(code)
        if crashes:
            self._record_last_writes(max(crashes))

    def _record_last_writes(self, code: int) -> None:
        """Record the last files that are cut off, and those that an abort may have separated from the rest of a save.

        A process was not aborted if it chose its own exit code, or if it saved and exited after a request to stop.
        """
        for path in self._events.missed_since(time.time() - PAUSE_SECONDS):
            if path not in self._files.closed and not _is_ignored(path):
                self._files.record_arrival(path, is_renamed=False)
        record = UnclosedFiles.read(self._root)
        in_effect = {path for path, mark in record.marks.items() if mark is not Mark.ORDINARY}
        recorded = {*record.mtimes_ns, *self._continuous, *(in_effect & self._cut_writes)}
        aborted_at = min(self._stopped_at, time.monotonic())
        was_aborted = self._stopped_at < math.inf or _is_crash(code)
        written_last = self._files.written_last()
        last = self._files.last_state
        since = min(aborted_at, last.closed_at if last else math.inf) - PAUSE_SECONDS
        # A signal cuts only the writes of its moment. After an exception, a program may take minutes to exit.
        cut_since = aborted_at - (INCOMPLETE_SECONDS if self._may_have_raised(code) else PAUSE_SECONDS)
        for path, write in self._files.closed.items():
            if path in recorded or write.closed_at <= since:
                continue
            is_deliberate = write.opened_at > self._stopped_at and code - 128 not in ABRUPT
            mark: Mark | None = None
            if write.closed_at > cut_since and is_cut_off(Path(self._root, path)):
                mark = Mark.UNCLOSED
            elif was_aborted and not is_deliberate:
                mark = self._mark_before_abort(write, code, aborted_at, is_last=path in written_last)
            if mark is not None:
                self._cut_writes.add(path)
                record_unclosed(self._root, [path], mark, aborted_at - write.closed_at)

    def _may_have_raised(self, code: int) -> bool:
        """Whether an exception may have ended the command, and not a signal or a request to stop."""
        has_died_of_signal = code > 128 and self._saw_kill and code - 128 != SIGINT  # Python unwinds after Ctrl-C
        return not (self._stopped_at < math.inf or has_died_of_signal)

    def _mark_before_abort(self, write: Write, code: int, aborted_at: float, is_last: bool) -> Mark | None:
        """Return the mark of a file that was closed before an abort, or None if it is a save that lacks nothing."""
        is_unwound = is_last and (self._may_have_raised(code) or write.was_signalled)
        if write.closed_at <= aborted_at - PAUSE_SECONDS:
            return None if write.is_whole_save else Mark.PAUSED
        if write.has_lost_writer:
            return Mark.SUSPECT if is_unwound and not write.has_usual_size else Mark.UNWOUND
        if write.is_whole_save and (write.is_full_size or not is_unwound):
            return None
        return Mark.UNWOUND if is_unwound else Mark.LAST

    # --- processes ---

    def _track_process(self, pid: int, is_child: bool) -> _CommandProcess:
        """Return the entry of a process. A new one gets a pidfd if possible, which reports its exit at once.

        The monitor checks the tracked processes at each close, to learn whether a kill has closed the file.
        """
        if pid not in self._processes:
            pidfd = open_pidfd(pid)
            was_missed = pidfd < 0 and self._has_pidfds and not is_child  # it was gone before its files were read
            self._processes[pid] = _CommandProcess(pidfd, is_child, status=0 if was_missed else None)
        return self._processes[pid]

    def _survey_processes(self) -> None:
        """Read /proc to learn the command's processes, their signal handlers, and which of them writes each open file.

        A killed process cannot be asked any more, so this must be known beforehand.
        """
        cpu_began = time.thread_time()
        running = ProcessTree().descendants(os.getpid(), self._agents)
        written = {process.pid: self._files_of(process.pid) for process in running}
        writers_first = sorted(running, key=lambda process: not written[process.pid])
        parents = {process.parent for process in running}
        shells = {process.pid for process in running if process.pid in parents and process.is_shell}
        for process in writers_first[:PROCESSES_MAX]:
            tracked = self._track_process(process.pid, is_child=False)
            tracked.is_child |= process.parent == os.getpid()
            tracked.is_job |= process.parent in shells
            tracked.handled |= process.handled
            self._note_writer(process.pid, written[process.pid])
        self._untrack_idle({process.pid for process in writers_first[PROCESSES_MAX:]})
        self._has_unsurveyed_close = False
        for write in self._files.open.values():
            write.is_surveyed = True
        cpu_seconds = time.thread_time() - cpu_began
        self._next_survey_at = time.monotonic() + max(SURVEY_SECONDS_MIN, IDLE_FACTOR * cpu_seconds)
        self._record_killed_writes(self._exited_unnoticed(written))

    def _untrack_idle(self, surplus: set[int]) -> None:
        """Forget those of the processes beyond PROCESSES_MAX that are no children and have no open write."""
        for pid in (surplus & self._processes.keys()) - self._files.writers():
            if not self._processes[pid].is_child:
                self._untrack(pid)

    def _untrack(self, pid: int) -> None:
        process = self._processes.pop(pid)
        if process.pidfd >= 0:
            os.close(process.pidfd)

    def _files_of(self, pid: int) -> dict[str, FileUse]:
        """Return the files that a process has open or mapped for writing, apart from the ignored ones."""
        return {path: use for path, use in files_written_by(pid, self._root).items() if not _is_ignored(path)}

    def _note_writer(self, pid: int, files: Mapping[str, FileUse]) -> None:
        for path, use in files.items():
            write = self._files.begin(path)
            write.writers.add(pid)
            write.is_appended |= use is FileUse.APPENDED
            write.is_mapped |= use is FileUse.MAPPED

    def _exited_unnoticed(self, running: Collection[int]) -> list[int]:
        """Return the tracked processes that are gone, and whose exit neither a pidfd nor `reaped` will report."""
        unreported = [pid for pid, process in self._processes.items() if process.pidfd < 0 and not process.is_child]
        return [pid for pid in unreported if pid not in running]

    def _exit_status(self, pid: int) -> int:
        """Return a process's wait status if it is exiting and the status is known, or else 0."""
        member = self._processes[pid]
        if member.status is None:
            member.status = exit_status(pid, member.pidfd)
        return 0 if member.status is None or member.status == LOST else member.status

    def _was_killed_during(self, pid: int, write: Write) -> bool:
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
        closes = self._read_closes()
        if not (closes or exited or self._files.open):
            return
        if exited and not shows_signals():  # the process still seemed to run when its files closed
            closes |= {write.path: write for write in self._files.closed_just_now()}
        for path, write in closes.items():
            possible_writers = write.writers & self._processes.keys() if write.writers else self._processes
            killed = {pid for pid in possible_writers if self._was_killed_during(pid, write)}
            if killed:
                unclosed.append(write)
            elif any(self._processes[pid].is_lost for pid in possible_writers):
                self._record_lost_writer(write)
            if killed and write.writers <= killed:
                self._cut_writes.add(path)
        for pid in self._files.writers() & self._processes.keys():
            self._exit_status(pid)  # a dying process shows it while its memory is freed, before its files close
        for pid in exited:
            status = self._exit_status(pid)
            self._saw_kill |= os.WIFSIGNALED(status)
            reports_a_kill = os.WEXITSTATUS(status) - 128 in ABRUPT  # as a shell does for its command
            if reports_a_kill and not self._saw_kill:  # that command was never seen
                unclosed += self._files.closed_just_now()
        for write in unclosed:
            write.was_killed = not is_usable_without_close(self._root, write.path)
        self._record_continuous([*closes.values(), *self._files.open.values()])
        record_unclosed(self._root, {write.path for write in unclosed if write.was_killed} - self._continuous)
        self._record_full_disk([path for path, write in closes.items() if not write.was_killed])
        self._record_aborts(exited)
        for pid in exited:
            self._untrack(pid)

    def _record_full_disk(self, closed: Collection[str]) -> None:
        """Record the files that were closed on a full disk, because their program may go on after the error."""
        if not closed or not _is_full(self._root):
            return
        for path in set(closed) - self._continuous:
            self._cut_writes.add(path)
            record_unclosed(self._root, [path], Mark.UNCLOSED if is_cut_off(Path(self._root, path)) else Mark.UNWOUND)

    def _record_lost_writer(self, write: Write) -> None:
        """Record a file that a kill may have closed. A save after a request to stop is expected to end its writer."""
        path = write.path
        is_save = self.activity.checkpoint_of(path)
        is_settled = write.has_lost_writer or write.was_killed or path in self._continuous
        if is_settled or not (is_save or write.writers) or is_usable_without_close(self._root, path):
            return
        write.has_lost_writer = True
        if is_save and write.writers and is_cut_off(Path(self._root, path)):  # the format proves it
            self._cut_writes.add(path)
            record_unclosed(self._root, [path], Mark.SUSPECT)
            return
        is_exit_unexpected = bool(is_save and write.writers) and write.opened_at < self._stopped_at
        self._lost_writers.record(write, is_exit_unexpected)

    def _record_continuous(self, writes: Sequence[Write]) -> None:
        """Record the files that have become continuous, and those that the command now writes from their start."""
        for write in writes:
            if write.is_recorded:
                continue
            if self._files.is_continuous(write):
                write.is_recorded = True
                if write.is_created or write.path not in self._continuous:
                    record_unclosed(self._root, [write.path], Mark.CONTINUOUS)
                self._continuous.add(write.path)
            elif write.path in self._continuous:
                self._continuous.remove(write.path)
                record_unclosed(self._root, [write.path], Mark.ORDINARY)

    def _read_closes(self) -> dict[str, Write]:
        """Apply the queued events, and return the closed files that a kill may have closed, apart from logs.

        The caller checks whether their writers are dying. The events also tell `activity` whether a save is in
        progress, which delays the notice signal.
        """
        suspects: dict[str, Write] = {}
        for path, event in self._read_events():
            if event is Event.LOGGED:
                self._files.record_report()
            if _is_ignored(path):
                continue
            if event in (Event.ARRIVED, Event.RENAMED):
                self._files.record_arrival(path, event is Event.RENAMED)
                continue
            if path in self._continuous:
                self.activity.forget(path)
            else:
                self.activity.record_event(path, event is Event.CLOSED)
            if event is Event.CLOSED:
                self._files.record_close(path, suspects)
                self._has_unsurveyed_close |= not is_report(path)
            else:
                self._files.record_write(path, event is Event.CREATED, suspects)
        self._files.forget_oldest()
        return suspects

    def _read_events(self) -> Iterator[tuple[str, Event]]:
        """Yield the queued events. A file without events has been closed once none of its writers has it open."""
        yield from self._events.read()
        writes = {path: write for path, write in self._files.open.items() if write.writers}
        polled = set(self._events.unwatched(writes))
        for path, write in writes.items():
            write.may_miss_close |= self._events.has_overflowed
            if write.may_miss_close:
                polled.add(path)
        writers = {pid for path in polled for pid in writes[path].writers}
        still_open = {path for pid in writers for path in files_written_by(pid, self._root)}
        for path in polled - still_open:
            yield path, Event.MODIFIED
            yield path, Event.CLOSED


def _is_crash(code: int) -> bool:
    """Whether an exit code is that of an uncaught exception or of a signal."""
    return code in EXCEPTION_CODES or code > 128


def _is_full(folder: str) -> bool:
    """Whether a directory's file system is known to be full. Some FUSE file systems report no size."""
    with suppress(OSError):
        space = os.statvfs(folder)
        free_blocks = space.f_bavail if os.geteuid() else space.f_bfree
        return space.f_blocks > 0 and free_blocks * space.f_frsize < FULL_DISK_BYTES
    return False


def _is_ignored(path: str) -> bool:
    """Whether a file stays open by design, and the agent has rules of its own for it."""
    return is_log(path) or path.endswith(NO_STATE)
