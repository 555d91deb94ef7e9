"""Stores only the pages of a file that differ from its previous entry, as one new part.

The new entry's extents point into that part and into earlier ones. Unchanged ranges are stored again when that is
needed to bound the number of extents, the number of parts, and the replaced bytes that the parts still contain.
"""

from collections import Counter
from collections.abc import Container, Iterator, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from blake3 import blake3

from node.capture.watch.content import BLOCK_BYTES, blocks, blocks_in
from node.capture.watch.parts import Parts
from protocol.links.tables import forget_oldest
from storage.snapshots.entries import Extent
from storage.snapshots.packs import FAN_IN

PAGE_BYTES_MIN = 4096  # SQLite's default
HASH_BYTES = 16  # per page
PAGES_MAX = 1 << 16  # a larger file is compared in larger pages, so that its hashes take about 1 MiB
GROWTH_MAX = 8  # times that many pages, before a file that grows is stored whole and gets larger ones
EXTENTS_MAX = 2048  # about 40 KiB in the index of each snapshot
PARTS_MAX = 24  # that a restore of one file has to read
NEW = -1  # in place of a part's number: the range is to be stored, and the offset is that in the file


class Hashes(NamedTuple):
    """The hashes of one state of a file."""

    text: str  # of all of it, as in an entry
    size: int
    page_bytes: int
    pages: bytes


