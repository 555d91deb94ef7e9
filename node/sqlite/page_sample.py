"""Tells inserts from a rewrite, by looking for the rows of a few old pages in the pages that have changed.

Inserts at random keys overwrite as many pages as a rewrite does, but every *cell* (a row or an index entry) survives,
in its page or in another changed one. The old pages are kept in memory, because a writer need not keep its segments.
See https://www.sqlite.org/fileformat2.html#b_tree_pages for the format.
"""

import struct
from collections.abc import Iterable, Iterator

from node.sqlite.header import FREE_PAGES, PAGES_WITH_PAYLOAD, RESERVED_BYTES, cells_in, stated_bytes

SAMPLED_PAGES = 32  # a rewrite of a quarter of the pages misses all of them once in 10,000 times
FREE_SHARE_MAX = 0.25  # with more free pages, too few sampled ones have rows
COUNTER_BYTES_MAX = 64  # an insert may also update a few counters, such as those of AUTOINCREMENT
INDEX_INTERIOR = 2
TABLE_INTERIOR = 5
TABLE_LEAF = 13
PAGE_NUMBER_BYTES = 4
GOLDEN_RATIO = 0x9E3779B1  # times 2**32; its multiples spread evenly


class PageSample:
    """Keeps the content of a database's header page, and of pages that are spread over the whole file."""

    def __init__(self) -> None:
        self._current: dict[int, bytes] = {}
        self._rank_max = 1 << 32
        self._committed: dict[int, bytes] = {}  # as in the last snapshot
        self._overwritten: set[int] = set()  # those of `_committed` that have changed since

    def note(self, page: int, content: bytes | memoryview, has_changed: bool) -> None:
        """Call this for all pages of the first scan, and then for each changed one."""
        if has_changed and page in self._committed:
            self._overwritten.add(page)
        if _rank(page) <= self._rank_max:
            self._current[page] = bytes(content)
            if len(self._current) > SAMPLED_PAGES:
                last = max(self._current, key=_rank)
                del self._current[last]
                self._rank_max = _rank(last) - 1

    def note_commit(self) -> None:
        self._committed = dict(self._current)
        self._overwritten = set()

    def has_kept_cells(self, changed_pages: Iterable[bytes]) -> bool:
        """Whether the database still has all sampled cells of the last snapshot. False if that is uncertain."""
        if not self._covers_losses():
            return False
        usable_bytes = len(self._committed[0]) - self._committed[0][RESERVED_BYTES]
        missing: set[bytes] = set()
        try:
            for page in self._overwritten - {0}:
                content = self._committed[page]
                if content[0] not in (*PAGES_WITH_PAYLOAD, TABLE_INTERIOR) and any(content):
                    return False  # it may have had the rest of a long row
                missing.update(_cells(content, usable_bytes))
            for content in changed_pages:
                if not missing:
                    break
                missing.difference_update(_cells(content, usable_bytes))
        except IndexError, struct.error:  # a damaged page
            return False
        return sum(map(len, missing)) <= COUNTER_BYTES_MAX

    def _covers_losses(self) -> bool:
        """Whether a loss would show in the sample. A freed page keeps its content, and a file may have shrunk."""
        if 0 not in self._committed:
            return False
        before = self._committed[0]
        after = self._current[0]
        pages = stated_bytes(before) // len(before)
        free_pages = int.from_bytes(before[FREE_PAGES])
        has_freed = int.from_bytes(after[FREE_PAGES]) > free_pages or stated_bytes(after) < stated_bytes(before)
        return max(self._committed) < pages and free_pages <= FREE_SHARE_MAX * pages and not has_freed


def _rank(page: int) -> int:
    """The pages with the lowest ranks are sampled. Page 0 always is."""
    return page * GOLDEN_RATIO & 0xFFFF_FFFF


def _cells(page: bytes, usable_bytes: int) -> Iterator[bytes]:
    """Yield a page's rows or index entries. They keep these bytes when SQLite moves them to another page."""
    is_interior = page[0] == INDEX_INTERIOR
    is_table = page[0] == TABLE_LEAF
    child_bytes = PAGE_NUMBER_BYTES if is_interior else 0  # in the page's header, and before each cell
    local_max = usable_bytes - 35 if is_table else (usable_bytes - 12) * 64 // 255 - 23
    local_min = (usable_bytes - 12) * 32 // 255 - 23
    for offset in struct.unpack_from(f">{cells_in(page)}H", page, 8 + child_bytes):
        start = offset + child_bytes
        payload_bytes, payload_at = _varint(page, start)
        if is_table:
            _, payload_at = _varint(page, payload_at)  # the rowid
        if payload_bytes > local_max:  # the rest is in overflow pages
            local_bytes = local_min + (payload_bytes - local_min) % (usable_bytes - PAGE_NUMBER_BYTES)
            payload_bytes = (local_bytes if local_bytes <= local_max else local_min) + PAGE_NUMBER_BYTES
        yield page[start : payload_at + payload_bytes]


def _varint(page: bytes, start: int) -> tuple[int, int]:
    """Return the variable-length integer at an offset, and the offset after it."""
    value = 0
    for at in range(start, start + 8):
        value = value << 7 | page[at] & 0x7F
        if page[at] < 0x80:
            return value, at + 1
    return value << 8 | page[start + 8], start + 9
