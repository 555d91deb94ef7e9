"""Reads the header of a database file (https://www.sqlite.org/fileformat2.html#the_database_header)."""

from protocol.composites import Meta
from protocol.values import USED
from storage.portable.sqlite_files import SQLITE_MAGIC
from storage.segments.format import PAGE_SIZES

HEADER_BYTES = 100
PAGE_SIZE = slice(16, 18)
FORMAT_VERSIONS = slice(18, 20)  # for writing and for reading: 1 with a rollback journal, 2 with a WAL
RESERVED_BYTES = 20  # the number of bytes at the end of each page that an extension uses
CHANGE_COUNTER = slice(24, 28)  # counts the commits through a rollback journal
SIZE_IN_PAGES = slice(28, 32)
FREE_PAGES = slice(36, 40)
SCHEMA_COOKIE = slice(40, 44)  # connections parse the schema again when it changes
LARGEST_ROOT_PAGE = slice(52, 56)  # zero without auto-vacuum
VALID_FOR = slice(92, 96)  # the change counter at the time when SIZE_IN_PAGES was written
SQLITE_VERSION = slice(96, 100)  # of the library that last advanced the change counter
WAL_FORMAT = 2
PAGES_WITH_PAYLOAD = (2, 10, 13)  # the first byte of an index's interior page, of its leaf, and of a table's leaf
CELL_COUNT = slice(3, 5)  # in such a page


def is_database_header(header: bytes) -> bool:
    """Whether a file's first bytes are a whole header that begins with SQLite's magic string."""
    return len(header) >= HEADER_BYTES and header.startswith(SQLITE_MAGIC)


def is_wal_mode(header: bytes) -> bool:
    """Whether a database commits through a WAL. SQLite stores this journal mode in the file, but none of the others."""
    return WAL_FORMAT in header[FORMAT_VERSIONS]


def page_bytes_of(header: bytes) -> int:
    """Return the page size. The field has two bytes, so SQLite stores 65,536 as 1."""
    if header[PAGE_SIZE] == b"\0\1":
        return 1 << 16
    return int.from_bytes(header[PAGE_SIZE])


def change_counter_of(header: bytes) -> int:
    return int.from_bytes(header[CHANGE_COUNTER])


def pages_in_use(header: bytes) -> int:
    """Return the number of pages that are not on the free list."""
    return int.from_bytes(header[SIZE_IN_PAGES]) - int.from_bytes(header[FREE_PAGES])


def cells_in(page: bytes | memoryview) -> int:
    """Return the number of rows or index entries in a page (fileformat2.html, section 1.6)."""
    return int.from_bytes(page[CELL_COUNT]) if page[0] in PAGES_WITH_PAYLOAD else 0


def stated_bytes(header: bytes) -> int:
    """Return the size of a database according to its header, or 0 if the header does not state a valid one.

    SQLite before 3.7.0 commits without updating the size. The size is therefore valid only if it was written with the
    current change counter (fileformat2.html, section 1.3.7).
    """
    page_bytes = page_bytes_of(header)
    if header[CHANGE_COUNTER] != header[VALID_FOR] or page_bytes not in PAGE_SIZES:
        return 0
    return int.from_bytes(header[SIZE_IN_PAGES]) * page_bytes


def used_meta(header: bytes, size: int) -> Meta:
    """Return the metadata that states a database's size without its free pages, or nothing for another file.

    `DELETE` leaves the freed pages in the file, so only this figure shows retention that a database has lost its rows.
    """
    if not is_database_header(header):
        return ()
    free_bytes = int.from_bytes(header[FREE_PAGES]) * page_bytes_of(header)
    return ((USED, max(1, size - free_bytes)),)