def hashes_of(fd: int, size: int, earlier: Hashes | None, unchanged: Container[int] = ()) -> Hashes:
    """Hash a file that does not change, in pages that can be compared with the earlier ones if possible.

    `plan` compares the page hashes of two states, so that only the changed pages are stored. The blocks whose numbers
    are in `unchanged` keep their earlier page hashes. They are still read, because an entry needs the whole hash.
    """
    page_bytes = _page_bytes_for(size, earlier)
    whole = blake3()
    pages = bytearray()
    for number, block in enumerate(blocks(fd, 0, size)):
        whole.update(block)
        if earlier is not None and earlier.page_bytes == page_bytes and number in unchanged:
            start = len(pages)
            pages += earlier.pages[start : start + BLOCK_BYTES // page_bytes * HASH_BYTES]
            continue
        for at in range(0, len(block), page_bytes):
            pages += blake3(block[at : at + page_bytes]).digest(HASH_BYTES)
    return Hashes(whole.hexdigest(), size, page_bytes, bytes(pages))


def _page_bytes_for(size: int, earlier: Hashes | None) -> int:
    """Return a page size that gives a file at most PAGES_MAX pages, or the earlier one if that is close enough.

    After a change of the page size no pages can be compared, so the whole file is stored again.
    """
    ideal = PAGE_BYTES_MIN
    while size > ideal * PAGES_MAX and ideal < BLOCK_BYTES:
        ideal *= 2
    if earlier is not None and earlier.page_bytes <= ideal * GROWTH_MAX and ideal <= earlier.page_bytes * GROWTH_MAX:
        return earlier.page_bytes
    return ideal


def plan(old: Sequence[Extent], before: Hashes, after: Hashes, part_bytes: Mapping[int, int]) -> list[Extent]:
    """Return the extents of a file's new state, with NEW for what must be stored. `part_bytes` has the parts' sizes.

    The changed pages are NEW. So are the unchanged ones in parts that are not worth keeping, and the shortest extents
    if there would be too many.
    """
    if before.page_bytes != after.page_bytes:
        return [(NEW, 0, after.size)]
    extents = list(_reuse_unchanged(old, _unchanged_ranges(before, after), after.size))
    kept_parts = parts_worth_keeping(extents, part_bytes)
    extents = _merge_new(extents, [number not in kept_parts for number, _, _ in extents])
    if len(extents) > EXTENTS_MAX:
        extents = _merge_new(extents, mark_shortest(extents))
    return extents


def parts_worth_keeping(extents: Sequence[Extent], part_bytes: Mapping[int, int]) -> set[int]:
    """Return the parts of which the extents still use at least half. If those are too many, only the most used ones.

    The used ranges of the other parts are stored again. That frees their replaced bytes, and bounds the number of parts
    that a restore reads.
    """
    used_bytes = Counter[int]()
    for number, _, length in extents:
        used_bytes[number] += length
    del used_bytes[NEW]
    kept = [number for number, used in used_bytes.most_common() if 2 * used >= part_bytes.get(number, 0)]
    if len(kept) >= PARTS_MAX:
        kept = kept[: PARTS_MAX - FAN_IN]  # so that the next few changes need no such rewrite
    return set(kept)


def store(parts: Parts, fd: int, planned: Sequence[Extent]) -> tuple[Extent, ...]:
    """Store the NEW ranges of a plan one after the other in one part, and return the extents of the entry.

    One part per change, however many pages it has, keeps the number of records and of reads in a restore low.
    """
    ranges = [(start, start + length) for number, start, length in planned if number == NEW]
    if not ranges:
        return tuple(planned)
    new_part = parts.stream(blocks_in(fd, ranges))
    extents = []
    stored_bytes = 0
    for number, offset, length in planned:
        if number == NEW:
            extents.append((new_part, stored_bytes, length))
            stored_bytes += length
        else:
            extents.append((number, offset, length))
    return tuple(extents)


def _unchanged_ranges(before: Hashes, after: Hashes) -> Iterator[tuple[int, int]]:
    """Yield the start and the end of each range of pages that have the same hashes in two states of a file.

    These ranges are already stored, so the new entry can point to them.
    """
    old = before.pages
    new = after.pages
    are_equal = (old[at : at + HASH_BYTES] == new[at : at + HASH_BYTES] for at in range(0, len(new), HASH_BYTES))
    start = 0
    for is_equal, pages in groupby(are_equal):
        end = min(after.size, start + len(list(pages)) * after.page_bytes)
        if is_equal:
            yield start, end
        start = end


def _reuse_unchanged(old: Sequence[Extent], unchanged: Iterator[tuple[int, int]], size: int) -> Iterator[Extent]:
    """Yield the extents of a file of `size` bytes: the old ones within the unchanged ranges, and NEW ones between.

    The old extents point to content that is already stored, so only the changed pages are stored and sent.
    """
    at = 0  # the offset in the file up to which extents were yielded
    old_index = 0
    old_start = 0  # the offset in the file at which `old[old_index]` begins
    for start, end in (*unchanged, (size, size)):  # the empty range adds the changed pages at the end
        if at < start:
            yield NEW, at, start - at
        at = start
        while at < end:
            number, offset, length = old[old_index]
            old_end = old_start + length
            if at < old_end:
                reused_bytes = min(end, old_end) - at
                yield number, offset + at - old_start, reused_bytes
                at += reused_bytes
            else:
                old_index += 1
                old_start = old_end


def mark_shortest(extents: Sequence[Extent]) -> list[bool]:
    """Return for each extent whether it is to be stored: the NEW ones, and the shortest of the others.

    Enough are marked that merging them leaves three quarters of EXTENTS_MAX, which allows some further changes.
    """
    is_new = [number == NEW for number, _, _ in extents]
    lengths = [length for _, _, length in extents]
    count_after_merge = len(extents)
    for at in sorted(range(len(extents)), key=lengths.__getitem__):
        if count_after_merge <= EXTENTS_MAX * 3 // 4:
            break
        if not is_new[at]:
            new_neighbors = sum(is_new[max(0, at - 1) : at + 2])
            count_after_merge -= new_neighbors
            is_new[at] = True
    return is_new


def _merge_new(extents: Sequence[Extent], is_new: Sequence[bool]) -> list[Extent]:
    """Replace each series of adjacent extents that `is_new` marks with one NEW extent, and keep the others.

    NEW ranges are stored one after the other, so adjacent ones need only one extent in the index.
    """
    merged: list[Extent] = []
    at = 0
    for is_series_new, pairs in groupby(zip(extents, is_new, strict=True), key=lambda pair: pair[1]):
        series = [extent for extent, _ in pairs]
        series_bytes = sum(length for _, _, length in series)
        if is_series_new:
            merged.append((NEW, at, series_bytes))
        else:
            merged += series
        at += series_bytes
    return merged


def add_and_evict[T](kept: dict[str, T], path: str, value: T, count_max: int) -> None:
    """Add a value, and forget the one that was added longest ago if there are too many."""
    kept.pop(path, None)
    kept[path] = value
    forget_oldest(kept, count_max)
