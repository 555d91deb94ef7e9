"""Block deltas: equal chunks are copied locally, and only the differing blocks of a changed chunk are sent."""

import random
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.peers.content import block_delta as server_side
from node.peers.content.stream import Stream
from protocol.chunks import CHUNK_BYTES
from protocol.links.block_delta import (
    BLOCK_BYTES,
    CHUNK_BLOCKS,
    FAST_BYTES_PER_SECOND,
    HINT_BYTES,
    block_hints,
    differing,
    worth_comparing,
)
from storage.blobstore.blobs import Blob
from tests.support.components.block_deltas import ask, fetched, holds_older
from tests.support.components.bulk_world import MIB, Node, World, content_of, record_of, world_in


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    with world_in(tmp_path) as world:
        yield world


@pytest.fixture
def pair(world: World) -> tuple[Node, Node]:
    """Return the receiver and the holder."""
    return world.node("a"), world.node("b")


def changed(content: bytes, blocks: list[int]) -> bytes:
    new = bytearray(content)
    for block in blocks:
        new[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES] = content_of(BLOCK_BYTES, seed=block + 1)
    return bytes(new)


@pytest.mark.costly
def test_only_the_tail_of_an_appended_file_is_sent(pair: tuple[Node, Node]) -> None:
    old = content_of(8 * MIB + 100 * BLOCK_BYTES)
    holds_older(pair[0], old)
    new = old + content_of(50 * BLOCK_BYTES, seed=3)
    came, payload = fetched(pair, new)
    assert came == new
    assert payload == 50 * BLOCK_BYTES


@pytest.mark.costly
def test_only_the_changed_pages_of_a_database_are_sent(pair: tuple[Node, Node]) -> None:
    old = content_of(16 * MIB)
    holds_older(pair[0], old)
    pages = sorted(random.Random(1).sample(range(16 * CHUNK_BLOCKS), 20))
    came, payload = fetched(pair, changed(old, pages))
    assert came == changed(old, pages)
    assert payload == 20 * BLOCK_BYTES


@pytest.mark.costly
def test_equal_chunks_are_copied_from_any_artifact_at_any_offset(pair: tuple[Node, Node]) -> None:
    chunks = [content_of(MIB, seed) for seed in range(6)]
    pair[0].blobs.hold(b"".join(chunks), "checkpoint/step-1")
    new = b"".join([chunks[4], content_of(MIB, 99), chunks[0], chunks[4], chunks[2]])
    came, payload = fetched(pair, new, "checkpoint/step-2")
    assert came == new
    assert payload == MIB


@pytest.mark.costly
def test_an_artifact_made_of_local_chunks_needs_no_payload(pair: tuple[Node, Node]) -> None:
    old = content_of(5 * MIB)
    holds_older(pair[0], old)
    came, payload = fetched(pair, old[: 3 * MIB])
    assert (came, payload) == (old[: 3 * MIB], 0)


@pytest.mark.costly
def test_whole_chunks_are_sent_if_the_link_is_faster_than_comparing(pair: tuple[Node, Node]) -> None:
    old = content_of(4 * MIB)
    holds_older(pair[0], old)
    speeds = pair[0].transfers._connections.speeds
    speeds.seen("b", 100 * MIB, 100 * MIB / (FAST_BYTES_PER_SECOND + 1))
    came, payload = fetched(pair, changed(old, [5]))
    assert came == changed(old, [5])
    assert payload == MIB


@pytest.mark.slow
@pytest.mark.system
def test_comparing_stops_if_the_base_has_little_in_common(pair: tuple[Node, Node]) -> None:
    holds_older(pair[0], content_of(140 * MIB, seed=1))
    asked: Counter[Stream] = Counter()
    whole = server_side.send_hints
    new = content_of(140 * MIB, seed=2)

    def send_hints(stream: Stream, blob: Blob, first: int, count: int, buffer: memoryview) -> None:
        asked[stream] += count
        whole(stream, blob, first, count, buffer)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("node.peers.content.server.send_hints", send_hints)
        came, payload = fetched(pair, new)
    assert came == new
    assert payload == len(new)
    assert max(asked.values()) <= 64  # one run per stream; a slow response adds streams


