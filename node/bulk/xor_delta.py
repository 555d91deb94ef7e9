"""Sends chunks as zstd-compressed XOR against a version that both sides have (see protocol/links/xor_delta.py).

    GET /v1/difference/{digest}?from=F&count=N&older={digest}&by=place|path&percent=P

The response is a chunked body with one frame per chunk: is a delta (u8), length (u32), bytes. A chunk that is built
from a delta is verified by its digest like any other.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from contextlib import suppress

from node.bulk.client import Connection
from node.bulk.http1 import ChunkedBody
from node.bulk.store import read_checked
from node.bulk.stream import Stream, StreamBrokenError
from protocol.chunks import CHUNK_BYTES, chunk_length
from protocol.links.xor_delta import sample_spans
from protocol.values import ChunkRange, Digest
from storage.blobstore.blobs import Blob
from storage.blobstore.delta_base import DeltaBase
from storage.errors import StoreError

LEVEL = 1  # the fastest level with entropy coding; lower levels are no faster on zeros and compress far worse
_HEAD = struct.Struct("<BI")
_SIZE_LINE_BYTES = 10  # of an HTTP chunk: eight hexadecimal digits and CRLF
_FRONT_BYTES = _SIZE_LINE_BYTES + _HEAD.size


class XorDeltaWriter:
    """Sends chunks as compressed XOR deltas on one connection, using 3 MiB of buffers."""

    def __init__(self, stream: Stream) -> None:
        import zstandard

        self._stream = stream
        self._pack = zstandard.ZstdCompressor(level=LEVEL).compress
        self._frame = memoryview(bytearray(_FRONT_BYTES + CHUNK_BYTES + 2))
        self._spare = memoryview(bytearray(CHUNK_BYTES))

    def send(self, blob: Blob, older: Blob, run: ChunkRange, percent: int, allow: Callable[[int], int]) -> None:
        """Send chunks of `blob` as deltas against `older`, or whole if `older` is unreadable. Raises StoreError."""
        for index in range(run.first, run.first + run.count):
            chunk = self._frame[_FRONT_BYTES : _FRONT_BYTES + chunk_length(blob.size, index)]
            read_checked(blob, chunk, index * CHUNK_BYTES)
            packed = b""
            with suppress(StoreError):
                packed = self._packed(chunk, older, index * CHUNK_BYTES, percent)
            chunk[: len(packed)] = packed
            self._send_frame(bool(packed), len(packed or chunk), allow)
        self._stream.send(b"0\r\n\r\n")

    def _packed(self, chunk: memoryview, older: Blob, offset: int, percent: int) -> bytes:
        """Return the compressed delta, or b"" if it is not worth computing or no shorter than the chunk."""
        if offset >= older.size or not self._samples_compress(chunk, older, offset, percent):
            return b""
        difference = self._spare[: len(chunk)]
        _read_older(older, difference, offset)
        _xor(difference, chunk)
        packed = self._pack(difference)
        return packed if len(packed) < len(chunk) else b""

    def _samples_compress(self, chunk: memoryview, older: Blob, offset: int, percent: int) -> bool:
        filled = 0
        for span in sample_spans(len(chunk)):
            sample = self._spare[filled : filled + span.stop - span.start]
            _read_older(older, sample, offset + span.start)
            _xor(sample, chunk[span])
            filled += len(sample)
        return 100 * len(self._pack(self._spare[:filled])) <= percent * filled

    def _send_frame(self, packed: bool, length: int, allow: Callable[[int], int]) -> None:
        end = _FRONT_BYTES + length
        self._frame[:_FRONT_BYTES] = b"%08x\r\n" % (_HEAD.size + length) + _HEAD.pack(packed, length)
        self._frame[end : end + 2] = b"\r\n"
        self._stream.send(self._frame[: end + 2], allow)


def request_xor_delta(
    connection: Connection, digest: Digest, older: DeltaBase, run: ChunkRange, percent: int, headers: dict[str, str]
) -> ChunkedBody | None:
    """Request chunks as XOR deltas. Return the body, or None if the peer lacks `older` or delta support."""
    query = f"from={run.first}&count={run.count}&older={older.digest.hex()}&by={'path' if older.by_path else 'place'}"
    head = connection.get(f"/v1/difference/{digest.hex()}?{query}&percent={percent}", headers)
    if head.status != 200:
        connection.read_error(head)
        return None
    return ChunkedBody(connection.stream)


class XorDeltaReader:
    """Rebuilds chunks from XOR deltas and an older local version. For one thread."""

    def __init__(self, older: Blob) -> None:
        self._older = older
        self._spare = memoryview(b"")

    def read_chunk(self, body: ChunkedBody, peer: str, index: int, view: memoryview) -> bool:
        """Fill `view` with the chunk in the next frame. Return whether the frame was a delta.

        An unreadable base or an invalid delta yields a wrong chunk, which is detected and fetched whole.
        """
        head = bytearray(_HEAD.size)
        body.read_into(memoryview(head))
        packed, length = _HEAD.unpack(head)
        if (packed, length) == (0, len(view)):
            body.read_into(view)
            return False
        if packed != 1 or not 0 < length < len(view):
            raise StreamBrokenError(f"{peer} announces {length} bytes for a chunk of {len(view)}: closed")
        self._spare = self._spare or memoryview(bytearray(CHUNK_BYTES))
        body.read_into(self._spare[:length])
        unpack_into(view, self._spare[:length])
        with suppress(StoreError):
            _read_older(self._older, self._spare[: len(view)], index * CHUNK_BYTES)
        _xor(view, self._spare[: len(view)])
        return True


def unpack_into(view: memoryview, packed: memoryview) -> None:
    """Decompress until the view is full or the data is invalid.

    `decompress` would allocate any size that a frame declares (see its docstring in zstandard's backend_cffi module). A
    stream reader allocates only its window, which is bounded.
    """
    import zstandard

    unpacker = zstandard.ZstdDecompressor(max_window_size=CHUNK_BYTES)
    with suppress(zstandard.ZstdError), unpacker.stream_reader(packed, read_size=len(packed)) as reader:
        reader.readinto(view)


def _read_older(older: Blob, view: memoryview, offset: int) -> None:
    """Read from the older version, padding with zeros beyond its end."""
    count = min(len(view), max(0, older.size - offset))
    if count:
        read_checked(older, view[:count], offset)
    view[count:] = bytes(len(view) - count)


def _xor(target: memoryview, other: memoryview) -> None:
    import numpy

    array = numpy.frombuffer(target, numpy.uint8)
    array ^= numpy.frombuffer(other, numpy.uint8)
