"""Streams a large part from a bucket in the order in which its chunks arrive.

Dozens of requests download different ranges at once. Putting their bytes in order would need a buffer for each range.
Instead, each chunk goes to the client with its offset, and the client writes it there and verifies it.
"""

import asyncio
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Sequence
from typing import NamedTuple

from node.base.host.tasks import cancel_and_wait
from node.base.ipc.errors import as_api_error
from protocol.errors import SporeError

UNREAD_SECONDS = 10.0  # a suspended client then gives up its requests, because other downloads share the pool

# Downloads the chunks at some offsets, like `node.backup.streams.downloads.read_chunks`.
ReadChunks = Callable[[Sequence[int], Callable[[int, memoryview], None]], Awaitable[None]]


class Placed(NamedTuple):
    """A block of content, and where it belongs."""

    offset: int
    content: memoryview


class _UnreadError(Exception):
    """The client has not taken a chunk."""


class _Arrivals:
    """Passes chunks from the pool's threads to the event loop. A thread waits until its chunk has been sent."""

    def __init__(self) -> None:
        self.queue: asyncio.Queue[tuple[Placed, threading.Event] | None] = asyncio.Queue()  # None after a download
        self._loop = asyncio.get_running_loop()
        self._is_closed = False

    def deliver(self, offset: int, chunk: memoryview) -> None:
        sent = threading.Event()
        self._loop.call_soon_threadsafe(self._add, Placed(offset, chunk), sent)
        if not sent.wait(UNREAD_SECONDS) or self._is_closed:
            raise _UnreadError

    def _add(self, chunk: Placed, sent: threading.Event) -> None:
        if self._is_closed:
            sent.set()
        else:
            self.queue.put_nowait((chunk, sent))

    def close(self) -> None:
        self._is_closed = True
        while not self.queue.empty():
            if arrival := self.queue.get_nowait():
                arrival[1].set()


async def no_chunks() -> AsyncGenerator[Placed]:
    """Yield the content of a response whose part does not come from a bucket."""
    return
    yield


async def unordered_chunks(read: ReadChunks, offsets: Iterable[int]) -> AsyncGenerator[Placed]:
    """Yield each chunk once. It is valid only until the next one is requested. Raises ApiError."""
    missing = set(offsets)
    arrivals = _Arrivals()

    async def download() -> None:
        try:
            with as_api_error(SporeError, OSError):
                await read(sorted(missing), arrivals.deliver)
        except _UnreadError:
            pass  # the rest is requested again when the client has caught up
        finally:
            arrivals.queue.put_nowait(None)

    while missing:
        task = asyncio.create_task(download())
        try:
            while arrival := await arrivals.queue.get():
                chunk, sent = arrival
                missing.remove(chunk.offset)
                try:
                    yield chunk
                finally:
                    sent.set()
            await task
        except BaseException:
            arrivals.close()
            await cancel_and_wait(task)
            raise
