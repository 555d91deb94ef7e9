"""Streams content to a client that stores it itself, so that the data directory needs no space for it.

The bytes come from this node's copy, or else straight from the holders or a bucket. Staging is used if a replica is
arriving there anyway, or if only a relay, SSH or an upload reaches a holder.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import NamedTuple

from node.agent.agent import Agent
from node.agent.api.artifacts import stream_and_close
from node.agent.api.extent_reader import Block, ExtentReader, Fill
from node.agent.api.reader import open_copy
from node.agent.api.skipping import chunks_without
from node.agent.api.unordered import Placed, unordered_chunks
from node.backup.streams.downloads import read_chunks, read_into
from node.base.ipc.errors import as_api_error
from protocol.chunks import CHUNK_BYTES
from protocol.errors import SporeError
from protocol.links.ranges import Extent, Span
from protocol.values import Record

Blocks = AsyncGenerator[Block]  # a block is valid only until the next one is requested


class Download(NamedTuple):
    blocks: Blocks
    is_verified: bool  # every chunk is checked against the digest before it is yielded


class Downloads:
    """Opens the downloads of one kind of request. Methods and blocks raise ApiError."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self.reader = ExtentReader(agent, for_downloads=True)

    async def open(self, record: Record, spans: Sequence[Span], client_verifies: bool = False) -> Download:
        """Begin to read ranges of an artifact. A bucket has no chunk hashes, so its bytes need a `client_verifies`."""
        extents = [Extent(record, *span) for span in spans]
        if self.is_direct(record):
            return Download(await begun(self.reader.stream(extents)), is_verified=True)
        if client_verifies and (fill := await self._fill_from_bucket(record)) is not None:
            return Download(await begun(self.reader.stream(extents, fill)), is_verified=False)
        copy = await open_copy(self._agent, record, early=True)
        is_whole = list(spans) == [(0, record.size)]
        return Download(copy.chunks() if is_whole else stream_and_close(copy, spans), is_verified=True)

    async def open_unordered(self, record: Record, skipped: Sequence[Span]) -> AsyncGenerator[Placed] | None:
        """Begin to read the chunks that are not within `skipped`, or return None unless a bucket is their source."""
        read = await self._from_bucket(record, read_chunks)
        return None if read is None else unordered_chunks(read, chunks_without(record.size, skipped))

    def is_direct(self, record: Record) -> bool:
        """Whether `open` would read from the holders."""
        return self.reader.is_remote(record) and record.digest not in self._agent.core.inbound.arriving

    async def can_stage(self, size_bytes: int) -> bool:
        """Whether the data directory has this much space to spare."""
        return await asyncio.to_thread(self._agent.blobstore.space.can_spare, size_bytes)

    def has_delta_base(self, record: Record) -> bool:
        """Whether this node stores another version of a name. A download into staging fetches only the changes."""
        others = (each for each in self._agent.manifest.versions(record.name) if each.digest != record.digest)
        return any(self._agent.core.backlog.has_bytes(each.digest) for each in others)

    async def _from_bucket(self, record: Record, read: Callable[..., None]) -> Callable[..., Awaitable[None]] | None:
        core = self._agent.core
        if record.size <= CHUNK_BYTES or core.backlog.has_bytes(record.digest) or self.reader.is_remote(record):
            return None
        return await self._agent.external.buckets.range_reader(record, read)

    async def _fill_from_bucket(self, record: Record) -> Fill | None:
        read = await self._from_bucket(record, read_into)
        if read is None:
            return None

        async def fill(offset: int, view: memoryview) -> None:
            with as_api_error(SporeError, OSError):
                await read(offset, view)

        return fill


async def begun(blocks: Blocks) -> Blocks:
    """Wait for the first block, so that a download which cannot begin fails before its response does."""

    async def all_blocks() -> Blocks:
        async with aclosing(blocks):
            first = await anext(blocks, None)
            yield b""
            if first is not None:
                yield first
                async for block in blocks:
                    yield block

    started = all_blocks()
    await anext(started)
    return started
