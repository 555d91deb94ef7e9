"""Sizes the page cache of a read-only connection.

The cache is small, because every commit empties it, which fragments a busy agent's heap. A pass over the whole manifest
joins tables that are in different orders, though. With the small cache, it reads a page for nearly every row.
"""

import time

READER_CACHE_KIB = 256  # a lookup reads only a few pages, and the kernel caches the rest
PASS_CACHE_KIB = 8_192  # the records of 30,000 files; SQLite allocates only the pages that it reads
PASS_SECONDS = 2.0  # the statements of a pass are closer together than this


class ReaderCache:
    def __init__(self) -> None:
        self._size_kib = READER_CACHE_KIB
        self._pass_ends = 0.0

    def note_pass(self) -> None:
        """Enlarge the cache from the next statement on. The first statement after the pass frees it."""
        self._pass_ends = time.monotonic() + PASS_SECONDS

    def resizing(self) -> str:
        """Return the pragma that the connection must run before its next statement, or ""."""
        size_kib = PASS_CACHE_KIB if time.monotonic() < self._pass_ends else READER_CACHE_KIB
        if size_kib == self._size_kib:
            return ""
        self._size_kib = size_kib
        return f"PRAGMA cache_size=-{size_kib}"
