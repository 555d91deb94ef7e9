"""A peer that sends wrong data, stalls, crawls or disconnects during an upload affects only that upload."""

import errno
import threading
import time
from collections.abc import Callable

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from node.peers.content.stream import StreamBrokenError, Timeouts
from node.peers.content.uploader import end_push
from protocol.chunks import CHUNK_BYTES
from protocol.effects import Fetch
from protocol.values import ChunkRange, Record
from tests.support.components.bulk_world import (
    GENEROUS_SECONDS,
    MIB,
    FullDisk,
    Node,
    Pusher,
    World,
    content_of,
    fails,
    leaves_of,
    parcels,
    push,
    record_of,
)

# The stall timeout must exceed any pause of the test process on a busy machine.
HURRIED = Timeouts(stall_seconds=3.0, head_seconds=GENEROUS_SECONDS, answer_seconds=GENEROUS_SECONDS)


@pytest.mark.costly
def test_wrong_bytes_fail_only_their_artifact_and_are_reported(a: Node, b: Node) -> None:
    good, small, large = content_of(5000, 1), content_of(6000, 2), content_of(3 * MIB, 3)
    records = [record_of(good), record_of(small), record_of(large)]
    b.server.inbox.expect("a", 1, parcels(records))
    pusher = Pusher(a, b, 1).begin()
    pusher.small(records[1], content_of(6000, 9))
    pusher.frames.large(records[2].digest, len(large), leaves_of(large))
    for index in (0, 1, 2):
        chunk = large[index * MIB : (index + 1) * MIB]
        pusher.chunk(index, chunk if index != 1 else bytes(MIB))
    pusher.frames.close()
    pusher.small(records[0], good)
    pusher.frames.end()
    end_push(pusher.connection)
    assert not pusher.connection.closes
    arrived = b.heard.arrival()
    assert arrived.complete == (records[0],)
    assert set(fails(arrived)) == {records[1].digest, records[2].digest}
    assert {(peer, digest) for peer, digest, _ in b.heard.wrong} == {("a", r.digest) for r in records[1:]}
    assert b.blobs.missing(records[2]) == (ChunkRange(1, 1),)  # the good chunks are kept
    assert not b.blobs.is_staged(records[1])
    pusher.close()


@pytest.mark.costly
def test_a_wrong_chunk_list_is_refused(a: Node, b: Node) -> None:
    content, other = content_of(3 * MIB, 1), content_of(3 * MIB, 2)
    record = record_of(content)
    b.server.inbox.expect("a", 1, parcels([record]))
    pusher = Pusher(a, b, 1).begin()
    pusher.large(record, other)
    pusher.frames.end()
    end_push(pusher.connection)
    assert "chunk list" in fails(b.heard.arrival())[record.digest]
    assert b.heard.wrong
    pusher.close()


@pytest.mark.costly
def test_a_peer_that_keeps_sending_wrong_bytes_is_cut_off(a: Node, b: Node) -> None:
    content = content_of(32 * MIB)
    record, waiting = record_of(content), record_of(b"never comes")
    b.server.inbox.expect("a", 1, parcels([record, waiting]))
    pusher = Pusher(a, b, 1).begin()
    pusher.frames.large(record.digest, len(content), leaves_of(content))

    def insist() -> None:
        for index in range(32):
            pusher.chunk(index, bytes(CHUNK_BYTES))
        pusher.frames.close()
        pusher.frames.end()
        end_push(pusher.connection)

    with pytest.raises(StreamBrokenError):
        insist()
    assert "not those of its digest" in fails(b.heard.arrival())[record.digest]
    assert fails(b.heard.arrival())[waiting.digest] == "a sent too much unusable data: closed"
    assert len(b.heard.wrong) == 1
    pusher.close()


@pytest.mark.costly
@pytest.mark.parametrize(("size", "said"), [(1000, 2000), (3 * MIB, 2 * MIB), (3 * MIB, 1 << 60)])
def test_a_wrong_size_fails_the_artifact_with_a_message(a: Node, b: Node, size: int, said: int) -> None:
    record, other = record_of(content_of(size)), record_of(b"honest")
    b.server.inbox.expect("a", 1, parcels([record, other]))
    pusher = Pusher(a, b, 1).begin()
    if size <= CHUNK_BYTES:
        pusher.small(record, content_of(said))
    else:
        pusher.large(record, content_of(2 * MIB), said)
    pusher.small(other, b"honest")
    pusher.frames.end()
    end_push(pusher.connection)
    arrived = b.heard.arrival()
    assert arrived.complete == (other,)
    assert fails(arrived)[record.digest] == f"a sent {said} bytes for {record.name}, whose record says {size}"
    pusher.close()


Deed = Callable[[Pusher, Record], None]


def misframed() -> dict[str, Deed]:
    def not_agreed(pusher: Pusher, record: Record) -> None:
        pusher.small(record_of(b"unasked"), b"unasked")

    def twice(pusher: Pusher, record: Record) -> None:
        pusher.large(record, content_of(2 * MIB))
        pusher.large(record, content_of(2 * MIB))

    def beyond(pusher: Pusher, record: Record) -> None:
        pusher.frames.large(record.digest, record.size, leaves_of(content_of(2 * MIB)))
        pusher.chunk(2, b"beyond")

    def again(pusher: Pusher, record: Record) -> None:
        pusher.frames.large(record.digest, record.size, leaves_of(content_of(2 * MIB)))
        for _ in range(3):
            pusher.chunk(0, content_of(2 * MIB)[:MIB])

    def homeless(pusher: Pusher, record: Record) -> None:
        pusher.chunk(0, b"of nothing")

    def unknown(pusher: Pusher, record: Record) -> None:
        pusher.flush()
        pusher.connection.stream.send(b"1\r\n\x63\r\n")

    def listless(pusher: Pusher, record: Record) -> None:
        pusher.frames.large(record.digest, record.size, list(leaves_of(content_of(2 * MIB))) * 2)

    def nested(pusher: Pusher, record: Record) -> None:
        pusher.frames.large(record.digest, record.size, [])
        pusher.frames.large(record.digest, record.size, [])

    def open_end(pusher: Pusher, record: Record) -> None:
        pusher.frames.large(record.digest, record.size, [])
        pusher.frames.end()

    return {name: deed for name, deed in locals().items() if callable(deed)}


