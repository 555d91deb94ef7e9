"""The memory of downloads that run at once."""

import asyncio
from contextlib import AsyncExitStack, aclosing
from unittest.mock import Mock

from node.agent.api.extent_reader import STEPS_MAX, ExtentReader
from protocol.chunks import CHUNK_BYTES
from protocol.links.ranges import STEP_BYTES, Extent

SIZE = 100 * STEP_BYTES
STEP_BLOCKS = STEP_BYTES // CHUNK_BYTES


def test_a_download_takes_no_buffers_that_an_earlier_one_still_has() -> None:
    reader = ExtentReader(Mock(), for_downloads=True)
    begun = []

    async def fill(offset: int, view: memoryview) -> None:
        begun.append(offset)

    async def steps_in_memory(downloads: int, finished_steps: int) -> int:
        async with AsyncExitStack() as stack:
            for _ in range(downloads):
                blocks = reader.stream([Extent(Mock(size=SIZE), 0, SIZE)], fill)
                await stack.enter_async_context(aclosing(blocks))
                for _ in range(finished_steps * STEP_BLOCKS + 1):
                    await anext(blocks)
            return len(begun) - downloads * finished_steps

    assert asyncio.run(steps_in_memory(downloads=3, finished_steps=5)) == STEPS_MAX + 2
