"""Uploads and fetches over real TLS on loopback, including cancellation and shutdown."""

import itertools
import os
import time
import weakref
from collections.abc import Callable

import pytest

from node.peers.content.inbox import payload_bytes
from node.peers.content.stream import Timeouts
from protocol.chunks import CHUNK_BYTES
from protocol.effects import Fetch, Upload
from protocol.links.egress import RATE_BYTES_PER_SECOND_MIN
from protocol.values import Digest, OfferItem, Record
from storage.blobstore.blobs import Blob
from storage.blobstore.partials import Chunk
from tests.support.components.bulk_world import (
    GENEROUS_SECONDS,
    MIB,
    FakeBlobs,
    FullDisk,
    Node,
    Pusher,
    World,
    content_of,
    fails,
    parcels,
    push,
    record_of,
)

# --- uploads ---


@pytest.mark.slow
def test_two_thousand_small_artifacts_use_one_stream_and_are_stored_in_batches(world: World, a: Node, b: Node) -> None:
    wire = world.wire(a, b)
    records = [a.blobs.hold(content_of(10 << 10, seed), inline=seed % 2 == 0) for seed in range(2_000)]
    push(a, b, 1, parcels(records))
    assert a.heard.upload_end().error == ""
    arrived = b.heard.arrival()
    assert (arrived.peer, arrived.transfer, arrived.failed) == ("a", 1, ())
    assert sorted(r.key for r in arrived.complete) == sorted(r.key for r in records)
    assert all(b.blobs.arrived_bytes(r) == content_of(10 << 10, seed) for seed, r in enumerate(records))
    assert wire.port.accepted == 1
    assert max(b.blobs.batches) > 500
    assert wire.sent_bytes <= 1.05 * 2_000 * (10 << 10)


@pytest.mark.costly
def test_a_large_artifact_arrives_byte_for_byte(a: Node, b: Node) -> None:
    content = content_of(64 * MIB + 12_345)
    record = a.blobs.hold(content)
    push(a, b, 1, parcels([record]))
    assert a.heard.upload_end().error == ""
    assert b.heard.arrival().complete == (record,)
    assert b.blobs.arrived_bytes(record) == content


@pytest.mark.costly
@pytest.mark.parametrize("size", [0, 1, CHUNK_BYTES, CHUNK_BYTES + 1, 2 * CHUNK_BYTES])
def test_sizes_around_the_chunk_arrive_whole(a: Node, b: Node, size: int) -> None:
    record = a.blobs.hold(content_of(size))
    push(a, b, 1, parcels([record]))
    assert b.heard.arrival().complete == (record,)
    assert b.blobs.arrived_bytes(record) == content_of(size)


@pytest.mark.costly
def test_only_the_missing_chunks_are_resent_after_a_disconnect(world: World, a: Node, b: Node) -> None:
    content = content_of(32 * MIB)
    record = a.blobs.hold(content)
    wire = world.wire(a, b, cut_after_bytes=20 * MIB)
    push(a, b, 1, parcels([record]))
    assert a.heard.upload_end().error != ""
    assert record.digest in fails(b.heard.arrival())
    missing = b.blobs.missing(record)
    assert 0 < payload_bytes(record.size, missing) < 20 * MIB
    again = world.wire(a, b)
    push(a, b, 2, (OfferItem(record, missing),))
    assert a.heard.upload_end(2).error == ""
    assert b.heard.arrival(2).complete == (record,)
    assert b.blobs.arrived_bytes(record) == content
    assert again.sent_bytes <= 1.05 * payload_bytes(record.size, missing)
    assert wire.port.accepted == 1


@pytest.mark.costly
def test_an_artifact_already_in_staging_completes_without_being_sent(world: World, a: Node, b: Node) -> None:
    contents = [content_of(3 * MIB, 1), content_of(700, 2), content_of(800, 3)]
    records = [a.blobs.hold(content) for content in contents]
    push(a, b, 1, parcels(records[:2]))
    assert b.heard.arrival().complete == tuple(records[:2])
    reserved = b.blobs.blobstore.reserve(2, parcels(records))
    offered = tuple(OfferItem(record, gap) for record, gap in zip(records, reserved.missing, strict=True))
    wire = world.wire(a, b)
    b.server.inbox.expect("a", 2, parcels(records), reserved.missing)
    a.transfers.upload(Upload(2, "b", offered))
    assert a.heard.upload_end(2).error == ""
    assert sorted(r.key for r in b.heard.arrival(2).complete) == sorted(r.key for r in records)
    assert wire.sent_bytes < 20_000


