"""Starts agents and commands for tests by forking a process that has already imported everything.

Imports dominate the startup time, and the tests start hundreds of agents and even more commands. Each child is still a
separate process in its own session, and is killed by its pid. The tests of the demo, the rollout and the spot script
start agents from a real command line instead.

`popen` replaces `subprocess.Popen` for a test cluster (see `LocalFleet.popen`). Run as a program, this file is the
server. For each request it forks a monitor, which forks the requested program and reports its exit code.
"""

from __future__ import annotations

import atexit
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from contextlib import nullcontext, suppress
from functools import cache
from importlib import import_module
from typing import IO, Any

from node import cli
from node.host.fast_start import importing_agent, prepare_process
from tests.support.orphans import die_with_the_parent
from tests.support.paths import ROOT

SPORE = [sys.executable, "-m", "node.cli"]
REQUEST_BYTES_MAX = 1 << 17
PRELOADED = ("node.daemon", "numpy", "rich.progress")
# Commands import these on demand, which would cost each child up to a third of a second.
PRELOADED_PACKAGES = ("node.cli", "node.objectstore", "node.restore", "node.run", "node.watch", "node.workflows")


class Forked(subprocess.Popen[bytes]):
    """A process forked by the server. The descriptor `told` delivers its pid and later its exit code."""

    def __init__(self, command: Sequence[str], told: int) -> None:
        self.args, self.stdin, self.stdout, self.stderr = command, None, None, None
        self.returncode: int | None = None
        self._told = os.fdopen(told, "r")
        self.pid = int(self._told.readline())

    def poll(self) -> int | None:
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            if not select.select([self._told], [], [], timeout)[0]:
                raise subprocess.TimeoutExpired(self.args, timeout or 0.0)
            self.returncode = int(self._told.readline())
            self._told.close()
        return self.returncode


def popen(
    command: Sequence[str], *, stdin: IO[Any] | int, stdout: IO[Any], stderr: IO[Any], **options: Any
) -> subprocess.Popen[bytes]:
    """Start `spore` through the fork server, and any other command (such as `ip netns exec`) as a normal subprocess."""
    env = options.get("env", os.environ)
    for_a_start = [name for name in env if name.startswith(("PYTHON", "LD_")) and env[name] != os.environ.get(name)]
    if list(command[: len(SPORE)]) != SPORE or for_a_start:
        return subprocess.Popen(command, stdin=stdin, stdout=stdout, stderr=stderr, **options)
    told, tells = os.pipe()
    request = json.dumps([list(command[len(SPORE) :]), dict(env)]).encode()
    assert len(request) < REQUEST_BYTES_MAX
    with open(os.devnull, "rb") if isinstance(stdin, int) else nullcontext(stdin) as given:
        socket.send_fds(_server(), [request], [given.fileno(), stdout.fileno(), stderr.fileno(), tells])
    os.close(tells)
    return Forked(command, told)


@cache
def _server() -> socket.socket:
    """Return the socket to this process's fork server, which exits when the socket is closed."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    command = [sys.executable, "-m", "tests.support.forkserver", str(theirs.fileno())]
    server = subprocess.Popen(command, cwd=ROOT, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL)
    theirs.close()
    atexit.register(server.wait)
    atexit.register(ours.close)  # atexit handlers run in reverse order
    return ours


def _serve(requests: socket.socket) -> bool:
    """Serve fork requests until the socket closes. Return True in a child that must run the command in `sys.argv`."""
    while True:
        request, passed, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4)
        if not request:
            return False
        if os.fork() == 0 and _monitor(*passed):
            arguments, env = json.loads(request)
            os.environ.clear()
            os.environ.update(env)
            sys.argv = ["spore", *arguments]
            return True
        for number in passed:
            os.close(number)
        with suppress(ChildProcessError):  # reap finished monitors
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass


def _monitor(stdin: int, stdout: int, stderr: int, tells: int) -> bool:
    """Fork again and return True in the child. The parent reports the child's pid and exit code, and then exits.

    The server exits with the tests, the monitor with the server, and the child with the monitor.
    """
    die_with_the_parent()
    pid = os.fork()
    if pid == 0:
        die_with_the_parent()
        os.setsid()
        for number, standard in enumerate((stdin, stdout, stderr)):
            os.dup2(standard, number)
        os.closerange(3, 256)
        return True
    os.write(tells, f"{pid}\n".encode())
    os.write(tells, f"{os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])}\n".encode())
    os._exit(0)


def _preload() -> None:
    for name in PRELOADED:
        import_module(name)
    for package in PRELOADED_PACKAGES:
        for path in sorted(ROOT.joinpath(*package.split(".")).rglob("[a-z]*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            if "injected" not in parts:  # that code belongs in a trainer
                import_module(".".join(parts))


def _end() -> None:
    """Exit without interpreter cleanup, because unloading a thousand modules takes as long as most commands."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)


if __name__ == "__main__":
    code = 1  # the exit code after an exception
    atexit.register(_end)  # registered first, so it runs last
    with importing_agent():
        _preload()
    prepare_process()  # after the imports, or every child would compile the dataclass methods that it uses
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C stops the tests, and the server exits with them
    if _serve(socket.socket(fileno=int(sys.argv[1]))):
        signal.signal(signal.SIGINT, signal.default_int_handler)
        try:
            cli.main()
        except SystemExit as end:
            code = int(end.code or 0)
            raise
    code = 0
