"""Buffers a few blocks of a large put between the socket and its handler."""

from __future__ import annotations

import asyncio
from collections import deque

from node.ipc.errors import ApiError
from protocol.errors import Code

BLOCKS_MAX = 4  # one being written, one being hashed, and two to hide wake-up latency


class Content:
    """An asynchronous iterator that the connection feeds. A slow reader applies back-pressure to the client."""

    def __init__(self) -> None:
        self._blocks: deque[bytes] = deque()
        self._changed = asyncio.Event()
        self._ended = False
        self._cut = ""
        self._abandoned = False

    async def feed(self, block: bytes) -> None:
        """Queue a block, then wait until the queue has space or the reader has stopped."""
        if self._abandoned:
            return
        self._blocks.append(block)
        self._changed.set()
        while len(self._blocks) >= BLOCKS_MAX and not self._abandoned:
            await self._wait()

    def end(self) -> None:
        self._ended = True
        self._changed.set()

    def cut(self, why: str) -> None:
        """Abort the stream. The reader gets an error, even if it is blocked in another thread."""
        self._cut = why
        self._blocks.clear()
        self._changed.set()

    def abandon(self) -> None:
        """Discard the queued blocks and all later ones, because the reader has stopped."""
        self._abandoned = True
        self._blocks.clear()
        self._changed.set()

    async def _wait(self) -> None:
        self._changed.clear()
        await self._changed.wait()

    def __aiter__(self) -> Content:
        return self

    async def __anext__(self) -> bytes:
        while not (self._blocks or self._ended or self._cut):
            await self._wait()
        if self._cut:
            raise ApiError(self._cut, code=Code.CANCELLED)
        if not self._blocks:
            raise StopAsyncIteration
        block = self._blocks.popleft()
        self._changed.set()
        return block