@pytest.mark.costly
def test_content_with_two_names_is_sent_once(world: World, a: Node, b: Node) -> None:
    first = a.blobs.hold(content_of(3 * MIB), "model/one.bin")
    second = a.blobs.hold(content_of(3 * MIB), "model/two.bin")
    wire = world.wire(a, b)
    push(a, b, 1, parcels([first, second]))
    assert b.heard.arrival().complete == (first, second)
    assert wire.sent_bytes < 4 * MIB


@pytest.mark.costly
def test_an_unexpected_upload_is_rejected_before_its_body_and_the_connection_is_kept(
    world: World, a: Node, b: Node
) -> None:
    wire = world.wire(a, b)
    record = a.blobs.hold(content_of(20 * MIB))
    a.transfers.upload(Upload(7, "b", parcels([record])))
    assert a.heard.upload_end().error == "b: transfer 7 is not expected from a"
    assert wire.sent_bytes < MIB
    push(a, b, 8, parcels([record]))
    assert a.heard.upload_end(2).error == ""
    assert b.heard.arrival().complete == (record,)
    assert wire.port.accepted == 1
    assert len(b.heard.arrived) == 1


@pytest.mark.costly
def test_forgetting_a_transfer_rejects_it_or_aborts_its_stream(a: Node, b: Node) -> None:
    record = a.blobs.hold(content_of(MIB))
    b.server.inbox.expect("a", 1, parcels([record]))
    b.server.inbox.forget("a", 1)
    a.transfers.upload(Upload(1, "b", parcels([record])))
    assert "not expected" in a.heard.upload_end().error
    b.server.inbox.expect("a", 2, parcels([record]))
    pusher = Pusher(a, b, 2).begin()
    b.server.inbox.forget("a", 2)
    assert record.digest in fails(b.heard.arrival())
    pusher.close()


@pytest.mark.costly
def test_a_peer_cannot_push_a_transfer_expected_from_another(world: World, a: Node, b: Node) -> None:
    c = world.node("c")
    record = c.blobs.hold(content_of(1000))
    b.server.inbox.expect("a", 1, parcels([record]))
    c.transfers.upload(Upload(1, "b", parcels([record])))
    assert "not expected from c" in c.heard.upload_end().error
    assert b.server.inbox.claim("a", 1, lambda: None) is not None


@pytest.mark.costly
def test_a_deleted_artifact_is_skipped_with_a_reason(a: Node, b: Node) -> None:
    here, gone = a.blobs.hold(content_of(2 * MIB, 1)), record_of(content_of(3 * MIB, 2))
    push(a, b, 1, parcels([gone, here]))
    assert a.heard.upload_end().error == ""
    arrived = b.heard.arrival()
    assert arrived.complete == (here,)
    assert fails(arrived) == {gone.digest: "its bytes are no longer here"}
    assert [report.event for report in a.heard.reports] == ["parcel_left_out"]


def at_read(blobs: FakeBlobs, number: int, deed: Callable[[], None]) -> None:
    """Run an action at the n-th read of any blob in this store."""
    reads, original = itertools.count(1), blobs.open_blob

    class Watched:
        def __init__(self, blob: Blob) -> None:
            self.blob, self.size, self.check, self.close = blob, blob.size, blob.check, blob.close

        def fileno(self) -> int:
            return self.blob.fileno()

        def read_into(self, view: memoryview, offset: int) -> int:
            if next(reads) == number:
                deed()
            return self.blob.read_into(view, offset)

    def opened(digest: Digest) -> Blob | None:
        blob = original(digest)
        return Watched(blob) if blob else None

    blobs.open_blob = opened  # type: ignore[method-assign]


def test_an_unreadable_small_artifact_does_not_affect_its_neighbours(a: Node, b: Node) -> None:
    first, unreadable, last = (a.blobs.hold(content_of(1_000, seed)) for seed in range(3))

    def fail() -> None:
        raise OSError("the disk failed")

    at_read(a.blobs, 2, fail)
    push(a, b, 1, parcels([first, unreadable, last]))
    assert a.heard.upload_end().error == ""
    arrived = b.heard.arrival()
    assert arrived.complete == (first, last)
    assert list(fails(arrived)) == [unreadable.digest]


