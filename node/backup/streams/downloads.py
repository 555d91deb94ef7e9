"""Downloads a part of a stream from a bucket: into staging, into a buffer, or chunk by chunk. This blocks."""

import itertools
import os
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial

from node.backup.contents import OpenFile, hash_chunks
from node.backup.streams.archive import StreamReader
from node.backup.streams.targets import BucketTarget
from node.copying.mirror.endpoint.disk import sequential_writer
from node.objectstore.values import Info
from protocol.chunks import CHUNK_BYTES
from protocol.links.concurrency import REQUESTS_MAX
from protocol.links.ranges import Span
from protocol.values import OfferItem, Record
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.partials import ChunkedPartial
from storage.errors import NoSpaceError, WrongBytesError

RANGE_BYTES_MIN, RANGE_BYTES_MAX = 8 << 20, 64 << 20  # each request costs a round trip, and delays other files
_transfers = itertools.count(-1, -1)  # for space reservations; the core's transfer numbers are positive

Deliver = Callable[[int, memoryview], None]  # takes a chunk and its offset; the chunk is valid until it returns


def stage(blobstore: BlobStore, reader: StreamReader, target: BucketTarget, record: Record) -> None:
    """Download and verify a record's content. Raises BucketError, StoreError and OSError."""
    if record.size <= CHUNK_BYTES:
        content = bytearray()
        reader.read(record, content.extend)
        for _, why in blobstore.arrive_small([(record, bytes(content))]):
            raise WrongBytesError(why)
        return
    transfer = next(_transfers)
    try:
        if refusal := blobstore.reserve(transfer, [OfferItem(record)]).refused[0]:
            raise NoSpaceError(refusal)
        with closing(blobstore.partial(record)) as staged:
            if isinstance(staged, ChunkedPartial) and not staged.complete:
                _fill(blobstore, staged, target, reader.object_of(record))
    finally:
        blobstore.unreserve(transfer)


def range_bytes(size: int) -> int:
    """Return how much one request downloads. Even the largest pool should have two rounds."""
    share_bytes = size // (2 * REQUESTS_MAX)
    return min(RANGE_BYTES_MAX, max(RANGE_BYTES_MIN, share_bytes - share_bytes % RANGE_BYTES_MIN))


def read_chunks(target: BucketTarget, info: Info, offsets: Sequence[int], deliver: Deliver) -> None:
    """Download the chunks at ascending offsets, and deliver each from its request's thread. Raises BucketError."""
    step = range_bytes(info.size)
    spans: list[Span] = []
    for offset in offsets:
        continues = spans and spans[-1][1] == offset and offset % step
        start = spans.pop()[0] if continues else offset
        spans.append((start, min(info.size, offset + CHUNK_BYTES)))
    target.bucket.control.pool.downloads.run(partial(_read_span, target, info, deliver), spans)


def _read_span(target: BucketTarget, info: Info, deliver: Deliver, span: Span) -> None:
    offset, end = span
    chunk = memoryview(bytearray(CHUNK_BYTES))
    filled = 0

    def write(piece: memoryview) -> None:
        nonlocal offset, filled
        while piece:
            count = min(len(piece), CHUNK_BYTES - filled)
            chunk[filled : filled + count] = piece[:count]
            piece = piece[count:]
            filled += count
            if filled == min(CHUNK_BYTES, end - offset):
                deliver(offset, chunk[:filled])
                offset += filled
                filled = 0

    target.read(info, write, offset, end)


def read_into(target: BucketTarget, info: Info, offset: int, view: memoryview) -> None:
    """Fill a buffer with a range of an object. Raises BucketError."""
    rest = view

    def write(piece: memoryview) -> None:
        nonlocal rest
        rest[: len(piece)] = piece
        rest = rest[len(piece) :]

    read = partial(target.read, info, write, offset, offset + len(view))
    target.bucket.control.pool.downloads.call(read, len(view))


def _fill(blobstore: BlobStore, staged: ChunkedPartial, target: BucketTarget, info: Info) -> None:
    """Download into a temp file, because the chunk hashes are known only afterwards, and move that into staging."""
    temp_file = blobstore.temp_file(info.size)
    step = range_bytes(info.size)
    try:
        with temp_file.open("x+b", buffering=0) as file:
            fd = file.fileno()

            def fetch(first: int) -> None:
                target.read(info, sequential_writer(fd, first), first, first + step)

            target.bucket.control.pool.downloads.run(fetch, range(0, info.size, step))
            staged.set_leaves(hash_chunks(OpenFile(fd, info.size)))
            offsets = range(0, info.size, CHUNK_BYTES)
            if not staged.take_file(temp_file, fd, 0, range(len(offsets))):
                for index, offset in enumerate(offsets):
                    staged.write_chunk(index, os.pread(fd, CHUNK_BYTES, offset))
    finally:
        temp_file.unlink(missing_ok=True)
