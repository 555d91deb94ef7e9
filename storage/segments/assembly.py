"""Assembles a database or a log from the segments of one snapshot, in 10 bytes of memory per page."""

from collections.abc import Callable, Iterable, Iterator
from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np

from storage.segments.format import CHECKSUM_MASK, HASH_BYTES, SQLITE, Readable, Segment, SegmentError

RUN_BYTES_MAX = 1 << 20  # read and verified at once
FILE_PAGES_MAX = 1 << 32  # a page number has four bytes
FORMAT_VERSIONS = slice(18, 20)  # in SQLite's header: 1 for a rollback journal, 2 for a WAL


class Selection[Blob: Readable](NamedTuple):
    """The pages that a snapshot takes from one segment, in file order, and their slots in that segment."""

    blob: Blob
    segment: Segment
    pages: np.ndarray
    slots: np.ndarray


def select_pages[Blob: Readable](
    blobs: Iterable[Blob], *, partial: bool = False, map_blobs: Callable[..., Iterable[Any]] = map
) -> list[Selection[Blob]]:
    """Find each page of a snapshot in the last segment that has it. The newest segment comes first in the result.

    Raises SegmentError if the segments do not fit together, or if they have too few pages and `partial` is not set.
    `map_blobs` may be the `map` of a thread pool, which reads remote segments in parallel.
    """
    selections: list[Selection[Blob]] = sorted(
        map_blobs(_all_pages, blobs), key=lambda each: each.segment.description.sequence
    )[::-1]
    if not selections:
        raise SegmentError("a snapshot has no segments")
    newest = selections[0].segment.description
    stored_pages = sum(each.pages.size for each in selections)
    if not partial and newest.file_pages > stored_pages:
        raise SegmentError("a snapshot lacks pages")
    file_pages = min(newest.file_pages, FILE_PAGES_MAX)
    is_taken = np.zeros(file_pages, bool)
    for number, (blob, segment, pages, slots) in enumerate(selections):
        if segment.description.page_bytes != newest.page_bytes:
            raise SegmentError("the segments of a snapshot have different page sizes")
        in_file = pages[pages < file_pages]  # the file may have shrunk since; this only cuts off the end
        current = np.flatnonzero(~is_taken[in_file])
        is_taken[in_file] = True
        selections[number] = Selection(blob, segment, pages[current], slots[current])
    return selections


def _all_pages[Blob: Readable](blob: Blob) -> Selection[Blob]:
    """Read a segment's page numbers, and select the last slot of each page."""
    segment = Segment(blob)
    numbers = np.frombuffer(segment.pages(), np.uint32)
    # `unique` returns the first occurrence of each page, so it searches from the end.
    pages, distance_from_end = np.unique(numbers[::-1], return_index=True)
    slots = numbers.size - 1 - distance_from_end
    return Selection(blob, segment, pages, slots.astype(np.uint32))


