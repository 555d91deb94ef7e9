"""Errors of the local socket and of commands. Each has a message, a stable code and an exit code."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager

from protocol.errors import Code, Reason, SporeError, reason_of

EXIT_DONE = 0  # success
EXIT_NOT_ACHIEVED = 1  # not achieved: a timeout, not durable, damaged, or not found
EXIT_USAGE = 2  # wrong usage or configuration
EXIT_NO_AGENT = 3  # no agent answers in this data directory: none is running, or it is still starting


class CommandError(SporeError):
    """Ends a command with a message and an exit code.

    The code is `code` if given, else that of the message if it is a `Reason`, else `INVALID_REQUEST` for a usage error,
    else that of the class.
    """

    def __init__(self, message: str, exit_code: int = EXIT_NOT_ACHIEVED, *, code: Code | None = None) -> None:
        super().__init__(message)
        self.message = message
        self.exit_code = exit_code
        if code is not None:
            self.code = code
        elif isinstance(message, Reason):
            self.code = message.code
        elif exit_code == EXIT_USAGE:
            self.code = Code.INVALID_REQUEST


class ApiError(CommandError):
    """Raised in the agent when a request fails. The server sends its message, code and exit code to the caller."""


class AgentResponseError(CommandError):
    """Raised in the caller when the agent responds with an error."""


class NoAgentError(CommandError):
    """No agent listens on the node's socket."""

    code = Code.NO_AGENT

    def __init__(self, message: str) -> None:
        super().__init__(message, EXIT_NO_AGENT)


class AgentStartingError(NoAgentError):
    """An agent is starting and does not listen yet."""

    code = Code.AGENT_STARTING


@contextmanager
def as_api_error(*kinds: type[Exception], exit_code: int = EXIT_NOT_ACHIEVED) -> Iterator[None]:
    """Turn the exceptions of these types into an ApiError with the same message and code."""
    try:
        yield
    except kinds as error:
        raise ApiError(reason_of(error), exit_code) from error


def require_linux() -> None:
    """Raise NoAgentError on a system that cannot run an agent."""
    if sys.platform != "linux":
        raise NoAgentError(
            f"this needs spore's agent, which runs only on Linux, not on {sys.platform}; here, you can use `mirror`, "
            "`fetch` and `send` with USER@HOST:PATH, `transfer`, and `runs`, `logs` and `restore` with --to or --store"
        )
