"""Connects the `spore run` processes of one host, when a launcher starts one per rank.

The first one restores and flushes the directory. The others only supervise their commands. They talk over an abstract
Unix socket, in lines of JSON, so nothing is left behind when they are killed. The first sends `env`, the resume
`arguments` and the target of the `output` when the commands may start, `stop` whenever its stop request changes, and
`exit` with its exit code. The others send `code`.
"""

import json
import os
import select
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import astuple
from hashlib import sha256
from pathlib import Path
from typing import Any

from node.base.host.deadlines import seconds_until
from node.base.host.polling import poll_until
from node.base.ipc.address import peer_user
from node.base.ipc.errors import EXIT_NOT_ACHIEVED, CommandError
from node.run.checkpoint.resume_arguments import with_arguments
from node.run.command.output.recorder import Recorder, Target
from node.run.command.supervisor import POLL_SECONDS, Ending, StopRequest, Supervisor
from node.run.hosts.launcher import ALONE
from protocol.errors import Code

LINE_BYTES_MAX = 1 << 16  # a message has only a few paths
ORPHAN_SECONDS = 30.0  # for a command to exit once the first wrapper is gone


def address_of(name: str, host: int | None, folder: Path) -> str:
    """Return the abstract socket address that one user's ranks of the same run, host and directory all compute."""
    return f"\0spore-run-{sha256(os.fsencode(f'{os.geteuid()} {name} {host} {folder}')).hexdigest()[:32]}"


class _Peer:
    """One connection. `ended` is set once the other side has closed it."""

    def __init__(self, sock: socket.socket) -> None:
        self.sock = sock
        self._buffer = b""
        self.received: dict[str, Any] = {}
        self.ended = peer_user(sock) != os.geteuid()  # an abstract socket has no permissions to keep other users out

    def send(self, **message: Any) -> None:
        """Send one line of JSON. A peer that is gone is ignored here, because `poll` reports that."""
        with suppress(OSError):
            self.sock.sendall(json.dumps(message).encode() + b"\n", socket.MSG_NOSIGNAL)

    def poll(self, seconds: float = 0.0) -> dict[str, Any]:
        """Read what arrives within `seconds`, and return the latest value of each field that the peer has ever sent.

        Each field states a current fact, such as the stop request or the exit code, so callers need no queue of
        messages.
        """
        if self.ended or not _is_readable(self.sock, seconds):
            return self.received
        try:
            chunk = self.sock.recv(LINE_BYTES_MAX)
        except OSError:
            chunk = b""
        *lines, self._buffer = (self._buffer + chunk).split(b"\n")
        self.ended = not chunk or len(self._buffer) > LINE_BYTES_MAX
        for line in lines:
            self.received |= json.loads(line)
        return self.received


class OtherRanks:
    """The other wrappers of this host, as the first one sees them. There may be none."""

    def __init__(self, address: str, count: int) -> None:
        self.address = address
        self._count = count
        self._peers: list[_Peer] = []
        self._forwarded: StopRequest | None = None

    def gather(self, seconds: float) -> None:
        """Wait until the `spore run` of every other rank on this host has connected. Raises CommandError.

        The ranks share one directory, which only this one restores. These connections tell the others when to start and
        to stop, and bring back their exit codes.
        """
        if not self._count:
            return
        with socket.socket(socket.AF_UNIX) as listener:
            try:
                listener.bind(self.address)
            except OSError:
                message = "another `spore run` is starting in this directory; stop it first, or use another --dir"
                raise CommandError(message, code=Code.CONFLICT) from None
            listener.listen(self._count)
            until = time.monotonic() + seconds
            while len(self._peers) < self._count:
                if not _is_readable(listener, seconds_until(until)):
                    started = len(self._peers) + 1
                    raise _missing_ranks_error(f"only {started} of this host's {self._count + 1} ranks have started")
                connection, _ = listener.accept()
                peer = _Peer(connection)
                if not peer.ended:
                    self._peers.append(peer)

    def start(self, variables: Mapping[str, str], arguments: Sequence[str], output: Target | None) -> None:
        """Let the other ranks start their commands, with the same checkpoint and output target as this one."""
        for peer in self._peers:
            peer.send(env=variables, arguments=arguments, output=output and astuple(output))

    def forward(self, request: StopRequest | None) -> None:
        """Pass a stop request on to the other ranks if it has changed. None withdraws the previous one."""
        if request == self._forwarded:
            return
        self._forwarded = request
        for peer in self._peers:
            peer.send(stop=None if request is None else astuple(request))

    def await_endings(self, own: Ending, forward_requests: Callable[[], object]) -> Ending:
        """Wait for the other ranks' commands, which may still be saving, and combine their endings with this rank's.

        If this rank has failed they get a stop request, because they may hang in a collective operation. The first exit
        code that is not 0 counts, and a rank that vanished counts as failed.
        """
        failure = StopRequest(time.time() + ORPHAN_SECONDS, "the host's first rank has failed", at_once=True)
        has_failed = own.code != 0 and not (own.preempted or own.interrupted)
        for peer in self._peers:
            while not peer.ended and "code" not in peer.poll(POLL_SECONDS):
                if has_failed:
                    self.forward(failure)
                else:
                    forward_requests()
        codes = [own.code, *(peer.received.get("code", EXIT_NOT_ACHIEVED) for peer in self._peers)]
        code = next(filter(None, codes), 0)
        was_other_preempted = any(peer.received.get("preempted") for peer in self._peers)
        preempted = own.preempted or (was_other_preempted and not has_failed)  # after a failure, this rank stopped them
        return Ending(code, preempted, own.interrupted)

    def close(self, code: int) -> None:
        """Give the other ranks the attempt's exit code, with which they exit too."""
        for peer in self._peers:
            peer.send(exit=code)
            peer.sock.close()


