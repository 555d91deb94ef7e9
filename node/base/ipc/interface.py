"""The interface that the socket server and the dashboard call. `node.base.ipc.routes` lists the commands."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from typing import Any, Protocol

JsonObject = dict[str, Any]


@dataclass(frozen=True, slots=True)
class PutRequest:
    """The arguments of `put`. `name` does not include the kind, nor the node for a per-node kind."""

    kind: str
    name: str
    size: int
    mode: int = 0o644
    wait_copies: int = 0  # 0: respond as soon as the artifact is accepted
    domains: int = 0
    timeout_seconds: float = 0.0  # 0: no timeout
    origin: str = ""  # for an adopted artifact, the node that first accepted it; `name` is then the full name
    hlc: int = 0  # for an adopted artifact, its original timestamp
    digest: str = ""  # for an adopted artifact, the expected digest in hex
    meta: str = ""  # JSON, a list of pairs
    outside: bool = False  # ignored
    snapshot: bool = False  # the content is a snapshot of a live SQLite database, which receivers check
    folder: bool = False  # the content is a directory in the format of `storage.archive`
    share: str = ""  # JSON; the directory is one host's share of a checkpoint
    files: list[Any] | None = None  # the offset and length of each range that the client passes as a descriptor


class SocketApi(Protocol):
    """The handlers behind a socket."""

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
    risk: Callable[..., Awaitable[Any]]
    progress: Callable[..., Awaitable[Any]]
    unprotected: Callable[..., Awaitable[Any]]
    safe: Callable[..., Awaitable[Any]]
    age: Callable[..., Awaitable[Any]]
    where: Callable[..., Awaitable[Any]]
    events: Callable[..., AsyncIterator[Any]]
