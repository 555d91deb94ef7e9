"""Parses HTTP/1.1 responses that are delimited by length, by chunks, or by the end of the connection.

`http.client` parses headers with the email parser, which is measurably slow for small objects.
"""

from __future__ import annotations

import re
from http.client import HTTPException
from io import BufferedReader

LINE_BYTES_MAX, HEADERS_MAX = 16 << 10, 200  # object metadata is at most 8 KiB, with one header per key
_STATUS = re.compile(rb"HTTP/1\.([01]) ([1-5][0-9][0-9])[ \r\n]")
_CHUNK = re.compile(rb"([0-9A-Fa-f]{1,15})[ \t;\r\n]")
_ENDS = (b"\r\n", b"\n")


class Response:
    """Reads the head on construction. Raises OSError and HTTPException, after which the connection is unusable."""

    def __init__(self, incoming: BufferedReader, method: str) -> None:
        self._incoming = incoming
        self.status, is_new = 100, False
        while self.status < 200:
            if not (first := _STATUS.match(self._line())):
                raise HTTPException("its response is not HTTP")
            is_new, self.status, self.headers = first[1] == b"1", int(first[2]), self._fields()
        empty = method == "HEAD" or self.status in (204, 304)
        length = "0" if empty else self.headers.get("content-length", "")
        self._chunked = not empty and "chunked" in self.headers.get("transfer-encoding", "").lower()
        if length and not (length.isascii() and length.isdigit() and len(length) < 19):
            raise HTTPException("its response has no proper length")
        self._left = 0 if self._chunked else int(length or -1)  # in the body or chunk; -1 reads until close
        self._lasts = is_new and self._left >= 0 and self.headers.get("connection", "").lower() != "close"

    @property
    def leaves_connection_usable(self) -> bool:
        return self._lasts and not self._left and not self._chunked

    def read_into(self, view: memoryview) -> int:
        """Read some of the body. Return 0 at its end."""
        if self._chunked and not self._left:
            self._next_chunk()
        if not self._left:
            return 0
        count = self._incoming.readinto1(view if self._left < 0 else view[: self._left])
        if self._left > 0:
            if not count:
                raise HTTPException("the connection ended in the middle of a response")
            self._left -= count
            if self._chunked and not self._left and self._line() not in _ENDS:
                raise HTTPException("a chunk of its response is longer than declared")
        return count

    def read(self, bytes_max: int) -> bytes:
        """Read the rest of the body, stopping soon after `bytes_max`."""
        content = bytearray()
        if self._left or self._chunked:
            buffer = memoryview(bytearray(64 << 10))
            while len(content) <= bytes_max and (count := self.read_into(buffer)):
                content += buffer[:count]
        return bytes(content)

    def _next_chunk(self) -> None:
        if not (size := _CHUNK.match(self._line())):
            raise HTTPException("a chunk of its response has no size")
        self._left = int(size[1], 16)
        if not self._left:
            self._fields()
            self._chunked = False

    def _fields(self) -> dict[str, str]:
        """Read the headers. Names are lower-cased, and repeated headers are joined with commas."""
        fields: dict[str, str] = {}
        for _ in range(HEADERS_MAX):
            if (line := self._line()) in _ENDS:
                return fields
            name, _colon, value = line.decode("latin-1").partition(":")
            name, value = name.lower(), value.strip()
            fields[name] = f"{fields[name]}, {value}" if fields.get(name, value) != value else value
        raise HTTPException("its response has too many headers")

    def _line(self) -> bytes:
        line = self._incoming.readline(LINE_BYTES_MAX)
        if not line.endswith(b"\n"):
            raise HTTPException("a line of its response has no end" if line else "it closed the connection")
        return line
