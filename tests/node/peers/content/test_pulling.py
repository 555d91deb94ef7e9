"""Pulls of single runs over real TLS on loopback, from holders and from other downloaders."""

import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.peers.content.client import Job
from node.peers.content.stream import Timeouts
from protocol.effects import Pull
from protocol.events import Pulled
from protocol.values import ChunkRange, OfferItem, Record
from tests.support.components.bulk_world import GENEROUS_SECONDS, MIB, Node, Wire, World, content_of, world_in

pytestmark = pytest.mark.costly

CHUNKS = 6


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    world = World(tmp_path)
    yield world
    world.close()


class Story:
    """Node a holds the artifact, and b and c have reserved space for it."""

    def __init__(self, world: World) -> None:
        self.content = content_of(CHUNKS * MIB - 100, 1)
        self.a, self.b, self.c = (world.node(name) for name in "abc")
        self.record = self.a.blobs.hold(self.content)
        self._number = 0
        for node in (self.b, self.c):
            node.blobs.blobstore.reserve(1, [OfferItem(self.record)])

    def pull(self, node: Node, source: Node, first: int, count: int = 1) -> Pulled:
        return node.heard.pull_end(self.start(node, source, first, count))

    def start(self, node: Node, source: Node, first: int, count: int = 1) -> int:
        self._number += 1
        node.transfers.pulling.pull(Pull(self._number, 9, self.record, source.name, ChunkRange(first, count)))
        return self._number


@pytest.fixture
def story(world: World) -> Story:
    return Story(world)


def complete(node: Node, record: Record) -> bool:
    return node.blobs.is_staged(record)


def test_a_pull_of_less_than_a_chunk_takes_no_huge_page(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("node.peers.content.range_reader.chunk_buffer")
    a, b = world.node("a"), world.node("b")
    content = content_of(MIB - 1)
    record = a.blobs.hold(content)
    b.transfers.pulling.pull(Pull(1, 1, record, "a", ChunkRange(0, 1)))
    assert b.heard.pull_end(1).error == ""
    assert b.blobs.arrived_bytes(record) == content


def test_the_first_pull_downloads_the_chunk_list_and_reports_the_missing_ranges(story: Story) -> None:
    first = story.pull(story.b, story.a, 2)
    assert (first.error, first.missing) == ("", (ChunkRange(0, 2), ChunkRange(3, 3)))
    assert story.pull(story.b, story.a, 3).missing is None


def test_pulling_all_runs_completes_the_artifact(story: Story) -> None:
    for first in (4, 0, 2):
        assert story.pull(story.b, story.a, first, 2).error == ""
    assert complete(story.b, story.record)
    assert story.b.blobs.arrived_bytes(story.record) == story.content


def test_a_downloader_serves_only_the_chunks_that_it_has(story: Story) -> None:
    story.pull(story.b, story.a, 0, 2)
    assert story.pull(story.c, story.b, 0, 2).error == ""
    refused = story.pull(story.c, story.b, 1, 2)
    assert refused.error == "b: b does not have these bytes yet"
    assert not refused.lied
    assert story.pull(story.c, story.b, 1, 1).error == ""  # the connection is still usable


def test_pieces_from_several_sources_form_one_artifact(story: Story) -> None:
    for first in range(CHUNKS):
        assert story.pull(story.b, story.a, first).error == ""
        assert story.pull(story.c, story.b, first).error == ""
    assert story.c.blobs.arrived_bytes(story.record) == story.content
    assert story.a.server.throttle.sent_bytes == len(story.content)


def test_a_source_that_stalls_on_the_chunk_list_does_not_block_the_others(tmp_path: Path) -> None:
    with world_in(tmp_path, Timeouts(stall_seconds=600.0)) as world:  # so long that waiting for it fails the test
        _pulled_beside_a_silent_source(Story(world))


def _pulled_beside_a_silent_source(story: Story) -> None:
    for first in range(CHUNKS):
        story.pull(story.c, story.a, first)  # c is the second source
    wire = Wire(story.a.address)
    story.b.addresses["a"] = wire.address
    connection = story.b.transfers.connections.take("a", Job())
    story.b.transfers.connections.give_back(connection, Job())
    wire.silent = True
    silent = story.start(story.b, story.a, 0)
    assert story.pull(story.b, story.c, 1).error == ""
    story.b.transfers.pulling.cut(silent)
    wire.close()


def test_a_source_without_the_artifact_reports_that(story: Story) -> None:
    assert "does not hold" in story.pull(story.b, story.c, 0).error or "no chunk list" in story.b.heard.pulled[-1].error


def test_data_from_a_modified_source_file_is_not_accepted(story: Story) -> None:
    path = story.a.blobs.path(story.record)
    story.pull(story.b, story.a, 0)
    path.write_bytes(content_of(CHUNKS * MIB - 100, 2))
    assert story.pull(story.b, story.a, 1).error
    assert story.b.blobs.missing(story.record) == (ChunkRange(1, CHUNKS - 1),)


def test_a_cancelled_pull_is_not_reported(story: Story) -> None:
    story.a.throttle.set_rate(64 << 10)
    number = story.start(story.b, story.a, 0)
    story.b.transfers.pulling.cut(number)
    story.a.throttle.set_rate(None)
    assert story.pull(story.b, story.a, 1).error == ""
    assert number not in [pulled.number for pulled in story.b.heard.pulled]


def test_ending_a_fetch_closes_its_files(story: Story) -> None:
    story.pull(story.b, story.a, 0)
    open_now = story.b.blobs.blobstore.open_partial(story.record.digest)
    assert open_now is not None
    open_now.close()
    (moving,) = story.b.transfers.snapshot()
    assert (moving.transfer, moving.direction, moving.bytes_done) == (9, "fetch", MIB)
    story.b.transfers.pulling.end(9)
    assert story.b.transfers.snapshot() == ()
    for thread in threading.enumerate():
        if thread.name == "discard":  # it closes the files, so that `end` never blocks
            thread.join(GENEROUS_SECONDS)
    assert "does not hold" in story.pull(story.c, story.b, 0).error or "no chunk list" in story.c.heard.pulled[-1].error


def test_an_unreachable_source_fails_only_its_pull(story: Story) -> None:
    story.b.addresses["c"] = "127.0.0.1:1"
    assert "cannot be reached" in story.pull(story.b, story.c, 0).error
    assert story.pull(story.b, story.a, 0).error == ""
