"""The outcomes that `spore where --transfers` lists."""

import pytest

from node.peers.content import fetcher as bulk
from node.peers.content.client import Job
from node.peers.content.stream import StreamBrokenError
from protocol.chunks import CHUNK_BYTES
from storage.blobstore.partials import ChunkedPartial
from tests.support.components.bulk_world import World
from tests.support.components.transports import CONTENT, Fetcher

pytestmark = pytest.mark.system


@pytest.mark.main
def test_a_download_that_is_cancelled_after_its_last_chunk_has_arrived(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`spore get` reads the chunks as they arrive, and cancels the download when it has read the last one."""
    job, write_chunk = Job(), ChunkedPartial.write_chunk

    def written(partial: ChunkedPartial, index: int, chunk: bytes) -> None:
        write_chunk(partial, index, chunk)
        if partial.complete:
            job.cancel("nobody wants it any more")

    record, fetcher = world.node("a").blobs.hold(CONTENT), Fetcher(world.node("b"))
    monkeypatch.setattr(ChunkedPartial, "write_chunk", written)
    with pytest.raises(StreamBrokenError):
        fetcher.fetch(record, "a", job=job)
    assert fetcher.by(record) == [("p2p_http", True)]


def test_a_cancelled_download_ends_if_another_transfer_has_completed_its_file(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, rounds, run_round = Job(), [], bulk.Fetcher._round

    def overtaken(self: bulk.Fetcher, partial: ChunkedPartial) -> None:
        rounds.append(partial.complete)
        assert rounds == [False]
        for index, start in enumerate(range(0, len(CONTENT), CHUNK_BYTES)):
            partial.write_chunk(index, CONTENT[start : start + CHUNK_BYTES])
        job.cancel("nobody wants it any more")
        run_round(self, partial)

    record, fetcher = world.node("a").blobs.hold(CONTENT), Fetcher(world.node("b"))
    monkeypatch.setattr(bulk.Fetcher, "_round", overtaken)
    with pytest.raises(StreamBrokenError):
        fetcher.fetch(record, "a", job=job)
    assert fetcher.by(record) == [("p2p_http", True)]
