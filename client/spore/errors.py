"""The client's exceptions. Each has a message for people and a stable `code` for programs."""

from __future__ import annotations

import re
from typing import Any

from spore.portable.errors import ArchiveError, DamagedError, DestinationError, FileError

UNSPECIFIED = "unspecified"
EXIT_USAGE = 2


class SporeError(Exception):
    """The base class of the client's errors. `code` names the cause, often more precisely than the class does."""

    code: str = UNSPECIFIED

    def __init__(self, *args: object, code: str = "") -> None:
        super().__init__(*args)
        self.code = code or self.code


class NoAgent(SporeError):
    """No agent listens on the socket in the node's data directory."""

    code = "no_agent"


class NotAllowed(SporeError):
    """This user may not use the agent's socket, or may not make this request."""

    code = "permission_denied"


class OldAgent(SporeError):
    """The agent's release does not support this request."""

    code = "unsupported_request"


class Refused(SporeError, ValueError):
    """The request is invalid, for example because of an unknown kind or node, or an unusable name."""

    code = "invalid_request"


class NotFound(SporeError, LookupError):
    """The artifact does not exist."""

    code = "not_found"


class OutOfReach(SporeError):
    """The artifact exists, but no reachable node delivered it."""

    code = "unavailable"


class TimedOut(SporeError, TimeoutError):
    """The call timed out. The agent keeps what it has accepted and continues to replicate it."""

    code = "timeout"


class Interrupted(SporeError):
    """The agent stopped or was overloaded during a call, and the retries failed too."""

    code = "agent_stopping"


class Damaged(SporeError):
    """The data failed verification, or changed while it was read. None of it was stored."""

    code = "checksum_mismatch"


_TYPES: dict[str, type[SporeError]] = {
    **{kind.code: kind for kind in (OldAgent, NotAllowed, NotFound, TimedOut, OutOfReach, Interrupted, Damaged)},
    "agent_busy": Interrupted,
    "holders_down": OutOfReach,
}


def error_of(line: dict[str, Any]) -> SporeError:
    """Return the exception for an error response of the agent."""
    message = line["error"]
    code = line.get("code", UNSPECIFIED)
    kind = _TYPES.get(code, Refused if line["exit"] == EXIT_USAGE else SporeError)
    if kind is OldAgent:
        return OldAgent(f"the agent is too old for this ({message.partition(';')[0]}); upgrade it")
    return kind(re.sub(r"give --rows (\S+)$", r'give rows="\1"', message), code=code)


def converted(error: FileError) -> SporeError:
    """Convert a file or archive error of `spore.portable` into the client's `Damaged` or `Refused`."""
    kind = Damaged if isinstance(error, (DamagedError, ArchiveError)) else Refused
    return kind(f"{error} with to=" if isinstance(error, DestinationError) else str(error), code=error.code)
