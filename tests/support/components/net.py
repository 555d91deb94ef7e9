"""Nodes for network tests, with real identities, real TLS on loopback, an in-memory store and recorded events."""

import asyncio
import contextlib
import http.client
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType

import pytest

from node.agent.enrollment.issuer import Issuer, JoinServer, NodeStatus
from node.peers.pki.identity import Identity, begin_join, init_identity, install_identity
from node.peers.pki.rejection_log import RefusalLog
from node.peers.pki.tls import IdentityContexts, client_context
from node.peers.pki.tokens import TOKENS_FILE, TokenStore
from node.peers.sessions.connections import ConnectionLimits
from node.peers.sessions.listener import BulkHandler, Listener
from node.peers.sessions.session import SessionLimits
from node.peers.sessions.sessions import Sessions
from node.peers.sessions.web import Pace, Web
from protocol.chunks import Hasher
from protocol.effects import Report
from protocol.events import Challenged, Event
from protocol.gossip.features import FEATURES
from protocol.messages import Hello
from protocol.values import Digest, Member
from storage.errors import BlobChangedError

WEB = ["http/1.1"]
NOW = int(time.time())
GENEROUS_SECONDS = 60.0
CLUSTER = "fleet"


def issuer_identity(directory: Path, node: str = "a", cluster: str = CLUSTER) -> Identity:
    return init_identity(directory, cluster, node, now=NOW)


def joined(directory: Path, issuer: Identity, node: str, *, now: int = NOW) -> Identity:
    certificate = issuer.issue(begin_join(directory, node), node, ephemeral=False, now=now)
    return install_identity(directory, issuer.ca_pem, certificate, node=node, pin=issuer.ca_pin, now=now)


class MemoryBlob:
    """An in-memory blob. Reads from offset `changes_at` onward behave as if the file had changed."""

    def __init__(self, content: bytes, changes_at: int | None) -> None:
        self._content = content
        self._changes_at = changes_at
        self._changed = False
        self.closed = False

    @property
    def size(self) -> int:
        return len(self._content)

    def read_into(self, view: memoryview, offset: int) -> int:
        piece = self._content[offset : offset + len(view)]
        view[: len(piece)] = piece
        self._changed = self._changes_at is not None and offset + len(piece) > self._changes_at
        return len(piece)

    def check(self) -> None:
        if self._changed:
            raise BlobChangedError("the file no longer holds what it did")

    def fileno(self) -> int:
        return -1

    def close(self) -> None:
        self.closed = True


@dataclass
class MemoryStore:
    """The blob source for `Web`. Counts blobs that were opened and not closed."""

    held: dict[Digest, bytes] = field(default_factory=dict)
    lists: dict[Digest, tuple[Digest, ...]] = field(default_factory=dict)
    changes_at: dict[Digest, int] = field(default_factory=dict)
    opened: list[MemoryBlob] = field(default_factory=list)

    def add(self, content: bytes) -> Digest:
        hasher = Hasher()
        hasher.update(content)
        digest, _, leaves = hasher.finish()
        self.held[digest], self.lists[digest] = content, tuple(leaves)
        return digest

    def open_blob(self, digest: Digest) -> MemoryBlob | None:
        if digest not in self.held:
            return None
        blob = MemoryBlob(self.held[digest], self.changes_at.get(digest))
        self.opened.append(blob)
        return blob

    def leaves(self, digest: Digest) -> tuple[Digest, ...] | None:
        return self.lists.get(digest)


