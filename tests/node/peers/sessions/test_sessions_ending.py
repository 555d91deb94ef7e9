"""Tests how sessions end: revoked or silent peers, invalid frames, full queues and shutdown."""

import asyncio
import random
import socket
from contextlib import suppress
from dataclasses import replace
from typing import Any

import aiohttp
import msgpack
import pytest

from node.peers.pki.identity import Identity
from node.peers.sessions.session import SessionLimits
from protocol.events import DialFailed, Event, Received, SessionDown
from protocol.messages import Hello, RowsMessage, UploadRequest
from protocol.values import Record, Rows
from protocol.wire import codec as wire
from tests.support.components.net import CLUSTER, NOW, Node, a_fixture, b_fixture, run, until  # noqa: F401 - fixtures
from tests.support.components.sessions import QUICK, check_order, goodbye, hello_frame, is_up, kinds, raw_session


async def last_word(connection: aiohttp.ClientWebSocketResponse[Any]) -> str:
    """The reason with which the node closed the session."""
    while True:
        message = await connection.receive()
        if message.type is aiohttp.WSMsgType.CLOSE:
            return str(message.extra)
        if message.type in (aiohttp.WSMsgType.CLOSED, aiohttp.WSMsgType.CLOSING, aiohttp.WSMsgType.ERROR):
            return ""


@pytest.mark.costly
@pytest.mark.parametrize("refused_by", ["dialler", "acceptor"])
def test_a_revoked_node_gets_no_session_and_loses_the_one_it_has(a: Identity, b: Identity, refused_by: str) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            first.revocations["b"] = NOW + 1
            first.sessions.recheck()
            await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown"])
            assert "revoked" in first.events[1].why  # type: ignore[union-attr]
            await until(lambda: not second.sessions.peers())
            if refused_by == "dialler":
                first.sessions.dial("b", second.address)
                await until(lambda: len(first.events) == 3)
                assert "revoked" in first.events[2].why  # type: ignore[union-attr]
            else:
                second.sessions.dial("a", first.address)
                await until(lambda: isinstance(second.events[-1], DialFailed))
                assert "its log says why" in second.events[-1].why  # type: ignore[union-attr]
                assert any("revoked" in line for line in first.told("refused-revoked"))
            assert not is_up(first, "b")

    run(story)


def test_the_heartbeat_ends_the_session_of_a_certificate_that_expired_meanwhile(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a, session_limits=QUICK) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            first.now = NOW + 91 * 24 * 3600
            await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown"])
            assert "expired" in first.events[1].why  # type: ignore[union-attr]

    run(story)


@pytest.mark.costly
def test_a_silent_peer_is_disconnected(a: Identity, b: Identity) -> None:
    limits = SessionLimits(heartbeat_seconds=0.1, silent_seconds=0.5, close_seconds=0.2)

    async def story() -> None:
        async with Node(a, session_limits=limits) as first, raw_session(first, b) as mute:
            await mute.send_bytes(hello_frame())
            await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown"])  # it reads nothing: no pongs
            assert "silent" in first.events[1].why  # type: ignore[union-attr]

    run(story)


@pytest.mark.parametrize(
    ("frame", "why"),
    [
        (hello_frame(cluster="other"), "cluster 'other'"),
        (hello_frame("c"), "the hello names 'c', the certificate 'b'"),
        (wire.encode(goodbye(1)), "the first message must be a Hello"),
        (b"", "cannot be decoded"),
        (b"\xc1\xff\x00", "cannot be decoded"),
        (msgpack.packb([99, 1]), "speaks protocol version 99"),
        (msgpack.packb([wire.VERSION, 77, "later"]), "message type 77 is not known"),
        (None, "no hello within"),
    ],
    ids=["cluster", "name", "no-hello", "empty", "garbage", "version", "unknown", "mute"],
)
def test_a_session_begins_with_the_right_hello_or_not_at_all(
    a: Identity, b: Identity, frame: bytes | None, why: str
) -> None:
    limits = replace(QUICK, hello_seconds=0.3) if frame is None else QUICK  # allow more time if a frame is sent

    async def story() -> None:
        async with Node(a, session_limits=limits) as first, raw_session(first, b) as stranger:
            if frame is not None:
                await stranger.send_bytes(frame)
            assert why in await last_word(stranger)
            await until(lambda: first.told("refused-session"))
            assert why in first.told("refused-session")[0]
            assert first.events == []

    run(story)


