"""Stores the changed pages of a file that its program keeps writing, such as a trajectory or a mapped replay buffer.

Each page is read only once, so the entry's hash matches the stored bytes even if the file changes meanwhile. `deltas`
reads twice and therefore needs a private copy, which would double such a file's disk space.
"""

import os
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate, chain
from typing import NamedTuple

from blake3 import blake3

from node.capture.watch import content, deltas
from node.capture.watch.content import Content, Range
from node.capture.watch.parts import Parts
from storage.snapshots.entries import HOLE, Entry, Extent
from storage.snapshots.listing import Listing

PAGE_BYTES = 64 << 10
SMALL_PAGES_END = 1 << 30  # later pages have BLOCK_BYTES, so that the hashes of 50 GiB take about 6 MB of memory
FILES_MAX = 256  # whose hashes are in memory


class _Hashes(NamedTuple):
    text: str  # of the entry that they describe
    pages: set[bytes]  # each covers a page's offset and content


class ContinuousFiles:
    """Remembers the pages of one directory's continuous files. Methods raise the errors of `FileStore`."""

    def __init__(self, listing: Listing, parts: Parts) -> None:
        self._listing = listing
        self._parts = parts
        self._hashes: dict[str, _Hashes] = {}

    def learn(self, fd: int, entry: Entry) -> None:
        """Hash a restored file, so that the next attempt stores only its own changes too."""
        reading = _Reading((), {}, set())
        for _ in reading.changed_pages(fd, content.ranges_of(entry), entry.size):
            pass
        deltas.add_and_evict(self._hashes, entry.path, reading.hashes(), FILES_MAX)

    def store(self, fd: int, path: str, status: os.stat_result, old: Entry | None) -> Content:
        """Store a file up to the size in `status`, and reuse the pages that the entry `old` has."""
        known = self._hashes.get(path)
        reading = _Reading((), {}, set())
        if old is not None and known is not None and known.text == old.text:
            part_bytes = {number: part.size for number, part in self._listing.index.parts.items()}
            reading = _Reading(old.extents, part_bytes, known.pages)
        changed = reading.changed_pages(fd, content.data_ranges(fd, status), status.st_size)
        first = next(changed, None)
        new_part = HOLE if first is None else self._parts.stream(chain([first], changed))
        hashes = reading.hashes()
        deltas.add_and_evict(self._hashes, path, hashes, FILES_MAX)
        extents = [(new_part if number == deltas.NEW else number, at, size) for number, at, size in reading.extents]
        return hashes.text, tuple(extents)


class _Reading:
    """One pass over a file. `extents` has NEW in place of the part that the changed pages will form."""

    def __init__(self, old: Sequence[Extent], part_bytes: Mapping[int, int], old_pages: set[bytes]) -> None:
        self._old = old
        self._old_starts = [0, *accumulate(length for _, _, length in old)]
        self._old_pages = old_pages
        self._kept_parts = deltas.parts_worth_keeping(old, part_bytes) - {HOLE}
        self._is_too_short = deltas.mark_shortest(old)
        self._whole = blake3()
        self._pages: set[bytes] = set()
        self.extents: list[Extent] = []

    def hashes(self) -> _Hashes:
        return _Hashes(self._whole.hexdigest(), self._pages)

    def changed_pages(self, fd: int, ranges: Iterable[Range], size: int) -> Iterator[bytes]:
        """Read the data ranges of a file, and yield the pages that must be stored."""
        at = 0
        new_bytes = 0
        for start, end in _pages_of(ranges):
            self._append(HOLE, 0, start - at)
            page = b"".join(content.blocks(fd, start, end))
            self._whole.update(page)
            digest = blake3(page, key=start.to_bytes(32)).digest(deltas.HASH_BYTES)
            self._pages.add(digest)
            stored = self._stored_at(start, end) if digest in self._old_pages else None
            if stored is None:
                self._append(deltas.NEW, new_bytes, len(page))
                new_bytes += len(page)
                yield page
            else:
                self._append(*stored)
            at = end
        self._append(HOLE, 0, size - at)

    def _stored_at(self, start: int, end: int) -> Extent | None:
        """Return where an unchanged page is stored, or None if the bounds on parts and extents need a new copy."""
        index = bisect_right(self._old_starts, start) - 1
        number, offset, _ = self._old[index]
        is_kept = number in self._kept_parts and not self._is_too_short[index]
        if not is_kept or end > self._old_starts[index + 1] or len(self.extents) >= deltas.EXTENTS_MAX:
            return None
        return number, offset + start - self._old_starts[index], end - start

    def _append(self, number: int, offset: int, length: int) -> None:
        """Add an extent, or extend the last one if the two are adjacent in their part."""
        if not length:
            return
        if self.extents:
            last_number, last_offset, last_length = self.extents[-1]
            if (last_number, last_offset + last_length) == (number, offset):
                self.extents[-1] = (number, last_offset, last_length + length)
                return
        self.extents.append((number, offset, length))


def _pages_of(ranges: Iterable[Range]) -> Iterator[Range]:
    """Split ranges at the page boundaries."""
    for start, end in ranges:
        at = start
        while at < end:
            page_bytes = PAGE_BYTES if at < SMALL_PAGES_END else content.BLOCK_BYTES
            page_end = min(end, at - at % page_bytes + page_bytes)
            yield at, page_end
            at = page_end
