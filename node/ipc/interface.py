"""What the agent offers on its local socket: the methods, their arguments and their errors.

`server` reads requests and calls these; the agent implements them; tests put a fake in its place. Results are
plain dictionaries with the stable JSON fields of docs/commands.md.
"""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any, Protocol

JsonObject = dict[str, Any]


@dataclass(frozen=True, slots=True)
class PutRequest:
    """One artifact from the CLI. `name` is the path part (the kind, and for per-node kinds the node, come before
    it)."""

    kind: str
    name: str
    size: int
    mode: int = 0o644
    wait_copies: int = 0  # 0: answer when accepted
    domains: int = 0
    timeout_seconds: float = 0.0  # 0: wait for ever
    origin: str = ""  # adopted: accepted by this node; `name` is the whole name then
    hlc: int = 0  # and stamped by it
    digest: str = ""  # in hex: what the bytes must be
    meta: str = ""  # JSON, a list of pairs
    outside: bool = False  # says nothing any more: released clients send it
    snapshot: bool = False  # of a live SQLite database: whoever receives it checks it
    folder: bool = False  # the bytes are its archive, as `storage.archive` makes it


@dataclass(frozen=True, slots=True)
class WaitRequest:
    name: str
    copies: int
    domains: int = 0
    timeout_seconds: float = 0.0


