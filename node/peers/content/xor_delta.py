"""Sends chunks as zstd-compressed XOR against a version that both sides have (see protocol/links/xor_delta.py).

    GET /v1/difference/{digest}?from=F&count=N&older={digest}&by=place|path&percent=P

The response is a chunked body with one frame per chunk: type (u8), length (u32), bytes. The bytes are the chunk, a
zstd frame of the delta, or the delta's `byte_planes` if the request accepts compression. A chunk that is built from a
delta is verified by its digest like any other.
"""

import enum
import struct
from collections.abc import Callable
from contextlib import suppress

from node.peers.content.byte_planes import BadBlockError, pack, sample_of, shares_of, unpack, unzstd, zstd
from node.peers.content.client import Connection
from node.peers.content.compression import SIZE_LINE_BYTES, Compressor, send_http_chunk
from node.peers.content.http1 import ChunkedBody
from node.peers.content.store import read_available, read_checked
from node.peers.content.stream import Stream, StreamBrokenError
from protocol.chunks import CHUNK_BYTES, chunk_length
from protocol.links.compression import sample_spans
from protocol.links.xor_delta import planes_for
from protocol.values import ChunkRange, Digest
from storage.blobstore.blobs import Blob
from storage.blobstore.delta_base import DeltaBase
from storage.errors import StoreError

_WHOLE, _ZSTD, _PLANES = range(3)
SPARSE_SHARE = 0.1  # a delta that compresses this well is not compared with other encodings
NOT_YET = {"Retry-After": 0}  # marks a 404 after which the peer may still send deltas of the artifact
_HEAD = struct.Struct("<BI")
_FRONT_BYTES = SIZE_LINE_BYTES + _HEAD.size


class XorDeltaWriter:
    """Sends chunks as compressed XOR deltas for one request, using 3 MiB of buffers."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self._frame = memoryview(bytearray(_FRONT_BYTES + CHUNK_BYTES + 2))
        self._spare = memoryview(bytearray(CHUNK_BYTES))

    def send(
        self,
        blob: Blob,
        older: Blob,
        run: ChunkRange,
        percent: int,
        allow: Callable[[int], int],
        compressor: Compressor | None = None,
    ) -> None:
        """Send chunks of `blob` as deltas against `older`, or whole if `older` is unreadable. Raises StoreError.

        Without a `compressor`, the peer can read only plain zstd deltas and raw chunks.
        """
        for index in range(run.first, run.first + run.count):
            chunk = self._frame[_FRONT_BYTES : _FRONT_BYTES + chunk_length(blob.size, index)]
            read_checked(blob, chunk, index * CHUNK_BYTES)
            kind, packed = _WHOLE, b""
            with suppress(StoreError):
                kind, packed = self._packed(chunk, older, index * CHUNK_BYTES, percent, compressor is not None)
            chunk[: len(packed)] = packed
            length = len(packed or chunk)
            _HEAD.pack_into(self._frame, SIZE_LINE_BYTES, kind, length)
            framed = self._frame[: _FRONT_BYTES + length + 2]
            send_http_chunk(self._stream, framed, allow, None if packed else compressor)
        self._stream.send(b"0\r\n\r\n")

    def _packed(self, chunk: memoryview, older: Blob, offset: int, percent: int, unpacks: bool) -> tuple[int, bytes]:
        """Return the frame type and the compressed delta, or b"" if it is not worth computing or saves nothing."""
        planes = self._planes(chunk, older, offset, percent, unpacks) if offset < older.size else 0
        if not planes:
            return _WHOLE, b""
        difference = self._spare[: len(chunk)]
        _read_older(older, difference, offset)
        _xor(difference, chunk)
        kind, packed = (_ZSTD, zstd(difference)) if planes == 1 else (_PLANES, pack(difference, planes))
        return (kind, packed) if len(packed) < len(chunk) else (_WHOLE, b"")

    def _planes(self, chunk: memoryview, older: Blob, offset: int, percent: int, unpacks: bool) -> int:
        """Return the number of byte planes for a chunk's delta, from a sample, or 0 to send the chunk itself."""
        filled = 0
        for span in sample_spans(len(chunk)):
            sample = self._spare[filled : filled + span.stop - span.start]
            _read_older(older, sample, offset + span.start)
            _xor(sample, chunk[span])
            filled += len(sample)
        shares = {1: len(zstd(self._spare[:filled])) / filled}
        compares = unpacks and shares[1] > SPARSE_SHARE
        shares = shares_of(self._spare[:filled]) if compares else shares
        planes = planes_for(shares)
        if 100 * shares[planes] > percent:
            return 0
        # Text that has shifted compresses better by itself than as a delta.
        return 0 if compares and min(shares_of(sample_of(chunk)).values()) < shares[planes] else planes


class Refusal(enum.Enum):
    TEMPORARY = enum.auto()  # the peer has not received the chunks or the directory's listing yet
    PERMANENT = enum.auto()  # it lacks the older version


def request_xor_delta(
    connection: Connection, digest: Digest, older: DeltaBase, run: ChunkRange, percent: int, headers: dict[str, str]
) -> ChunkedBody | Refusal:
    """Request chunks as XOR deltas. Return the body, or why the peer sends none."""
    query = f"from={run.first}&count={run.count}&older={older.digest.hex()}&by={'path' if older.by_path else 'place'}"
    head = connection.get(f"/v1/difference/{digest.hex()}?{query}&percent={percent}", headers)
    if head.status != 200:
        connection.read_error(head)
        return Refusal.TEMPORARY if "retry-after" in head.headers else Refusal.PERMANENT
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
        kind, length = _HEAD.unpack(body.read(_HEAD.size))
        chunk_bytes = len(view)
        if (kind, length) == (_WHOLE, chunk_bytes):
            body.read_into(view)
            return False
        if kind not in (_ZSTD, _PLANES) or not 0 < length < chunk_bytes:
            raise StreamBrokenError(f"{peer} announces {length} bytes for a chunk of {chunk_bytes}: closed")
        self._spare = self._spare or memoryview(bytearray(CHUNK_BYTES))
        body.read_into(self._spare[:length])
        if kind == _ZSTD:
            difference = unzstd(self._spare[:length], len(view))
            view[: len(difference)] = difference
        else:
            with suppress(BadBlockError, ValueError):  # the latter if its length is wrong
                view[:] = unpack(self._spare[:length])
        base = self._spare[:chunk_bytes]
        with suppress(StoreError):
            _read_older(self._older, base, index * CHUNK_BYTES)
        _xor(view, base)
        return True


def _read_older(older: Blob, view: memoryview, offset: int) -> None:
    """Read from the older version, padding with zeros beyond its end."""
    count = len(read_available(older, view, offset))
    view[count:] = bytes(len(view) - count)


def _xor(target: memoryview, other: memoryview) -> None:
    import numpy

    array = numpy.frombuffer(target, numpy.uint8)
    array ^= numpy.frombuffer(other, numpy.uint8)