def test_the_dialler_checks_the_hello_too(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            second.hello_cluster = "other"
            first.sessions.dial("b", second.address)
            await until(lambda: first.events)
            assert isinstance(first.events[0], DialFailed)
            assert "cluster 'other'" in first.events[0].why
            await until(lambda: not second.sessions.peers())
        check_order(second.events)

    run(story)


@pytest.mark.costly
def test_messages_of_a_later_version_are_ignored_and_reported_once(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, raw_session(first, b) as newer:
            await newer.send_bytes(hello_frame())
            for _ in range(5):
                await newer.send_bytes(msgpack.packb([wire.VERSION, 77, "later"]))
            await newer.send_bytes(wire.encode(goodbye(1)))
            await until(lambda: Received("b", goodbye(1)) in first.events)
            assert kinds(first.events) == ["SessionUp", "Received"]
            assert len(first.told("refused-unknown-message")) == 1

    run(story)


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(6))
def test_random_frames_end_the_session_and_nothing_else(a: Identity, b: Identity, seed: int) -> None:
    async def story() -> None:
        chance = random.Random(seed)
        async with Node(a) as first, raw_session(first, b) as mad:
            await mad.send_bytes(hello_frame())
            await until(lambda: is_up(first, "b"))
            with suppress(ConnectionError, aiohttp.ClientError):
                for _ in range(20):
                    await mad.send_bytes(chance.randbytes(chance.choice([0, 1, 7, 300, 70_000])))
            await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown"])
            assert len(first.told("refused-wire")) == 1
            assert not first.told("session-failed")

    run(story)


@pytest.mark.costly
def test_an_oversized_frame_ends_the_session_and_the_largest_allowed_one_does_not(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, raw_session(first, b) as large:
            await large.send_bytes(hello_frame())
            space = wire.MESSAGE_BYTES_MAX - len(msgpack.packb([wire.VERSION, 77, b""])) - 3  # a longer length field
            frame = msgpack.packb([wire.VERSION, 77, bytes(space)])
            assert len(frame) == wire.MESSAGE_BYTES_MAX
            await large.send_bytes(frame)
            await until(lambda: first.told("refused-unknown-message"))
            assert is_up(first, "b")
            await large.send_bytes(bytes(wire.MESSAGE_BYTES_MAX + 1))
            await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown"])

    run(story)


@pytest.mark.costly
def test_text_frames_and_a_second_hello_end_the_session(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first:
            for strange in ("text", hello_frame()):
                async with raw_session(first, b) as peer:
                    await peer.send_bytes(hello_frame())
                    await until(lambda: is_up(first, "b"))
                    await (peer.send_str(strange) if isinstance(strange, str) else peer.send_bytes(strange))
                    await until(lambda: isinstance(first.events[-1], SessionDown))
            whys = [event.why for event in first.events if isinstance(event, SessionDown)]
            assert "text" in whys[0]
            assert "a second Hello" in whys[1]

    run(story)


@pytest.mark.costly
def test_three_unreadable_messages_in_a_minute_ban_the_peer(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            for _ in range(3):
                async with raw_session(first, b) as mad:
                    await mad.send_bytes(hello_frame())
                    await mad.send_bytes(b"\xc1")
                    await last_word(mad)
                    await until(lambda: first.events and isinstance(first.events[-1], SessionDown))
            assert len(first.told("peer-banned")) == 1
            second.sessions.dial("a", first.address)
            await until(lambda: second.events)
            assert "too many unreadable messages from b" in second.events[0].why  # type: ignore[union-attr]
            first.sessions.dial("b", second.address)
            await until(lambda: isinstance(first.events[-1], DialFailed))
            assert "too many unreadable messages" in first.events[-1].why  # type: ignore[union-attr]

    run(story)


@pytest.mark.costly
def test_an_unreachable_peer_is_logged_once_with_its_address_until_it_connects(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, Node(b) as second:
            with socket.create_server(("127.0.0.1", 0)) as unused:
                wrong = f"127.0.0.1:{unused.getsockname()[1]}"
            for times in (1, 2):
                first.sessions.dial("b", wrong)
                await until(lambda times=times: len(first.events) == times)  # type: ignore[misc]
            why = f"{wrong}: nothing listens there"
            assert first.sessions.unreached.why == {"b": why}
            assert first.told("unreachable") == [f"b cannot be reached: {why}"]
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b"))
            assert first.sessions.unreached.why == {}

    run(story)


def big_rows(number: int) -> RowsMessage:
    record = Record("model/x", number, "b", bytes(32), bytes(32), 1, meta=(("pad", "x" * 1900),))
    return RowsMessage(Rows(records=(record,) * 500))


@pytest.mark.costly
def test_a_peer_that_does_not_read_loses_its_session_and_the_node_its_queue(a: Identity, b: Identity) -> None:
    limits = SessionLimits(queue_messages_max=50, close_seconds=0.2)

    async def story() -> None:
        async with Node(a, session_limits=limits) as first, raw_session(first, b) as slow:
            await slow.send_bytes(hello_frame())
            await until(lambda: is_up(first, "b"))
            sent = [first.sessions.send("b", big_rows(number)) for number in range(80)]
            assert sent[:50] == [True] * 50
            assert not sent[-1]
            assert kinds(first.events) == ["SessionUp"]  # emitted later, never from within `send`
            await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown"])
            assert "too slow" in first.events[1].why  # type: ignore[union-attr]

    run(story)


def test_the_queue_is_bounded_in_bytes_too(a: Identity, b: Identity) -> None:
    limits = SessionLimits(queue_bytes_max=3 << 20, close_seconds=0.2)

    async def story() -> None:
        async with Node(a, session_limits=limits) as first, raw_session(first, b) as slow:
            await slow.send_bytes(hello_frame())
            await until(lambda: is_up(first, "b"))
            taken = sum(first.sessions.send("b", big_rows(number)) for number in range(10))
            assert 3 <= taken <= 4

    run(story)


@pytest.mark.costly
def test_a_stream_of_rows_waits_for_a_slow_peer_instead_of_overflowing(a: Identity, b: Identity) -> None:
    limits = SessionLimits(queue_bytes_max=8 << 20, waiting_bytes=1 << 20)

    async def story() -> None:
        async with Node(a, session_limits=limits) as first, raw_session(first, b) as slow:
            await slow.send_bytes(hello_frame())
            await until(lambda: is_up(first, "b"))
            done = []

            async def stream() -> None:
                for number in range(60):
                    assert await first.sessions.send_waiting("b", big_rows(number))
                    assert first.sessions.facts()[0].queued_bytes <= 4 << 20
                done.append(True)

            task = asyncio.create_task(stream())
            assert isinstance(wire.decode(await slow.receive_bytes()), Hello)
            assert not done  # 60 MB do not fit into the buffers between the two
            for number in range(60):
                assert wire.decode(await slow.receive_bytes()) == big_rows(number)
            await task
            assert not await first.sessions.send_waiting("nobody", goodbye(1))

    run(story)


@pytest.mark.costly
def test_a_node_with_a_backlog_pauses_reading_until_it_has_caught_up(a: Identity, b: Identity) -> None:
    async def story() -> None:
        limits = SessionLimits(queue_bytes_max=8 << 20, waiting_bytes=1 << 20)
        async with Node(a, session_limits=limits) as first, Node(b) as second:
            first.sessions.dial("b", second.address)
            await until(lambda: is_up(first, "b") and is_up(second, "a"))
            second.is_behind = True
            stream = asyncio.create_task(sending(first, 60))
            await asyncio.sleep(0.5)  # long enough for much of the stream to arrive otherwise
            first.sessions.send("b", goodbye(1))
            assert not stream.done()  # the sender waits too
            assert len(heard(second)) <= 1  # the read that was already pending, unless it got a ping
            second.is_behind = False
            await stream
            await until(lambda: len(heard(second)) == 61)

    async def sending(node: Node, count: int) -> None:
        for number in range(count):
            assert await node.sessions.send_waiting("b", big_rows(number))

    def heard(node: Node) -> list[Event]:
        return [event for event in node.events if isinstance(event, Received)]

    run(story)


@pytest.mark.costly
def test_a_stream_of_rows_ends_when_the_session_does(a: Identity, b: Identity) -> None:
    async def story() -> None:
        limits = SessionLimits(close_seconds=0.2, window_bytes=64 << 20)
        async with Node(a, session_limits=limits) as first, raw_session(first, b) as slow:
            await slow.send_bytes(hello_frame())
            await until(lambda: is_up(first, "b"))

            async def stream() -> int:
                count = 0
                while await first.sessions.send_waiting("b", big_rows(count)):
                    count += 1
                return count

            task = asyncio.create_task(stream())
            await until(lambda: first.sessions.facts()[0].queued_bytes > 1 << 20)
            first.revocations["b"] = NOW + 1
            first.sessions.recheck()
            assert await task > 0

    run(story)


def test_a_handler_exception_ends_the_session_and_is_logged(a: Identity, b: Identity) -> None:
    seen: list[Event] = []

    def fail_at_messages(event: Event) -> None:
        seen.append(event)
        if isinstance(event, Received):
            raise RuntimeError("a fault of ours")

    async def story() -> None:
        async with Node(a, on_event=fail_at_messages) as first, Node(b) as second:
            second.sessions.dial("a", first.address)
            await until(lambda: is_up(second, "a"))
            second.sessions.send("a", UploadRequest(1, (bytes(32),)))
            await until(lambda: kinds(seen) == ["SessionUp", "Received", "SessionDown"])
            await until(lambda: not second.sessions.peers())
            assert len(first.told("session-failed")) == 1

    run(story)


@pytest.mark.costly
def test_stopping_closes_sessions_cleanly_and_refuses_new_ones(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(b) as second:
            async with Node(a) as first:
                first.sessions.dial("b", second.address)
                await until(lambda: is_up(first, "b") and is_up(second, "a"))
                for number in range(100):
                    first.sessions.send("b", goodbye(number))
                await first.sessions.stop()
                await until(lambda: isinstance(second.events[-1], SessionDown))
                second.sessions.dial("a", first.address)
                await until(lambda: isinstance(second.events[-1], DialFailed))
                assert "this node is stopping" in second.events[-1].why  # type: ignore[union-attr]
            assert second.events[1:101] == [Received("a", goodbye(number)) for number in range(100)]
            assert second.events[101] == SessionDown("a", "the peer closed it: the node is stopping")

    run(story)


def test_a_peer_that_drops_its_connection_is_down_at_once(a: Identity, b: Identity) -> None:
    async def story() -> None:
        async with Node(a) as first, raw_session(first, b) as peer:
            await peer.send_bytes(hello_frame())
            await until(lambda: is_up(first, "b"))
            transport = peer.get_extra_info("socket")
            assert transport is not None
            transport.shutdown(2)
            await until(lambda: kinds(first.events) == ["SessionUp", "SessionDown"])

    run(story)


@pytest.mark.main
@pytest.mark.system
def test_a_peer_killed_after_its_hello_is_not_logged_as_an_internal_error(
    a: Identity, b: Identity, caplog: pytest.LogCaptureFixture
) -> None:
    async def story() -> None:
        async with Node(a) as node_a:
            welcome, read = node_a.sessions._welcome, asyncio.Event()

            async def slowly(*asked: Any) -> Hello:
                hello = await welcome(*asked)
                read.set()
                await until(lambda: node_a.listener.open_connections == 0, "the connection to be lost")
                return hello

            node_a.sessions._welcome = slowly  # type: ignore[method-assign]
            async with raw_session(node_a, b) as connection:
                await connection.send_bytes(hello_frame())
                await read.wait()
                await connection.close()
            await until(lambda: "SessionDown" in kinds(node_a.events), "the session to be over")

    run(story)
    assert [record.getMessage() for record in caplog.records] == []
