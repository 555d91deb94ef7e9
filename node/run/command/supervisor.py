"""Runs the user's command as an init process would: forwards signals, and adopts and reaps its orphans.

With a terminal, the command stays in this process group, so that it can read input and job control works. The terminal
then signals both, and such a signal is not forwarded. Without a terminal, the command gets a group of its own, so that
a signal to this process's group reaches it only once.

At a shutdown, systemd sends SIGHUP right after SIGTERM to every process of a login session, which would end the save.
A command in such a session therefore starts with SIGHUP ignored, unless it has a terminal that can hang up.
"""

import ctypes
import math
import os
import signal
import subprocess
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from signal import SIGCHLD, SIGHUP, SIGINT, SIGKILL, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2

from node.base.host.init_system import is_in_login_session
from node.base.host.process_status import shows_signals
from node.base.host.signals import masked
from node.run.command.processes import ProcessTree, send_signal, shell_exit_code
lazy from node.run.command.kills import KillMonitor

STOPPING = (SIGTERM, SIGINT, SIGHUP, SIGQUIT)
FORWARDED = (*STOPPING, SIGUSR1, SIGUSR2)
# linux/prctl.h
PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
SI_KERNEL = 0x80  # asm-generic/siginfo.h; the terminal driver's signals have this code
POLL_SECONDS = 0.05  # between checks for signals, notices and exits
QUIET_POLL_SECONDS = 0.2  # between checks for notices while the command only logs; signals and writes end the wait
QUIET_SECONDS = 2.0  # without a change
SIGSET_WORDS = 16  # of 64 bits, in the C library's sigset_t
HELPERS_SECONDS = 0.5  # after a success, for helpers such as multiprocessing's resource tracker to exit
ORPHANS_SECONDS = 30.0  # after a failure, for the remaining workers to exit; torchrun allows as long
# The end of a notice period is kept for the last upload: this share of it, within these bounds.
KILL_SHARE = 0.2
KILL_SECONDS_MIN = 2.5
KILL_SECONDS_MAX = 15.0
SAVE_SHARE = 2 / 3  # a save in progress gets this part of the command's time, and one on the signal the rest
USR1_SECONDS = 600.0  # an exit this soon after SIGUSR1 is its result; Slurm sends it minutes before a job's end


class StoppedEarly(BaseException):
    """A signal asked to stop before the command had started."""

    def __init__(self, number: int) -> None:
        self.number = number


@dataclass(frozen=True, slots=True)
class StopRequest:
    """A request to stop the command before `deadline`, in Unix time."""

    deadline: float
    why: str
    at_once: bool = False  # send SIGTERM, whatever the notice signal is


@dataclass(frozen=True, slots=True)
class Ending:
    """How the command ended. `code` is its exit code, or 128 plus the number of the signal that killed it."""

    code: int
    preempted: bool  # after a preemption notice, or a signal from another process
    interrupted: bool  # after Ctrl-C at the terminal

    @property
    def succeeded(self) -> bool:
        """Whether the command exited with 0 by itself. Trainers may also exit with 0 when they are asked to stop."""
        return not (self.code or self.preempted or self.interrupted)


@dataclass(slots=True)
class _Notice:
    """The stop request that is in force, and the Unix times at which the supervisor acts on it."""

    request: StopRequest | None = None
    kill_at: float | None = None
    signal_by: float | None = None  # set while the notice signal waits for a save to end


@dataclass(slots=True)
class _Stop:
    """The signals with which the command has been asked to stop."""

    number: int | None = None  # the last one that the supervisor sent
    recipients: set[int] = field(default_factory=set)  # the processes that have had that one
    by_terminal: bool = False  # Ctrl-C has reached the command directly
    usr1_until: float = 0.0  # an exit before this monotonic time is the result of a SIGUSR1


