"""A client that stops reading does not keep the bucket's requests."""

import asyncio
from contextlib import aclosing

import pytest

from node.agent.api import unordered
from node.agent.api.unordered import unordered_chunks
from node.base.ipc.errors import ApiError
from node.objectstore.values import BucketUnavailableError
from protocol.errors import Code


class Reader:
    """Delivers the chunks backwards from one thread, and fails at the offset `broken`."""

    def __init__(self, broken=None):
        self.requests = []
        self.ended = asyncio.Event()
        self._broken = broken

    async def __call__(self, offsets, deliver):
        self.requests.append(offsets)
        await asyncio.to_thread(self._read, offsets, deliver, asyncio.get_running_loop())

    def _read(self, offsets, deliver, loop):
        buffer = memoryview(bytearray(1))
        try:
            for offset in reversed(offsets):
                if offset == self._broken:
                    raise BucketUnavailableError("the store is down")
                buffer[0] = offset
                deliver(offset, buffer)
        finally:
            loop.call_soon_threadsafe(self.ended.set)


def test_a_suspended_client_gives_up_its_requests_and_later_gets_each_chunk_once(monkeypatch):
    monkeypatch.setattr(unordered, "UNREAD_SECONDS", 0.1)

    async def received():
        reader, chunks = Reader(), []
        async for offset, content in unordered_chunks(reader, [1, 2, 3]):
            if offset == 3:
                await reader.ended.wait()
            chunks.append((offset, content[0]))
        return reader.requests[:2], chunks

    assert asyncio.run(received()) == ([[1, 2, 3], [1, 2]], [(3, 3), (2, 2), (1, 1)])


def test_a_client_that_disconnects_ends_the_download(monkeypatch):
    monkeypatch.setattr(unordered, "UNREAD_SECONDS", 600)

    async def requests():
        reader = Reader()
        async with aclosing(unordered_chunks(reader, range(100))) as chunks:
            await anext(chunks)
        await asyncio.wait_for(reader.ended.wait(), 60)
        return len(reader.requests)

    assert asyncio.run(requests()) == 1


def test_an_outage_reaches_the_client_with_its_code_after_the_earlier_chunks():
    offsets = []

    async def receive():
        async for offset, _ in unordered_chunks(Reader(broken=1), [1, 2, 3]):
            offsets.append(offset)

    with pytest.raises(ApiError) as raised:
        asyncio.run(receive())
    assert (offsets, raised.value.code) == ([3, 2], Code.BUCKET_UNAVAILABLE)
