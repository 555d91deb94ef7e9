"""Reads sizes from a database's header (https://www.sqlite.org/fileformat2.html#the_database_header)."""

from __future__ import annotations

from node.ingest.sqlite.snapshot import HEADER_BYTES
from protocol.composites import Meta
from protocol.replication.protected_copies import USED
from storage.portable.sqlite_files import SQLITE_MAGIC
from storage.segments.format import PAGE_SIZES


def used_meta(header: bytes, size: int) -> Meta:
    """Return the metadata that states a database's size without its free pages, which `DELETE` leaves in the file."""
    if len(header) < HEADER_BYTES or not header.startswith(SQLITE_MAGIC):
        return ()
    free_bytes = int.from_bytes(header[36:40]) * page_bytes_of(header)
    return ((USED, max(1, size - free_bytes)),)


def stated_bytes(header: bytes) -> int:
    """Return the size of a database according to its header, or 0 if that is not valid."""
    is_valid = header[24:28] == header[92:96] and page_bytes_of(header) in PAGE_SIZES
    return int.from_bytes(header[28:32]) * page_bytes_of(header) if is_valid else 0


def page_bytes_of(header: bytes) -> int:
    return 1 << 16 if header[16:18] == b"\0\1" else int.from_bytes(header[16:18])
