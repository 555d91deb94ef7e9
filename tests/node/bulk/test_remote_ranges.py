"""Reads of byte ranges from other nodes, over real TLS on loopback."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from node.bulk.range_reader import SourceFailedError
from tests.support.bulk_world import MIB, Node, World, content_of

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


@pytest.mark.parametrize(
    ("size", "offset"), [(0, 5), (10, 0), (10, MIB - 5), (3 * MIB, MIB + 1), (100, 6 * MIB - 200), (9 * MIB, 0)]
)
def test_any_range_matches_the_holders_content(world: World, size: int, offset: int) -> None:
    a, b = world.node("a"), world.node("b")
    record = a.blobs.hold(CONTENT)
    elsewhere = b.transfers.elsewhere(record, ["a"])
    assert elsewhere.read(size, offset) == CONTENT[offset : offset + size]
    assert elsewhere.read(size, offset) == CONTENT[offset : offset + size]  # over the reused connection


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
