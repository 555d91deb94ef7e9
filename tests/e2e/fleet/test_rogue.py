"""Tests a misbehaving peer with a valid certificate: none of its data is published, and other peers are still
served.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import msgpack
import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.peers.content.client import Connections
from node.peers.content.stream import StreamBrokenError, Timeouts
from node.peers.content.uploader import end_push
from node.peers.pki.identity import Identity
from node.peers.pki.tls import IdentityContexts
from node.peers.sessions.dialer import ClientSocket, new_client, open_socket
from node.peers.sessions.session import SessionLimits
from protocol import messages as m
from protocol.chunks import CHUNK_BYTES
from protocol.gossip.features import FEATURES
from protocol.values import Member, OfferItem, Record, Rows
from protocol.wire import codec as wire
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, durable, lines, logged, plain, running, written
from tests.support.components.bulk_world import Node as BulkNode
from tests.support.components.bulk_world import Pusher, leaves_of, record_of

pytestmark = pytest.mark.processes
ROGUES = ("rogue", "noisy")  # the second is banned for a minute because of its messages
MIB = 1 << 20


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    hosts = {**HOSTS, **{name: {"provider": "elsewhere"} for name in ROGUES}}
    with running(hosts, only=tuple(HOSTS)) as made:
        yield made


@pytest.fixture(autouse=True)
def _goes_on(fleet: LocalFleet) -> Iterator[None]:
    """Check after each test that other peers are still served and that none of the rogue's data is published."""
    yield
    content = os.urandom(200_000)
    written(fleet, "a", "checkpoints/after", content)
    durable(fleet, "b", "checkpoint/checkpoints/after", plain(content))
    for node in HOSTS:
        assert fleet.nodes[node].running
        assert not [line for line in lines(fleet, node) if "Traceback" in line or " fault: " in line]
        files = [path for path in fleet.nodes[node].root.rglob("rogue*") if ".spore" not in path.parts]
        assert files == []


@dataclass
class Rogue:
    """A manually driven session with agent a."""

    name: str
    connection: ClientSocket
    contexts: IdentityContexts
    address: str

    async def say(self, *messages: m.Message) -> None:
        for message in messages:
            await self.connection.send_bytes(wire.encode(message))

    async def hears(self, kind: type[m.Message]) -> Any:
        """Return the next message of this type."""
        while True:
            frame = await self.connection.receive()
            assert frame.type not in _ENDS, f"the session ended: {frame.extra or frame.data}"
            if frame.type is aiohttp.WSMsgType.BINARY:
                message = wire.decode(frame.data)
                if isinstance(message, kind):
                    return message

    async def ended(self) -> str:
        """Wait until the agent closes the session, and return its reason."""
        while True:
            frame = await self.connection.receive()
            if frame.type in _ENDS:
                return str(frame.extra or "")

    async def offer(self, transfer: int, *records: Record) -> m.Take:
        await self.say(m.RowsMessage(Rows(records=records)))
        await self.say(m.Offer(transfer, tuple(OfferItem(record) for record in records)))
        take = await self.hears(m.Take)
        assert isinstance(take, m.Take)
        return take

    def pusher(self, transfer: int) -> Pusher:
        """Return a manually driven upload."""
        near = SimpleNamespace(connections=Connections(self.contexts, {"a": self.address}.get, Timeouts()))
        far = SimpleNamespace(name="a")
        pusher = Pusher(cast(BulkNode, near), cast(BulkNode, far), transfer)
        try:
            return pusher.begin()
        except StreamBrokenError:
            pusher.close()
            raise


_ENDS = (aiohttp.WSMsgType.CLOSE, aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.CLOSING, aiohttp.WSMsgType.ERROR)


def meet(fleet: LocalFleet, story: Callable[[Rogue], Awaitable[None]], name: str = "rogue") -> None:
    """Open a session with agent a as a member that stores no replicas, and run `story` on it."""

    async def whole() -> None:
        identity = Identity.load(fleet.nodes[name].folder, now=time.time())
        contexts = IdentityContexts(identity, clock=time.time, revocations={})
        address = f"127.0.0.1:{fleet.nodes['a'].port}"
        async with asyncio.timeout(GENEROUS_SECONDS), new_client() as client:
            connection, _ = await open_socket(client, contexts, "a", address, SessionLimits())
            sock = connection.get_extra_info("socket")
            try:
                rogue = Rogue(name, connection, contexts, address)
                own = Member(name, int(time.time() * 1000) << 16, store=name.encode().ljust(16), excluded=True)
                await rogue.say(m.Hello("demo", own, time.time_ns(), (0, 0), 1, 1, features=" ".join(FEATURES)))
                await rogue.hears(m.Hello)
                await story(rogue)
            finally:
                await connection.close()
                while sock.fileno() != -1:  # noqa: ASYNC110 - TLS closes in steps of the loop, and tells nobody
                    await asyncio.sleep(0.005)

    asyncio.run(whole())


def offered(content: bytes, path: str = "rogue.bin") -> Record:
    """Return a record for this content with the rogue as its origin."""
    return replace(record_of(content, f"checkpoint/{path}"), origin="rogue", hlc=int(time.time() * 1000) << 16)


# --- frames ---


def test_random_and_oversized_frames_end_the_session_and_three_in_a_minute_ban_the_peer(
    fleet: LocalFleet,
) -> None:
    async def noise(rogue: Rogue) -> None:
        await rogue.connection.send_bytes(b"\xc1" + os.urandom(5_000))
        assert "unreadable" in await rogue.ended()

    async def flood(rogue: Rogue) -> None:
        # the agent may close the connection before everything is sent
        with suppress(aiohttp.ClientConnectionError, ConnectionError):
            await rogue.connection.send_bytes(bytes(wire.MESSAGE_BYTES_MAX + 1_000))
        await rogue.ended()

    for story in (noise, flood, noise):
        meet(fleet, story, "noisy")
    assert "no session for 60 s" in logged(fleet, "a", "peer-banned", "noisy")


