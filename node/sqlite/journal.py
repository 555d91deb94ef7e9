"""Reads and writes SQLite's rollback journal (sqlite.org/fileformat2.html, section 3).

A journal has the original content of the pages that a transaction changes, with two exceptions: pages beyond the old
end of the file, and leaves of the free list. The trunk page that listed such a leaf is in the journal.

It consists of segments. Each has a header that is padded to a sector, followed by records:

    page number, counted from 1 | original content | checksum

On NFS, an open journal can undo a commit, so only `DatabaseFiles.open_journal` opens a user's journal.
"""

import os
import struct
from collections.abc import Iterator
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from node.sqlite.header import change_counter_of
from storage.portable.sqlite_files import JournalInUseError
from storage.segments.format import PAGE_SIZES

MAGIC = bytes.fromhex("d9d505f920a163d7")
SECTOR_BYTES = 512  # the header of our own journals is padded to this
RECORDS_MAX = 4096  # reading more takes so long that the next journal is missed anyway
_HEADER = struct.Struct(">8s5I")
_UNCOUNTED = 0xFFFFFFFF  # as the number of records: they go on to the end of the file


class _SegmentHeader(NamedTuple):
    magic: bytes
    records: int
    nonce: int  # the initial value of each record's checksum
    old_pages: int
    sector_bytes: int
    page_bytes: int

    @property
    def is_valid(self) -> bool:
        """Whether this is a journal's header, with a page size and a sector size that SQLite can have written."""
        return self.magic == MAGIC and self.page_bytes in PAGE_SIZES and _HEADER.size <= self.sector_bytes <= 1 << 16


@dataclass(slots=True)
class Transaction:
    """The pages that a transaction may have changed, counted from 0, and the change counter before it."""

    old_pages: int  # the size of the file before it; the journal lists no page beyond that
    pages: list[int] = field(default_factory=list)
    counter: int | None = None  # None until the transaction has begun to commit

    def add_record(self, number: int, original: bytes) -> None:
        """Add a journal record's page, counted from 1, and the free pages that it lists.

        SQLite reuses such free pages without journaling them. Page 1 also has the change counter.
        """
        if number == 1:
            self.counter = change_counter_of(original)
        for page in (number, *_free_list_leaves(original, self.old_pages)):
            if 0 < page <= self.old_pages:
                self.pages.append(page - 1)


def is_active(fd: int) -> bool:
    """Whether a journal belongs to a transaction that may have written to the database.

    SQLite writes the magic before it changes the database, and empties, zeroes or deletes the journal afterwards.
    """
    return os.pread(fd, len(MAGIC), 0) == MAGIC


def may_be_active(opening: AbstractContextManager[int]) -> bool:
    """Whether the journal that `DatabaseFiles` is asked to open is active, or must stay closed for now."""
    try:
        with opening as fd:
            return is_active(fd)
    except FileNotFoundError:
        return False
    except JournalInUseError:
        return True


def names_super_journal(path: str) -> bool:
    """Whether an active journal ends with the path of a super-journal, which SQLite would delete in a recovery.

    A transaction of several databases appends that path, followed by the magic.
    """
    with suppress(FileNotFoundError), open(path, "rb") as file:
        fd = file.fileno()
        last_bytes_at = max(0, os.fstat(fd).st_size - len(MAGIC))
        return is_active(fd) and os.pread(fd, len(MAGIC), last_bytes_at) == MAGIC
    return False


def read_journal(fd: int) -> Transaction | None:
    """Return the pages that the transaction of a complete journal may have changed.

    Returns None if the journal cannot name them all: it is invalid, cut off, too long, or was overwritten meanwhile.
    The source then reports a gap, which causes a full scan.
    """
    first = _read_segment_header(fd, 0)
    file_bytes = os.fstat(fd).st_size
    if first is None or not first.is_valid:
        return None
    transaction = Transaction(first.old_pages)
    record_bytes = 4 + first.page_bytes + 4
    offset = 0
    reads = 0
    while (segment := _read_segment_header(fd, offset)) is not None and segment.magic == MAGIC:
        offset += first.sector_bytes
        records = segment.records
        if records == _UNCOUNTED:
            records = max(0, file_bytes - offset) // record_bytes
        reads += 1 + records
        if reads > RECORDS_MAX:
            return None
        for _ in range(records):
            record = os.pread(fd, record_bytes, offset)
            if len(record) < record_bytes:
                return None
            transaction.add_record(int.from_bytes(record[:4]), record[4:-4])
            offset += record_bytes
        offset += -offset % first.sector_bytes  # the next segment begins at a sector
    if _read_segment_header(fd, 0) != first:
        return None
    return transaction


def _read_segment_header(fd: int, offset: int) -> _SegmentHeader | None:
    """Unpack the bytes at an offset as a header, without checking them. Return None at the end of the file."""
    raw = os.pread(fd, _HEADER.size, offset)
    if len(raw) < _HEADER.size:
        return None
    return _SegmentHeader(*_HEADER.unpack(raw))


def _free_list_leaves(page: bytes, file_pages: int) -> tuple[int, ...]:
    """Return the leaves that a page lists if it can be a trunk of the free list (fileformat2.html, section 1.5).

    A page does not state its type, so any page with plausible numbers counts. A false leaf costs only one more read.
    """
    next_trunk, leaf_count = struct.unpack(">2I", page[:8])
    leaves_max = len(page) // 4 - 2
    if next_trunk > file_pages or leaf_count > leaves_max:
        return ()
    return struct.unpack_from(f">{leaf_count}I", page, 8)


def journal_of(originals: Iterator[tuple[int, bytes]], page_bytes: int, file_pages: int) -> Iterator[bytes]:
    """Yield the bytes of a journal from which SQLite restores these pages, counted from 0, and the size of the file.

    A holder writes it before it updates a replica in place, so that SQLite undoes an update that a crash interrupts.
    """
    nonce = int.from_bytes(os.urandom(4))
    header = _HEADER.pack(MAGIC, _UNCOUNTED, nonce, file_pages, SECTOR_BYTES, page_bytes)
    yield header.ljust(SECTOR_BYTES, b"\0")
    for page, content in originals:
        sampled_bytes = content[page_bytes - 200 : 0 : -200]  # SQLite's checksum covers only every 200th byte
        checksum = (nonce + sum(sampled_bytes)) & 0xFFFFFFFF
        yield b"".join(((page + 1).to_bytes(4), content, checksum.to_bytes(4)))
