"""Encodes, validates and scans WAL frames, as the manual's page on formats specifies. This module never writes.

A segment consists only of frames. The checksum covers the segment number and the offset, so a frame is valid only at
its own position. A scan that resynchronizes after corruption thus never accepts frames inside a payload, as in an
archived WAL.
"""

import errno
import struct
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import batched

from storage.files import FileLayer, suppress_errno

MAGIC = b"SPW1"  # "spore WAL, version 1": another version of the format gets another magic
BEGIN, ENTRY, RELEASE, OLDEST = 1, 2, 3, 4  # frame kinds

PAYLOAD_BYTES_MAX = 128 * 1024  # twice the largest inline artifact with its record; bounds a scan's memory
RELEASED_IDS_MAX = PAYLOAD_BYTES_MAX // 8  # ids per release frame

_FIXED = struct.Struct("<4sI")  # magic, checksum
_CHECKED = struct.Struct("<QIB3x")  # id, payload length, kind, three zero bytes
_POSITION = struct.Struct("<QQ")  # segment sequence and offset: in the checksum, not in the file
_BEGIN = struct.Struct("<QQQ")  # oldest segment kept, predecessor's sequence, predecessor's length
HEADER_BYTES = _FIXED.size + _CHECKED.size

_WINDOW_BYTES = 1 << 20  # a scan's read size, which balances system calls and memory
_BLOCK_BYTES = 4096  # the granularity of read errors: after EIO, the neighbouring blocks are still read


@dataclass(frozen=True, slots=True)
class Frame:
    offset: int
    kind: int
    id: int
    payload: bytes

    @property
    def end(self) -> int:
        return self.offset + HEADER_BYTES + len(self.payload)


@dataclass(frozen=True, slots=True)
class BadRange:
    """A range of a segment that contains no valid frame."""

    start: int
    end: int


@dataclass(frozen=True, slots=True)
class Begin:
    """A segment's first frame: the oldest segment kept, the previous one, and that one's length. Zero means none."""

    oldest: int
    previous: int
    previous_bytes: int


def frame_bytes(payload_bytes: int) -> int:
    return HEADER_BYTES + payload_bytes


def header(sequence: int, offset: int, kind: int, entry_id: int, payload: bytes) -> bytes:
    """Return the 24-byte header for a payload at `offset` of segment `sequence`."""
    checked = _CHECKED.pack(entry_id, len(payload), kind)
    return _FIXED.pack(MAGIC, _checksum(sequence, offset, checked, payload)) + checked


def begin_payload(begin: Begin) -> bytes:
    return _BEGIN.pack(begin.oldest, begin.previous, begin.previous_bytes)


def begin_of(frame: Frame) -> Begin | None:
    """Read a begin frame; None when the frame is of another kind or shape."""
    if frame.kind != BEGIN or len(frame.payload) < _BEGIN.size:
        return None
    return Begin(*_BEGIN.unpack_from(frame.payload))  # later versions may append fields


def release_payloads(ids: list[int]) -> list[bytes]:
    groups = batched(ids, RELEASED_IDS_MAX, strict=False)
    return [struct.pack(f"<{len(group)}Q", *group) for group in groups]


def released_ids(frame: Frame) -> tuple[int, ...]:
    count = len(frame.payload) // 8
    return struct.unpack_from(f"<{count}Q", frame.payload)


def decode(sequence: int, offset: int, raw: bytes) -> Frame | None:
    """Decode a frame that was read at `offset` of segment `sequence`; None if it is invalid."""
    length = payload_length(raw)
    if length is None or len(raw) < HEADER_BYTES + length:
        return None
    _, checksum = _FIXED.unpack_from(raw)
    checked = raw[_FIXED.size : HEADER_BYTES]
    payload = raw[HEADER_BYTES : HEADER_BYTES + length]
    if _checksum(sequence, offset, checked, payload) != checksum:
        return None
    entry_id, _, kind = _CHECKED.unpack(checked)
    return Frame(offset, kind, entry_id, payload)


