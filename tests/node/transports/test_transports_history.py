"""The outcomes that `spore where --transfers` lists."""

import pytest

from node.bulk.client import Job
from node.bulk.stream import StreamBrokenError
from storage.blobstore.partials import ChunkedPartial
from tests.support.bulk_world import World
from tests.support.transports import CONTENT, Fetcher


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
