"""Adds guests to a local test cluster, and drives a session with one of its agents by hand."""

import asyncio
import shutil
import sqlite3
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field, replace
from typing import Any

import aiohttp

from node.cli.demo.local_fleet import CLUSTER, LocalFleet, Node
from node.config import HOSTS_FILE_NAME
from node.peers.pki.certificates import issue
from node.peers.pki.identity import CA_KEY, Identity, begin_join, install_identity
from node.peers.pki.tls import IdentityContexts
from node.peers.sessions.dialer import ClientSocket, new_client, open_socket
from node.peers.sessions.session import SessionLimits
from protocol import messages as m
from protocol.fleet import DEFAULT_KINDS
from protocol.gossip.features import FEATURES
from protocol.scope import GuestScope, guest_scope
from protocol.values import Member
from protocol.wire import codec as wire
from tests.support.clusters.agents import GENEROUS_SECONDS


def scope_of(read: Sequence[str] = (), write: Sequence[str] = (), quota: int | None = None) -> GuestScope:
    return replace(guest_scope(read, write, quota, [kind.name for kind in DEFAULT_KINDS]), token_id="0123")


def enrol(fleet: LocalFleet, name: str, scope: GuestScope | None) -> IdentityContexts:
    """Give an unlisted, ephemeral node a certificate of the first host, without a token."""
    first, folder, now = next(iter(fleet.nodes.values())), fleet.folder / name, time.time()
    issuer = Identity.load(first.folder, now=now)
    key, request = (issuer.folder / CA_KEY).read_bytes(), begin_join(folder, name)
    certificate = issue(key, issuer.authority_pem, request, name, ephemeral=True, now=now, scope=scope)
    identity = install_identity(folder, issuer.ca_pem, certificate, node=name, pin=issuer.ca_pin, now=now)
    shutil.copy(first.folder / HOSTS_FILE_NAME, folder)
    fleet.nodes[name] = Node(name, folder, 0)
    return IdentityContexts(identity, clock=time.time, revocations={})


def selected(fleet: LocalFleet, node: str, query: str) -> list[Any]:
    """Return the rows of a query on an agent's manifest."""
    with closing(sqlite3.connect(f"file:{fleet.nodes[node].folder}/manifest.db?mode=ro", uri=True)) as manifest:
        return manifest.execute(query).fetchall()


def stamp() -> int:
    return time.time_ns() // 1_000_000 << 16


@dataclass
class Caller:
    """A session with agent a. `frames` has everything that the agent has sent."""

    connection: ClientSocket
    frames: list[bytes] = field(default_factory=list)

    async def say(self, *messages: m.Message) -> None:
        for message in messages:
            await self.connection.send_bytes(wire.encode(message))

    async def until(self, kind: type[m.Message] | None) -> list[Any]:
        """Return the messages up to the next of this type or, with None, until the session ends."""
        heard: list[Any] = []
        while not (heard and type(heard[-1]) is kind):
            frame = await self.connection.receive()
            if frame.type is aiohttp.WSMsgType.BINARY:
                self.frames.append(frame.data)
                heard.append(wire.decode(frame.data))
            elif frame.type is aiohttp.WSMsgType.PING:
                await self.connection.pong(frame.data)
            elif frame.type is not aiohttp.WSMsgType.PONG:
                assert kind is None, f"the session ended: {frame.extra or frame.data}"
                break
        return heard


@asynccontextmanager
async def calling(fleet: LocalFleet, contexts: IdentityContexts, **row: Any) -> AsyncIterator[Caller]:
    """Open a session with agent a, and state `row` in the hello."""
    async with asyncio.timeout(GENEROUS_SECONDS), new_client() as client:
        connection, _ = await open_socket(client, contexts, "a", f"127.0.0.1:{fleet.nodes['a'].port}", SessionLimits())
        sock = connection.get_extra_info("socket")
        try:
            caller = Caller(connection)
            member = Member(contexts.identity.node, stamp(), **row)
            await caller.say(m.Hello(CLUSTER, member, stamp(), (0, 0), 1, 1, features=" ".join(FEATURES)))
            await caller.until(m.Hello)
            yield caller
        finally:
            await connection.close()
            while sock.fileno() != -1:  # noqa: ASYNC110 - no event signals the end of the TLS shutdown
                await asyncio.sleep(0.005)
