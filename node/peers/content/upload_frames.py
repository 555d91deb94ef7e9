"""Reads and writes the body of an upload: a flat sequence of frames that carries many artifacts in one stream.

All numbers are little endian. Each frame starts with one byte for its kind.

| kind | frame | fields | followed by |
|---|---|---|---|
| 0 | end | | nothing |
| 1 | small | digest 32, size u32 | the bytes of an artifact of at most one chunk |
| 2 | large | digest 32, size u64 | its list pages and chunks, then `close` (or `gone`) |
| 3 | list | count u32 | that many chunk digests of the open large artifact, in order |
| 4 | chunk | index u64, length u32 | the bytes of one chunk of the open large artifact |
| 5 | close | | nothing; all requested chunks of the open large artifact were sent |
| 6 | gone | digest 32, length u16 | a message that says why this artifact is not sent |

The receiver knows the expected artifacts from the offer. It trusts nothing in a frame, including sizes.
"""

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from node.peers.content.compression import SIZE_LINE_BYTES, Compressor, send_http_chunk
from node.peers.content.http1 import ChunkedBody
from node.peers.content.stream import Stream, StreamBrokenError, sentence_of
from protocol.chunks import CHUNK_BYTES, LIST_PAGE_CHUNKS
from protocol.values import DIGEST_BYTES, Digest

_END, _SMALL, _LARGE, _LIST, _CHUNK, _CLOSE, _GONE = range(7)
_FIELDS = {_END: "", _SMALL: "32sI", _LARGE: "32sQ", _LIST: "I", _CHUNK: "QI", _CLOSE: "", _GONE: "32sH"}
_HEADS = {kind: struct.Struct(f"<{fields}") for kind, fields in _FIELDS.items()}
MESSAGE_BYTES_MAX = 500  # the same limit as for messages in the control protocol
_GATHER_BYTES = 256 << 10  # small artifacts are buffered up to this size and sent together


@dataclass(frozen=True, slots=True)
class End:
    """The end of the upload."""


@dataclass(frozen=True, slots=True)
class Small:
    """A whole artifact, whose `size` bytes follow."""

    digest: Digest
    size: int


@dataclass(frozen=True, slots=True)
class Large:
    """The frame that starts an artifact of several chunks."""

    digest: Digest
    size: int


@dataclass(frozen=True, slots=True)
class ListPage:
    """A frame with some of the chunk hashes of the artifact being sent."""

    packed_leaves: bytearray


@dataclass(frozen=True, slots=True)
class Chunk:
    """The frame header of one chunk of the artifact being sent. `length` bytes follow."""

    index: int
    length: int


@dataclass(frozen=True, slots=True)
class Close:
    """The frame that ends an artifact of several chunks."""


@dataclass(frozen=True, slots=True)
class Gone:
    """The frame that says the sender cannot send this artifact, and why. It ends a partly sent artifact."""

    digest: Digest
    why: str


Frame = End | Small | Large | ListPage | Chunk | Close | Gone
_PLAIN_FRAMES: dict[int, Callable[..., Frame]] = {_END: End, _SMALL: Small, _LARGE: Large, _CHUNK: Chunk, _CLOSE: Close}


class FrameReader:
    """Reads frames. After `Small` and `Chunk`, the caller must read the whole payload with `read_into`."""

    def __init__(self, body: ChunkedBody, peer: str) -> None:
        self._body = body
        self._peer = peer
        self._head = memoryview(bytearray(64))
        self.read_into: Callable[[memoryview], None] = body.read_into

    def next(self) -> Frame:
        kind = self._read(1)[0]
        if kind not in _HEADS:
            raise StreamBrokenError(f"{self._peer} sent a frame of the unknown kind {kind}: closed")
        fields = _HEADS[kind].unpack(self._read(_HEADS[kind].size))
        if kind == _LIST:
            return self._list_page(*fields)
        if kind == _GONE:
            return self._gone(*fields)
        if kind == _END:
            self._body.finish()
        return _PLAIN_FRAMES[kind](*fields)

    def _list_page(self, count: int) -> ListPage:
        if not 0 < count <= LIST_PAGE_CHUNKS:
            raise StreamBrokenError(f"{self._peer} sent an invalid number of chunk hashes ({count}): closed")
        return ListPage(self._body.read(count * DIGEST_BYTES))

    def _gone(self, digest: Digest, length: int) -> Gone:
        if length > MESSAGE_BYTES_MAX:
            raise StreamBrokenError(f"{self._peer} sent a reason of {length} bytes: closed")
        why = self._body.read(length)
        return Gone(digest, sentence_of(why.decode(errors="replace") or "it is gone"))

    def _read(self, count: int) -> memoryview:
        view = self._head[:count]
        self._body.read_into(view)
        return view


