"""A download from a distant holder keeps more steps in flight while that raises its throughput."""

import asyncio
import threading
from contextlib import aclosing
from unittest.mock import Mock

import pytest

from node.agent.api import extent_reader
from node.agent.api.extent_reader import STEPS_MAX, ExtentReader
from protocol.chunks import CHUNK_BYTES
from protocol.links.parallelism import FAR_CONNECTIONS, WIDE_REQUESTS_MAX
from protocol.links.ranges import STEP_BYTES, Extent

SIZE = 120 * STEP_BYTES
STEP_SECONDS = 0.4  # on each connection, however many there are


@pytest.mark.parametrize(
    ("is_far", "is_crowded", "expected"),
    [(True, False, WIDE_REQUESTS_MAX), (True, True, STEPS_MAX), (False, False, STEPS_MAX)],
)
def test_only_a_distant_holder_with_spare_connections_gets_more_requests(
    monkeypatch: pytest.MonkeyPatch, is_far: bool, is_crowded: bool, expected: int
) -> None:
    agent = Mock()
    agent.core.backlog.has_bytes.return_value = False
    reader = ExtentReader(agent, for_downloads=True)
    lock = threading.Lock()
    in_flight: list[int] = []

    def download(*_: object) -> None:
        with lock:
            in_flight.append(sum(map(len, reader._streams)))

    def now() -> float:
        with lock:
            return sum(STEP_SECONDS / steps for steps in in_flight)

    reads = Mock(is_crowded=is_crowded, is_far=lambda: is_far, streams_wanted=lambda: FAR_CONNECTIONS)
    reads.chunks_into = download
    agent.transfers.holder_reads.return_value = reads
    monkeypatch.setattr(extent_reader, "time", Mock(monotonic=now))
    monkeypatch.setattr(reader, "_stores", lambda record: {})

    async def count_blocks() -> int:
        async with aclosing(reader.stream([Extent(Mock(size=SIZE), 0, SIZE)])) as blocks:
            return len([None async for _ in blocks])

    assert asyncio.run(count_blocks()) == SIZE // CHUNK_BYTES
    assert max(in_flight) == expected
