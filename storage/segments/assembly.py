"""Assembles a database or a log from the segments of one snapshot, in 10 bytes of memory per page."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Iterator
from itertools import pairwise

import numpy as np

from storage.segments.format import HASH_BYTES, SQLITE, Readable, Segment, SegmentError

RUN_BYTES_MAX = 1 << 20  # read and verified at once
FORMAT_VERSIONS = slice(18, 20)  # in SQLite's header: 1 for a rollback journal, 2 for a WAL


def runs_of(segment: Segment, pages: array[int]) -> Iterator[tuple[int, bytearray]]:
    """Yield the verified content of a segment with these page numbers, as pairs of an offset and consecutive pages."""
    page_bytes = segment.description.page_bytes
    step = RUN_BYTES_MAX // page_bytes
    breaks = np.flatnonzero(np.diff(np.frombuffer(pages, np.uint32).astype(np.int64)) != 1) + 1
    for first, end in pairwise([0, *breaks.tolist(), len(pages)]):
        for slot in range(first, end, step):
            yield pages[slot] * page_bytes, segment.verified(slot, min(step, end - slot))


class Assembly:
    """The file that a snapshot describes. Every method blocks, and raises SegmentError or the errors of the blobs.

    With `partial`, the blobs are only the snapshot's latest segments, and `runs` yields the pages that they changed.
    """

    def __init__(self, blobs: Iterable[Readable], *, partial: bool = False) -> None:
        given = list(map(Segment, blobs))
        self._positions = sorted(range(len(given)), key=lambda position: given[position].description.sequence)
        self._segments = [given[position] for position in self._positions]
        if not self._segments:
            raise SegmentError("a snapshot has no segments")
        self.description = last = self._segments[-1].description
        self.size = last.size
        if any(segment.description.page_bytes != last.page_bytes for segment in self._segments):
            raise SegmentError("the segments of a snapshot have different page sizes")
        if not partial and last.file_pages > sum(segment.description.count for segment in self._segments):
            raise SegmentError("a snapshot lacks pages")
        self._pages, self._owners, self._slots = self._newest()
        if not partial and (len(self._pages) != last.file_pages or self._checksum() != last.checksum):
            raise SegmentError("the segments of a snapshot do not match its checksum")

    def _newest(self) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Return the sorted numbers of the pages, and the segment and the slot of the newest version of each."""
        numbers = [np.frombuffer(segment.pages(), np.uint32) for segment in self._segments]
        starts = np.cumsum([0, *map(len, numbers)])
        joined = np.concatenate(numbers)
        pages, from_end = np.unique(joined[::-1], return_index=True)
        inside = pages < self.description.file_pages  # the file has shrunk since the others were written
        at = len(joined) - 1 - from_end[inside]
        owners = np.searchsorted(starts, at, side="right") - 1
        return pages[inside], owners.astype(np.uint16), (at - starts[owners]).astype(np.uint32)

    def _checksum(self) -> int:
        total, order = 0, np.argsort(self._owners, kind="stable")
        bounds = np.searchsorted(self._owners[order], np.arange(len(self._segments) + 1))
        for number, segment in enumerate(self._segments):
            its = order[bounds[number] : bounds[number + 1]]
            hashes = np.frombuffer(segment.hashes(0, segment.description.count), "<u8")[:: HASH_BYTES // 8]
            total += int((hashes[self._slots[its]] * (2 * self._pages[its].astype(np.uint64) + 1)).sum())
        return total % (1 << 64)

    def omit(self, written: Iterable[tuple[int | None, array[int]]]) -> None:
        """Make `runs` leave out the pages that a file already has, except the first, whose header `runs` changes.

        `written` has the segments that were written to the file, in that order. Each is given as its position among
        the blobs, or None if it is not among them, and its page numbers.
        """
        sources = np.full(self.description.file_pages, -1, np.int32)
        for position, numbers in written:
            pages = np.frombuffer(numbers, np.uint32)
            sources[pages[pages < len(sources)]] = -1 if position is None else position
        lacking = (sources[self._pages] != np.array(self._positions, np.int32)[self._owners]) | (self._pages == 0)
        self._pages, self._owners, self._slots = self._pages[lacking], self._owners[lacking], self._slots[lacking]

    def runs(self, start: int = 0, count: int | None = None) -> Iterator[tuple[int, bytearray]]:
        """Yield the verified content in file order, as pairs of an offset and consecutive pages.

        `start` and `count` select some of the pages. A database's header says that it has a rollback journal, so that
        its readers create no files beside it.
        """
        page_bytes = self.description.page_bytes
        step = RUN_BYTES_MAX // page_bytes
        stop = len(self._pages) if count is None else min(len(self._pages), start + count)
        for first in range(start, stop, step):
            pages, owners, slots = (
                each[first : min(stop, first + step)] for each in (self._pages, self._owners, self._slots)
            )
            breaks = np.flatnonzero((np.diff(pages) != 1) | (np.diff(owners) != 0) | (np.diff(slots) != 1)) + 1
            edges = [0, *breaks.tolist(), len(pages)]
            for at, end in pairwise(edges):
                content = self._segments[owners[at]].verified(int(slots[at]), end - at)
                offset = int(pages[at]) * page_bytes
                del content[self.size - offset :]  # the last page of a log is padded
                if not offset and self.description.content == SQLITE:
                    content[FORMAT_VERSIONS] = b"\1\1"
                yield offset, content

    def read_into(self, view: memoryview, offset: int) -> int:
        """Fill a view, up to the end of the file, and return the byte count."""
        first, skipped = divmod(offset, self.description.page_bytes)
        runs = self.runs(first, -(-(skipped + len(view)) // self.description.page_bytes))
        content = b"".join(each for _, each in runs)[skipped : skipped + len(view)]
        view[: len(content)] = content
        return len(content)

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
