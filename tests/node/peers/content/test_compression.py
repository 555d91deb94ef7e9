"""Payload is compressed losslessly on slow links, only for peers that can read it, and within bounded memory."""

import io
import struct
import tracemalloc
from math import inf
from typing import Any

import numpy
import pytest
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from node.peers.content import compression
from node.peers.content.byte_planes import BLOCK_BYTES_MAX, BadBlockError, pack, sample_of, shares_of, unpack
from node.peers.content.compression import BodyWriter, Compressor
from node.peers.content.http1 import ChunkedBody
from node.peers.content.stream import Stream, StreamBrokenError, Timeouts
from node.peers.content.throttle import Throttle
from protocol.chunks import CHUNK_BYTES
from protocol.links.compression import PACKING_SECONDS, LinkSpeeds, planes_worth
from tests.support.components.block_deltas import fetched, holds_older
from tests.support.components.bulk_world import MIB, Node, content_of, parcels, push
from tests.support.programs.weights import weights

BF16 = weights(2 * MIB + 4998)
FP32 = (numpy.random.default_rng(0).standard_normal(MIB // 4, numpy.float32) * 0.02).tobytes()
WORDS = b"train eval loss accuracy checkpoint saved gradient norm learning rate epoch step warning skipped".split()
TEXT = b" ".join(WORDS[byte % len(WORDS)] for byte in content_of(300_000))
NOISE = content_of(MIB + 7)
SLOW = 25e6

pieces = st.tuples(st.sampled_from([BF16, FP32, TEXT, NOISE, bytes(9000)]), st.integers(0, 7), st.integers(1, 9000))
blocks = st.lists(pieces, min_size=1, max_size=3).map(lambda some: b"".join(of[at : at + n] for of, at, n in some))


class Pipe:
    """Both ends of a stream, in memory."""

    peer = "b"

    def __init__(self, content: bytes = b"") -> None:
        self.wire, self.credited_bytes = io.BytesIO(content), 0

    def send(self, payload: bytes, _pace: object = None) -> None:
        self.wire.write(payload)

    def delivered(self) -> tuple[int, float]:
        return MIB, MIB / SLOW

    def read_into(self, view: memoryview) -> None:
        if self.wire.readinto(view) < len(view):
            raise StreamBrokenError("it ends")

    def readline(self, bytes_max: int) -> bytes:
        return self.wire.readline(bytes_max + 2).removesuffix(b"\r\n")

    def credit(self, count_bytes: int) -> None:
        self.credited_bytes += count_bytes


def sent(*contents: bytes) -> bytes:
    pipe: Any = Pipe()
    body = BodyWriter(pipe, int, Compressor(pipe, Throttle()))
    for content in contents:
        body.send(memoryview(content))
    body.end()
    return bytes(pipe.wire.getvalue())


@pytest.mark.costly
@given(blocks | st.binary(min_size=1, max_size=9), st.sampled_from([1, 2, 4]))
@settings(max_examples=80, deadline=None, derandomize=True)
def test_a_packed_block_unpacks_to_the_original(block: bytes, planes: int) -> None:
    packed = pack(memoryview(block), planes)
    assert unpack(memoryview(packed)) == block
    assert len(packed) <= len(block) + 5 + 4 * planes


@pytest.mark.costly
@given(st.lists(blocks, min_size=1, max_size=3), st.integers(500, 30_000))
@settings(max_examples=40, deadline=None, derandomize=True)
def test_a_body_reads_back_in_pieces_of_any_size(contents: list[bytes], step: int) -> None:
    whole = b"".join(contents)
    pipe: Any = Pipe(sent(*contents) + b"next")
    body, came = ChunkedBody(pipe, len(whole)), memoryview(bytearray(len(whole)))
    for at in range(0, len(whole), step):
        body.read_into(came[at : at + step])
    assert (came, pipe.wire.read(), pipe.credited_bytes) == (whole, b"next", body.saved_bytes)


@pytest.mark.costly
@given(st.sampled_from([BF16, FP32, TEXT]), st.integers(0, 60), st.binary(max_size=6), st.integers(0, 6))
@settings(max_examples=200, deadline=None, derandomize=True)
def test_a_damaged_body_ends_the_stream_or_has_its_length(content: bytes, at: int, junk: bytes, cut: int) -> None:
    wire = sent(content[:4000])
    pipe: Any = Pipe(wire[:at] + junk + wire[at + cut :])
    try:
        ChunkedBody(pipe, 4000).read_into(memoryview(bytearray(4000)))
    except StreamBrokenError as error:
        assert str(error).startswith(("b sent a malformed", "b ended", "it ends"))  # noqa: PT017
    else:
        assert pipe.wire.read() == b""


@pytest.mark.parametrize(("planes", "length"), [(1, BLOCK_BYTES_MAX + 1), (1, 1 << 31), (1, 0), (0, 99), (3, 99)])
def test_a_block_with_an_invalid_header_is_rejected_before_any_allocation(planes: int, length: int) -> None:
    with pytest.raises(BadBlockError, match="announces"):
        unpack(memoryview(struct.pack("<BI", planes, length) + bytes(50)))


def test_a_plane_unpacks_to_exactly_its_announced_length() -> None:
    def block(content: bytes) -> memoryview:
        frame = zstandard.compress(content, 1)
        return memoryview(struct.pack("<BII", 1, MIB, len(frame)) + frame)

    large = block(bytes(32 * MIB))
    tracemalloc.start()
    try:
        assert len(unpack(large)) == MIB
        assert tracemalloc.get_traced_memory()[1] < 4 * MIB
    finally:
        tracemalloc.stop()
    with pytest.raises(BadBlockError, match="does not decompress"):
        unpack(block(bytes(MIB - 1)))


@pytest.mark.parametrize("shift", [0, 1, 3])
@pytest.mark.parametrize(
    ("content", "planes", "share"), [(BF16, 2, 0.69), (FP32, 4, 0.86), (TEXT, 1, 0.3), (NOISE, 0, 1.001)], ids=type
)
def test_each_kind_of_data_gets_its_encoding_at_any_alignment(
    content: bytes, planes: int, share: float, shift: int
) -> None:
    block = content[shift : MIB - 13]
    assert planes_worth(shares_of(sample_of(memoryview(block))), SLOW) == planes
    assert len(sent(block)) < share * len(block)


@pytest.mark.costly
@given(st.fixed_dictionaries(dict.fromkeys((1, 2, 4), st.floats(0, 1.1))), st.floats(1e4, 1e11) | st.just(inf))
@settings(max_examples=100, deadline=None, derandomize=True)
def test_compression_is_chosen_only_if_it_saves_time(shares: dict[int, float], speed: float) -> None:
    if planes := planes_worth(shares, speed):
        assert PACKING_SECONDS[planes] < (1 - shares[planes]) * CHUNK_BYTES / speed
    else:
        assert speed > SLOW or min(shares.values()) > 0.85


def test_the_link_speed_ignores_short_sends_and_single_stalls() -> None:
    speeds = LinkSpeeds()
    speeds.note("b", 1000, 0.04)
    assert speeds.of("b") is None
    for seconds in (0.001, 0.0, 5.0):
        speeds.note("b", 10**6, seconds)
    assert speeds.of("b") == 1e9


def test_saved_bytes_keep_a_stream_from_counting_as_too_slow() -> None:
    stream = Stream(None, "b", Timeouts())  # type: ignore[arg-type]
    for _ in range(3):
        stream._watch(50, 20.0)
        stream.credit(MIB)
    stream._watch(50, 20.0)
    with pytest.raises(StreamBrokenError, match="too slow"):
        stream._watch(50, 20.0)


# --- between nodes ---


@pytest.mark.costly
def test_a_rate_limit_counts_the_compressed_bytes_of_downloads(a: Node, b: Node) -> None:
    b.throttle.set_rate(SLOW)
    for name, content, share in (("model/w", BF16, 0.69), ("model/t", TEXT[:300_000], 0.3)):
        came, wire_bytes = fetched((a, b), content, name)
        assert came == content
        assert wire_bytes < share * len(content)


@pytest.mark.costly
def test_uploads_compress_large_and_gathered_small_artifacts(a: Node, b: Node) -> None:
    a.throttle.set_rate(SLOW)
    contents = [*(TEXT[at : at + 900] for at in range(0, 45_000, 900)), BF16]
    records = [a.blobs.hold(content) for content in contents]
    push(a, b, 1, parcels(records))
    assert (len(b.heard.arrival().complete), b.blobs.arrived_bytes(records[-1])) == (len(records), BF16)
    assert a.throttle.sent_bytes < 0.7 * sum(map(len, contents))


@pytest.mark.costly
def test_changed_blocks_are_compressed(a: Node, b: Node) -> None:
    b.throttle.set_rate(SLOW)
    holds_older(a, TEXT)
    new = TEXT[:500_000] + TEXT[500_000:900_000].upper() + TEXT[900_000:]
    came, wire_bytes = fetched((a, b), new, "model/best.pth")
    assert came == new
    assert wire_bytes < 150_000


@pytest.mark.costly
def test_deltas_use_byte_planes_and_shifted_text_is_compressed_by_itself(a: Node, b: Node) -> None:
    b.throttle.set_rate(SLOW)
    for node in (a, b):
        holds_older(node, BF16[:MIB] + TEXT[:MIB])
    stepped = numpy.frombuffer(BF16[:MIB], numpy.uint16) ^ (numpy.frombuffer(NOISE[:MIB], numpy.uint16) & 15)
    new = stepped.tobytes() + TEXT[1 : MIB + 1]
    came, wire_bytes = fetched((a, b), new, "model/best.pth")
    assert came == new
    assert wire_bytes < 0.27 * MIB + len(sent(new[MIB:]))  # plain zstd leaves 40% of that delta


@pytest.mark.costly
def test_a_client_that_does_not_accept_compression_gets_raw_bytes(
    a: Node, b: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(compression.ACCEPTED, compression.ACCEPT)
    b.throttle.set_rate(SLOW)
    a.throttle.set_rate(SLOW)
    assert fetched((a, b), BF16, "model/w") == (BF16, len(BF16))


@pytest.mark.costly
def test_nothing_is_sampled_on_loopback(a: Node, b: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(compression, "sample_of")
    assert b.throttle.speed_to("a", 0, 0.0) is None
    assert fetched((a, b), BF16 * 4, "model/w") == (BF16 * 4, len(BF16) * 4)
    assert b.throttle.speed_to("a", 0, 0.0) == inf  # measured by the kernel
