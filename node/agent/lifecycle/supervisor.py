"""A parent process that exits on time for an agent whose root is on FUSE.

Linux cannot kill a thread that waits for a FUSE request which the file system's daemon has already read. If the server
behind sshfs stalls, a process with such a thread cannot finish exiting, and its parent waits for it indefinitely. On
FUSE the agent therefore runs as a child, and the process that the user started never touches the root: it forwards
signals, and exits with the agent's code as soon as the agent has begun to exit.
"""

import ctypes
import os
import signal
import time
from collections.abc import MutableMapping
from typing import NoReturn

from node.base.host.process_status import EXIT_CODE, FLAGS, PF_EXITING, stat_fields
from node.base.host.restart import EXIT_FAILED, HELD_SIGNALS

VARIABLE = "SPORE_SUPERVISOR"  # the supervisor's process id, so that a restarted agent does not fork again
POLL_SECONDS = 0.05
EXIT_SECONDS_MAX = 2.0  # for an agent that exits with 0 to close its files
PR_SET_PDEATHSIG = 1  # linux/prctl.h


def is_supervised(environment: MutableMapping[str, str]) -> bool:
    return environment.get(VARIABLE) == str(os.getppid())


def fork_agent(environment: MutableMapping[str, str]) -> None:
    """Return in a new child process; the calling process supervises it and never returns. No thread may be running."""
    awaited = {*HELD_SIGNALS, signal.SIGCHLD}
    environment[VARIABLE] = str(os.getpid())
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    if agent := os.fork():
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))  # the node's lock must be released when the agent restarts
        _supervise(agent, awaited)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def die_with_supervisor(environment: MutableMapping[str, str]) -> None:
    """Have the kernel kill the agent when its supervisor is killed."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if not is_supervised(environment):
        os._exit(EXIT_FAILED)


def _supervise(agent: int, awaited: set[signal.Signals]) -> NoReturn:
    """Pass signals on to the agent, and exit with its code, even if one of its threads hangs during its exit."""
    exiting_since: float | None = None
    while True:
        received = signal.sigtimedwait(awaited, POLL_SECONDS)
        if received is not None and received.si_signo != signal.SIGCHLD:
            os.kill(agent, received.si_signo)
        reaped, status = os.waitpid(agent, os.WNOHANG)
        if reaped:
            _exit_with(status)
        pending = _pending_status(agent)
        if pending is None:
            exiting_since = None
            continue
        now = time.monotonic()
        if exiting_since is None:
            exiting_since = now
        waited_seconds = now - exiting_since
        if pending and waited_seconds >= POLL_SECONDS:
            _exit_with(pending)
        if waited_seconds >= EXIT_SECONDS_MAX:  # the kernel also shows 0 for a code that it hides
            os._exit(EXIT_FAILED)


def _pending_status(agent: int) -> int | None:
    """The wait status of a process that has begun to exit; None while it runs."""
    fields = stat_fields(agent)
    is_exiting = int(fields[FLAGS]) & PF_EXITING
    return int(fields[EXIT_CODE]) if is_exiting else None


def _exit_with(status: int) -> NoReturn:
    code = os.waitstatus_to_exitcode(status)
    os._exit(code if code >= 0 else 128 - code)