class Supervisor:
    """Supervises one command. Create it in the main thread, before other threads. It replaces the signal handlers.

    The files in `folders` that a kill leaves unfinished are recorded as unclosed. `globs` select further checkpoints,
    and `on_stop` is called when the command is first asked to stop.
    """

    def __init__(
        self,
        notice_signal: int | None,
        say: Callable[[str], None],
        folders: Sequence[Path] = (),
        globs: Sequence[str] = (),
        on_stop: Callable[[], None] = lambda: None,
        on_wake: Callable[[], None] = lambda: None,
    ) -> None:
        self.folders = folders
        self._globs = globs
        self._on_stop = on_stop
        self.on_wake = on_wake  # called in each round, and thus after the command's writes
        self._monitors: list[KillMonitor] = []
        self.agents: set[int] = set()  # children that are agents or relays, and so not part of the command
        self.stopping = False  # whether the command was asked to stop
        self._notice_signal = notice_signal
        self._say = say
        self._caught: deque[int] = deque(maxlen=len(FORWARDED))  # signals that reached a handler
        self._defers_signals = False  # until then, a signal raises StoppedEarly
        self._signal_fd = -1
        self._pid = 0
        self._code: int | None = None  # once the command has exited
        self._ignores_hangup = is_in_login_session() and not _has_terminal()  # the command does, not this process
        self._stop = _Stop()
        self._notice = _Notice()
        for number in FORWARDED:
            if number != SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # keep the effect of nohup
                signal.signal(number, self._catch)
        self._awaited = {number for number in FORWARDED if signal.getsignal(number) != signal.SIG_IGN}

    def _catch(self, number: int, _frame: object) -> None:
        """Handle a signal. Before the command starts it aborts the attempt, and later it is queued for forwarding."""
        if not self._defers_signals and number != SIGUSR2:
            self._defers_signals = True  # a second signal must not interrupt the cleanup
            self.stopping = True
            raise StoppedEarly(number)
        self._caught.append(number)

    def defer_signals(self) -> None:
        """Queue signals from now on instead of raising StoppedEarly, so that they cannot interrupt a cleanup."""
        self._defers_signals = True

    def signals_blocked(self) -> AbstractContextManager[None]:
        """Block the signals in this thread and in threads that start meanwhile, so that `run` learns their senders."""
        return masked(self._awaited)

    def signals_unblocked(self) -> AbstractContextManager[None]:
        """Unblock the signals in this thread, so that a process that is started meanwhile can receive them."""
        return masked(self._awaited, signal.SIG_UNBLOCK)

    def changed_at(self) -> float:
        """Return the monotonic time of the last change to a file other than a log, or infinity if that is unknown."""
        return max((monitor.changed_at for monitor in self._monitors), default=math.inf)

    def run(
        self,
        command: Sequence[str],
        env: Mapping[str, str],
        requested: Callable[[], StopRequest | None],
        outputs: tuple[int | None, int | None] = (None, None),
    ) -> Ending:
        """Run the command until it and its workers have exited. Raises OSError if it cannot be started.

        Meanwhile it forwards signals, and stops the command when `requested` returns a reason. The workers are awaited
        because they may still be saving, and the flush must come after their last write. `outputs` replace its standard
        output and error.
        """
        prctl = ctypes.CDLL(None).prctl
        # Workers whose parent dies become children of this process, which can then signal and await them.
        prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        signal.signal(SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard the exit code
        with self.signals_blocked():
            self.defer_signals()
            if self.folders:
                self._monitors = [KillMonitor(folder, self.agents, self._globs) for folder in self.folders]
            prepare = partial(_prepare_child, prctl, self._ignores_hangup)
            # A terminal's input needs our process group. Otherwise an own group keeps a signal from arriving twice.
            group = None if _has_terminal() else 0
            # The command inherits open descriptors as it would from a shell; ours are all closed on exec.
            child = subprocess.Popen(
                command,
                env=env,
                stdout=outputs[0],
                stderr=outputs[1],
                process_group=group,
                close_fds=False,
                preexec_fn=prepare,  # noqa: PLW1509
            )
            self._pid = child.pid
            child.returncode = 0  # `_reap` waits for it, not `Popen`
            for monitor in self._monitors:
                monitor.add_child(child.pid)
            with _signal_descriptor(self._awaited) as self._signal_fd:
                while self._code is None:
                    self._step(requested)
            self._signal_fd = -1
            self._receive_pending_signals()  # Slurm and systemd signal the command too, and it may have exited first
            was_asked_to_stop = self.stopping or time.monotonic() < self._stop.usr1_until
            preempted = was_asked_to_stop and not self._stop.by_terminal
            self._await_orphans(requested)
            ending = Ending(self._code, preempted, interrupted=self._stop.by_terminal)
            for monitor in self._monitors:
                monitor.finish(ending.succeeded, ending.code)
        return ending

    def _step(self, requested: Callable[[], StopRequest | None]) -> None:
        """Supervise for one round: forward signals, act on the stop request and its deadlines, and reap children.

        A command that outlasts its notice is killed, so that time remains for the last upload.
        """
        self._receive_signals_or_sleep()
        request = requested()
        if request != self._notice.request:
            self._on_request(request)
        notice = self._notice
        if notice.signal_by is not None and (time.time() >= notice.signal_by or not self._is_saving()):
            self._send_notice_signal()
        if notice.kill_at is not None and time.time() >= notice.kill_at:
            send_signal(SIGKILL, self._roots(ProcessTree()))
        self._reap()
        self.on_wake()

    def _receive_signals_or_sleep(self) -> None:
        """Handle the pending signals. If none is pending, wait briefly, while the monitors follow the writes."""
        if self._receive_pending_signals():
            return
        if self._monitors:
            is_quiet = time.monotonic() > self.changed_at() + QUIET_SECONDS
            seconds = QUIET_POLL_SECONDS if is_quiet and self._signal_fd >= 0 and not self.stopping else POLL_SECONDS
            self._monitors[0].wait(seconds, self._monitors[1:], self._signal_fd)
        else:
            time.sleep(POLL_SECONDS)

    def _receive_pending_signals(self) -> bool:
        """Handle the signals that have arrived, and return whether there were any.

        The signals are blocked and fetched here, because a handler cannot tell the terminal's Ctrl-C, which the command
        has had too, from a scheduler's signal.
        """
        has_received = bool(self._caught)
        for _ in self._awaited:  # each can be pending once
            # With a timeout, CPython returns uninitialized data if Ctrl-Z suspends the process for longer than that.
            received = signal.sigtimedwait(self._awaited, 0)
            if received is None:
                break
            has_received = True
            if self._ignores_hangup and (received.si_signo, received.si_pid) == (SIGHUP, 1):
                continue  # systemd has sent SIGTERM too
            self._on_signal(received.si_signo, by_terminal=received.si_code == SI_KERNEL)
        while self._caught:
            self._on_signal(self._caught.popleft(), by_terminal=False)
        return has_received

    def _on_signal(self, number: int, by_terminal: bool) -> None:
        """Forward a signal to the command, unless the terminal has sent it there already.

        A second Ctrl-C could abort the save that the first one began. The origin also decides whether the run counts as
        stopped by the user or as preempted.
        """
        if by_terminal and number in (SIGINT, SIGQUIT):
            if self._stop.by_terminal and self._code is not None:
                self._stop_with(SIGTERM)  # the background jobs of a script ignore the terminal's signals
            self._stop.by_terminal = True
        elif number == SIGHUP and self._ignores_hangup and not ProcessTree().handlers(self._pid, SIGHUP, depth=1):
            self._stop_with(SIGTERM)
        elif number in STOPPING:
            self._stop_with(number)
        else:
            self._forward_user_signal(number)

    def _forward_user_signal(self, number: int) -> None:
        """Send SIGUSR1 or SIGUSR2 to the processes that handle it, or to the command itself if none does.

        Schedulers warn of a job's end with SIGUSR1. Without a handler it would kill the command before a save, so the
        command gets the notice signal instead.
        """
        tree = ProcessTree()
        roots = self._roots(tree)
        handlers = [pid for root in roots for pid in tree.handlers(root, number)]
        if number == SIGUSR1:
            self._stop.usr1_until = time.monotonic() + USR1_SECONDS
            can_see_handlers = shows_signals() and tree.children(os.getpid())
            if not handlers and self._notice_signal and can_see_handlers:
                self._stop_with(self._notice_signal)
                return
        send_signal(number, handlers or roots)

    def _on_request(self, request: StopRequest | None) -> None:
        """Act on a changed stop request: signal the command once, and schedule its kill. None cancels the kill.

        The kill comes before the request's deadline, so that time remains for the last upload.
        """
        is_new = self._notice.request is None
        was_waiting_for_save = self._notice.signal_by is not None
        self._notice = _Notice(request)
        if request is None:
            self.stopping = self._stop.number is not None
            for monitor in self._monitors:
                monitor.activity.reset()
            return
        notice_seconds = max(0.0, request.deadline - time.time())
        upload_seconds = min(KILL_SECONDS_MAX, max(KILL_SECONDS_MIN, notice_seconds * KILL_SHARE))
        self._notice.kill_at = request.deadline - upload_seconds
        exit_seconds = max(0.0, self._notice.kill_at - time.time())
        if is_new:
            self._say(f"{request.why}; the command has {exit_seconds:.0f} s to exit")
        if request.at_once:
            if self._stop.number != SIGTERM:
                self._stop_with(SIGTERM)
        elif is_new or was_waiting_for_save:
            self._signal_after_save(exit_seconds * SAVE_SHARE, announce=is_new)
        self.stopping = True

    def _signal_after_save(self, seconds: float, announce: bool) -> None:
        """Send the notice signal now, or within `seconds` if it would cut off a save that is in progress.

        SIGUSR1 and SIGUSR2 are never delayed, because the user chooses them only for a trainer that handles them.
        """
        may_end_the_command = self._notice_signal in STOPPING and self._stop.number is None
        if not (may_end_the_command and self._is_saving()):
            self._send_notice_signal()
            return
        self._notice.signal_by = time.time() + seconds
        if announce:
            self._say(f"the command is saving, so the signal waits for up to {seconds:.0f} s")

    def _is_saving(self) -> bool:
        """Whether the command is in the middle of a save in any of the run's directories."""
        return any(monitor.activity.is_saving() for monitor in self._monitors)

    def _send_notice_signal(self) -> None:
        """Send the signal that announces a preemption, unless the user turned it off or the command has had it."""
        self._notice.signal_by = None
        if self._notice_signal is not None and self._notice_signal != self._stop.number:
            self._stop_with(self._notice_signal)

    def _stop_with(self, number: int) -> None:
        """Ask the command to stop with a signal. Its exit then counts as a preemption, whatever its exit code is.

        Trainers may exit with 0 on such a signal, and the run would otherwise pass for finished and never be continued.
        """
        if self._stop.number is None:
            self._on_stop()
        self.stopping = True
        self._stop.number = number
        self._stop.recipients = set()
        self._signal_new_recipients(ProcessTree())

    def _signal_new_recipients(self, tree: ProcessTree) -> None:
        """Send the stop signal to the processes that have not had it, such as a trainer whose shell has just died.

        That trainer would otherwise run on until it is killed, without a chance to save. No process gets the signal
        twice, which could abort its save.
        """
        number = self._stop.number
        if number is None:
            return
        recipients = {pid for root in self._roots(tree) for pid in tree.recipients(root, number)}
        new = recipients - self._stop.recipients
        if not new:
            return
        for monitor in self._monitors:
            # The signal may cut off the files that are open now, and a dead process no longer shows them.
            monitor.before_stop()
        send_signal(number, sorted(new))
        self._stop.recipients |= new

    def _roots(self, tree: ProcessTree) -> list[int]:
        """Return the command or, once it has exited, the processes that it left behind."""
        if self._code is None:
            return [self._pid]
        return [child.pid for child in tree.children(os.getpid()) if child.session not in self.agents]

    def _await_orphans(self, requested: Callable[[], StopRequest | None]) -> None:
        """Wait for processes that outlive the command, because they may still be saving.

        They are the trainer below a shell that the signal killed, or the workers of a killed torchrun, which have
        sessions of their own. After a success they are daemons that the user wants, and are left alone.
        """
        has_failed = bool(self._code)
        has_time_limit = not (self.stopping or self._stop.by_terminal)  # otherwise the signal's sender sets the limit
        until = time.monotonic() + (ORPHANS_SECONDS if has_failed else HELPERS_SECONDS)
        if has_failed and has_time_limit:
            self._stop.number = SIGTERM
        announce_at = time.monotonic() + HELPERS_SECONDS if self._stop.by_terminal else math.inf
        while True:
            tree = ProcessTree()
            roots = self._roots(tree)
            if not roots:
                return
            self._signal_new_recipients(tree)
            if time.monotonic() > announce_at:
                self._say(f"waiting for process {roots[0]}, which the command left running; Ctrl-C sends it SIGTERM")
                announce_at = math.inf
            if has_time_limit and time.monotonic() > until:
                if not has_failed:
                    self._say(f"the command left process {roots[0]} running; its later writes are not protected")
                    return
                send_signal(SIGKILL, roots)
            self._step(requested)

    def _reap(self) -> None:
        """Collect every child that has exited, as an init process must, and keep the exit code of the command.

        Orphaned workers become children of this process, and would otherwise stay as zombies. The monitors get each
        status, to learn whether a kill has cut off a file.
        """
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG)
                if pid == 0:
                    return
                for monitor in self._monitors:
                    monitor.reaped(pid, status)
                if pid == self._pid and self._code is None:
                    self._code = shell_exit_code(status)

    @contextmanager
    def interruptible(self) -> Iterator[None]:
        """Let Ctrl-C raise KeyboardInterrupt, if there is a terminal. A scheduler's signal must not end the flush."""
        before = signal.signal(SIGINT, signal.default_int_handler if _has_terminal() else self._catch)
        try:
            yield
        finally:
            signal.signal(SIGINT, before)


