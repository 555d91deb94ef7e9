"""Reads any artifact for a request through one interface, whatever form it is stored in.

| stored as | reader |
|---|---|
| one blob: a file, or a directory's archive | `reader.Copy` |
| the segments of a live database or log | `live_reader.SnapshotCopy` |
| the packs of a directory of many files | `directory_reader.DirectoryCopy` |

All fetch what is not here. `extent_reader` instead streams from other holders, without storing anything on this node.
Every function raises ApiError.
"""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Protocol

from blake3 import blake3

from node.agent.agent import Agent
from node.agent.api.directory_reader import DirectoryCopy
from node.agent.api.live_reader import SnapshotCopy
from node.agent.api.reader import open_copy
from node.base.ipc.errors import ApiError, as_api_error
from node.replicas.directories.marks import is_directory
from node.replicas.live import marks
from protocol.chunks import CHUNK_BYTES
from protocol.errors import Code
from protocol.links.ranges import Span
from protocol.names import called
from protocol.values import Record
from storage.archive.layout import FOOTER_BYTES, LISTING_BYTES_MAX, Layout, find_listing, read_listing
from storage.errors import StoreError
from storage.snapshots.entries import InvalidSnapshotError
from storage.snapshots.index import parse_index
from storage.snapshots.listing import PAGE_BYTES_MAX, Listing, Subset


class ArtifactReader(Protocol):
    """An artifact that is open for one request. It never returns wrong bytes."""

    @property
    def size(self) -> int: ...

    async def read_into(self, view: memoryview, offset: int) -> int:
        """Fill the view, up to the end of the artifact, and return the byte count."""
        ...

    def close(self) -> None: ...


async def open_artifact(agent: Agent, record: Record) -> ArtifactReader:
    """Open a version. A directory reads as its archive."""
    if marks.is_paged(record):
        return await SnapshotCopy.open(agent, record)
    if is_directory(record):
        return await DirectoryCopy.open(agent, record)
    return await open_copy(agent, record)


async def open_hashed(agent: Agent, record: Record) -> tuple[ArtifactReader, str]:
    """Open a snapshot and read it once for its BLAKE3, which no record has."""

    async def attempt() -> tuple[ArtifactReader, str]:
        reader = await open_artifact(agent, record)
        return reader, await hash_or_close(reader, (0, reader.size))

    try:
        return await attempt()
    except ApiError as error:
        if error.code is not Code.DATA_DAMAGED:
            raise
    return await attempt()  # the damaged part has been retracted, so this fetches it again


async def open_directory(agent: Agent, record: Record, only: Subset | None = None) -> tuple[ArtifactReader, Layout]:
    """Open a directory to read some of its files, and return the layout of an archive that has at least `only`."""
    if is_directory(record):
        snapshot = await DirectoryCopy.open(agent, record, whole=False, only=only)
        return snapshot, snapshot.layout
    copy = await open_copy(agent, record)
    try:
        return copy, await read_layout(record, partial(read_span, copy))
    except BaseException:
        copy.close()
        raise


async def read_layout(record: Record, read: Callable[[Span], Awaitable[bytes]]) -> Layout:
    """Read the listing at the end of a directory's archive."""
    footer_start = max(0, record.size - FOOTER_BYTES)
    footer = await read((footer_start, record.size))
    with as_api_error(StoreError):
        listing_start, _ = find_listing(record.size, lambda size, offset: footer)
        if record.size - listing_start > 2 * LISTING_BYTES_MAX:
            raise ApiError(f"{called(record.name)} cannot be read: its listing is too large", code=Code.DATA_DAMAGED)
        tail = await read((listing_start, footer_start)) + footer

        def read_tail(size: int, offset: int) -> bytes:
            return tail[offset - listing_start : offset - listing_start + size]

        return await asyncio.to_thread(lambda: Layout(read_listing(record.size, read_tail)))


ReadPart = Callable[[Record], Awaitable[bytes]]


async def read_part(agent: Agent, record: Record) -> bytes:
    """Return the stored bytes of a part or an index of a stream. The caller must limit its size."""
    with closing(await open_copy(agent, record)) as copy:
        return await read_span(copy, (0, record.size))


async def load_listing(records: Sequence[Record], read: ReadPart) -> tuple[Listing, dict[int, Record]]:
    """Read the listing of a snapshot or a share, given the records of its parts and then its index.

    Returns the record for each part's number too. Also raises InvalidSnapshotError.
    """

    async def whole(record: Record) -> bytes:
        if record.size > PAGE_BYTES_MAX:
            raise InvalidSnapshotError("its index or a page of its listing is too large")
        return await read(record)

    known = {(record.digest, record.size): record for record in records}
    index = await asyncio.to_thread(parse_index, await whole(records[-1]))
    parts = {}
    for number, part in index.parts.items():
        if (part.digest, part.size) not in known:
            raise InvalidSnapshotError("its index names a part that its record does not")
        parts[number] = known[part.digest, part.size]
    pages = {index.parts[number]: await whole(parts[number]) for layer in index.layers for number in layer}
    return await asyncio.to_thread(Listing.load, index, pages.__getitem__), parts


async def read_span(reader: ArtifactReader, span: Span) -> bytes:
    """Return a range, which is cut off at the end of the artifact."""
    start, end = span
    content = memoryview(bytearray(end - start))
    count = await reader.read_into(content, start)
    return bytes(content[:count])


async def blocks_of(reader: ArtifactReader, span: Span) -> AsyncGenerator[memoryview]:
    """Yield a range in blocks. A block is valid only until the next one is requested."""
    start, end = span
    buffer = memoryview(bytearray(min(CHUNK_BYTES, end - start)))
    for offset in range(start, end, CHUNK_BYTES):
        block = buffer[: end - offset]
        if await reader.read_into(block, offset) < len(block):
            raise ApiError("the artifact is shorter than its listing says", code=Code.DATA_DAMAGED)
        yield block


async def stream_and_close(reader: ArtifactReader, spans: Sequence[Span]) -> AsyncGenerator[memoryview]:
    """Yield the blocks of a response, and then close the reader."""
    with closing(reader):
        for span in spans:
            async for block in blocks_of(reader, span):
                yield block


async def hash_or_close(reader: ArtifactReader, span: Span) -> str:
    """Return the BLAKE3 of a range, with which a response begins. A failure closes the reader."""
    hasher = blake3()
    try:
        async for block in blocks_of(reader, span):
            await asyncio.to_thread(hasher.update, block)
    except BaseException:
        reader.close()
        raise
    return hasher.hexdigest()