@pytest.mark.costly
def test_a_completely_changed_chunk_does_not_stop_the_comparison(pair: tuple[Node, Node]) -> None:
    """Pieces are small, so an appended tail or one rewritten chunk says nothing about the others."""
    old = content_of(5 * MIB)
    holds_older(pair[0], old)
    new = content_of(MIB, seed=9) + changed(old, [CHUNK_BLOCKS * 3 + 7])[MIB:] + content_of(2 * MIB, seed=8)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("node.peers.content.fetcher.RUN_CHUNKS", 1)
        came, payload = fetched(pair, new)
    assert came == new
    assert payload == 3 * MIB + BLOCK_BYTES


@pytest.mark.costly
def test_a_damaged_base_causes_only_that_chunk_to_be_refetched(pair: tuple[Node, Node]) -> None:
    old = content_of(4 * MIB)
    record = holds_older(pair[0], old)
    new = changed(old, [3, CHUNK_BLOCKS + 9])
    path = pair[0].blobs.path(record)
    with pytest.MonkeyPatch.context() as patched:
        # Simulate silent corruption between the comparison and the copy.
        put = server_side.Delta.put_together

        def damaged(self: object, index: int, runs: object, view: memoryview) -> None:
            put(self, index, runs, view)  # type: ignore[arg-type]
            view[-1] ^= 1

        patched.setattr(server_side.Delta, "put_together", damaged)
        came, payload = fetched(pair, new)
    assert path.exists()
    assert came == new
    assert payload == 2 * BLOCK_BYTES + 2 * MIB
    assert pair[0].heard.wrong == []


@pytest.mark.costly
def test_a_base_that_changes_during_a_response_causes_its_chunks_to_be_refetched(
    pair: tuple[Node, Node],
) -> None:
    old = content_of(4 * MIB)
    record = holds_older(pair[0], old)
    new = changed(old, [3, CHUNK_BLOCKS + 9, 2 * CHUNK_BLOCKS])
    asked = server_side.Delta.ask
    with pytest.MonkeyPatch.context() as patched:

        def ask_then_change(self: object, *told: object) -> object:
            runs = asked(self, *told)  # type: ignore[arg-type]
            pair[0].blobs.path(record).write_bytes(b"other")
            return runs

        patched.setattr(server_side.Delta, "ask", ask_then_change)
        came, payload = fetched(pair, new)
    assert came == new
    assert payload == 3 * BLOCK_BYTES + 3 * MIB
    assert pair[0].heard.wrong == []


@pytest.mark.costly
def test_false_block_checksums_do_not_corrupt_the_download(pair: tuple[Node, Node]) -> None:
    old = content_of(4 * MIB)
    holds_older(pair[0], old)
    new = changed(old, [3, CHUNK_BLOCKS + 9])

    def lies(stream: Stream, _blob: object, first: int, count: int, _buffer: object) -> None:
        for index in range(first, first + count):
            stream.send(block_hints(old[index * MIB : (index + 1) * MIB]))

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("node.peers.content.server.send_hints", lies)
        came, payload = fetched(pair, new)
    assert came == new
    assert payload == 2 * MIB


@pytest.mark.costly
def test_a_modified_base_is_no_longer_used(pair: tuple[Node, Node]) -> None:
    old = content_of(4 * MIB)
    record = holds_older(pair[0], old)
    pair[0].blobs.path(record).write_bytes(content_of(4 * MIB, seed=7))
    came, payload = fetched(pair, changed(old, [3]))
    assert came == changed(old, [3])
    assert payload == 4 * MIB


# --- the wire ---


@pytest.mark.costly
def test_hints_and_blocks_are_served_as_documented(pair: tuple[Node, Node]) -> None:
    content = content_of(2 * MIB + 5000)
    record = pair[1].blobs.hold(content)
    path = f"/v1/blocks/{record.digest.hex()}"
    assert ask(pair, "GET", f"{path}?from=1&count=2") == (
        200,
        block_hints(content[MIB : 2 * MIB]) + block_hints(content[2 * MIB :]),
    )
    runs = (
        (1).to_bytes(8, "little") + (2).to_bytes(4, "little") + (513).to_bytes(8, "little") + (1).to_bytes(4, "little")
    )
    assert ask(pair, "POST", path, runs) == (200, content[4096 : 3 * 4096] + content[513 * 4096 :])