@pytest.mark.costly
def test_a_file_that_changes_while_it_is_uploaded_never_becomes_wrong_bytes(a: Node, b: Node) -> None:
    changing, steady = a.blobs.hold(content_of(8 * MIB, 1)), a.blobs.hold(content_of(2 * MIB, 2))

    def overwrite() -> None:
        with a.blobs.path(changing).open("r+b") as file:
            file.seek(6 * MIB)
            file.write(b"other")

    at_read(a.blobs, 4, overwrite)
    push(a, b, 1, parcels([changing, steady]))
    arrived = b.heard.arrival()
    assert arrived.complete == (steady,)
    assert "no longer has its recorded content" in fails(arrived)[changing.digest]
    assert a.heard.upload_end().error == ""
    bench = a.blobs.bench
    assert (
        bench.blobstore.open_blob(changing.digest) is None
    )  # it is read completely first, so a few chunks are unchanged
    (doubted,) = iter(bench.blobstore.revalidator.next_sampled, None)
    bench.blobstore.verify(doubted)
    assert [place for place, _ in bench.withdrawn] == [doubted]
    assert b.heard.wrong == []


def test_an_idle_connection_that_the_peer_closed_is_replaced_silently(
    a: Node, b: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = a.blobs.hold(b"one"), a.blobs.hold(b"two")
    arrive_small = b.blobs.arrive_small

    def then_hurry(items: list[tuple[Record, Chunk]]) -> list[tuple[Record, str]]:
        for stream in b.server._streams:  # shorten the idle timeout only after the first request
            stream.timeouts = Timeouts(idle_seconds=0.05)
        return arrive_small(items)

    monkeypatch.setattr(b.blobs, "arrive_small", then_hurry)
    push(a, b, 1, parcels([first]))
    a.heard.upload_end()
    while b.server._streams:  # until it has closed the idle connection
        time.sleep(0.01)
    push(a, b, 2, parcels([second]))
    assert a.heard.upload_end(2).error == ""
    assert b.port.accepted == 2


# --- fetches ---


@pytest.mark.costly
def test_a_fetch_downloads_large_and_small_artifacts(world: World, a: Node, b: Node) -> None:
    for transfer, size in enumerate((0, 500, CHUNK_BYTES, 20 * MIB + 5), start=1):
        record = a.blobs.hold(content_of(size))
        b.transfers.fetch(Fetch(transfer, record, ("a",)))
        arrived = b.heard.arrival(transfer)
        assert (arrived.peer, arrived.transfer, arrived.complete) == ("b", transfer, (record,)), arrived
        assert b.blobs.arrived_bytes(record) == content_of(size)
    assert a.port.accepted == 1


def test_an_idle_connection_keeps_no_chunk_buffer(a: Node, b: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    buffers = []

    def chunk_buffer() -> memoryview:
        buffer = memoryview(bytearray(CHUNK_BYTES))
        buffers.append(weakref.ref(buffer))
        return buffer

    monkeypatch.setattr("node.peers.content.range_reader.chunk_buffer", chunk_buffer)
    for transfer, size in enumerate((CHUNK_BYTES, 500), start=1):  # the second answer shows that the first has ended
        b.transfers.fetch(Fetch(transfer, a.blobs.hold(content_of(size)), ("a",)))
        assert b.heard.arrival(transfer).complete
    assert a.port.accepted == 1
    assert [buffer() for buffer in buffers] == [None]


@pytest.mark.costly
@pytest.mark.parametrize("holder", ["idle", "busy", "busy and older"])
def test_a_batch_of_downloads_delivers_all_that_the_holder_has(
    a: Node, b: Node, holder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peers.content.batch_fetcher.PIPELINED_MAX", 4)
    if "busy" in holder:
        monkeypatch.setattr("node.peers.content.server.KEPT_MAX", 0)
    if "older" in holder:
        monkeypatch.setattr("node.peers.content.server.MORE_HEADER", "unknown")
    records = [a.blobs.hold(content_of(size)) for size in (*range(10), CHUNK_BYTES)]
    absent = record_of(content_of(77))
    b.transfers.fetch(Fetch(1, records[0], ("a",), others=(absent, *records[1:])))
    arrived = b.heard.arrival()
    assert arrived.complete == tuple(records)
    assert list(fails(arrived)) == [absent.digest]
    assert all(b.blobs.arrived_bytes(record) == content_of(record.size) for record in records)
    assert a.port.accepted == (12 if "older" in holder else 1)


def test_a_batch_of_downloads_ends_at_wrong_bytes(a: Node, b: Node) -> None:
    good, bad, last = (a.blobs.hold(content_of(500, seed)) for seed in range(3))
    path = a.blobs.path(bad)
    kept = path.stat()
    path.write_bytes(bytes(500))
    os.utime(path, ns=(kept.st_atime_ns, kept.st_mtime_ns))
    b.transfers.fetch(Fetch(1, good, ("a",), others=(bad, last)))
    arrived = b.heard.arrival()
    assert arrived.complete == (good,)
    assert list(fails(arrived)) == [bad.digest, last.digest]
    assert len(b.heard.wrong) == 1


@pytest.mark.costly
def test_a_source_with_wrong_bytes_is_reported_and_the_other_source_is_used(
    world: World, a: Node, b: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peers.content.fetcher.RUN_CHUNKS", 4)
    c = world.node("c")
    content = content_of(24 * MIB)
    record = a.blobs.hold(content)
    c.blobs.hold(content)
    liar = c.blobs.path(record)
    kept = liar.stat()
    with liar.open("r+b") as file:
        for index in range(24):  # corrupt every run that it might serve
            file.seek(index * MIB)
            file.write(bytes(64))
    os.utime(liar, ns=(kept.st_atime_ns, kept.st_mtime_ns))
    at_read(
        a.blobs, 1, lambda: b.heard.until(lambda: b.heard.wrong)
    )  # otherwise the honest source might serve everything first
    b.transfers.fetch(Fetch(1, record, ("c", "a")))
    assert b.heard.arrival().complete == (record,)
    assert b.blobs.arrived_bytes(record) == content
    # It is reported once per stream, and a slow response adds streams.
    assert {(peer, digest) for peer, digest, _ in b.heard.wrong} == {("c", record.digest)}


@pytest.mark.costly
def test_the_reasons_are_reported_when_every_source_fails(world: World, a: Node, b: Node) -> None:
    c = world.node("c")
    record = record_of(content_of(3 * MIB))
    b.addresses["nowhere"] = "127.0.0.1:1"
    b.transfers.fetch(Fetch(1, record, ("a", "c", "nowhere", "unheard-of")))
    why = fails(b.heard.arrival())[record.digest]
    assert "a: there is no chunk list" in why
    assert "c: there is no chunk list" in why
    assert "nowhere cannot be reached at 127.0.0.1:1" in why
    assert "no address is known for unheard-of" in why
    assert c.heard.reports == []


def test_a_source_with_an_unexpected_identity_is_not_used(world: World, a: Node, b: Node) -> None:
    record = a.blobs.hold(b"secret")
    b.addresses["c"] = a.address
    b.transfers.fetch(Fetch(1, record, ("c",)))
    assert "the node expected at this address is 'c'" in fails(b.heard.arrival())[record.digest]


@pytest.mark.costly
def test_an_interrupted_fetch_resumes_from_the_next_source(
    world: World, a: Node, b: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peers.content.fetcher.RUN_CHUNKS", 4)
    c = world.node("c")
    content = content_of(40 * MIB)
    record = a.blobs.hold(content)
    c.blobs.hold(content)
    wrote: list[int] = []
    partial_of = b.blobs.partial

    class Counting:
        def __init__(self, partial: object) -> None:
            self.partial = partial

        def write_chunk(self, index: int, chunk: memoryview) -> None:
            wrote.append(index)
            if len(wrote) == 20:
                a.server.stop(0)
            self.partial.write_chunk(index, chunk)  # type: ignore[attr-defined]

        def __getattr__(self, name: str) -> object:
            return getattr(self.partial, name)

    b.blobs.partial = lambda record: Counting(partial_of(record))  # type: ignore[method-assign,assignment,return-value]
    b.transfers.fetch(Fetch(1, record, ("a", "c")))
    assert b.heard.arrival().complete == (record,)
    assert sorted(wrote) == list(range(40))
    assert b.blobs.arrived_bytes(record) == content


@pytest.mark.costly
def test_a_file_that_changes_while_it_is_served_truncates_the_response(world: World, a: Node, b: Node) -> None:
    c = world.node("c")
    content = content_of(8 * MIB)
    record = a.blobs.hold(content)
    c.blobs.hold(content)

    def overwrite() -> None:
        with a.blobs.path(record).open("r+b") as file:
            file.write(b"other")

    at_read(a.blobs, 3, overwrite)
    b.transfers.fetch(Fetch(1, record, ("a", "c")))
    assert b.heard.arrival().complete == (record,)
    assert b.blobs.arrived_bytes(record) == content
    assert b.heard.wrong == []
    assert "blob_changed" in [report.event for report in a.heard.reports]


@pytest.mark.costly
def test_a_full_disk_fails_a_fetch_without_blaming_the_source(world: World) -> None:
    a, b = world.node("a"), world.node("b", files=FullDisk())
    record = a.blobs.hold(content_of(4 * MIB))
    b.transfers.fetch(Fetch(1, record, ("a",)))
    assert "the disk is full" in fails(b.heard.arrival())[record.digest]
    assert b.heard.wrong == []


# --- cancellation and shutdown ---


@pytest.mark.costly
def test_a_cancelled_transfer_ends_at_once_and_reports_once(a: Node, b: Node) -> None:
    a.throttle.set_rate(4 * MIB)
    record = a.blobs.hold(content_of(64 * MIB))
    push(a, b, 1, parcels([record]))
    b.transfers.fetch(Fetch(2, record, ("a",)))
    while not any(p.bytes_done for p in a.transfers.snapshot()):
        time.sleep(0.01)
    a.transfers.cancel(1)
    b.transfers.cancel(2, "nobody wants it any more")
    assert a.heard.upload_end().error == "it was cancelled"
    b.heard.until(lambda: len(b.heard.arrived) == 2)
    assert {(x.peer, x.transfer) for x in b.heard.arrived} == {("a", 1), ("b", 2)}
    (own,) = [x for x in b.heard.arrived if x.peer == "b"]
    assert own.failed == ((record, "nobody wants it any more"),)


@pytest.mark.costly
def test_stopping_reports_every_running_and_queued_transfer(a: Node, b: Node) -> None:
    a.throttle.set_rate(RATE_BYTES_PER_SECOND_MIN)
    record = a.blobs.hold(content_of(64 * MIB))
    for transfer in range(1, 9):
        push(a, b, transfer, parcels([record]))
    a.throttle.close()
    assert a.transfers.stop(GENEROUS_SECONDS)
    assert sorted(x.transfer for x in a.heard.uploaded) == list(range(1, 9))
    a.transfers.upload(Upload(9, "b", parcels([record])))
    assert a.heard.upload_end(9).error == "the agent is stopping"


@pytest.mark.costly
def test_a_stopping_server_aborts_its_connections_and_reports_every_upload(a: Node, b: Node) -> None:
    records = [record_of(content_of(MIB, seed)) for seed in range(3)]
    pushers = []
    for transfer, record in enumerate(records):
        b.server.inbox.expect("a", transfer, parcels([record]))
        pushers.append(Pusher(a, b, transfer).begin())
    assert len(b.server.inbox.snapshot()) == 3
    assert b.server.stop(GENEROUS_SECONDS)
    assert sorted(x.transfer for x in b.heard.arrived) == [0, 1, 2]
    for pusher in pushers:
        pusher.close()


@pytest.mark.costly
def test_progress_shows_the_bytes_done_and_the_bottleneck(a: Node, b: Node) -> None:
    a.throttle.set_rate(4 * MIB)
    record = a.blobs.hold(content_of(64 * MIB))
    push(a, b, 1, parcels([record]))
    while not (seen := a.transfers.snapshot())[0].bytes_done or not b.server.inbox.snapshot()[0].bytes_done:
        time.sleep(0.01)
    assert (seen[0].transfer, seen[0].peer, seen[0].direction, seen[0].bytes_total) == (1, "b", "out", 64 * MIB)
    assert b.server.inbox.snapshot()[0].direction == "in"
    while a.transfers.snapshot()[0].waits_for != "bandwidth limit":
        time.sleep(0.01)
    a.transfers.cancel(1)
    a.heard.upload_end()
    assert a.transfers.snapshot() == ()
