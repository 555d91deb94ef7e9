"""Writes and parses segments. docs/internals/formats.md describes the format for other implementations.

    pages | their numbers | their hashes | description (JSON) | length of the description | magic

The table comes last, so that a writer can stream pages without knowing how many will follow.
"""

import json
import struct
from array import array
from dataclasses import asdict, dataclass
from typing import Protocol

from blake3 import blake3

from protocol.errors import Code
from storage.errors import StoreError

MAGIC = b"SPORESG1"
HASH_BYTES = 16
NUMBER_BYTES = 4
DESCRIPTION_BYTES_MAX = 4096  # ours have 150
PAGE_SIZES = frozenset(1 << bits for bits in range(9, 17))  # those of SQLite: 512 to 65,536 bytes
CHECKSUM_MASK = (1 << 64) - 1
SQLITE = "sqlite"
LOG = "log"
_END = struct.Struct("<I8s")


class SegmentError(StoreError):
    """A segment is malformed, or the segments of a snapshot do not add up to its file."""

    code = Code.DATA_DAMAGED


class Readable(Protocol):
    @property
    def size(self) -> int: ...

    def read_into(self, view: memoryview, offset: int) -> int: ...


@dataclass(frozen=True, slots=True)
class Description:
    """Describes a segment. A page is taken from the segment with the highest `sequence` that has it.

    The last segment of a snapshot also describes the file: its `size` in bytes, and the `checksum` of its pages.
    """

    content: str  # SQLITE or LOG
    page_bytes: int
    sequence: int
    count: int  # of the pages in this segment
    size: int = 0
    checksum: int = 0

    @property
    def file_pages(self) -> int:
        """The number of pages in the file, including a log's partial last page."""
        return -(-self.size // self.page_bytes)


def page_hash(content: bytes | memoryview) -> bytes:
    """Return the hash by which a writer detects a changed page, and a reader a damaged one."""
    return blake3(content).digest(HASH_BYTES)


def checksum_term(page: int, hashed: bytes) -> int:
    """Return a page's share of the file's checksum, which is the sum of all shares modulo 2**64. Pages count from 0."""
    return int.from_bytes(hashed[:8], "little") * (2 * page + 1)


def trailer(description: Description, pages: list[int], hashes: bytes | bytearray) -> bytes:
    """Return the bytes that follow a segment's pages: their numbers and hashes, the description, and the magic."""
    text = json.dumps(asdict(description), separators=(",", ":")).encode()
    numbers = struct.pack(f"<{len(pages)}I", *pages)
    return b"".join((numbers, hashes, text, _END.pack(len(text), MAGIC)))


class Segment:
    """A parsed segment. A page's position in it is called its slot. Raises SegmentError."""

    def __init__(self, blob: Readable) -> None:
        """Parse the description at the end of a blob. Raise SegmentError unless it accounts for the blob's size."""
        self._blob = blob
        length, magic = _END.unpack(self._read(_END.size, blob.size - _END.size))
        if magic != MAGIC or length > DESCRIPTION_BYTES_MAX:
            raise SegmentError("a segment is damaged, or is from a later release of spore")
        description_at = blob.size - _END.size - length
        self.description = _parse_description(self._read(length, description_at))
        count = self.description.count
        self._numbers_at = count * self.description.page_bytes
        self._hashes_at = self._numbers_at + count * NUMBER_BYTES
        if self._hashes_at + count * HASH_BYTES != description_at:
            raise SegmentError("a segment is damaged: its size does not match its number of pages")

    def pages(self) -> array[int]:
        """Return the page number of each slot."""
        count = self.description.count
        raw = self._read(count * NUMBER_BYTES, self._numbers_at)
        return array("I", struct.unpack(f"<{count}I", raw))

    def hashes(self, slot: int, count: int) -> bytes:
        """Return the stored hashes of consecutive slots, joined."""
        return bytes(self._read(count * HASH_BYTES, self._hashes_at + slot * HASH_BYTES))

    def verified(self, slot: int, count: int) -> bytearray:
        """Return the content of consecutive slots, checked against their hashes."""
        size = self.description.page_bytes
        content = self._read(count * size, slot * size)
        view = memoryview(content)
        actual_hashes = b"".join(page_hash(view[at : at + size]) for at in range(0, len(view), size))
        if actual_hashes != self.hashes(slot, count):
            raise SegmentError("a segment is damaged: a page does not match its hash")
        return content

    def _read(self, size: int, offset: int) -> bytearray:
        """Read exactly `size` bytes. A range outside the blob means that the segment is truncated."""
        content = bytearray(size)
        if offset < 0 or self._blob.read_into(memoryview(content), offset) != size:
            raise SegmentError("a segment is damaged: it is too short")
        return content


def _parse_description(text: bytearray) -> Description:
    """Parse and validate a description, which another node wrote. Unknown fields, of a later release, are ignored."""
    try:
        fields = json.loads(text)
        description = Description(*(fields[name] for name in Description.__slots__))
    except (ValueError, KeyError, TypeError, RecursionError) as error:
        raise SegmentError("a segment is damaged: its description cannot be read") from error
    numbers = (description.page_bytes, description.sequence, description.count, description.size, description.checksum)
    if not all(type(number) is int and number >= 0 for number in numbers) or description.page_bytes not in PAGE_SIZES:
        raise SegmentError("a segment is damaged: its description has an invalid number")
    if description.content not in (SQLITE, LOG):
        raise SegmentError("a segment is damaged, or is from a later release of spore")
    return description
