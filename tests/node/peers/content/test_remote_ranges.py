"""Reads of byte ranges from other nodes, over real TLS on loopback."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest

from node.peers.content.holder_reads import ChunkLists
from node.peers.content.range_reader import SourceFailedError
from tests.support.components.bulk_world import MIB, Node, World, content_of

CONTENT = content_of(6 * MIB - 100, 1)


@pytest.fixture(name="world")
def world_fixture(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    yield world
    world.close()


def lies(node: Node) -> None:
    """Make the node serve corrupt bytes."""
    opened = node.blobs.open_blob

    def open_blob(digest: bytes) -> object:
        blob = opened(digest)
        assert blob is not None
        read = blob.read_into

        def read_into(view: memoryview, offset: int) -> int:
            count = read(view, offset)
            view[0] ^= 1
            return count

        blob.read_into = read_into  # type: ignore[method-assign]
        return blob

    node.blobs.open_blob = open_blob  # type: ignore[method-assign, assignment]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("size", "offset"), [(0, 5), (10, 0), (10, MIB - 5), (3 * MIB, MIB + 1), (100, 6 * MIB - 200), (9 * MIB, 0)]
)
def test_any_range_matches_the_holders_content(world: World, size: int, offset: int) -> None:
    a, b = world.node("a"), world.node("b")
    record = a.blobs.hold(CONTENT)
    elsewhere = b.transfers.elsewhere(record, ["a"])
    assert elsewhere.read(size, offset) == CONTENT[offset : offset + size]
    assert elsewhere.read(size, offset) == CONTENT[offset : offset + size]  # over the reused connection


@pytest.mark.costly
def test_empty_corrupt_and_unreachable_sources_are_skipped(world: World) -> None:
    a, b, c, d = (world.node(name) for name in "abcd")
    record = a.blobs.hold(CONTENT)
    c.blobs.hold(CONTENT)
    lies(c)
    assert b.transfers.elsewhere(record, ["nobody", "d", "c", "a"]).read(3 * MIB, 10) == CONTENT[10 : 3 * MIB + 10]
    assert [peer for peer, _, _ in b.heard.wrong] == ["c"]
    with pytest.raises(SourceFailedError):
        b.transfers.elsewhere(record, [d.name]).read(1, 0)
    with pytest.raises(SourceFailedError, match="no node that holds"):
        b.transfers.elsewhere(record, []).read(1, 0)


@pytest.mark.costly
def test_a_span_counts_only_if_a_holder_with_another_store_confirms_it(world: World) -> None:
    a, b, c, d = (world.node(name) for name in "abcd")
    record, span = a.blobs.hold(CONTENT), (MIB + 5, MIB + 100_005)
    for node in (c, d):
        node.blobs.hold(CONTENT)
    lies(d)
    wires = [world.wire(b, node) for node in (a, c)]

    def confirmed(**stores: bytes) -> bytearray | None:
        return b.transfers.holder_reads(ChunkLists()).confirmed(record, stores, span)

    assert confirmed(a=b"1", c=b"2") == CONTENT[span[0] : span[1]]
    assert sum(wire.came_bytes for wire in wires) < 110_000
    assert confirmed(d=b"1", a=b"2") is confirmed(a=b"1", d=b"2") is None
    assert confirmed(a=b"1") is confirmed(a=b"1", c=b"1") is confirmed(a=b"1", nobody=b"2") is None


@pytest.mark.costly
def test_parallel_reads_use_all_holders_and_leave_one_that_went_silent(world: World) -> None:
    a, b, c = (world.node(name) for name in "abc")
    record, reads = a.blobs.hold(CONTENT), b.transfers.holder_reads(ChunkLists())
    c.blobs.hold(CONTENT)
    wire = world.wire(b, a)
    assert reads.chunks(record, ["a"], (0, MIB)) == CONTENT[:MIB]
    wire.silent, sent = True, wire.sent_bytes
    with ThreadPoolExecutor(1) as threads:
        stuck = threads.submit(reads.chunks, record, ["a", "c"], (MIB, 2 * MIB))
        while wire.sent_bytes == sent and not stuck.done():
            wait([stuck], 0.01)
        assert reads.chunks(record, ["a", "c"], (5 * MIB, record.size)) == CONTENT[5 * MIB :]
        assert not stuck.done()
        reads.drop_dead(lambda node: node != "a")
        assert stuck.result(10) == CONTENT[MIB : 2 * MIB]  # well before the connection counts as stalled
    assert not b.heard.wrong


def test_an_artifact_of_one_chunk_is_verified_without_a_chunk_list(world: World) -> None:
    a, b = world.node("a"), world.node("b")
    record = a.blobs.hold(CONTENT[:1000])
    assert b.transfers.elsewhere(record, ["a"]).read(10, 5) == CONTENT[5:15]
    lies(a)
    with pytest.raises(SourceFailedError, match="wrong bytes"):
        b.transfers.elsewhere(record, ["a"]).read(10, 5)
