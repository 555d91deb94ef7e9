"""Reads and writes SQLite's rollback journal (sqlite.org/fileformat2.html, section 3).

A journal has the original content of the pages that a transaction changes, with two exceptions: pages beyond the old
end of the file, and leaves of the free list. The trunk page that listed such a leaf is in the journal.
"""

from __future__ import annotations

import os
import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field

from storage.segments.format import PAGE_SIZES

MAGIC = bytes.fromhex("d9d505f920a163d7")
SECTOR_BYTES = 512  # the header of our own journals is padded to this
RECORDS_MAX = 4096  # reading more takes so long that the next journal is missed anyway
CHANGE_COUNTER = slice(24, 28)  # in the database header
_HEADER = struct.Struct(">8s5I")
_UNCOUNTED = 0xFFFFFFFF  # as the number of records: they go on to the end of the file


@dataclass(slots=True)
class Transaction:
    """The pages that a transaction may have changed, counted from 0, and the change counter before it."""

    old_pages: int  # the size of the file before it; the journal lists no page beyond that
    pages: list[int] = field(default_factory=list)
    counter: int | None = None  # None until the transaction has begun to commit


def is_active(fd: int) -> bool:
    """Whether a journal belongs to a transaction that may have written to the database."""
    return os.pread(fd, len(MAGIC), 0) == MAGIC


def names_other_file(path: str) -> bool:
    """Whether a journal ends with the path of a super-journal, which SQLite would open and delete in a recovery."""
    with suppress(FileNotFoundError), open(path, "rb") as file:
        start = max(0, os.fstat(file.fileno()).st_size - len(MAGIC))
        return is_active(file.fileno()) and os.pread(file.fileno(), len(MAGIC), start) == MAGIC
    return False


def read_journal(fd: int) -> Transaction | None:
    """Read a journal that is complete. Returns None if it is not valid or too long."""
    first, size = os.pread(fd, _HEADER.size, 0), os.fstat(fd).st_size
    if len(first) < _HEADER.size:
        return None
    magic, _, _, old_pages, sector, page_bytes = _HEADER.unpack(first)
    if magic != MAGIC or page_bytes not in PAGE_SIZES or not _HEADER.size <= sector <= 1 << 16:
        return None
    found, offset, records = Transaction(old_pages), 0, 0
    while len(raw := os.pread(fd, _HEADER.size, offset)) == _HEADER.size and raw.startswith(MAGIC):
        count, offset = _HEADER.unpack(raw)[1], offset + sector
        count = max(0, size - offset) // (page_bytes + 8) if count == _UNCOUNTED else count
        if (records := records + count + 1) > RECORDS_MAX:
            return None
        for _ in range(count):
            record = os.pread(fd, page_bytes + 8, offset)
            if len(record) < page_bytes + 8:
                return None
            _note(found, int.from_bytes(record[:4]), record[4:-4])
            offset += len(record)
        offset += -offset % sector
    return found if os.pread(fd, _HEADER.size, 0) == first else None


def _note(found: Transaction, number: int, original: bytes) -> None:
    old_pages = found.old_pages
    if number == 1:
        found.counter = int.from_bytes(original[CHANGE_COUNTER])
    found.pages += (page - 1 for page in (number, *_leaves(original, old_pages)) if 0 < page <= old_pages)


def _leaves(page: bytes, file_pages: int) -> tuple[int, ...]:
    """Return the leaves that a page lists if it can be a trunk of the free list. Listing too many is harmless."""
    following, count = struct.unpack(">2I", page[:8])
    is_trunk = following <= file_pages and count <= len(page) // 4 - 2
    return struct.unpack_from(f">{count}I", page, 8) if is_trunk else ()


def journal_of(originals: Iterator[tuple[int, bytes]], page_bytes: int, file_pages: int) -> Iterator[bytes]:
    """Yield a journal that restores these pages, counted from 0, and the size of the file."""
    nonce = int.from_bytes(os.urandom(4))
    yield _HEADER.pack(MAGIC, _UNCOUNTED, nonce, file_pages, SECTOR_BYTES, page_bytes).ljust(SECTOR_BYTES, b"\0")
    for page, content in originals:
        checksum = (nonce + sum(content[page_bytes - 200 : 0 : -200])) & 0xFFFFFFFF
        yield b"".join(((page + 1).to_bytes(4), content, checksum.to_bytes(4)))
