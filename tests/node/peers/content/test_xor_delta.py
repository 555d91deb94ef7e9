"""Updated weights are sent as an XOR delta if both sides have the previous version."""

import os
import struct
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from node.peers.content import xor_delta
from node.peers.content.byte_planes import unzstd
from node.peers.content.http1 import ChunkedBody
from node.peers.content.stream import StreamBrokenError
from node.peers.content.xor_delta import XorDeltaReader, XorDeltaWriter
from protocol.links.compression import sample_spans
from protocol.links.xor_delta import PERCENT_MAX, percent_worth
from protocol.values import ChunkRange, Record
from storage.blobstore.blobs import InlineBlob
from tests.support.components.block_deltas import ask, fetched, holds_older
from tests.support.components.bulk_world import MIB, Node, World, content_of, record_of, world_in
from tests.support.components.xor_deltas import NEW, OLD, SMALL, pull
from tests.support.disks.folders import bring, folder_name, read_folder, write_folder
from tests.support.disks.folders import record_of as record_of_folder
from tests.support.programs.weights import trained, weights

Pair = tuple[Node, Node]


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with world_in(tmp_path) as world:
        yield world


@pytest.fixture
def pair(world: World) -> Pair:
    """Return the receiver and the holder."""
    return world.node("a"), world.node("b")


def both_hold(pair: Pair, content: bytes = OLD, name: str = "model/best.pth") -> Record:
    holds_older(pair[1], content, name)
    return holds_older(pair[0], content, name)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("before", "name"),
    [("model/best.pth", "model/best.pth"), ("model/step-900.pt", "model/step-1000.pt")],
    ids=["same name", "series"],
)
def test_changing_one_percent_of_the_elements_sends_three_percent_of_the_bytes(
    pair: Pair, before: str, name: str
) -> None:
    both_hold(pair, name=before)
    came, payload = fetched(pair, NEW, name)
    assert came == NEW
    assert payload < SMALL


@pytest.mark.costly
@pytest.mark.parametrize("size", [5 * MIB + 7, len(OLD) + 100, len(OLD) + 2 * MIB])
def test_the_two_versions_may_differ_in_size(pair: Pair, size: int) -> None:
    both_hold(pair)
    new = (NEW + content_of(2 * MIB))[:size]
    came, payload = fetched(pair, new)
    assert came == new
    assert payload < SMALL + max(0, size - 8 * MIB)


@pytest.mark.costly
def test_unrelated_weights_are_sent_whole_with_little_overhead(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    both_hold(pair, OLD[: 8 * MIB])
    xor, xored = xor_delta._xor, []
    monkeypatch.setattr(xor_delta, "_xor", lambda target, other: (xored.append(len(target)), xor(target, other)))
    new = weights(8 * MIB, seed=5)
    came, payload = fetched(pair, new)
    assert came == new
    assert payload <= len(new) + 8 * 17
    assert sum(xored) == len(new) // 64  # the samples


@pytest.mark.costly
def test_each_chunk_is_encoded_separately_so_optimizer_state_does_not_affect_the_model(pair: Pair) -> None:
    both_hold(pair, content_of(10 * MIB, seed=1) + OLD)
    new = content_of(10 * MIB, seed=2) + NEW
    came, payload = fetched(pair, new)
    assert came == new
    assert payload < 10 * MIB + SMALL


@pytest.mark.costly
@pytest.mark.parametrize(("megabytes", "share", "packs"), [(25, 0.3, True), (400, 0.3, False), (400, 0.01, True)])
def test_a_faster_link_requires_larger_savings(pair: Pair, megabytes: int, share: float, packs: bool) -> None:
    both_hold(pair)
    pair[0].transfers.connections.speeds.seen("b", megabytes * 10**6, 1.0)
    new = trained(OLD, share=share)
    came, payload = fetched(pair, new)
    assert came == new
    assert (payload < len(new) * 0.7) is packs


def test_the_accepted_delta_size_falls_with_the_link_speed() -> None:
    assert percent_worth(None) == percent_worth(25e6) == PERCENT_MAX
    assert PERCENT_MAX > percent_worth(125e6) > percent_worth(500e6) > percent_worth(1250e6) == 0


@pytest.mark.costly
def test_a_holder_without_the_base_sends_whole_chunks(pair: Pair) -> None:
    holds_older(pair[0], OLD, "model/step-1.pt")
    assert fetched(pair, NEW, "model/step-2.pt") == (NEW, len(NEW))


@pytest.mark.costly
def test_a_busy_holder_without_the_base_is_asked_once_and_fails_no_pull(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    holds_older(pair[0], OLD, "model/step-1.pt")
    record, asked = pair[1].blobs.hold(NEW, "model/step-2.pt"), []
    assert pull(pair[0], "b", record, ChunkRange(0, 0)) == ""  # the chunk list
    monkeypatch.setattr(pair[1].server, "keeps", lambda: False)
    monkeypatch.setattr(pair[1].blobs.delta_bases, "beside", lambda *told: asked.append(told))
    assert [pull(pair[0], "b", record, ChunkRange(first, 3)) for first in (0, 3, 6)] == ["", "", ""]
    assert (len(asked), pair[0].blobs.arrived_bytes(record)) == (1, NEW)
    assert pair[1].port.accepted == 3  # the rejection closed no connection


@pytest.mark.costly
@pytest.mark.parametrize("side", [0, 1], ids=["receiver", "holder"])
def test_a_corrupt_base_causes_a_refetch_and_blames_nobody(pair: Pair, side: int) -> None:
    path = pair[side].blobs.path(both_hold(pair))
    status = path.stat()
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), b"rot", 3 * MIB + 5)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    came, payload = fetched(pair, NEW)
    assert came == NEW
    assert MIB < payload < MIB + SMALL
    assert pair[0].heard.wrong == []


