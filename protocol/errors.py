"""Stable error codes, the base class of spore's exceptions, and explanations that carry a code.

Programs branch on codes and people read messages. A message may change in any release. A code keeps its spelling and
its meaning; a release may add codes. docs/reference/error-codes.md is generated from the comments in `Code`.
"""

import errno
from enum import IntEnum, StrEnum, auto
from typing import Any, Self

# For messages that cannot know a node's rights. They must not name a plain `spore token`, which admits a full member.
SAME_TOKEN = "a token with the same options as before (a guest needs `--guest`)"  # noqa: S105 - advice, not a secret


class Code(StrEnum):
    """The cause of an error, or the reason for a state. The value is the name in lower case."""

    # --- Requests ---

    # An argument is missing, malformed or out of range.
    # Remedy: Correct the argument that the message names.
    INVALID_REQUEST = auto()
    # The running agent does not know the command or one of its arguments.
    # Remedy: Upgrade and restart the agent.
    UNSUPPORTED_REQUEST = auto()
    # The name of an artifact, node or kind is not valid.
    # Remedy: Follow the naming rules of the hosts file.
    INVALID_NAME = auto()
    # The hosts file or an environment variable is wrong.
    # Remedy: Run `spore check`.
    INVALID_CONFIG = auto()
    # The hosts file has no such kind.
    # Remedy: Pass an existing `--kind`, or add the kind.
    UNKNOWN_KIND = auto()
    # The cluster has no such node.
    # Remedy: Check the name with `spore peers`.
    UNKNOWN_NODE = auto()
    # No artifact, version or other object has this name.
    # Remedy: Check the name with `spore ls` or `spore versions`. `spore undelete` lists deleted artifacts.
    NOT_FOUND = auto()
    # The operation would overwrite something, or the object changed meanwhile.
    # Remedy: Choose another destination, or inspect the object and try again.
    CONFLICT = auto()
    # The user or the agent lacks a permission.
    # Remedy: Use the agent's user or group, correct the file's mode, or extend `allowed_paths`.
    PERMISSION_DENIED = auto()
    # The agent could not read a file of a run, so the snapshots lack that file.
    # Remedy: Run the agent as the file's owner, make the file readable, or list it in `.sporeignore`.
    UNREADABLE = auto()
    # The request exceeds a fixed size or count.
    # Remedy: Split the request. The message names the limit.
    LIMIT_EXCEEDED = auto()
    # The deadline passed. Accepted data stays accepted.
    # Remedy: Run `spore risk` for the cause, or allow more time.
    TIMEOUT = auto()
    # The operation was interrupted.
    # Remedy: Run it again.
    CANCELLED = auto()

    # --- The agent ---

    # No agent listens in this data directory.
    # Remedy: Run `spore start`, or correct `--dir` or `SPORE_DIR`.
    NO_AGENT = auto()
    # The agent is still opening its log and manifest.
    # Remedy: Wait. `spore status` shows the progress.
    AGENT_STARTING = auto()
    # The agent is stopping or restarting.
    # Remedy: Try again after the restart.
    AGENT_STOPPING = auto()
    # The agent has reached its limit of clients or concurrent jobs.
    # Remedy: Try again, or use fewer connections.
    AGENT_BUSY = auto()
    # The agent could not start.
    # Remedy: Read the last line of its log.
    STARTUP_FAILED = auto()
    # spore has a bug.
    # Remedy: Report it with the log or the output of `spore --debug`.
    INTERNAL_ERROR = auto()
    # The text came from a peer, an older release or a program that gives no code.
    # Remedy: Read the message.
    UNSPECIFIED = auto()

    # --- Local storage ---

    # The disk is full, or has reached one of spore's disk limits.
    # Remedy: Free space, or raise the limit.
    DISK_FULL = auto()
    # A system call on a file failed.
    # Remedy: Check the disk and the path in the message.
    IO_ERROR = auto()
    # The root is unmounted, read-only, replaced or not responding.
    # Remedy: Repair the mount. The node resumes by itself.
    STORE_UNAVAILABLE = auto()
    # The manifest cannot be opened or written.
    # Remedy: Check the data directory's disk. If the manifest is damaged, stop the agent and run `spore verify
    # --rebuild`.
    MANIFEST_ERROR = auto()
    # The write-ahead log has reached its limit, so new artifacts wait.
    # Remedy: Fix the replication problem that `spore risk` shows, or raise `wal_bytes_max`.
    WAL_FULL = auto()
    # The write-ahead log cannot be read or written.
    # Remedy: Check the data directory's disk.
    WAL_ERROR = auto()
    # A newer release wrote this data.
    # Remedy: Upgrade spore.
    FORMAT_TOO_NEW = auto()
    # Content does not match its digest. It was discarded.
    # Remedy: Try again. If it recurs, run `spore verify` on the source.
    CHECKSUM_MISMATCH = auto()
    # A stored file, archive or database is corrupt.
    # Remedy: Run `spore verify`, or fetch an earlier version.
    DATA_DAMAGED = auto()

    # --- Files of the user ---

    # The file changed while spore read it.
    # Remedy: Finish writing first, or write to a temporary name and rename.
    FILE_CHANGING = auto()
    # The file does not exist, or was deleted before spore read it.
    # Remedy: Check the path.
    FILE_MISSING = auto()
    # A program has the file open for writing, or a database has a log beside it.
    # Remedy: Close the file.
    FILE_IN_USE = auto()
    # A checkpoint directory lacks a file or its completion marker.
    # Remedy: Finish the save, or set `complete` for the kind.
    CHECKPOINT_INCOMPLETE = auto()
    # spore cannot store this kind of file, such as a pipe or a link to an outside directory.
    # Remedy: Replace it with a regular file, or ignore it.
    UNSUPPORTED_FILE = auto()
    # No kind matches the file, so it is not replicated.
    # Remedy: Add the line that `spore risk` prints to the hosts file, or use `spore put` or `spore watch`.
    NO_MATCHING_KIND = auto()
    # An ignore rule excludes the file.
    # Remedy: None, or change the rule.
    IGNORED = auto()

    # --- Replication ---

    # The artifact waits behind other work.
    # Remedy: Wait, or run `spore sync --priority high`.
    QUEUED = auto()
    # The transfer or check is running.
    # Remedy: Wait.
    IN_PROGRESS = auto()
    # The transfer is waiting for a bandwidth limit.
    # Remedy: Raise it with `spore limit` or `bandwidth_limit`.
    RATE_LIMITED = auto()
    # The artifact has fewer copies than it needs.
    # Remedy: Wait for repair. `spore plan NAME` shows obstacles.
    UNDER_REPLICATED = auto()
    # Too few nodes are up and eligible to hold the copies.
    # Remedy: Start or add nodes, `spore remove` a lost one, or ask for fewer copies.
    NOT_ENOUGH_NODES = auto()
    # The eligible nodes are in too few failure domains.
    # Remedy: Add a node in another domain, or lower `--domains`.
    NOT_ENOUGH_DOMAINS = auto()
    # All other copies are on ephemeral nodes.
    # Remedy: Bring up a persistent node with free space, or add a bucket.
    EPHEMERAL_ONLY = auto()
    # A holder did not confirm its copy during the call.
    # Remedy: Check `spore peers`, and run `spore safe` again.
    UNCONFIRMED = auto()
    # The artifact is known, but no reachable node delivered it.
    # Remedy: Run `spore where NAME`, and bring a holder back.
    UNAVAILABLE = auto()
    # The artifact is known, but all of its holders are down.
    # Remedy: Bring a holder back, or run `spore adopt` on its disk.
    HOLDERS_DOWN = auto()
    # No live node holds the artifact, or its file changed before it was replicated.
    # Remedy: Run `spore adopt` on the disk of a holder, or on a backup.
    LOST = auto()
    # A newer version has replaced this one.
    # Remedy: Use the newer version, or `spore undelete NAME --version V`.
    SUPERSEDED = auto()
    # The artifact was deleted or has expired.
    # Remedy: Run `spore undelete NAME`.
    DELETED = auto()

    # --- Placement decisions, which are not failures ---

    # The ranking, a role or a strategy chose this node, or the agent chose this transport.
    # Remedy: None.
    SELECTED = auto()
    # A pin keeps the artifact on this node.
    # Remedy: `spore unpin` removes the pin.
    PINNED = auto()
    # The node is eligible, but other nodes were chosen.
    # Remedy: `spore pin` adds a copy.
    NOT_SELECTED = auto()
    # The hosts file excludes the node, or the node does not receive this kind.
    # Remedy: Change `excluded`, `receive` or `roles`.
    EXCLUDED = auto()
    # The node shares its root with another node, and both count as one store.
    # Remedy: None.
    SHARED_ROOT = auto()

    # --- Other nodes ---

    # A node is down or cannot be dialed.
    # Remedy: `spore peers` shows the error. Check the address and the firewall.
    PEER_UNREACHABLE = auto()
    # A node's disk is at its cap or has failed, or the node is draining.
    # Remedy: Run `spore status` on that node.
    PEER_NOT_ACCEPTING = auto()
    # A node is shutting down.
    # Remedy: None. spore chooses another node.
    PEER_LEAVING = auto()
    # A node refused the connection or the request.
    # Remedy: Read the message and that node's log.
    PEER_REJECTED = auto()
    # A node runs a release before 0.9.0.
    # Remedy: Upgrade that node to 0.9.0, and then to the current release.
    PEER_TOO_OLD = auto()
    # A node or server sent an invalid message.
    # Remedy: Check that the address belongs to spore. If it does, report a bug.
    PROTOCOL_ERROR = auto()
    # A transfer broke off. Verified chunks are kept.
    # Remedy: spore retries. `spore where NAME --transfers` lists the attempts.
    TRANSFER_FAILED = auto()
    # An external program, such as `rsync` or `ssh`, is missing or failed.
    # Remedy: Install it, or fix the error in the message.
    PROGRAM_FAILED = auto()

    # --- Identity ---

    # A certificate or key is missing, expired, damaged or from another cluster.
    # Remedy: Check the clock. Run `spore renew`, or rejoin with the commands in the message.
    CERTIFICATE_INVALID = auto()
    # The join token is malformed, expired or used up.
    # Remedy: Create a new one with the same options. A guest needs `spore token --guest`.
    TOKEN_INVALID = auto()
    # No issuer answered, or this node is not an issuer.
    # Remedy: Start an issuer, or run the command on one.
    ISSUER_UNAVAILABLE = auto()
    # The node was revoked or removed.
    # Remedy: Rejoin with the commands that `spore status` prints on that node.
    REVOKED = auto()

    # --- Object stores and cloud providers ---

    # The object store rejected the request, or the provider's SDK failed.
    # Remedy: Check the bucket's name, region and endpoint.
    BUCKET_ERROR = auto()
    # A lifecycle rule has moved an object to an archive tier, where it cannot be read.
    # Remedy: Restore the objects below the run's prefix with the provider's tools, and run the command again.
    BUCKET_ARCHIVED = auto()
    # The bucket's credentials are missing, wrong or expired.
    # Remedy: Set valid keys, or log in again.
    BUCKET_CREDENTIALS = auto()
    # The credentials lack a permission.
    # Remedy: Provide credentials with list, read and write access.
    BUCKET_DENIED = auto()
    # The object store does not answer.
    # Remedy: Check the network and the endpoint. Agents retry by themselves.
    BUCKET_UNAVAILABLE = auto()
    # The artifact is not in its backup yet.
    # Remedy: Wait, or run `spore wait NAME --outside`.
    BACKUP_PENDING = auto()
    # A bucket has a verified copy.
    # Remedy: None.
    BACKED_UP = auto()
    # The provider's metadata service does not answer, so preemption notices cannot be read.
    # Remedy: On AWS, raise the hop limit to 2 for containers. Otherwise check `provider`.
    METADATA_UNAVAILABLE = auto()
    # The provider has announced that it will stop this machine.
    # Remedy: None. The agent starts its final flush.
    PREEMPTED = auto()


