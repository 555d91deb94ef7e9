"""Stores only the pages of a file that differ from its previous entry, as one new part.

The new entry's extents point into that part and into earlier ones. Unchanged ranges are stored again when that is
needed to bound the number of extents, the number of parts, and the replaced bytes that the parts still contain.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from blake3 import blake3

from node.watch.content import BLOCK_BYTES, blocks
from node.watch.parts import Parts
from storage.snapshots.entries import Extent
from storage.snapshots.packs import FAN_IN

PAGE_BYTES_MIN, HASH_BYTES = 4096, 16
PAGES_MAX = 1 << 16  # a larger file is compared in larger pages, so that its hashes take about 1 MiB
GROWTH_MAX = 8  # times that many pages, before a file that grows is stored whole and gets larger ones
EXTENTS_MAX = 2048  # about 40 KiB in the index of each snapshot
PARTS_MAX = 24
NEW = -1  # in place of a part's number: the range is to be stored, and the offset is that in the file


class Hashes(NamedTuple):
    """The hashes of one state of a file."""

    text: str  # of all of it, as in an entry
    size: int
    page_bytes: int
    pages: bytes


def hashes_of(fd: int, size: int, earlier: Hashes | None) -> Hashes:
    """Hash a file that does not change, in pages that can be compared with the earlier ones if possible."""
    page_bytes = PAGE_BYTES_MIN
    while size > page_bytes * PAGES_MAX and page_bytes < BLOCK_BYTES:
        page_bytes *= 2
    if earlier is not None and earlier.page_bytes <= page_bytes * GROWTH_MAX <= earlier.page_bytes * GROWTH_MAX**2:
        page_bytes = earlier.page_bytes
    whole, pages = blake3(), bytearray()
    for block in blocks(fd, 0, size):
        whole.update(block)
        for at in range(0, len(block), page_bytes):
            pages += blake3(block[at : at + page_bytes]).digest(HASH_BYTES)
    return Hashes(whole.hexdigest(), size, page_bytes, bytes(pages))


def plan(old: Sequence[Extent], before: Hashes, after: Hashes, part_bytes: Mapping[int, int]) -> list[Extent]:
    """Return the extents of a file's new state, with NEW for what must be stored. `part_bytes` has the parts' sizes."""
    if before.page_bytes != after.page_bytes:
        return [(NEW, 0, after.size)]
    extents = list(_overlaid(old, _unchanged(before, after), after.size))
    live = Counter[int]()
    for number, _, length in extents:
        live[number] += length
    kept = [number for number, size in live.most_common() if number != NEW and 2 * size >= part_bytes.get(number, 0)]
    staying = set(kept if len(kept) < PARTS_MAX else kept[: PARTS_MAX - FAN_IN])
    extents = _joined(extents, [extent[0] not in staying for extent in extents])
    return extents if len(extents) <= EXTENTS_MAX else _joined(extents, _shortest(extents))


def store(parts: Parts, fd: int, planned: Sequence[Extent]) -> tuple[Extent, ...]:
    """Store the NEW ranges of a plan, and return the extents of the entry."""
    ranges = [(start, start + length) for number, start, length in planned if number == NEW]
    part = parts.stream(block for each in ranges for block in blocks(fd, *each)) if ranges else NEW
    extents, stored = [], 0
    for number, offset, length in planned:
        extents.append((part, stored, length) if number == NEW else (number, offset, length))
        stored += length * (number == NEW)
    return tuple(extents)


def _unchanged(before: Hashes, after: Hashes) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each range of equal pages."""
    old, new, start = before.pages, after.pages, 0
    equal = (old[at : at + HASH_BYTES] == new[at : at + HASH_BYTES] for at in range(0, len(new), HASH_BYTES))
    for is_equal, pages in groupby(equal):
        end = min(after.size, start + len(list(pages)) * after.page_bytes)
        if is_equal:
            yield start, end
        start = end


def _overlaid(old: Sequence[Extent], unchanged: Iterator[tuple[int, int]], size: int) -> Iterator[Extent]:
    """Yield the old extents within the unchanged ranges, and NEW ones between them."""
    at = position = begins = 0  # in the new file; the current old extent, and where it begins
    for start, end in (*unchanged, (size, size)):
        if at < start:
            yield NEW, at, start - at
        at = start
        while at < end:
            number, offset, length = old[position]
            if at < begins + length:
                taken = min(end, begins + length) - at
                yield number, offset + at - begins, taken
                at += taken
            else:
                position, begins = position + 1, begins + length


def _shortest(extents: Sequence[Extent]) -> list[bool]:
    """Choose the shortest extents to be stored again, until joining them leaves room for some further changes."""
    is_new, count = [extent[0] == NEW for extent in extents], len(extents)
    for at in sorted(range(len(extents)), key=lambda each: extents[each][2]):
        if count <= EXTENTS_MAX * 3 // 4:
            break
        if not is_new[at]:
            count -= sum(is_new[max(0, at - 1) : at + 2])
            is_new[at] = True
    return is_new


def _joined(extents: Sequence[Extent], is_new: Sequence[bool]) -> list[Extent]:
    """Replace each series of marked extents with one that is NEW."""
    joined, at = list[Extent](), 0
    for new, group in groupby(zip(extents, is_new, strict=True), key=lambda each: each[1]):
        series = [extent for extent, _ in group]
        length = sum(extent[2] for extent in series)
        joined += [(NEW, at, length)] if new else series
        at += length
    return joined
