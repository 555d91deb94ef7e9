"""Parses a SQLite write-ahead log (sqlite.org/fileformat2.html, section 4). Performs no I/O.

A log has a header, followed by frames. A frame has a header of six words and the new content of one page:

    page number | size of the database in pages if the frame ends a commit, else 0 | two salts | two checksum words
"""

import struct
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

import numpy as np

from storage.segments.format import PAGE_SIZES

HEADER_BYTES = 32
FRAME_HEADER_BYTES = 24
MAGIC = 0x377F0682  # the lowest bit is set if the checksums are big-endian
VERSION = 3_007_000
WORD_MASK = 0xFFFFFFFF
PAGE_WORD = 0  # positions among the words of a frame's header
COMMIT_SIZE_WORD = 1
FRAME_SALTS = slice(8, 16)  # positions among its bytes
FRAME_COMMIT_SIZE = slice(4, 8)
FRAME_CHECKSUM = slice(16, 24)
NO_SALTS = bytes(8)  # in a frame whose checksum SQLite has postponed (`walEncodeFrame` in wal.c)
_INDEX_FIELDS = struct.Struct("=IIIBBHIIII8s")
INDEX_HEADER_BYTES = _INDEX_FIELDS.size + 8  # with its checksum

Checksum = tuple[int, int]


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a log. Each restart of the log changes the salts, which invalidates the frames in the file."""

    page_bytes: int
    salts: bytes
    checksum: Checksum
    order: str  # the byte order of the checksums, as numpy spells it

    @staticmethod
    def parse(raw: bytes) -> Header | None:
        """Parse a log's first bytes. Return None if they are short or invalid: SQLite treats such a log as empty."""
        if len(raw) < HEADER_BYTES:
            return None
        magic, version, page_bytes, _, salts, first, second = struct.unpack(">4I8s2I", raw[:HEADER_BYTES])
        if magic & ~1 != MAGIC or version != VERSION or page_bytes not in PAGE_SIZES:
            return None
        order = ">" if magic & 1 else "<"
        if checksum_of(raw[:24], order) != (first, second):
            return None
        return Header(page_bytes, salts, (first, second), order)

    @property
    def frame_bytes(self) -> int:
        return FRAME_HEADER_BYTES + self.page_bytes

    def offset(self, frames: int) -> int:
        """Return the file offset of the frame that follows this many frames."""
        return HEADER_BYTES + frames * self.frame_bytes

    def directly_follows(self, earlier: Header) -> bool:
        """Whether the log was restarted exactly once since `earlier`. SQLite adds 1 to salt-1 at each restart."""
        restarts = int.from_bytes(self.salts[:4]) - int.from_bytes(earlier.salts[:4])
        return restarts & WORD_MASK == 1


class IndexFields(NamedTuple):
    """The header of a wal-index, without its checksum (walformat.html, section 2.1)."""

    version: int
    unused: int
    commits: int
    is_initialized: int
    has_big_endian_checksums: int
    page_bytes: int  # 1 stands for 65,536
    frames: int  # up to the last commit
    file_pages: int
    first_checksum: int  # the two checksum words of the last frame
    second_checksum: int
    salts: bytes

    @staticmethod
    def parse(copies: bytes) -> IndexFields | None:
        """Parse the two copies of the header that begin an index. They differ during an update, which gives None."""
        if len(copies) < 2 * INDEX_HEADER_BYTES or copies[:INDEX_HEADER_BYTES] != copies[INDEX_HEADER_BYTES:]:
            return None
        fields = IndexFields(*_INDEX_FIELDS.unpack_from(copies))
        return fields if fields.version == VERSION else None

    def encode(self) -> bytes:
        fields = _INDEX_FIELDS.pack(*self)
        return fields + struct.pack("=2I", *checksum_of(fields, "="))


def frame_headers(raw: bytes, header: Header) -> np.ndarray:
    """Return the headers of all whole frames in `raw` as rows of six words, without checking them."""
    return _frame_words(raw, header, ">")[:, :6].astype(np.uint32)


def valid_frames(raw: bytes, header: Header, previous: Checksum) -> np.ndarray:
    """Return the headers of the frames before the first invalid one, as rows of six words.

    A frame is valid if it has the log's salts and continues the running checksum, which is `previous` before the first
    frame (fileformat2.html, section 4.1). Any other frame is torn, or is left over from before a restart.
    """
    headers = frame_headers(raw, header)
    stored_checksums = headers[:, 4:]
    words = _frame_words(raw, header, header.order)
    checked_words = np.hstack((words[:, :2], words[:, 6:]))  # the page number, the commit size and the page
    # Each frame continues from the checksum that its predecessor stores, so all frames can be checked at once.
    initial = np.vstack((np.array([previous], np.uint32), stored_checksums))[: len(headers)]
    weights = _checksum_weights(checked_words.shape[1])
    first = checked_words @ weights[2:] + initial @ weights[[2, 1]]
    second = checked_words @ weights[1:-1] + initial @ weights[[1, 0]]

    has_page = headers[:, PAGE_WORD] > 0
    has_salts = (headers[:, 2:4] == np.frombuffer(header.salts, ">u4")).all(axis=1)
    has_checksum = (stored_checksums[:, 0] == first) & (stored_checksums[:, 1] == second)
    is_valid = has_page & has_salts & has_checksum
    if is_valid.all():
        return headers
    first_invalid = int(is_valid.argmin())
    return headers[:first_invalid]


def _frame_words(raw: bytes, header: Header, order: str) -> np.ndarray:
    """View the whole frames in `raw` as rows of 32-bit words in this byte order. A partial last frame is left out."""
    frames = len(raw) // header.frame_bytes
    words_per_frame = header.frame_bytes // 4
    return np.frombuffer(raw, f"{order}u4", frames * words_per_frame).reshape(frames, words_per_frame)


def checksum_of(raw: bytes, order: str, previous: Checksum = (0, 0)) -> Checksum:
    """Continue the WAL checksum over an even number of words in this byte order (fileformat2.html, section 4.2)."""
    words = np.frombuffer(raw, f"{order}u4")
    weights = _checksum_weights(len(words))
    largest, middle, smallest = weights[:3].tolist()
    first = int(words @ weights[2:]) + previous[0] * smallest + previous[1] * middle
    second = int(words @ weights[1:-1]) + previous[0] * middle + previous[1] * largest
    return first & WORD_MASK, second & WORD_MASK


@cache
def _checksum_weights(words: int) -> np.ndarray:
    """Return the Fibonacci numbers from F(words + 1) down to F(0).

    The WAL checksum weighs each word with one of these, so numpy can compute it as a dot product instead of a loop.
    """
    numbers = [0, 1]
    for _ in range(words):
        numbers.append((numbers[-1] + numbers[-2]) & WORD_MASK)
    return np.array(numbers[::-1], np.uint32)