def test_a_message_of_an_unknown_version_is_reported_and_one_of_an_unknown_type_is_ignored(fleet: LocalFleet) -> None:
    async def newer(rogue: Rogue) -> None:
        await rogue.connection.send_bytes(msgpack.packb([wire.VERSION, 999, "whatever", {"later": 1}]))
        take = await rogue.offer(1, offered(b"still heard"))  # the session is still open
        assert len(take.refused) == 1
        await rogue.connection.send_bytes(msgpack.packb([wire.VERSION + 1, 2, []]))
        assert "protocol version" in await rogue.ended()

    meet(fleet, newer)


@pytest.mark.main
def test_names_that_escape_the_root_end_the_session(fleet: LocalFleet) -> None:
    async def escape(rogue: Rogue) -> None:
        record = replace(offered(b"escape"), name="checkpoint/../../rogue")
        await rogue.say(m.Offer(1, (OfferItem(record),)))
        assert "unreadable" in await rogue.ended()

    meet(fleet, escape)


# --- bytes ---


@pytest.mark.main
def test_wrong_bytes_are_rejected_and_reported(fleet: LocalFleet) -> None:
    promised, sent = os.urandom(50_000), os.urandom(50_000)
    record = offered(promised, "rogue-wrong")

    async def lie(rogue: Rogue) -> None:
        take = await rogue.offer(11, record)
        assert take.refused == ("",)
        await asyncio.to_thread(_push_small, rogue, 11, record, sent)
        receipt = await rogue.hears(m.Receipt)
        assert receipt.holdings == ()
        assert [digest for digest, _ in receipt.failed] == [record.digest]

    meet(fleet, lie)
    logged(fleet, "a", "wrong_bytes", "rogue")


def test_a_false_size_is_rejected(fleet: LocalFleet) -> None:
    content = os.urandom(60_000)
    record = replace(offered(content, "rogue-size"), size=10)

    async def lie(rogue: Rogue) -> None:
        await rogue.offer(21, record)
        try:
            await asyncio.to_thread(_push_small, rogue, 21, record, content)
        except StreamBrokenError:
            return  # a closed connection also counts as a rejection
        receipt = await rogue.hears(m.Receipt)
        assert receipt.holdings == ()

    meet(fleet, lie)


def test_wrong_chunks_of_a_large_artifact_are_not_kept(fleet: LocalFleet) -> None:
    promised = os.urandom(3 * MIB)
    record = offered(promised, "rogue-chunks")

    async def lie(rogue: Rogue) -> None:
        await rogue.offer(31, record)
        await asyncio.to_thread(_push_wrong_chunks, rogue, 31, record, promised)
        receipt = await rogue.hears(m.Receipt)
        assert receipt.holdings == ()

    meet(fleet, lie)
    logged(fleet, "a", "wrong_bytes", "rogue", record.digest.hex()[:12])


def test_a_transfer_that_stops_halfway_publishes_nothing(fleet: LocalFleet) -> None:
    content = os.urandom(4 * MIB)
    record = offered(content, "rogue-half")

    def coming() -> list[int]:
        """Return the bytes received so far for each of the rogue's active uploads."""
        return [each["bytes_done"] for each in fleet.ask("a", "status")["transfers"] if each["peer"] == "rogue"]

    def a_has_some() -> None:
        fleet.until(lambda: max(coming(), default=0) >= CHUNK_BYTES, "a has a chunk", GENEROUS_SECONDS)

    async def stop(rogue: Rogue) -> None:
        await rogue.offer(41, record)
        await asyncio.to_thread(_push_half, rogue, 41, record, content, a_has_some)

    meet(fleet, stop)
    fleet.until(lambda: not coming(), "a has seen that it stopped", GENEROUS_SECONDS)

    async def ask_again(rogue: Rogue) -> None:
        """Check that the agent does not request verified chunks again."""
        take = await rogue.offer(42, record)
        assert take.refused == ("",)
        assert sum(stripe.count for stripe in take.missing[0]) < 4

    meet(fleet, ask_again)


def test_an_unrequested_upload_is_rejected(fleet: LocalFleet) -> None:
    async def barge_in(rogue: Rogue) -> None:
        with pytest.raises(StreamBrokenError):
            await asyncio.to_thread(rogue.pusher, 51)

    meet(fleet, barge_in)


def _push_small(rogue: Rogue, transfer: int, record: Record, content: bytes) -> None:
    pusher = rogue.pusher(transfer)
    try:
        pusher.small(record, content)
        pusher.frames.end()
        end_push(pusher.connection)
    finally:
        pusher.close()


def _push_wrong_chunks(rogue: Rogue, transfer: int, record: Record, promised: bytes) -> None:
    """Send the correct chunk hashes, followed by chunks that do not match them."""
    pusher = rogue.pusher(transfer)
    try:
        pusher.frames.large(record.digest, record.size, leaves_of(promised))
        for index in range(3):
            pusher.chunk(index, os.urandom(CHUNK_BYTES))
        pusher.frames.close()
        pusher.frames.end()
        end_push(pusher.connection)
    finally:
        pusher.close()


def _push_half(rogue: Rogue, transfer: int, record: Record, content: bytes, wait: Callable[[], None]) -> None:
    pusher = rogue.pusher(transfer)
    try:
        pusher.frames.large(record.digest, record.size, leaves_of(content))
        for index in range(2):
            pusher.chunk(index, content[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES])
        pusher.flush()
        wait()
    finally:
        pusher.close()
