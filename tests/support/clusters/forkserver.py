"""Starts agents and commands for tests by forking a process that has already imported everything.

Imports dominate the startup time, and the tests start hundreds of agents and even more commands. Each child is still a
separate process in its own session, and is killed by its pid. The tests of the demo, the rollout and the spot script
start agents from a real command line instead.

`popen` replaces `subprocess.Popen` for a test cluster (see `LocalFleet.popen`). Run as a program, this file is the
server. For each request it forks the requested program, and later reports its exit code.
"""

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
from node.base.host.fast_start import importing_agent, prepare_process
from node.config import parse_fleet
from node.ingest.root.patterns import KindPatterns
from tests.support.clusters.own_network import current_network, join_network
from tests.support.orphans import die_with_the_parent
from tests.support.paths import ROOT

SPORE = [sys.executable, "-m", "node.cli"]
REQUEST_BYTES_MAX = 1 << 17
DESCRIPTORS_MAX = 1024  # the server has one for each running child
PRELOADED = ("node.agent.daemon", "numpy", "rich.progress", "cryptography.hazmat.backends.openssl", "encodings.idna")
# Commands import these on demand, which would cost each child up to a third of a second.
PRELOADED_PACKAGES = (
    "node.cli",
    "node.backup",
    "node.capture.live",
    "node.objectstore",
    "node.base.render",
    "node.commands.restore",
    "node.run",
    "node.saves",
    "node.capture.watch",
    "node.commands.workflows",
)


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
    arguments = list(command[len(SPORE) :])
    cwd = options.get("cwd", ROOT)
    if arguments[:1] == ["safe"] and cwd == ROOT:  # it searches upwards, where the checkout may have a developer's runs
        cwd = "/dev"
    request = json.dumps([arguments, dict(env), str(cwd)]).encode()
    assert len(request) < REQUEST_BYTES_MAX
    with (
        open(os.devnull, "rb") if isinstance(stdin, int) else nullcontext(stdin) as given,
        current_network() as network,
    ):
        socket.send_fds(_server(), [request], [given.fileno(), stdout.fileno(), stderr.fileno(), network, tells])
    os.close(tells)
    return Forked(command, told)


@cache
def _server() -> socket.socket:
    """Return the socket to this process's fork server, which exits when the socket is closed."""
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    command = [sys.executable, "-m", "tests.support.clusters.forkserver", str(theirs.fileno())]
    server = subprocess.Popen(command, cwd=ROOT, pass_fds=[theirs.fileno()], stdin=subprocess.DEVNULL)
    theirs.close()
    atexit.register(server.wait)
    atexit.register(ours.close)  # atexit handlers run in reverse order
    return ours


def _serve(requests: socket.socket) -> bool:
    """Serve fork requests until the socket closes. Return True in a child that must run the command in `sys.argv`."""
    children: dict[int, int] = {}  # the pipe for each pid's exit code
    woken, wakes = os.pipe2(os.O_NONBLOCK)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wakes)
    while True:
        ready, _, _ = select.select([requests, woken], [], [])
        if woken in ready:
            os.read(woken, select.PIPE_BUF)
            _report_exits(children)
        if requests not in ready:
            continue
        request, passed, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 5)
        if not request:
            return False
        *streams, network, tells = passed
        pid = os.fork()
        if pid == 0:
            requests.close()
            join_network(network)
            _prepare_child(request, streams)
            return True
        for number in (*streams, network):
            os.close(number)
        children[pid] = tells
        with suppress(BrokenPipeError):  # the test was interrupted
            os.write(tells, f"{pid}\n".encode())


def _prepare_child(request: bytes, streams: Sequence[int]) -> None:
    """Apply a request. The server exits with the tests, and the child with the server."""
    die_with_the_parent()
    os.setsid()
    signal.set_wakeup_fd(-1)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, standard in enumerate(streams):
        os.dup2(standard, number)
    os.closerange(3, DESCRIPTORS_MAX)
    arguments, env, cwd = json.loads(request)
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(env)
    sys.argv = ["spore", *arguments]


def _report_exits(children: dict[int, int]) -> None:
    while children:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if not pid:
            return
        tells = children.pop(pid)
        with suppress(BrokenPipeError):  # the test does not wait for this child
            os.write(tells, f"{os.waitstatus_to_exitcode(status)}\n".encode())
        os.close(tells)


def _preload() -> None:
    for name in PRELOADED:
        import_module(name)
    for package in PRELOADED_PACKAGES:
        for path in sorted(ROOT.joinpath(*package.split(".")).rglob("[a-z]*.py")):
            parts = path.relative_to(ROOT).with_suffix("").parts
            if {"injected", "demo"}.isdisjoint(parts):  # those run in other processes
                import_module(".".join(parts))


def _compile_default_globs() -> None:
    """Fill the cache of `re`, because every agent compiles these patterns when it starts."""
    kinds = parse_fleet("{cluster: demo, hosts: {a: {address: '127.0.0.1:1'}}}").kinds
    files = KindPatterns({kind.name: kind.paths for kind in kinds}, {kind.name: kind.usual for kind in kinds})
    files.kind_of("file")
    folders = KindPatterns({}, {kind.name: kind.usual_folders for kind in kinds})
    folders.kind_of("folder")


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
        _compile_default_globs()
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