@pytest.mark.costly
@pytest.mark.parametrize("deed", misframed().values(), ids=misframed().keys())
def test_a_stream_that_breaks_the_framing_is_closed_and_ends_once(a: Node, b: Node, deed: Deed) -> None:
    record = record_of(content_of(2 * MIB))
    waiting = record_of(b"never comes")
    b.server.inbox.expect("a", 1, parcels([record, waiting]))
    pusher = Pusher(a, b, 1).begin()

    def misbehave() -> None:
        deed(pusher, record)
        pusher.flush()
        end_push(pusher.connection)

    with pytest.raises(StreamBrokenError):
        misbehave()
    arrived = b.heard.arrival()
    assert waiting.digest in fails(arrived)
    assert arrived.failed[-1][1].endswith(": closed")
    pusher.close()


@pytest.mark.costly
def test_a_stalled_peer_is_disconnected_and_its_data_is_kept(world: World) -> None:
    a, b = world.node("a"), world.node("b", HURRIED)
    content = content_of(8 * MIB)
    record, whole = record_of(content), record_of(b"whole")
    b.server.inbox.expect("a", 1, parcels([whole, record]))
    pusher = Pusher(a, b, 1).begin()
    pusher.small(whole, b"whole")
    pusher.frames.large(record.digest, len(content), leaves_of(content))
    for index in range(5):
        pusher.chunk(index, content[index * MIB : (index + 1) * MIB])
    pusher.flush()
    arrived = b.heard.arrival()
    assert arrived.complete == (whole,)
    assert fails(arrived) == {record.digest: "a timed out while sending; the received data is kept"}
    assert b.blobs.missing(record) == (ChunkRange(5, 3),)
    pusher.close()


@pytest.mark.costly
def test_a_very_slow_peer_is_disconnected(world: World) -> None:
    a, b = world.node("a"), world.node("b", HURRIED)
    record = record_of(content_of(MIB))
    b.server.inbox.expect("a", 1, parcels([record]))
    pusher = Pusher(a, b, 1).begin()

    def crawl() -> None:
        pusher.connection.stream.send(b"00100025\r\n")
        while True:
            pusher.connection.stream.send(b"\x01")
            time.sleep(0.2)

    with pytest.raises(StreamBrokenError):
        crawl()
    assert "is too slow" in fails(b.heard.arrival())[record.digest]
    pusher.close()


@pytest.mark.costly
def test_a_receiver_that_stops_reading_ends_the_upload(world: World) -> None:
    a, b = world.node("a", HURRIED), world.node("b")
    record = a.blobs.hold(content_of(64 * MIB))
    held = threading.Event()
    stuck = b.blobs.partial

    def slow_partial(record: Record) -> object:
        held.wait(GENEROUS_SECONDS)
        return stuck(record)

    b.blobs.partial = slow_partial  # type: ignore[method-assign,assignment]
    push(a, b, 1, parcels([record]))
    assert a.heard.upload_end().error == "b stopped receiving: closed"
    held.set()
    assert record.digest in fails(b.heard.arrival())


@pytest.mark.costly
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(body=st.binary(max_size=300), chunked=st.booleans())
def test_random_bytes_end_only_their_stream(a: Node, b: Node, body: bytes, chunked: bool) -> None:
    record = record_of(b"the artifact")
    before = len(b.heard.arrived)
    b.server.inbox.expect("a", 1, parcels([record]))
    pusher = Pusher(a, b, 1).begin()
    raw = b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body) if chunked and body else body + b"\r\n\r\n\r\n"
    pusher.connection.stream.send(raw)
    pusher.close()
    assert b.heard.arrival(before + 1).complete == ()
    assert [report for report in b.heard.reports if report.level == "error"] == []


@pytest.mark.costly
@pytest.mark.parametrize(("code", "says"), [(errno.ENOSPC, "full"), (errno.EIO, "input/output")])
def test_a_disk_error_at_the_receiver_fails_that_artifact_with_a_message(world: World, code: int, says: str) -> None:
    disk = FullDisk()
    disk.code = code
    a, b = world.node("a"), world.node("b", files=disk)
    large, small = a.blobs.hold(content_of(4 * MIB)), a.blobs.hold(content_of(100))
    push(a, b, 1, parcels([large, small]))
    arrived = b.heard.arrival()
    assert arrived.complete == (small,)
    assert says in fails(arrived)[large.digest]
    assert b.heard.wrong == []
    assert a.heard.upload_end().error == ""


def test_an_error_with_an_empty_message_is_still_a_failure(a: Node, b: Node) -> None:
    def wordless(*_: object) -> list[tuple[Record, str]]:
        raise OSError

    b.blobs.arrive_small = wordless  # type: ignore[method-assign,assignment]
    record = a.blobs.hold(b"small")
    push(a, b, 1, parcels([record]))
    assert fails(b.heard.arrival()) == {record.digest: "OSError()"}
    b.transfers.fetch(Fetch(2, record, ("a",)))
    assert fails(b.heard.arrival(2)) == {record.digest: "OSError()"}