@contextmanager
def _signal_descriptor(numbers: set[signal.Signals]) -> Iterator[int]:
    """Yield a descriptor that is readable while one of these blocked signals is pending, or -1; see signalfd(2)."""
    mask = (ctypes.c_uint64 * SIGSET_WORDS)(sum(1 << (number - 1) for number in numbers))
    fd = ctypes.CDLL(None).signalfd(-1, mask, os.O_CLOEXEC)
    try:
        yield fd
    finally:
        if fd >= 0:
            os.close(fd)


def bind_to(parent: int, number: int) -> None:
    """Have the kernel signal this process when its parent dies, or exit if it has; see PR_SET_PDEATHSIG(2const)."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, number, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(128 + number)


def _prepare_child(prctl: Callable[..., int], ignores_hangup: bool) -> None:
    """Between fork and exec, give the command default signal handling, and SIGTERM if the supervisor dies.

    Without its supervisor the command would go on writing without a lease.
    """
    prctl(PR_SET_PDEATHSIG, SIGTERM, 0, 0, 0)
    for number in FORWARDED:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.SIG_DFL)
    if ignores_hangup:
        signal.signal(SIGHUP, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _has_terminal() -> bool:
    """Whether this process has a controlling terminal, which would send Ctrl-C to the command too."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK))
    except OSError:
        return False
    return True
