"""The interface that the socket server and the dashboard call."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Annotated, Any, Protocol

from node.base.ipc.routes import PUT_BYTES_MAX, Copies, Route, Seconds
from protocol.clock import HLC_MAX

JsonObject = dict[str, Any]


@dataclass(frozen=True, slots=True)
class PutRequest:
    """The arguments of `put`. `name` does not include the kind, nor the node for a per-node kind."""

    kind: str  # a kind of the hosts file
    name: str  # the name below the kind
    size: Annotated[int, PUT_BYTES_MAX]  # the number of bytes that follow
    mode: Annotated[int, 0o777] = 0o644  # permission bits; 420 is 0644
    wait_copies: Copies = 0  # remote copies to wait for
    domains: Copies = 0  # failure domains to wait for; 0: as many as possible
    timeout_seconds: Seconds = 0.0  # the longest wait; 0: no limit
    origin: str = ""  # for adoption: the node that accepted it. `name` is then the full name
    hlc: Annotated[int, HLC_MAX] = 0  # for adoption: its timestamp
    digest: str = ""  # for adoption: its digest in hexadecimal. `meta` is then the record's whole metadata
    # A JSON list of pairs. `["mtime", NANOSECONDS]` is the modification time. With `["rotated", 1]`, this node's copy
    # may be evicted once newer checkpoints of its series are durable. `["source", PATH]` is the absolute source path,
    # percent-encoded; only its hash is stored. `["on_disk", "28,29,30"]` needs `source`, and lists the step numbers in
    # its directory, so that a full cluster knows which steps the trainer has deleted. With
    # `["default_name", 1]`, the put fails if the name has other content that did not come from `source`.
    meta: str = ""
    outside: bool = False  # ignored
    snapshot: bool = False  # the content is a SQLite snapshot, which receivers check
    folder: bool = False  # the content is a directory archive
    share: str = ""  # a JSON object with `job`, `save` and `keep_last`: the archive is a share
    files: list[Any] | None = None  # pairs of an offset and a length: the ranges that are passed as descriptors
    user: int = 0  # not an argument: the caller, or 0 for root and the agent's user


class SocketApi(Protocol):
    """The handlers behind a socket."""

    routes: Mapping[str, Route]

    def route(self, command: str) -> Callable[..., Any]:
        """Return the method that handles a command. It returns an awaitable, or an asynchronous iterator of rows."""

    async def refresh(self, pattern: str) -> str:
        """Wait for the fleet's batched rows about a name or a glob ("" means all). Returns a warning on a timeout."""

    def record_name(self, name: str) -> str:
        """Return the internal name for an artifact name that a user typed. Directories have a prefix internally."""


class AgentApi(SocketApi, Protocol):
    """A running agent, as `node.agent.api.service.Service` provides it. Cancelling a call cancels the request."""

    # The dashboard calls these handlers directly.
    status: Callable[..., Awaitable[Any]]
    peers: Callable[..., Awaitable[Any]]
    players: Callable[..., Awaitable[Any]]
    risk: Callable[..., Awaitable[Any]]
    progress: Callable[..., Awaitable[Any]]
    unprotected: Callable[..., Awaitable[Any]]
    safe: Callable[..., Awaitable[Any]]
    age: Callable[..., Awaitable[Any]]
    where: Callable[..., Awaitable[Any]]
    events: Callable[..., AsyncIterator[Any]]