@pytest.mark.costly
@pytest.mark.parametrize("side", [0, 1], ids=["receiver", "holder"])
def test_a_base_truncated_during_the_transfer_falls_back_to_whole_chunks(
    pair: Pair, side: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, send = pair[side].blobs.path(both_hold(pair)), XorDeltaWriter.send
    monkeypatch.setattr(XorDeltaWriter, "send", lambda *told: (path.write_bytes(b"other"), send(*told)))
    came, payload = fetched(pair, NEW)
    assert came == NEW
    assert len(NEW) <= payload < len(NEW) + SMALL
    assert pair[0].heard.wrong == []
    assert [report for report in pair[1].heard.reports if report.event == "blob_changed"] == []


@pytest.mark.costly
def test_a_holder_with_a_corrupt_new_version_is_still_detected(pair: Pair) -> None:
    both_hold(pair)
    record = pair[1].blobs.hold(NEW, "model/best.pth")
    path = pair[1].blobs.path(record)
    status = path.stat()
    path.write_bytes(trained(OLD, seed=9))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert "wrong bytes" in pull(pair[0], "b", record)
    assert [told[0] for told in pair[0].heard.wrong] == ["b"]


@pytest.mark.costly
def test_a_downloader_serves_deltas_while_it_fetches(world: World, pair: Pair) -> None:
    middle, last = pair[0], world.node("c")
    both_hold(pair)
    holds_older(last, OLD)
    record = pair[1].blobs.hold(NEW, "model/best.pth")
    assert pull(middle, "b", record, ChunkRange(0, 4)) == ""
    assert pull(last, "a", record, ChunkRange(0, 4)) == ""
    assert 0 < middle.throttle.sent_bytes < SMALL / 2
    assert "not have these bytes yet" in pull(last, "a", record, ChunkRange(4, 1))
    assert pull(last, "b", record) == ""
    assert last.blobs.arrived_bytes(record) == NEW
    assert last.heard.wrong == []


@pytest.mark.costly
def test_a_downloader_that_publishes_during_a_request_still_serves_deltas(
    world: World, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    middle, last = pair[0], world.node("c")
    both_hold(pair)
    holds_older(last, OLD)
    record, open_partial = pair[1].blobs.hold(NEW, "model/best.pth"), middle.blobs.open_partial

    def publish_first(digest):
        assert middle.blobs.bench.publish(record, None).failed == ()
        return open_partial(digest)

    assert pull(middle, "b", record) == pull(last, "b", record, ChunkRange(0, 1)) == ""
    monkeypatch.setattr(middle.blobs, "open_partial", publish_first)
    assert pull(last, "a", record) == ""
    assert last.blobs.arrived_bytes(record) == NEW
    assert 0 < middle.throttle.sent_bytes < SMALL


@pytest.mark.costly
def test_the_files_of_a_checkpoint_folder_are_compared_by_their_paths(world: World, pair: Pair) -> None:
    """The files that a trainer writes before the weights differ in size each time."""
    origin, last = pair[1].blobs.bench, world.node("c")
    names = [folder_name(f"checkpoint/checkpoints/checkpoint-{step}") for step in (500, 1000)]
    paths = [f"checkpoints/checkpoint-{step}/" for step in (500, 1000)]
    write_folder(origin.root / paths[0], {"config.json": b"{}", "model.safetensors": OLD})
    accepted = origin.blobstore.accept_folder(paths[0])
    for receiver in (pair[0].blobs.bench, last.blobs.bench):
        old = bring(origin, receiver, accepted, names[0])
        receiver.publish(old, paths[0])
        receiver.manifest.versions[names[0]] = (old.digest,)
    files = {"config.json": b"{}" * 9_000, "model.safetensors": NEW}
    write_folder(origin.root / paths[1], files)
    accepted = origin.blobstore.accept_folder(paths[1])
    origin.manifest.places[paths[1]] = accepted.place
    new = record_of_folder(accepted, names[1], hlc=2)
    for near, far in (pair, (last, pair[0])):
        assert pull(near, far.name, new) == ""
        assert far.throttle.sent_bytes < MIB + SMALL  # the chunk with the listing is sent whole
    assert last.blobs.bench.publish(new, paths[1]).failed == ()
    assert read_folder(last.blobs.bench.root / paths[1]) == files


# --- the wire ---


@pytest.mark.costly
@pytest.mark.parametrize(("first", "count", "status"), [(0, 0, 400), (9, 1, 400), (8, 2, 400), (0, 1, 404)])
def test_requests_for_missing_chunks_or_bases_are_rejected(pair: Pair, first: int, count: int, status: int) -> None:
    digest, older = pair[1].blobs.hold(NEW).digest.hex(), record_of(OLD).digest.hex()
    path = f"/v1/difference/{digest}?from={first}&count={count}&older={older}&by=place&percent=70"
    assert ask(pair, "GET", path)[0] == status


class Body:
    """A fake for both the writer's stream and the reader's chunked body."""

    read = ChunkedBody.read

    def __init__(self, content: bytes = b"") -> None:
        self.content = content

    def send(self, payload: bytes, _pace: object = None) -> None:
        self.content += bytes(payload).partition(b"\r\n")[2][:-2]

    def read_into(self, view: memoryview) -> None:
        if len(view) > len(self.content):
            raise StreamBrokenError("it ends")
        view[:], self.content = self.content[: len(view)], self.content[len(view) :]


def read(body: Body, older: bytes, length: int) -> bytes:
    view = memoryview(bytearray(length))
    XorDeltaReader(InlineBlob(older)).read_chunk(body, "b", 0, view)  # type: ignore[arg-type]
    return bytes(view)


@pytest.mark.costly
@given(st.integers(1, 40_000), st.integers(0, 40_000), st.lists(st.integers(0, 40_000), max_size=50))
@settings(max_examples=60, deadline=None, derandomize=True)
def test_encoded_chunks_decode_to_the_original(length: int, older_length: int, changed: list[int]) -> None:
    new, body = bytearray(OLD[:length]), Body()
    for at in changed:
        new[at % length] ^= 1
    older = OLD[:older_length]
    XorDeltaWriter(body).send(InlineBlob(bytes(new)), InlineBlob(older), ChunkRange(0, 1), 70, int)  # type: ignore[arg-type]
    assert len(body.content) <= length + 5
    assert (read(body, older, length), body.content) == (new, b"")
    assert all(0 <= span.start < span.stop <= length for span in sample_spans(length))


@pytest.mark.costly
@given(st.integers(0, 200), st.binary(max_size=20))
@settings(max_examples=200, deadline=None, derandomize=True)
def test_a_damaged_frame_makes_a_chunk_of_its_length_or_ends_the_stream(at: int, junk: bytes) -> None:
    packed = zstandard.compress(bytes(2000) + OLD[:150] + bytes(2000))
    frame = struct.pack("<BI", 1, len(packed)) + packed
    try:
        assert len(read(Body(frame[:at] + junk + frame[at + len(junk) :]), OLD, 4150)) == 4150
    except StreamBrokenError as error:
        assert str(error).startswith(("b announces", "it ends"))  # noqa: PT017


@pytest.mark.parametrize(("packed", "length"), [(1, 1000), (1, 1 << 31), (1, 0), (0, 999), (0, 1001), (3, 10)])
def test_an_invalid_frame_header_ends_the_stream_before_its_payload_is_read(packed: int, length: int) -> None:
    with pytest.raises(StreamBrokenError, match="b announces"):
        read(Body(struct.pack("<BI", packed, length) + bytes(2000)), OLD, 1000)


@pytest.mark.costly
@pytest.mark.parametrize(("window_log", "unpacked"), [(20, True), (26, False)])
def test_decompression_is_limited_to_one_chunk_whatever_the_frame_declares(window_log: int, unpacked: bool) -> None:
    parameters = zstandard.ZstdCompressionParameters(compression_level=1, window_log=window_log)
    packed = zstandard.ZstdCompressor(compression_params=parameters).compress(b"x" * (64 * MIB))
    tracemalloc.start()
    try:
        content = unzstd(packed, MIB)
        assert tracemalloc.get_traced_memory()[1] < 3 * MIB  # the result, and the blocks from which it is joined
    finally:
        tracemalloc.stop()
    assert content == (b"x" * MIB if unpacked else b"")