@pytest.mark.costly
@pytest.mark.parametrize(
    ("first", "count"),
    [(0, 0), (5, 1), (2**63, 1), (514, 2)],
    ids=["empty", "beneath the one before", "far outside", "over the end"],
)
def test_invalid_block_runs_are_rejected(pair: tuple[Node, Node], first: int, count: int) -> None:
    record = pair[1].blobs.hold(content_of(2 * MIB + 5000))
    runs = b"".join(at.to_bytes(8, "little") + n.to_bytes(4, "little") for at, n in [(9, 1), (first, count)])
    assert ask(pair, "POST", f"/v1/blocks/{record.digest.hex()}", runs)[0] == 400


@pytest.mark.costly
@pytest.mark.parametrize("query", ["?from=0&count=0", "?from=3&count=1", "?from=0&count=65", ""])
def test_checksums_of_chunks_out_of_range_are_rejected(pair: tuple[Node, Node], query: str) -> None:
    record = pair[1].blobs.hold(content_of(3 * MIB))
    assert ask(pair, "GET", f"/v1/blocks/{record.digest.hex()}{query}")[0] == 400


def test_blocks_of_an_unknown_digest_are_not_found(pair: tuple[Node, Node]) -> None:
    record = record_of(content_of(3 * MIB))
    assert ask(pair, "GET", f"/v1/blocks/{record.digest.hex()}?from=0&count=1")[0] == 404


# --- the comparison ---


@pytest.mark.costly
@given(
    st.binary(min_size=0, max_size=6 * BLOCK_BYTES),
    st.lists(st.tuples(st.integers(0, 6 * BLOCK_BYTES), st.integers(0, 255)), max_size=8),
    st.integers(0, 6 * BLOCK_BYTES),
)
@settings(max_examples=60, deadline=None)
def test_the_base_and_the_differing_blocks_rebuild_the_new_content(
    new: bytes, changes: list[tuple[int, int]], old_length: int
) -> None:
    old = bytearray(new[:old_length])
    for at, value in changes:
        if at < len(old):
            old[at] = value
    made = bytearray(len(new))
    made[: len(old)] = old
    for first, count in differing(block_hints(new), block_hints(old)):
        span = slice(first * BLOCK_BYTES, (first + count) * BLOCK_BYTES)
        made[span] = new[span]
    assert bytes(made) == new


def test_runs_are_maximal_and_in_order() -> None:
    ours = bytes(10 * HINT_BYTES)
    theirs = bytearray(ours)
    for block in (0, 1, 4, 9):
        theirs[block * HINT_BYTES] = 1
    assert list(differing(bytes(theirs), ours)) == [(0, 2), (4, 1), (9, 1)]
    assert list(differing(bytes(theirs), b"")) == [(0, 10)]
    assert CHUNK_BLOCKS * BLOCK_BYTES == CHUNK_BYTES


def test_an_unknown_link_counts_as_slow() -> None:
    assert worth_comparing(None)
    assert worth_comparing(FAST_BYTES_PER_SECOND - 1)
    assert not worth_comparing(FAST_BYTES_PER_SECOND)


@pytest.mark.costly
def test_a_holder_with_many_connections_still_serves(pair: tuple[Node, Node], monkeypatch: pytest.MonkeyPatch) -> None:
    """It closes each connection after a request for payload."""
    monkeypatch.setattr("node.peers.content.server.KEPT_MAX", 0)
    monkeypatch.setattr("node.peers.content.fetcher.RUN_CHUNKS", 1)
    monkeypatch.setattr("node.peers.content.fetcher.STREAMS_MAX", 1)
    monkeypatch.setattr("node.peers.content.range_reader.LIST_PAGE_CHUNKS", 2)
    old = content_of(4 * MIB)
    holds_older(pair[0], old)
    new = changed(old, [chunk * CHUNK_BLOCKS for chunk in range(4)])
    assert fetched(pair, new) == (new, 4 * BLOCK_BYTES)
