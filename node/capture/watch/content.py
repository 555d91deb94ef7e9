"""Reads the content of one open file into parts, keeping its holes and reusing what an earlier snapshot has."""

import errno
import os
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from blake3 import blake3

from storage.errors import FileChangingError
from storage.snapshots.entries import HOLE, Entry, Extent
from storage.snapshots.packs import FAN_IN

if TYPE_CHECKING:
    from node.capture.watch.parts import Parts

BLOCK_BYTES = 1 << 20
HOLE_BYTES_MIN = 4096  # one block of most file systems
RANGES_MAX = 4096  # data ranges per sparse file, so that its row stays below 200 KiB; the smallest holes are filled
APPENDS_MAX = 32  # extents of a file that grows, before the last ones are merged

Range = tuple[int, int]  # the start and the end
Content = tuple[str, tuple[Extent, ...]]  # the hash and the extents of an entry


def blocks(fd: int, start: int, end: int) -> Iterator[bytes]:
    """Yield a range of a file. Raises FileChangingError if the file is shorter."""
    while start < end:
        block = os.pread(fd, min(BLOCK_BYTES, end - start), start)
        if not block:
            raise FileChangingError("it was truncated while it was read")
        start += len(block)
        yield block


def blocks_in(fd: int, ranges: Sequence[Range]) -> Iterator[bytes]:
    for start, end in ranges:
        yield from blocks(fd, start, end)


def first_bytes(size: int) -> list[Range]:
    """Return the ranges that cover the first `size` bytes of a file."""
    return [(0, size)] if size else []


def data_ranges(fd: int, status: os.stat_result) -> list[Range]:
    """Return the ranges of a file that are not holes (lseek(2), SEEK_DATA).

    Small holes count as data, and ever larger ones do if there would be more than RANGES_MAX ranges. Only these ranges
    are stored, so a sparse file costs no more than its data.
    """
    size = status.st_size
    is_sparse = status.st_blocks * 512 + HOLE_BYTES_MIN <= size
    if not is_sparse:
        return first_bytes(size)
    ranges: list[Range] = []
    hole_bytes_min = HOLE_BYTES_MIN
    end = 0
    while end < size:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
            next_hole = os.lseek(fd, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno == errno.ENXIO:  # the rest is a hole
                break
            return [(0, size)]  # the file system cannot tell
        end = min(size, max(start + 1, next_hole))
        if start < end:
            _append_range(ranges, start, end, hole_bytes_min)
        while len(ranges) > RANGES_MAX:
            hole_bytes_min *= 2
            ranges = _without_small_holes(ranges, hole_bytes_min)
    return ranges


def _append_range(ranges: list[Range], start: int, end: int, hole_bytes_min: int) -> None:
    """Append a range, or extend the last one if the hole between the two is smaller than `hole_bytes_min`."""
    if ranges:
        last_start, last_end = ranges[-1]
        if start - last_end < hole_bytes_min:
            ranges[-1] = (last_start, end)
            return
    ranges.append((start, end))


def _without_small_holes(ranges: Sequence[Range], hole_bytes_min: int) -> list[Range]:
    """Return the ranges with every hole filled that is smaller than `hole_bytes_min`."""
    merged: list[Range] = []
    for start, end in ranges:
        _append_range(merged, start, end, hole_bytes_min)
    return merged


def ranges_of(entry: Entry) -> list[Range]:
    """Return the ranges of an entry that are not holes.

    The entry's hash covers only these ranges, so a file is compared with the entry, or stored again, by them.
    """
    ranges = []
    at = 0
    for number, _, length in entry.extents:
        if number != HOLE:
            ranges.append((at, at + length))
        at += length
    return ranges


def has_content(fd: int, entry: Entry) -> bool:
    """Whether a file starts with an entry's content. Raises FileChangingError and OSError.

    The entry's hash leaves out its holes, so the file is checked for zeros there.
    """
    hasher = blake3()
    at = 0
    for start, end in (*ranges_of(entry), (entry.size, entry.size)):  # the empty range covers a final hole
        if at < start and not _is_zeros(fd, at, start):
            return False
        for block in blocks(fd, start, end):
            hasher.update(block)
        at = end
    return hasher.hexdigest() == entry.text


def _is_zeros(fd: int, start: int, end: int) -> bool:
    """Whether a range of a file has only zeros. A hole at its start is skipped without being read.

    An entry's hash leaves out its holes, so only this check shows that a program has written into one.
    """
    try:
        start = os.lseek(fd, start, os.SEEK_DATA)
    except OSError as error:
        if error.errno == errno.ENXIO:
            return True
    return all(block.count(0) == len(block) for block in blocks(fd, start, end))


def store(parts: Parts, fd: int, path: str, mode: int, ranges: Sequence[Range], size: int) -> Content:
    """Copy the data ranges of a file of `size` bytes into one pack member or part. The gaps become holes.

    Return the hash of the data and the extents, which say where each range of the file is stored.
    """
    if size <= BLOCK_BYTES and ranges == [(0, size)]:  # the fast path for nearly all files
        piece = os.pread(fd, size, 0)
        if len(piece) == size:
            return blake3(piece).hexdigest(), (parts.pack(path, mode, piece),)
    hasher = blake3()
    data_bytes = sum(end - start for start, end in ranges)
    number, offset, _ = parts.copy(path, mode, data_bytes, blocks_in(fd, ranges), hasher) if ranges else (HOLE, 0, 0)
    extents: list[Extent] = []
    at = 0
    for start, end in (*ranges, (size, size)):  # the empty range adds a final hole
        if at < start:
            extents.append((HOLE, 0, start - at))
        if start < end:
            extents.append((number, offset, end - start))
        offset += end - start
        at = end
    return hasher.hexdigest(), tuple(extents)


def store_tail(parts: Parts, fd: int, old: Entry, kept: int, size: int) -> Content | None:
    """Store a file that starts with an entry's content, reusing its first `kept` extents. None if it starts otherwise.

    All of the old content is compared, because a file that was rewritten may well have the same start and end.
    """
    extents = old.extents[:kept]
    tail_start = sum(length for _, _, length in extents)
    hasher = blake3()
    for block in blocks(fd, 0, tail_start):
        hasher.update(block)
    whole = hasher.copy()  # hashes the rest of the old content, whereas `hasher` will hash the stored tail
    for block in blocks(fd, tail_start, old.size):
        whole.update(block)
    if whole.hexdigest() != old.text:
        return None
    if tail_start < size:
        member_name = f"{old.path}@{tail_start}" if tail_start else old.path
        extents += (parts.copy(member_name, old.mode, size - tail_start, blocks(fd, tail_start, size), hasher),)
    return hasher.hexdigest(), extents


def worth_keeping(extents: Sequence[Extent]) -> int:
    """Return how many leading extents a file that grows reuses. The others are stored again as one, with the new bytes.

    All are reused until there are APPENDS_MAX. Then the merge begins at the first extent that is less than an eighth
    of what follows it, so that a byte is stored again only when its extent grows eightfold.
    """
    if len(extents) < APPENDS_MAX:
        return len(extents)
    kept_max = APPENDS_MAX - FAN_IN
    following_bytes = sum(length for _, _, length in extents)
    for count, (_, _, length) in enumerate(extents[:kept_max]):
        following_bytes -= length
        if length * FAN_IN < following_bytes:
            return count
    return kept_max
