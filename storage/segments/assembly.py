"""Assembles a database or a log from the segments of one snapshot, in 10 bytes of memory per page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from storage.segments.format import CHECKSUM_MASK, HASH_BYTES, SQLITE, Readable, Segment, SegmentError

RUN_BYTES_MAX = 1 << 20  # read and verified at once
FORMAT_VERSIONS = slice(18, 20)  # in SQLite's header: 1 for a rollback journal, 2 for a WAL


def _ranges_between(is_break: np.ndarray) -> Iterator[tuple[int, int]]:
    """Split a non-empty sequence, and yield each range's start and end. `is_break[n]` ends a range after item n."""
    starts = np.flatnonzero(is_break) + 1
    return pairwise([0, *starts.tolist(), len(is_break) + 1])


class _Locations(NamedTuple):
    """Where the newest version of each page is stored. The arrays have one item per page, in file order."""

    pages: np.ndarray
    segments: np.ndarray  # as positions in the order of their sequence numbers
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
        self._segments = sorted(map(Segment, blobs), key=lambda segment: segment.description.sequence)
        if not self._segments:
            raise SegmentError("a snapshot has no segments")
        last = self._segments[-1].description
        self.description = last
        self.size = last.size
        if any(segment.description.page_bytes != last.page_bytes for segment in self._segments):
            raise SegmentError("the segments of a snapshot have different page sizes")
        stored_pages = sum(segment.description.count for segment in self._segments)
        if not partial and last.file_pages > stored_pages:
            raise SegmentError("a snapshot lacks pages")
        self._locations = self._locate_newest_pages()
        if not partial and (len(self._locations.pages) != last.file_pages or self._checksum() != last.checksum):
            raise SegmentError("the segments of a snapshot do not match its checksum")

    def _locate_newest_pages(self) -> _Locations:
        """Find each page of the file in the last segment that has it."""
        pages_by_segment = [np.frombuffer(segment.pages(), np.uint32) for segment in self._segments]
        segment_starts = np.cumsum([0, *map(len, pages_by_segment)])
        all_pages = np.concatenate(pages_by_segment)
        # `unique` returns the first occurrence of each page, so it searches from the end.
        pages, distance_from_end = np.unique(all_pages[::-1], return_index=True)
        is_in_file = pages < self.description.file_pages  # the file has shrunk since the others were written
        positions = len(all_pages) - 1 - distance_from_end[is_in_file]
        segments = np.searchsorted(segment_starts, positions, side="right") - 1
        slots = positions - segment_starts[segments]
        return _Locations(pages[is_in_file], segments.astype(np.uint16), slots.astype(np.uint32))

    def _checksum(self) -> int:
        """Compute the file's checksum from the stored hashes of its pages, without reading their content.

        It is the sum of `format.checksum_term` over all pages, so a missing or foreign segment changes it.
        """
        by_segment = np.argsort(self._locations.segments, kind="stable")
        bounds = np.searchsorted(self._locations.segments[by_segment], np.arange(len(self._segments) + 1))
        total = 0
        for number, segment in enumerate(self._segments):
            used = self._locations.select(by_segment[bounds[number] : bounds[number + 1]])
            hash_words = np.frombuffer(segment.hashes(0, segment.description.count), "<u8")
            first_words = hash_words[:: HASH_BYTES // 8]
            weights = 2 * used.pages.astype(np.uint64) + 1
            total += int((first_words[used.slots] * weights).sum())
        return total & CHECKSUM_MASK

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