class Limit(IntEnum):
    """The limit that a refused offer exceeds. The values are part of the wire format."""

    NONE = 0
    DISK = 1  # the space on one holder
    QUOTA = 2  # the space that a guest's token may use on all holders together


class Reason(str):
    """An explanation for people that also carries a code for programs.

    It is a `str`, so it can be logged, compared and formatted like one. String operations return a plain `str`: build a
    new `Reason` from the result. The wire format carries no code.
    """

    __slots__ = ("code", "limit", "room_bytes")
    code: Code
    limit: Limit
    room_bytes: int | None  # of a refusal for space or for a quota: what would still fit; negative above the limit

    def __new__(cls, code: Code, text: str, room_bytes: int | None = None, limit: Limit = Limit.NONE) -> Self:
        reason = super().__new__(cls, text)
        reason.code = code
        reason.room_bytes = room_bytes
        reason.limit = limit
        return reason

    def __reduce__(self) -> tuple[type[Self], tuple[Code, str, int | None, Limit]]:
        return type(self), (self.code, str(self), self.room_bytes, self.limit)


NO_REASON = Reason(Code.UNSPECIFIED, "")


class SporeError(Exception):
    """The base class of all errors that spore raises. A subclass sets `code`, and an instance may override it."""

    code: Code = Code.INTERNAL_ERROR


class CodedError(SporeError):
    """An error with several possible causes. A `code` argument overrides the subclass's default."""

    def __init__(self, message: str, code: Code | None = None) -> None:
        super().__init__(message)
        self.code = code or self.code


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


_CONTAINERS = (dict, list, tuple)  # a union would be built again for each value


def with_codes(value: Any) -> Any:
    """Return a copy of a JSON value in which every `why` has a `why_code` beside it, empty if `why` is empty."""
    if isinstance(value, list | tuple):
        return [with_codes(item) if isinstance(item, _CONTAINERS) else item for item in value]
    if not isinstance(value, dict):
        return value
    coded = {key: with_codes(item) if isinstance(item, _CONTAINERS) else item for key, item in value.items()}
    if isinstance(why := value.get("why"), str) and "why_code" not in value:
        coded["why_code"] = why and code_in(why)
    return coded