def payload_length(raw: bytes) -> int | None:
    """Return a header's unverified payload length; None if the header is invalid."""
    if len(raw) < HEADER_BYTES or not raw.startswith(MAGIC):
        return None
    length: int = _CHECKED.unpack_from(raw, _FIXED.size)[1]
    return length if length <= PAYLOAD_BYTES_MAX else None


def _checksum(sequence: int, offset: int, checked: bytes, payload: bytes) -> int:
    return zlib.crc32(payload, zlib.crc32(checked, zlib.crc32(_POSITION.pack(sequence, offset))))


class Window:
    """Buffered forward reading of a file. Unreadable blocks appear as zeros."""

    def __init__(self, files: FileLayer, fd: int, size_bytes: int = _WINDOW_BYTES) -> None:
        self._files = files
        self._fd = fd
        self._size_bytes = size_bytes
        self._start = 0
        self._block = b""

    def at(self, offset: int, size_bytes: int) -> bytes:
        """Up to `size_bytes` bytes from `offset`; fewer at the end of the file."""
        inside = offset - self._start
        if inside < 0 or inside + size_bytes > len(self._block):
            self._block = self._read(offset, max(size_bytes, self._size_bytes))
            self._start, inside = offset, 0
        return self._block[inside : inside + size_bytes]

    def find(self, needle: bytes, start: int, limit: int) -> int:
        """Return the first offset of the needle in [start, limit), or -1."""
        while start < limit:
            block = self.at(start, min(_WINDOW_BYTES, limit - start))
            found = block.find(needle)
            if found >= 0:
                return start + found
            if len(block) < len(needle):
                return -1
            start += len(block) - len(needle) + 1  # the needle may span two blocks
        return -1

    def _read(self, offset: int, size_bytes: int) -> bytes:
        with suppress_errno(errno.EIO):
            return self._files.pread(self._fd, size_bytes, offset)
        return b"".join(self._read_block(at, offset + size_bytes) for at in _blocks(offset, size_bytes))

    def _read_block(self, offset: int, end: int) -> bytes:
        size_bytes = min(_BLOCK_BYTES - offset % _BLOCK_BYTES, end - offset)
        with suppress_errno(errno.EIO):
            return self._files.pread(self._fd, size_bytes, offset)
        left_bytes = max(0, self._files.fstat(self._fd).st_size - offset)
        return bytes(min(size_bytes, left_bytes))


def _blocks(offset: int, size_bytes: int) -> Iterator[int]:
    """Yield the start offsets of a range's pieces when it is split at block boundaries."""
    end = offset + size_bytes
    while offset < end:
        yield offset
        offset += _BLOCK_BYTES - offset % _BLOCK_BYTES


def frame_at(window: Window, sequence: int, offset: int, limit: int) -> Frame | None:
    """Return the valid frame that starts at `offset` and ends within `limit`, or None."""
    length = payload_length(window.at(offset, HEADER_BYTES))
    if length is None or offset + HEADER_BYTES + length > limit:
        return None
    return decode(sequence, offset, window.at(offset, HEADER_BYTES + length))


def scan(window: Window, sequence: int, limit: int) -> Iterator[Frame | BadRange]:
    """Yield the frames and bad ranges that cover [0, limit) of a segment, in order."""
    offset = 0
    while offset < limit:
        frame = frame_at(window, sequence, offset, limit)
        if frame is not None:
            yield frame
            offset = frame.end
            continue
        next_offset = _next_frame_offset(window, sequence, offset + 1, limit)
        yield BadRange(offset, next_offset)
        offset = next_offset


def _next_frame_offset(window: Window, sequence: int, offset: int, limit: int) -> int:
    """Return the offset of the next valid frame, or `limit`."""
    while (offset := window.find(MAGIC, offset, limit)) >= 0:
        if frame_at(window, sequence, offset, limit) is not None:
            return offset
        offset += 1
    return limit
