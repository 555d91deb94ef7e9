"""Assertions about both ends of a session, and a peer that sends raw frames."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp

from node.peers.pki.identity import Identity
from node.peers.pki.tls import WEB_ALPN
from node.peers.sessions.dialer import FRAME_BYTES_MAX, new_client
from node.peers.sessions.session import SessionLimits
from protocol.events import Event, Received, SessionDown, SessionUp
from protocol.gossip.features import FEATURES
from protocol.messages import Goodbye, Hello
from protocol.values import Member
from protocol.wire import codec as wire
from tests.support.components.net import CLUSTER, Node

QUICK = SessionLimits(heartbeat_seconds=0.05, silent_seconds=30.0, close_seconds=1.0)


def kinds(events: list[Event]) -> list[str]:
    return [type(event).__name__ for event in events]


def is_up(node: Node, peer: str) -> bool:
    return peer in node.sessions.peers()


def check_order(events: list[Event]) -> None:
    """Check that each peer's events are up, received, down, and never two ups in a row."""
    standing: set[str] = set()
    for event in events:
        if isinstance(event, SessionUp):
            assert event.peer not in standing
            standing.add(event.peer)
        elif isinstance(event, SessionDown):
            assert event.peer in standing
            standing.remove(event.peer)
        elif isinstance(event, Received):
            assert event.peer in standing
    assert standing <= {event.peer for event in events if isinstance(event, SessionUp)}


def goodbye(number: int) -> Goodbye:
    return Goodbye(f"message {number}")


@asynccontextmanager
async def raw_session(node: Node, identity: Identity) -> AsyncIterator[aiohttp.ClientWebSocketResponse[Any]]:
    """A peer that sends arbitrary frames."""
    client, speaker = new_client(), Node(identity)
    async with (
        client,
        client.ws_connect(
            f"https://{node.address}/v1/session", ssl=speaker.contexts.client(WEB_ALPN), max_msg_size=FRAME_BYTES_MAX
        ) as connection,
    ):
        yield connection


def hello_frame(node: str = "b", *, cluster: str = CLUSTER, boot: int = 1) -> bytes:
    return wire.encode(Hello(cluster, Member(node, 1), boot, (0, 0), boot << 20, boot, features=" ".join(FEATURES)))