def run_as_other_rank(
    address: str,
    command: Sequence[str],
    env: Mapping[str, str],
    supervisor: Supervisor,
    seconds: float,
    record: Callable[[Target | None], Recorder],
) -> int:
    """Run the command when the host's first wrapper says so, and return the exit code. Raises CommandError, OSError.

    Unless the command fails, this then waits for the first wrapper's flush, and returns that one's exit code.
    """
    first = _connect(address, seconds)
    gone = None

    def requested() -> StopRequest | None:
        """Return the stop request that the first wrapper has forwarded, or one of our own if that wrapper is gone."""
        nonlocal gone
        stop = first.poll().get("stop")
        if first.ended and gone is None:
            gone = StopRequest(time.time() + ORPHAN_SECONDS, "the host's first `spore run` is gone", at_once=True)
        return gone or (StopRequest(*stop) if stop else None)

    with first.sock:
        while not first.ended and "env" not in first.poll(1.0):
            pass
        if not first.ended:
            command = with_arguments(command, first.received.get("arguments", ()))
            output = first.received.get("output")
            recorder = record(Target(*output) if output else None)
            ending = supervisor.run(command, {**env, **first.received["env"]}, requested, recorder.outputs)
            recorder.await_agent()  # before the first wrapper ends the session
            first.send(code=ending.code, preempted=ending.preempted)
            if ending.code and not ending.preempted:
                return ending.code  # at once, so that the launcher stops the ranks that wait for this one
        while not first.ended:
            first.poll(1.0)
    return int(first.received.get("exit", EXIT_NOT_ACHIEVED))


def _connect(address: str, seconds: float) -> _Peer:
    """Connect to the host's first wrapper, which may start later than this one. Raises CommandError after `seconds`.

    That wrapper restores the directory, so this rank must wait for its message before it starts the command.
    """

    def attempt() -> _Peer | None:
        sock = socket.socket(socket.AF_UNIX)
        if sock.connect_ex(address) == 0:
            peer = _Peer(sock)
            if not peer.ended:
                return peer
        sock.close()
        return None

    if first := poll_until(attempt, seconds, POLL_SECONDS):
        return first
    raise _missing_ranks_error("this host's first rank has not started")


def _is_readable(sock: socket.socket, seconds: float) -> bool:
    """Wait up to `seconds` for data or for a connection, and return whether there is any."""
    readable, _, _ = select.select([sock], [], [], seconds)
    return bool(readable)


def _missing_ranks_error(why: str) -> CommandError:
    """Return the error for ranks that did not find each other. The usual cause is a different name or directory."""
    advice = f"give all ranks the same --name and --dir, or {ALONE} and the ranks are separate runs"
    return CommandError(f"{why}; {advice}", code=Code.PEER_UNREACHABLE)