class FrameWriter:
    """Writes frames as a chunked body. One buffer holds the HTTP chunk's size line, the frames and the final CRLF."""

    _SPACE_BYTES = CHUNK_BYTES + _GATHER_BYTES + 1024
    _FIRST_BYTES = 80 << 10  # initial size: many uploads are one small file, and new memory is zeroed

    def __init__(
        self, stream: Stream, pace: Callable[[int], int] | None = None, compressor: Compressor | None = None
    ) -> None:
        self._stream = stream
        self._compressor = compressor
        self._pace = pace
        self._buffer = memoryview(bytearray(self._FIRST_BYTES))
        self._end = SIZE_LINE_BYTES
        self._frame_end = 0  # of the frame that `keep` would add

    def small(self, digest: Digest, size: int) -> memoryview:
        """Start a small artifact and return the view for its bytes. Call `keep` after filling it."""
        return self._begin(_SMALL, (digest, size), size)

    def large(self, digest: Digest, size: int, leaves: Sequence[Digest]) -> None:
        self._put(_LARGE, digest, size)
        for at in range(0, len(leaves), LIST_PAGE_CHUNKS):
            page = leaves[at : at + LIST_PAGE_CHUNKS]
            self._put(_LIST, len(page), payload=b"".join(page))
            self._flush_from(_GATHER_BYTES)

    def chunk(self, index: int, length: int) -> memoryview:
        """Start a chunk frame and return the view for its bytes. Call `keep` after filling it."""
        return self._begin(_CHUNK, (index, length), length)

    def keep(self) -> None:
        """Add the frame of the last `small` or `chunk`, which the next frame would otherwise overwrite.

        The buffer is sent if it is full.
        """
        self._end = self._frame_end
        self._flush_from(_GATHER_BYTES)

    def close(self) -> None:
        self._put(_CLOSE)

    def gone(self, digest: Digest, why: str) -> None:
        sentence = why.encode()[:MESSAGE_BYTES_MAX]
        self._put(_GONE, digest, len(sentence), payload=sentence)
        self._flush_from(_GATHER_BYTES)

    def end(self) -> None:
        self._put(_END)
        self._flush_from(0)
        self._stream.send(b"0\r\n\r\n")

    def free(self) -> None:
        """Release the buffer and the caller's callback now, instead of at the next cyclic garbage collection."""
        self._buffer = memoryview(b"")
        self._pace = None

    def _put(self, kind: int, *fields: object, payload: bytes = b"") -> None:
        self._begin(kind, fields, len(payload))[:] = payload
        self._end = self._frame_end

    def _begin(self, kind: int, fields: Sequence[object], payload_bytes: int) -> memoryview:
        """Write a frame's header after the last frame, and return the view for its payload."""
        payload_at = self._end + 1 + _HEADS[kind].size
        self._frame_end = payload_at + payload_bytes
        needed_bytes = self._frame_end + 2
        if needed_bytes > len(self._buffer):
            gathered = self._buffer[: self._end]
            size_bytes = min(2 * needed_bytes, SIZE_LINE_BYTES + self._SPACE_BYTES + 2)
            self._buffer = memoryview(bytearray(size_bytes))
            self._buffer[: self._end] = gathered
        self._buffer[self._end] = kind
        _HEADS[kind].pack_into(self._buffer, self._end + 1, *fields)
        return self._buffer[payload_at : self._frame_end]

    def _flush_from(self, fill_bytes: int) -> None:
        """Send the buffer if it holds more than `fill_bytes`. Space for one more chunk always remains."""
        if self._end - SIZE_LINE_BYTES > fill_bytes:
            send_http_chunk(self._stream, self._buffer[: self._end + 2], self._pace, self._compressor)
            self._end = SIZE_LINE_BYTES
