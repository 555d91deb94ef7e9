"""A blocking client for the agent's local socket, which carries one JSON object per line.

Every command imports this module, so it imports nothing slow.
"""

import io
import os
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from node.base.ipc.address import SOCKET_NAME, address_of
from node.base.ipc.errors import (
    EXIT_USAGE,
    AgentResponseError,
    AgentStartingError,
    CommandError,
    NoAgentError,
    require_linux,
)
from node.base.ipc.responses import is_too_old, too_old_message
from protocol import shell
from protocol.errors import Code, code_of
from storage import presence
from storage.portable.framing import READ_BUFFER_BYTES, FramedConnection, request_line

POLL_SECONDS = 0.5  # between attempts to connect to an agent that is starting


class Client(FramedConnection):
    """One connection to the agent of a data directory.

    Raises NoAgentError if no agent listens, and CommandError if this user may not use the socket. With `seconds`, an
    operation that blocks for longer raises TimeoutError. Requests raise AgentResponseError if the agent responds with
    an error, and CommandError if it closes the connection or is older than 0.9.0.
    """

    def __init__(self, directory: Path, seconds: float | None = None) -> None:
        self.directory = directory
        self.sock = _connect(directory, seconds)
        self._incoming = io.BufferedReader(self.sock.makefile("rb", buffering=0), READ_BUFFER_BYTES)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def require_support(self, command: str) -> None:
        """Raise CommandError if the agent is too old. Call this before sending a request directly on `sock`."""
        if is_too_old(self, self.directory, command):
            raise CommandError(too_old_message(self.directory), EXIT_USAGE, code=Code.UNSUPPORTED_REQUEST)

    def request(self, command: str, arguments: dict[str, Any]) -> None:
        self.require_support(command)
        # The agent may have sent an error before it closed the connection. `receive` raises that error.
        with suppress(BrokenPipeError, ConnectionResetError):
            self.sock.sendall(request_line(0, command, arguments))

    def read_line(self) -> dict[str, Any]:
        try:
            return super().read_line()
        except ConnectionResetError:
            raise self.gone() from None

    def _error_of(self, line: dict[str, Any]) -> AgentResponseError:
        return response_error(line)

    def gone(self) -> CommandError:
        start = shell.command("spore", "start", self.directory)
        return CommandError(
            f"the agent at {self.directory} stopped before it had answered; see `spore logs`, and start it again with "
            f"`{start}`",
            code=Code.AGENT_STOPPING,
        )


def response_error(line: dict[str, Any]) -> AgentResponseError:
    """Return the exception for an error response. A code that only a newer agent knows becomes `UNSPECIFIED`."""
    code = Code.__members__.get(line.get("code", "").upper(), Code.UNSPECIFIED)
    return AgentResponseError(line["error"], line["exit"], code=code)


def ask(directory: Path, request: str, /, **arguments: Any) -> Any:
    """Send one request to the agent, on a new connection, and return its response."""
    with Client(directory) as client:
        return client.ask(request, **arguments)


def ask_within(directory: Path, seconds: float, request: str, /, **arguments: Any) -> Any:
    """Like `ask`, but raise TimeoutError if the agent is silent for `seconds`."""
    with Client(directory, seconds) as client:
        return client.ask(request, **arguments)


def patient(directory: Path, seconds: float) -> Client:
    """Connect, waiting up to `seconds` for an agent that is starting."""
    until = time.monotonic() + seconds
    while True:
        try:
            return Client(directory)
        except AgentStartingError:
            if time.monotonic() >= until:
                raise
        time.sleep(POLL_SECONDS)


def _connect(directory: Path, seconds: float | None) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    sock.settimeout(seconds)
    try:
        with address_of(directory / SOCKET_NAME) as address:
            sock.connect(address)
    except OSError as error:
        sock.close()
        require_linux()
        if isinstance(error, FileNotFoundError | NotADirectoryError | ConnectionRefusedError):
            raise _no_agent(directory) from None
        if isinstance(error, BlockingIOError):  # the listen backlog is full
            raise TimeoutError from None
        raise CommandError(
            f"the agent at {directory} cannot be reached ({error.strerror}): run this as the agent's user or as a "
            "member of its group",
            EXIT_USAGE,
            code=code_of(error),
        ) from error
    return sock


def _no_agent(directory: Path) -> NoAgentError:
    from node.base.ipc.startup import starting_at

    if doing := starting_at(directory):
        return AgentStartingError(f"the agent at {directory} is starting and does not answer yet: it is {doing}")
    if presence.is_dir(directory / "identity"):
        start = shell.command("spore", "start", directory)
        return NoAgentError(f"no agent runs at {directory}; start it with `{start}`")
    if os.environ.get("SPORE_TO") or os.path.isdir(directory / "runs"):
        commands = "`spore runs`, `logs` and `restore` read a bucket with --to or $SPORE_TO"
        return NoAgentError(f"this needs a cluster's agent, and none runs at {directory}; {commands}")
    return NoAgentError(
        f"no agent runs at {directory}, which is not a data directory; pass one with --dir or $SPORE_DIR, or "
        "make one with `spore init` or `spore join`. For runs in a bucket, add --to or set $SPORE_TO"
    )
