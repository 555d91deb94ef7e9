"""The client's end of the local socket: standard library alone, blocking, one JSON object per line.

`docs/local-socket.md` describes what is said here.
"""

from __future__ import annotations

import json
import socket
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from node.ipc.address import SOCKET_NAME, address_of
from node.ipc.errors import EXIT_NOT_ACHIEVED, EXIT_USAGE, AgentResponseError, AgentStartingError, CommandError, NoAgent

READ_BUFFER_BYTES = 256 << 10  # thousands of short answers, or a quarter of a block, in one system call
LOOK_SECONDS = 0.5  # between looks whether an agent that starts answers


class Client:
    """One connection to the agent of a node's folder."""

    def __init__(self, directory: Path, seconds: float | None = None) -> None:
        """Connect. Raises NoAgent, or CommandError when the socket is not ours to use. With `seconds`, whatever waits
        longer for the agent raises TimeoutError."""
        self.directory = directory
        self.sock = _connect(directory, seconds)
        self._incoming = self.sock.makefile("rb", buffering=READ_BUFFER_BYTES)

    def close(self) -> None:
        self._incoming.close()
        self.sock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, _kind: type[BaseException] | None, _problem: BaseException | None, _trace: TracebackType | None
    ) -> None:
        self.close()

    def ask(self, command: str, **arguments: Any) -> Any:
        """The one answer to a request. Raises AgentResponseError, CommandError."""
        self.send(command, arguments)
        return self.receive()["answer"]

    def rows(self, command: str, **arguments: Any) -> Iterator[Any]:
        """The answers to a request that has many. Raises AgentResponseError, CommandError."""
        self.send(command, arguments)
        while (line := self.receive()).get("more"):
            yield line["answer"]

    def send(self, command: str, arguments: dict[str, Any]) -> None:
        # An agent that closed may have said why before: `receive` finds out.
        with suppress(BrokenPipeError, ConnectionResetError):
            self.sock.sendall(request_line(0, command, arguments))

    def receive(self) -> dict[str, Any]:
        """The next line, if it is no error."""
        line = self.read_line()
        if "error" in line:
            raise AgentResponseError(line["error"], line["exit"])
        return line

    def read_line(self) -> dict[str, Any]:
        """The next line, whatever it says. Raises CommandError at the end of the connection."""
        try:
            line = self._incoming.readline()
        except ConnectionResetError:
            line = b""
        if not line.endswith(b"\n"):
            raise self.gone()
        fields: dict[str, Any] = json.loads(line)
        return fields

    def read_block(self, size: int) -> bytes:
        block: bytes = self._incoming.read(size)
        if len(block) != size:
            raise self.gone()
        return block

    def gone(self) -> CommandError:
        return CommandError(
            f"the agent at {self.directory} stopped before it had answered; see its log, and start it again with "
            f"`spore agent {self.directory}`",
            EXIT_NOT_ACHIEVED,
        )


def patient(directory: Path, seconds: float) -> Client:
    """Connect, and wait for so long while an agent starts there."""
    until = time.monotonic() + seconds
    while True:
        try:
            return Client(directory)
        except AgentStartingError:
            if time.monotonic() >= until:
                raise
        time.sleep(LOOK_SECONDS)


def request_line(request_id: int, command: str, arguments: dict[str, Any]) -> bytes:
    return json.dumps({"id": request_id, "do": command, **arguments}, separators=(",", ":")).encode() + b"\n"


def _connect(directory: Path, seconds: float | None) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(seconds)
    try:
        with address_of(directory / SOCKET_NAME) as address:
            sock.connect(address)
    except (FileNotFoundError, NotADirectoryError, ConnectionRefusedError):
        sock.close()
        raise _nobody(directory, quickly=seconds is not None) from None
    except BlockingIOError:  # so many wait to be accepted that the kernel takes no more
        sock.close()
        raise TimeoutError from None
    except OSError as error:
        sock.close()
        raise CommandError(
            f"the agent at {directory} cannot be reached ({error.strerror}): run this as the agent's user or as a "
            "member of its group",
            EXIT_USAGE,
        ) from error
    return sock


def _nobody(directory: Path, quickly: bool) -> NoAgent:
    from node.ipc.startup import starting_at

    if doing := starting_at(directory):
        return AgentStartingError(f"the agent at {directory} is starting and does not answer yet: it is {doing}")
    if (directory / "identity").is_dir():
        if not quickly and (why := _shut_out(directory)):
            return NoAgent(f"no agent runs at {directory}, and none can start: {why}")
        return NoAgent(f"no agent runs at {directory}; start it with `spore agent {directory}`")
    return NoAgent(
        f"no agent runs at {directory}, and no node lives there; name the node's folder with --dir or $SPORE_DIR, or "
        "make one with `spore init` or `spore join`"
    )


def _shut_out(directory: Path) -> str:
    from node.pki.load_node import shut_out  # the agent's own libraries, only where there is no answer

    return shut_out(directory)
