"""The subset of HTTP/1.1 that the bulk client and server need: heads, a single byte range and chunked bodies.

All input from a peer is bounded. Exceeding a bound raises `BadHeadError` (400, then close) or breaks the stream.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from http import HTTPStatus

from node.peers.content.byte_planes import BLOCK_BYTES_MAX, BadBlockError, unpack
from node.peers.content.stream import Stream, StreamBrokenError
from protocol.errors import Code, SporeError

BULK_ALPN = "spore-bulk"
MIRROR_PATH = "/v1/mirror"
HASH_ONLY_HEADER = "spore-hash-only"  # in a GET of at most a chunk, and in its response: the body is the range's hash
LENGTH_HEADER = "spore-length"  # replaces Content-Length in a response whose HTTP chunks may be compressed
MORE_HEADER = "spore-more"  # in a request: another follows at once, so even a busy server keeps the connection
LINE_BYTES_MAX = 4096  # spore's longest line is a blob path of 90 bytes; other tools add a few headers
HEADERS_MAX = 32
MESSAGE_BYTES_MAX = 16 << 10  # the JSON body of an error
_BODY_CHUNK_BYTES_MAX = 8 << 20  # spore writes at most 1 MiB plus a frame header at once

_STATUS_LINE = re.compile(r"HTTP/1\.1 ([1-5][0-9]{2})(?: .*)?")
_RANGE = re.compile(r"bytes=(?:(?P<first>\d{1,18})-(?P<last>\d{0,18})|-(?P<suffix>\d{1,18}))")
_OPEN_END = 10**18  # the last byte of a range that states none
_CHUNK_SIZE = re.compile(rb"([0-9A-Fa-f]{1,8})(;z)?")


class BadHeadError(SporeError):
    """A request or response is malformed."""

    code = Code.PROTOCOL_ERROR


class UnsatisfiableRangeError(SporeError):
    """The requested range is outside the artifact."""

    code = Code.PROTOCOL_ERROR


class MalformedRangeError(UnsatisfiableRangeError):
    """A Range header is invalid or has several ranges. RFC 9110 lets a server ignore or reject it."""


@dataclass(frozen=True, slots=True)
class Head:
    """The first line and the headers (with lower-case names) of a request or response."""

    line: str
    headers: dict[str, str]

    @property
    def length(self) -> int:
        """The length of the body before any compression, or 0 if it is not stated."""
        text = self.headers.get(LENGTH_HEADER, self.headers.get("content-length", "0"))
        if not re.fullmatch(r"\d{1,18}", text):
            raise BadHeadError(f"Content-Length {text[:40]!r} is not a number")
        return int(text)

    @property
    def closes(self) -> bool:
        return self.headers.get("connection", "").lower() == "close"

    @property
    def has_body(self) -> bool:
        return self.length > 0 or "transfer-encoding" in self.headers

    @property
    def status(self) -> int:
        match = _STATUS_LINE.fullmatch(self.line)
        if not match:
            raise BadHeadError(f"the response begins with {self.line[:40]!r}, which is not HTTP/1.1")
        return int(match[1])


def read_head(stream: Stream) -> Head:
    line = stream.readline(LINE_BYTES_MAX).decode("latin-1")
    headers: dict[str, str] = {}
    while True:
        raw = stream.readline(LINE_BYTES_MAX).decode("latin-1")
        if not raw:
            return Head(line, headers)
        name, colon, value = raw.partition(":")
        name = name.lower()
        if not colon or not name or name in headers or len(headers) >= HEADERS_MAX:
            raise BadHeadError(f"the header line {raw[:60]!r} is malformed, repeated or one of too many")
        headers[name] = value.strip()


def response_head(status: int, headers: dict[str, str | int]) -> bytes:
    return _head(f"HTTP/1.1 {status} {HTTPStatus(status).phrase}", headers)


def request_head(method: str, path: str, headers: dict[str, str]) -> bytes:
    return _head(f"{method} {path} HTTP/1.1", headers)


def _head(line: str, headers: Mapping[str, object]) -> bytes:
    return "\r\n".join((line, *(f"{name}: {value}" for name, value in headers.items()), "", "")).encode("latin-1")


def byte_range(header: str | None, size: int) -> tuple[int, int] | None:
    """Parse a Range header into (first byte, byte after the last). Return None if there is no header.

    Raises UnsatisfiableRangeError or its subclass MalformedRangeError.
    """
    if header is None:
        return None
    match = _RANGE.fullmatch(header)
    if not match:
        raise MalformedRangeError
    if match["suffix"]:
        first = max(0, size - int(match["suffix"]))
        end = size
    else:
        first = int(match["first"])
        last = int(match["last"] or _OPEN_END)
        if last < first:
            raise MalformedRangeError
        end = min(size, last + 1)
    if first >= end:
        raise UnsatisfiableRangeError
    return first, end


class ChunkedBody:
    """Reads a body in chunked transfer coding, and unpacks compressed chunks. The chunk boundaries have no meaning.

    If `length` is given, the read that completes it also calls `finish`.
    """

    def __init__(self, stream: Stream, length: int | None = None) -> None:
        self._stream = stream
        self._due_bytes = length
        self._left_bytes = 0  # of a raw chunk
        self._unpacked = memoryview(b"")  # the rest of a compressed chunk
        self.saved_bytes = 0  # by compression

    def read_into(self, view: memoryview) -> None:
        at = 0
        while at < len(view):
            if self._unpacked:
                taken = min(len(view) - at, len(self._unpacked))
                view[at : at + taken], self._unpacked = self._unpacked[:taken], self._unpacked[taken:]
                at += taken
            elif self._left_bytes:
                taken = min(len(view) - at, self._left_bytes)
                self._stream.read_into(view[at : at + taken])
                at += taken
                self._left_bytes -= taken
                if not self._left_bytes:
                    self._end_line()
            elif not self._next_chunk():
                raise StreamBrokenError(f"{self._stream.peer} ended its body in the middle of a frame: closed")
        if self._due_bytes:
            self._due_bytes -= len(view)
            if not self._due_bytes:
                self.finish()

    def read(self, count: int) -> bytearray:
        content = bytearray(count)
        self.read_into(memoryview(content))
        return content

    def finish(self) -> None:
        """Read the terminating chunk, which must come next."""
        self._expect(not (self._left_bytes or self._unpacked or self._next_chunk()))
        self._end_line()

    def _end_line(self) -> None:
        self._expect(self._stream.readline(2) == b"")

    def _next_chunk(self) -> bool:
        """Start reading the next chunk. Return False if it is the terminating one."""
        line = _CHUNK_SIZE.fullmatch(self._stream.readline(16))
        self._expect(line is not None)
        assert line is not None
        size = int(line[1], 16)
        self._expect(size <= (BLOCK_BYTES_MAX if line[2] else _BODY_CHUNK_BYTES_MAX))
        if line[2]:
            self._unpack(size)
        else:
            self._left_bytes = size
        return size > 0

    def _unpack(self, size: int) -> None:
        packed = memoryview(bytearray(size))
        self._stream.read_into(packed)
        self._end_line()
        try:
            self._unpacked = memoryview(unpack(packed))
        except BadBlockError as error:
            raise StreamBrokenError(
                f"{self._stream.peer} sent a malformed compressed block ({error}): closed"
            ) from None
        saved_bytes = max(0, len(self._unpacked) - size)
        self.saved_bytes += saved_bytes
        self._stream.credit(saved_bytes)

    def _expect(self, understood: bool) -> None:
        if not understood:
            raise StreamBrokenError(f"{self._stream.peer} sent a malformed chunked body: closed")


Body = Stream | ChunkedBody


def body_of(stream: Stream, head: Head) -> Body:
    """Return the reader for a response body of `head.length` bytes. Raises BadHeadError."""
    return ChunkedBody(stream, head.length) if LENGTH_HEADER in head.headers else stream