def _checksum(selections: Iterable[Selection[Readable]]) -> int:
    """Compute a file's checksum from the stored hashes of its pages, without reading their content.

    It is the sum of `format.checksum_term` over all pages, so a missing or foreign segment changes it.
    """
    total = 0
    for _, segment, pages, slots in selections:
        hash_words = np.frombuffer(segment.hashes(0, segment.description.count), "<u8")
        first_words = hash_words[:: HASH_BYTES // 8]
        weights = 2 * pages.astype(np.uint64) + 1
        total += int((first_words[slots] * weights).sum())
    return total & CHECKSUM_MASK


def _ranges_between(is_break: np.ndarray) -> Iterator[tuple[int, int]]:
    """Split a non-empty sequence, and yield each range's start and end. `is_break[n]` ends a range after item n."""
    starts = np.flatnonzero(is_break) + 1
    return pairwise([0, *starts.tolist(), len(is_break) + 1])


class _Locations(NamedTuple):
    """Where the newest version of each page is stored. The arrays have one item per page, in file order."""

    pages: np.ndarray
    segments: np.ndarray  # as positions, with the newest segment first
    slots: np.ndarray

    def select(self, which: np.ndarray | slice) -> _Locations:
        """Return the locations of the pages that a mask, an array of positions or a slice selects."""
        return _Locations(self.pages[which], self.segments[which], self.slots[which])


class Assembly:
    """The file that a snapshot describes. Every method blocks, and raises SegmentError or the errors of the blobs.

    With `partial`, the blobs are only the snapshot's latest segments, and `runs` yields the pages that they changed.
    """

    def __init__(self, blobs: Iterable[Readable], *, partial: bool = False) -> None:
        """Locate each page. Unless `partial`, raise SegmentError if the segments are not exactly those of the file."""
        selections = select_pages(blobs, partial=partial)
        last = selections[0].segment.description
        self.description = last
        self.size = last.size
        _, self._segments, pages, slots = zip(*selections, strict=True)
        positions = np.arange(len(selections), dtype=np.uint16)
        segments = np.repeat(positions, [each.size for each in pages])
        by_segment = _Locations(np.concatenate(pages), segments, np.concatenate(slots))
        self._locations = by_segment.select(np.argsort(by_segment.pages, kind="stable"))
        if not partial and (by_segment.pages.size != last.file_pages or _checksum(selections) != last.checksum):
            raise SegmentError("the segments of a snapshot do not match its checksum")

    def first_page_hash(self) -> bytes:
        """Return the stored hash of the file's first page, or nothing if a partial assembly lacks that page."""
        first = self._locations.select(slice(1))
        if 0 not in first.pages:
            return b""
        segment: Segment = self._segments[first.segments[0]]
        return segment.hashes(int(first.slots[0]), 1)

    def runs(self, start: int = 0, count: int | None = None) -> Iterator[tuple[int, bytearray]]:
        """Yield the verified content in file order, as pairs of an offset and consecutive pages.

        `start` and `count` select some of the pages. A run ends wherever the next page is not also the next one in the
        same segment, so that each run takes one read.
        """
        run_pages_max = RUN_BYTES_MAX // self.description.page_bytes
        stop = len(self._locations.pages)
        if count is not None:
            stop = min(stop, start + count)
        for batch_start in range(start, stop, run_pages_max):
            batch = self._locations.select(slice(batch_start, min(stop, batch_start + run_pages_max)))
            is_break = (np.diff(batch.pages) != 1) | (np.diff(batch.segments) != 0) | (np.diff(batch.slots) != 1)
            for first, end in _ranges_between(is_break):
                segment = self._segments[batch.segments[first]]
                yield self._read_run(segment, int(batch.slots[first]), int(batch.pages[first]), end - first)

    def _read_run(self, segment: Segment, slot: int, page: int, count: int) -> tuple[int, bytearray]:
        """Read and verify consecutive pages, and return their offset in the file and their content.

        A database's header is changed to say that it has a rollback journal, so that its readers create no sidecars.
        """
        content = segment.verified(slot, count)
        offset = page * self.description.page_bytes
        del content[self.size - offset :]  # the last page of a log is padded
        if offset == 0 and self.description.content == SQLITE:
            content[FORMAT_VERSIONS] = b"\1\1"
        return offset, content

    def read_into(self, view: memoryview, offset: int) -> int:
        """Fill a view with the file's bytes from an offset, up to the end of the file, and return the byte count."""
        page_bytes = self.description.page_bytes
        first_page = offset // page_bytes
        start = offset % page_bytes
        end = start + len(view)
        page_count = -(-end // page_bytes)
        whole_pages = b"".join(content for _, content in self.runs(first_page, page_count))
        wanted = whole_pages[start:end]
        view[: len(wanted)] = wanted
        return len(wanted)

    def blocks(self) -> Iterator[bytes]:
        """Yield the whole file in blocks of one or two MiB."""
        block = bytearray()
        for _, content in self.runs():
            block += content
            if len(block) >= RUN_BYTES_MAX:
                yield bytes(block)
                block.clear()
        if block:
            yield bytes(block)