class Node:
    """A node's network stack on an ephemeral port. `async with` starts and stops it."""

    def __init__(
        self,
        identity: Identity,
        *,
        bulk: BulkHandler = lambda sock, address: None,
        boot: int = 1,
        session_limits: SessionLimits | None = None,
        connection_limits: ConnectionLimits | None = None,
        on_event: Callable[[Event], None] | None = None,
        turns_away: Callable[[Challenged], str] = lambda event: "",
        pace: Pace | None = None,
    ) -> None:
        self.identity = identity
        self.now: float = NOW
        self.boot = boot
        self.revocations: dict[str, int] = {}
        self.listed: set[str] = {identity.node}
        self.alive: set[str] = set()
        self.hosts_file: Callable[[], bytes] = lambda: b"cluster: fleet\n"
        self.is_behind = False  # whether the node has a backlog of received events
        self.reports: list[Report] = []
        self.events: list[Event] = []
        self.store = MemoryStore()
        self.hello_cluster = identity.cluster
        self.hello_features = " ".join(FEATURES)
        self.hello_node = identity.node
        self.contexts = IdentityContexts(identity, clock=lambda: self.now, revocations=self.revocations)
        self.refusals = RefusalLog(self.reports.append, clock=time.monotonic)
        self.sessions = Sessions(
            identity.node,
            self.contexts,
            hello=lambda: Hello(
                self.hello_cluster,
                Member(self.hello_node, 1),
                self.boot,
                (0, 0),
                self.boot << 20,
                self.boot,
                features=self.hello_features,
            ),
            on_event=self._challenged(on_event or self.events.append),
            report=self.reports.append,
            refusals=self.refusals,
            limits=session_limits,
            behind=lambda: self.is_behind,
        )
        self.book = TokenStore(identity.folder / TOKENS_FILE)
        self.issuer = Issuer(
            lambda: self.contexts.identity,
            self.book,
            status_of=lambda node: NodeStatus(node in self.listed, False, node in self.alive),
            revocations=self.revocations,
            clock=lambda: self.now,
        )
        self._turns_away = turns_away
        self._bulk = bulk
        self._connection_limits = connection_limits
        self._pace = pace

    def _challenged(self, on_event: Callable[[Event], None]) -> Callable[[Event], None]:
        """Wrap an event handler so that it answers new peers as the core would. Peers are admitted by default."""

        def heard(event: Event) -> None:
            on_event(event)
            if isinstance(event, Challenged):
                self.sessions.admit(event.peer, event.instance, self._turns_away(event))

        return heard

    async def __aenter__(self) -> Node:
        self.web = Web(
            self.contexts,
            self.store,
            session=self.sessions.accept,
            metrics=lambda: asyncio.sleep(0, b"spore_up 1\n"),
            renew=self.issuer.renew,
            report=self.reports.append,
            refusals=self.refusals,
            pace=self._pace or (lambda *_: lambda wanted_bytes: wanted_bytes),
            rows=lambda _: asyncio.sleep(0),
            trash=lambda _: asyncio.sleep(0),
            safe=lambda _: asyncio.sleep(0),
            may_read=lambda guest, digest: False,
        )
        self.join = JoinServer(
            self.issuer,
            hosts_file=lambda: self.hosts_file(),  # noqa: PLW0108 - a test may replace it
            report=self.reports.append,
            refusals=self.refusals,
        )
        await self.sessions.start()
        await self.web.start()
        await self.join.start()
        self.listener = Listener(
            self.contexts,
            web=self.web.protocol,
            join=self.join.protocol,
            bulk_handler=self._bulk,
            report=self.reports.append,
            refusals=self.refusals,
            limits=self._connection_limits,
        )
        await self.listener.start("127.0.0.1", 0)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, problem: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.sessions.stop()
        await self.listener.stop()
        await self.web.stop()
        await self.join.stop()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.listener.port}"

    def told(self, event: str) -> list[str]:
        return [report.message for report in self.reports if report.event == event]

    def token(self, **terms: object) -> str:
        arguments: dict[str, object] = {
            "ttl_seconds": 3600,
            "uses": 1,
            "ephemeral": False,
            "addresses": [self.address],
            "ca_pin": self.identity.ca_pin,
            "cluster": self.identity.cluster,
            "issuer": self.identity.node,
            "now": self.now,
            "revocations": self.revocations,
        }
        return self.book.create(**{**arguments, **terms})  # type: ignore[arg-type] # a test's shorthand


def run(story: Callable[[], Awaitable[None]]) -> None:
    """Run an async test body, and check that it leaves no task running."""

    async def whole() -> None:
        async with asyncio.timeout(GENEROUS_SECONDS):
            await story()
        await asyncio.sleep(0)
        left = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        assert not left, left

    asyncio.run(whole())


async def until(condition: Callable[[], object], what: str = "the condition") -> None:
    """Wait until the condition holds. The timeout is long enough to be reached only on a failure."""
    deadline = time.monotonic() + GENEROUS_SECONDS / 2
    while not condition():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        await asyncio.sleep(0.005)


@dataclass
class Answer:
    status: int
    headers: dict[str, str]
    body: bytes


def get(
    port: int,
    path: str,
    context: ssl.SSLContext,
    *,
    method: str = "GET",
    headers: dict[str, str] | None = None,
    body: bytes | None = None,
) -> Answer:
    """Send one HTTPS request over a new connection. This blocks, so call it in a thread."""
    connection = http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=GENEROUS_SECONDS)
    with contextlib.closing(connection):
        connection.request(method, path, body=body, headers=headers or {})
        response = connection.getresponse()
        named = {name.lower(): value for name, value in response.getheaders()}
        return Answer(response.status, named, response.read())


def plain_socket(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=GENEROUS_SECONDS)


def read_to_end(connection: socket.socket) -> bytes:
    """Read until the other side closes or resets the connection."""
    content = b""
    with contextlib.suppress(ConnectionError, ssl.SSLError):
        while piece := connection.recv(65536):
            content += piece
    return content


@pytest.fixture(name="a")
def a_fixture(tmp_path: Path) -> Identity:
    return issuer_identity(tmp_path / "a")


@pytest.fixture(name="b")
def b_fixture(tmp_path: Path, a: Identity) -> Identity:
    return joined(tmp_path / "b", a, "b")


def client(identity: Identity, alpn: list[str] | None = None) -> ssl.SSLContext:
    """Return a TLS client context that accepts any node of its own cluster."""
    return client_context(identity, alpn or WEB, lambda certificate: None)


async def ask(node: Node, path: str, context: ssl.SSLContext, method: str = "GET", **headers: str) -> Answer:
    named = {name.replace("_", "-"): value for name, value in headers.items()}
    return await asyncio.to_thread(get, node.listener.port, path, context, method=method, headers=named)
