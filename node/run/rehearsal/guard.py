"""Makes sure that no process outlives a rehearsal, even if the process that the user started is killed."""

import ctypes
import os
import signal
import sys
import time
from collections.abc import Collection

from node.base.host.signals import masked
from node.run.command.processes import ProcessTree, send_signal, shell_exit_code
from node.run.command.supervisor import PR_SET_CHILD_SUBREAPER, STOPPING, bind_to

POLL_SECONDS = 0.05
KILL_SECONDS = 30.0  # a process that survives this long belongs to another user, or waits for a device


class Interrupted(Exception):
    """A signal has asked the rehearsal to stop."""


class Guard:
    """Moves the rehearsal into a worker process, which learns of signals and of its parent's death."""

    def __init__(self) -> None:
        self.signal = 0  # the first one that the worker has received

    def fork(self) -> int | None:
        """Return None in the worker. In the caller, wait for the worker and return its exit code. Use no thread yet.

        The worker has a session of its own, so that it can clean up after a kill of the caller's process group.
        """
        is_under_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
        stopping = [number for number in STOPPING if not (number == signal.SIGHUP and is_under_nohup)]
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # an inherited SIG_IGN would discard exit codes

        def forward_to_worker(number: int, _frame: object) -> None:
            send_signal(number, [worker])

        with masked(stopping):
            worker = fork_bound(signal.SIGTERM)
            for number in stopping:
                signal.signal(number, forward_to_worker if worker else self._catch)
        if worker:
            _, status = os.waitpid(worker, 0)
            return shell_exit_code(status)
        os.setsid()
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        return None

    def _catch(self, number: int, _frame: object) -> None:
        """Remember the first signal, so that the next `pause` ends the rehearsal at a point where it can clean up."""
        self.signal = self.signal or number

    def pause(self) -> None:
        """Wait briefly. Raises Interrupted."""
        time.sleep(POLL_SECONDS)
        if self.signal:
            raise Interrupted


def fork_bound(number: int) -> int:
    """Fork a child that receives a signal when this process dies.

    The child can then end or clean up even if this process is killed. The flush keeps buffered output from being
    printed by both.
    """
    sys.stdout.flush()
    sys.stderr.flush()
    parent = os.getpid()
    child = os.fork()
    if not child:
        bind_to(parent, number)
    return child


def descendants(pid: int, spared: Collection[int] = ()) -> list[int]:
    """Return the processes below one, except those of the `spared` sessions."""
    return [process.pid for process in ProcessTree().descendants(pid, spared)]


def kill_descendants(spared: Collection[int] = ()) -> None:
    """Kill the worker's processes as a power loss would: all are suspended first, so that none reacts to a death."""
    until = time.monotonic() + KILL_SECONDS
    while (pids := descendants(os.getpid(), spared)) and time.monotonic() < until:
        send_signal(signal.SIGSTOP, pids)
        send_signal(signal.SIGKILL, pids)
        time.sleep(POLL_SECONDS)
