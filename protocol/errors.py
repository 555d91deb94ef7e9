"""Stable error codes, the base class of spore's exceptions, and explanations that carry a code.

Programs branch on codes and people read messages. A message may change in any release. A code keeps its spelling and
its meaning; a release may add codes. docs/reference/error-codes.md gives the meaning and the remedy of each.
"""

from __future__ import annotations

import errno
from enum import StrEnum, auto
from typing import Any, Self


class Code(StrEnum):
    """The cause of an error, or the reason for a state. The value is the name in lower case."""

    # The request
    INVALID_REQUEST = auto()
    UNSUPPORTED_REQUEST = auto()  # the agent's release does not know the command or one of its arguments
    INVALID_NAME = auto()
    INVALID_CONFIG = auto()
    UNKNOWN_KIND = auto()
    UNKNOWN_NODE = auto()
    NOT_FOUND = auto()
    CONFLICT = auto()
    PERMISSION_DENIED = auto()
    LIMIT_EXCEEDED = auto()
    TIMEOUT = auto()
    CANCELLED = auto()

    # The agent
    NO_AGENT = auto()
    AGENT_STARTING = auto()
    AGENT_STOPPING = auto()
    AGENT_BUSY = auto()
    STARTUP_FAILED = auto()
    INTERNAL_ERROR = auto()
    UNSPECIFIED = auto()  # the text came from a release or a program that gives no code

    # Local storage
    DISK_FULL = auto()
    IO_ERROR = auto()
    STORE_UNAVAILABLE = auto()
    MANIFEST_ERROR = auto()
    WAL_FULL = auto()
    WAL_ERROR = auto()
    FORMAT_TOO_NEW = auto()
    CHECKSUM_MISMATCH = auto()
    DATA_DAMAGED = auto()

    # The user's files
    FILE_CHANGING = auto()
    FILE_MISSING = auto()
    FILE_IN_USE = auto()
    CHECKPOINT_INCOMPLETE = auto()
    UNSUPPORTED_FILE = auto()
    NO_MATCHING_KIND = auto()
    IGNORED = auto()

    # Replication
    QUEUED = auto()
    IN_PROGRESS = auto()
    RATE_LIMITED = auto()
    UNDER_REPLICATED = auto()
    NOT_ENOUGH_NODES = auto()
    NOT_ENOUGH_DOMAINS = auto()
    EPHEMERAL_ONLY = auto()
    UNCONFIRMED = auto()  # a holder did not confirm its copy during the call
    UNAVAILABLE = auto()  # the artifact is known, but no reachable node delivered it
    HOLDERS_DOWN = auto()  # the artifact is known, and every node that holds it is known to be down
    LOST = auto()
    SUPERSEDED = auto()
    DELETED = auto()

    # Placement
    SELECTED = auto()  # the ranking, a role or a strategy chose the node, or the agent chose the transport
    PINNED = auto()
    NOT_SELECTED = auto()
    EXCLUDED = auto()
    SHARED_ROOT = auto()

    # Other nodes
    PEER_UNREACHABLE = auto()
    PEER_NOT_ACCEPTING = auto()  # its disk is at its cap or has failed, or the node is draining
    PEER_LEAVING = auto()
    PEER_REJECTED = auto()
    PEER_TOO_OLD = auto()
    PROTOCOL_ERROR = auto()
    TRANSFER_FAILED = auto()
    PROGRAM_FAILED = auto()  # an external program, such as rsync or ssh

    # Identity
    CERTIFICATE_INVALID = auto()
    TOKEN_INVALID = auto()
    ISSUER_UNAVAILABLE = auto()
    REVOKED = auto()

    # Object stores and cloud providers
    BUCKET_ERROR = auto()
    BUCKET_DENIED = auto()
    BUCKET_UNAVAILABLE = auto()
    BACKUP_PENDING = auto()
    BACKED_UP = auto()
    METADATA_UNAVAILABLE = auto()
    PREEMPTED = auto()


class Reason(str):
    """An explanation for people that also carries a code for programs.

    It is a `str`, so it can be logged, compared and formatted like one. String operations return a plain `str`: build a
    new `Reason` from the result. The wire format carries the text only.
    """

    __slots__ = ("code",)
    code: Code

    def __new__(cls, code: Code, text: str) -> Self:
        reason = super().__new__(cls, text)
        reason.code = code
        return reason

    def __reduce__(self) -> tuple[type[Self], tuple[Code, str]]:
        return type(self), (self.code, str(self))


NO_REASON = Reason(Code.UNSPECIFIED, "")


class SporeError(Exception):
    """The base class of all errors that spore raises. A subclass sets `code`, and an instance may override it."""

    code: Code = Code.INTERNAL_ERROR


_ERRNO_CODES = {
    errno.ENOSPC: Code.DISK_FULL,
    errno.EDQUOT: Code.DISK_FULL,
    errno.EACCES: Code.PERMISSION_DENIED,
    errno.EPERM: Code.PERMISSION_DENIED,
    errno.ENOENT: Code.FILE_MISSING,
}


def code_of_errno(number: int | None) -> Code:
    """Return the code for a failed system call."""
    return _ERRNO_CODES.get(number or 0, Code.IO_ERROR)


def code_of(error: BaseException) -> Code:
    """Return the code of any exception, including those of the standard library."""
    if isinstance(error, SporeError):
        return error.code
    if isinstance(error, TimeoutError):
        return Code.TIMEOUT
    if isinstance(error, ConnectionError):
        return Code.PEER_UNREACHABLE
    return code_of_errno(error.errno) if isinstance(error, OSError) else Code.INTERNAL_ERROR


def reason_of(error: BaseException) -> Reason:
    """Return an exception's message with its code."""
    return Reason(code_of(error), str(error))


def code_in(text: str, default: Code = Code.UNSPECIFIED) -> Code:
    """Return the code of a text that may be a `Reason`, or `default` for plain text, such as a peer's."""
    return text.code if isinstance(text, Reason) else default


def with_codes(value: Any) -> Any:
    """Return a copy of a JSON value in which every `why` has a `why_code` beside it, empty if `why` is empty."""
    if isinstance(value, list | tuple):
        return [with_codes(item) if isinstance(item, dict | list | tuple) else item for item in value]
    if not isinstance(value, dict):
        return value
    coded = {key: with_codes(item) if isinstance(item, dict | list | tuple) else item for key, item in value.items()}
    if isinstance(why := value.get("why"), str) and "why_code" not in value:
        coded["why_code"] = why and code_in(why)
    return coded