class AgentApi(Protocol):
    """Every method may raise `ApiError`. A cancelled task cancels the request."""

    def record_name(self, name: str) -> str:
        """The name of the record that a user means: that of a folder has a word before it."""
        ...

    async def put(self, request: PutRequest, content: bytes | AsyncIterator[bytes]) -> JsonObject: ...

    async def get(self, name: str, version: str, newest: bool, user: int) -> tuple[JsonObject, AsyncIterator[bytes]]:
        """Facts (name, digest, blake3, size, mode, folder) and the verified bytes; of the newest version, or of the one
        whose digest begins with `version`. With `newest` the name is a glob: of what matches the last one written.
        `user` asks: 0 for root and the agent's."""
        ...

    async def take(
        self, path: str, inode: int, inside: list[Any] | None, kind: str, name: str, timeout_seconds: float
    ) -> JsonObject:
        """The `kind` and `name` of a put of this path; `taken`, where it is watched and was taken in as it lies."""
        ...

    async def latest(self, glob: str) -> JsonObject:
        """Of what matches, the last one written, as a row of `ls`."""
        ...

    async def here(self, name: str) -> JsonObject:
        """The newest version takes the path of its name in this node's root; what its user has there is `set_aside`."""
        ...

    def ls(self, glob: str | None) -> AsyncIterator[JsonObject]: ...

    async def browse(self, glob: str | None, after: str, limit: int) -> list[JsonObject]:
        """A page of what `ls` lists, by name: the first so many behind the name `after`."""
        ...

    def contents(self, name: str) -> AsyncIterator[JsonObject]:
        """What is in a folder: `path`, `size`, `mode`, `type` (file, folder, link), `target`."""
        ...

    async def where(self, name: str) -> JsonObject: ...

    async def versions(self, name: str) -> list[JsonObject]:
        """Every version of a name that is kept, under this name or one of its own, the newest first."""
        ...

    async def find(
        self, key: str, glob: str | None, rows: str, fetch: bool, timeout_seconds: float, user: int
    ) -> JsonObject:
        """Which databases have a row with this key, the newest first, and which could not be looked into."""
        ...

    def counts(
        self, glob: str | None, rows: str, fetch: bool, timeout_seconds: float, user: int
    ) -> AsyncIterator[JsonObject]:
        """Each database, and how many rows it has."""
        ...

    async def rm(self, name: str, version: str) -> JsonObject:
        """Delete a name as a user types it, be it that of a file, a folder or both; or only the version whose digest
        begins with `version`."""
        ...

    def matching(self, pattern: str, older_seconds: float | None) -> AsyncIterator[JsonObject]:
        """The artifacts that a name, glob or prefix selects; with `older_seconds`, those that `expire` would delete."""
        ...

    async def rm_listed(self, artifacts: list[Any]) -> JsonObject:
        """Delete these artifacts (name, digest, folder), each only if the digest is still its newest version."""
        ...

    def trash(self, pattern: str) -> AsyncIterator[JsonObject]:
        """The matching versions in the trash of all nodes, then one row with `"result": true`."""
        ...

    def undelete(self, pattern: str, version: str, replace: bool) -> AsyncIterator[JsonObject]:
        """Restore from the trash: one row for each name, then one row with `"result": true`."""
        ...

    async def status(self, cluster: bool, brief: bool = False) -> JsonObject:
        """`brief`: without what takes a look at every row (`set_apart`, `behind`, whose bytes are on the disk)."""
        ...

    async def peers(self) -> list[JsonObject]: ...

    async def risk(self, cluster: bool, limit: int | None = None) -> list[JsonObject]:
        """`limit`: so many rows of this node's own are enough."""
        ...

    async def page(self, close: bool, user: int) -> JsonObject:
        """An address of the page with the rights of `user` (`url`, `port`, `expires_at`); with `close`, how many were
        made void (`closed`)."""
        ...

    async def unprotected(self) -> JsonObject:
        """What lies in the root and is not protected: sums, and `groups` by folder and reason, the largest first."""

    async def missing(self, records: list[Any], left_ms: int) -> list[JsonObject]:
        """Of artifacts on a disk (name, hlc, origin, digest in hex, meta), in order: `standing` (missing, there, gone,
        refused) and `why`. `left_ms`: when that disk last heard of deletes, 0 for what was never delivered."""
        ...

    def events(self, follow: bool) -> AsyncIterator[JsonObject]:
        """What the agent reported lately (`at`, `level`, `event`, `message`), oldest first; then what comes."""
        ...

    async def wait(self, request: WaitRequest) -> JsonObject: ...

    async def flush(self, deadline_seconds: float) -> JsonObject: ...

    async def outside(self, name: str, timeout_seconds: float) -> JsonObject:
        """Once a name's newest version is verified in every bucket that takes it: the URLs of its objects."""
        ...

    async def safe(
        self,
        deadline_seconds: float,
        outside: bool = False,
        ignore: list[Any] | None = None,
        ending: list[Any] | None = None,
        local: bool = False,
        brief: bool = False,
    ) -> JsonObject:
        """Whether this machine may end: `safe`, and `lost`, which names what would be gone with it."""
        ...

    def verify(self, rebuild: bool) -> AsyncIterator[JsonObject]:
        """Progress (`done`, `total`, `bytes`), then one result with `"result": true`."""
        ...

    async def token(self, ttl_seconds: float, uses: int, ephemeral: bool) -> JsonObject: ...

    async def revoke(self, node: str) -> JsonObject: ...

    async def renew(self) -> JsonObject:
        """The next certificate, and the authorities that the issuer trusts, now."""
        ...

    async def remove(self, node: str) -> JsonObject:
        """The node is gone for good: nothing is expected of it, and what it held is no copy any more."""
        ...

    async def drain(self, copies: int, deadline_seconds: float, undo: bool) -> JsonObject:
        """Take nothing for others; see to it that `copies` (0: as policy says) of all that is here lie elsewhere."""
        ...

    def sync(self, glob: str | None, to: str, priority: str, timeout_seconds: float) -> AsyncIterator[JsonObject]:
        """Progress, then one result with `"result": true`."""
        ...

    def lend(self, digest: str, to: str, priority: str) -> AsyncIterator[JsonObject]:
        """Where these bytes lie, for an rsync of a node that cannot reach our port: `path`, `size`,
        `bytes_per_second`; then the chunk list in pages, `leaves`."""
        ...

    async def limit(self, node: str, rate: str) -> list[JsonObject]:
        """Set an egress budget (`rate` as people write it, `default`, or nothing to set none); those in force."""
        ...

    async def tunnel(self, node: str, user: int, sock: socket.socket) -> JsonObject:
        """From now on the client's connection leads to the far end of a mirror on this node."""
        ...

    async def transfer(self, user: int, sock: socket.socket) -> JsonObject:
        """From now on the client's connection is the line of a transfer."""
        ...

    async def targets(self) -> list[JsonObject]:
        """For each target of a `send_to`, what this node has yet to send there, and why."""
        ...

    async def progress(self, name: str) -> JsonObject:
        """How far the pushes of an artifact are: bytes done and total, rate, and why it stalls."""
        ...

    async def broadcast(self, name: str) -> JsonObject:
        """Let every eligible node hold the newest version of a name; then as `delivery`."""
        ...

    async def delivery(self, name: str) -> JsonObject:
        """Where the newest version of a name has arrived, how far it is elsewhere, and who is left out, and why."""
        ...

    async def plan(self, name: str) -> JsonObject:
        """Who should hold the newest version of a name, in order, and of every other node why not."""
        ...

    async def pin(self, name: str, node: str, pinned: bool) -> JsonObject:
        """Keep a copy of a name on a node ("": this one), whatever strategy and role say; or no longer."""
        ...

    async def age(self, glob: str | None) -> list[JsonObject]:
        """The newest version of each kind and of each prefix below it: how old it is, and where it is missing."""
        ...

    async def recommend(self) -> list[JsonObject]:
        """What should move where, or be changed, and why."""
        ...

    async def expire(self, glob: str, older_seconds: float) -> JsonObject:
        """Delete every name that matches and whose newest version is older than this."""
        ...
