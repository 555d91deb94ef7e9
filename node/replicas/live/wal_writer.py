"""Appends a transaction to the WAL of a replica that programs have open. Everything here blocks.

SQLite's public interface cannot write pages, so this module writes the frames (sqlite.org/fileformat2.html, section 4)
and their entries in the wal-index (sqlite.org/walformat.html, section 2). It follows the order of `sqlite3WalFrames` in
wal.c: frames, sync, index entries, index header. Readers ignore everything that the index header does not count, so an
interrupted transaction has no effect.
"""

import mmap
import os
import struct
from array import array
from collections.abc import Iterable

from node.sqlite import locks, wal_format
from node.sqlite.locks import LockRange
from node.sqlite.wal_format import FRAME_HEADER_BYTES, HEADER_BYTES, INDEX_HEADER_BYTES, VERSION, WORD_MASK, IndexFields
from storage.errors import StoreError
from storage.files import FileLayer

# Each block of the wal-index has an array with the page number of each frame, and a hash table of that array.
BLOCK_BYTES = 32_768
BLOCK_FRAMES = 4_096
HEADER_WORDS = 34  # the index header takes this many entries of the first block's array
HASH_SLOTS = 8_192
HASH_FACTOR = 383
READERS = 5  # slots, each with a lock and the number of frames that its readers see (walformat.html, section 2.1.3)
READ_MARKS_AT = 100
READ_LOCKS_AT = 123


class WalWriter:
    """Reads and extends one WAL. The caller holds its write lock. Pages and frames count from 0."""

    def __init__(self, wal_fd: int, index_fd: int, page_bytes: int) -> None:
        self._wal_fd = wal_fd
        self._index_fd = index_fd
        self._page_bytes = page_bytes
        self.index = self.read_index()
        self._newest_frames = self._read_frame_table()

    def read_index(self) -> IndexFields:
        """Read the index header. Raise StoreError if it is invalid, in which case the next connection rebuilds it."""
        copies = os.pread(self._index_fd, 2 * INDEX_HEADER_BYTES, 0)
        fields = IndexFields.parse(copies)
        if fields is None or not copies.startswith(fields.encode()):
            raise StoreError("the replica's -shm file is invalid; will retry")
        return fields

    def _read_frame_table(self) -> dict[int, int]:
        """Return the newest committed frame of each page in the WAL."""
        end = HEADER_WORDS + self.index.frames
        entries = array("I")
        for block in range(-(-end // BLOCK_FRAMES)):
            entries.frombytes(os.pread(self._index_fd, 4 * BLOCK_FRAMES, block * BLOCK_BYTES))
        return {number - 1: frame for frame, number in enumerate(entries[HEADER_WORDS:end])}

    def _offset(self, frame: int) -> int:
        return HEADER_BYTES + frame * (FRAME_HEADER_BYTES + self._page_bytes)

    def read(self, page: int) -> bytes:
        """Return a page as it was before `commit`, or nothing if only the database file has it."""
        frame = self._newest_frames.get(page)
        if frame is None:
            return b""
        return os.pread(self._wal_fd, self._page_bytes, self._offset(frame) + FRAME_HEADER_BYTES)

    def has_only_current_readers(self) -> bool:
        """Whether every reader sees the last commit, so that a checkpoint can move all frames into the database."""
        marks = struct.unpack(f"={READERS}I", os.pread(self._index_fd, 4 * READERS, READ_MARKS_AT))
        outdated = (slot for slot, frames in enumerate(marks) if frames < self.index.frames)
        return not any(locks.is_known_locked(self._index_fd, LockRange(READ_LOCKS_AT + slot, 1)) for slot in outdated)

    def commit(self, pages: Iterable[tuple[int, bytes]], count: int, file_pages: int) -> None:
        """Append `count` pages as one transaction, after which the database has `file_pages` pages."""
        index = self.index if self.index.frames else self._restart()
        order = ">" if index.has_big_endian_checksums else "<"
        checksum = (index.first_checksum, index.second_checksum)
        numbers = array("I")
        for page, content in pages:
            is_last = len(numbers) == count - 1
            start = struct.pack(">2I", page + 1, file_pages if is_last else 0)
            checksum = wal_format.checksum_of(start + content, order, checksum)
            frame = start + index.salts + struct.pack(">2I", *checksum) + content
            FileLayer().pwrite(self._wal_fd, frame, self._offset(index.frames + len(numbers)))
            numbers.append(page + 1)
        os.fsync(self._wal_fd)
        self._add_entries(index.frames, numbers)
        self.index = index._replace(
            commits=(index.commits + 1) & WORD_MASK,
            page_bytes=1 if self._page_bytes == 1 << 16 else self._page_bytes,
            frames=index.frames + count,
            file_pages=file_pages,
            first_checksum=checksum[0],
            second_checksum=checksum[1],
        )
        # Readers compare the two copies, and read them in the opposite order.
        encoded = self.index.encode()
        os.pwrite(self._index_fd, encoded, INDEX_HEADER_BYTES)
        os.pwrite(self._index_fd, encoded, 0)

    def _restart(self) -> IndexFields:
        """Begin an empty WAL with new salts, which invalidate any old frames. Return the matching index header."""
        salts = os.urandom(8)
        fields = struct.pack(">4I8s", wal_format.MAGIC, VERSION, self._page_bytes, 0, salts)
        first, second = wal_format.checksum_of(fields, "<")
        FileLayer().pwrite(self._wal_fd, fields + struct.pack(">2I", first, second), 0)
        return self.index._replace(
            has_big_endian_checksums=0, salts=salts, first_checksum=first, second_checksum=second
        )

    def _add_entries(self, first_frame: int, numbers: array[int]) -> None:
        """Enter the page numbers of consecutive new frames in the index, which readers are searching meanwhile."""
        done = 0
        while done < len(numbers):
            block, position = divmod(HEADER_WORDS + first_frame + done, BLOCK_FRAMES)
            batch = numbers[done : done + BLOCK_FRAMES - position]
            # A write through the mapping would raise SIGBUS on a full disk, so the block is allocated first.
            size = os.fstat(self._index_fd).st_size
            FileLayer().pwrite(self._index_fd, bytes(max(0, (block + 1) * BLOCK_BYTES - size)), size)
            skipped = HEADER_WORDS if block == 0 else 0
            start = block * BLOCK_BYTES
            middle = start + 4 * BLOCK_FRAMES
            with (
                mmap.mmap(self._index_fd, 0) as memory,
                memoryview(memory)[start + 4 * skipped : middle].cast("I") as entries,
                memoryview(memory)[middle : start + BLOCK_BYTES].cast("H") as slots,
            ):
                _add_to_block(entries, slots, position - skipped, batch)
            done += len(batch)


def _add_to_block(entries: memoryview, slots: memoryview, used: int, numbers: array[int]) -> None:
    """Add page numbers after the first `used` entries of a block. A hash slot has an entry's position plus one."""
    # An earlier generation of the WAL, or an interrupted transaction, may have left further entries.
    for slot, position in enumerate(slots):
        if position > used:
            slots[slot] = 0
    entries[used:] = numbers + array("I", bytes(4 * (len(entries) - used - len(numbers))))
    for position, number in enumerate(numbers, used + 1):
        first_slot = number * HASH_FACTOR
        for probe in range(first_slot, first_slot + HASH_SLOTS):
            if not slots[probe % HASH_SLOTS]:
                slots[probe % HASH_SLOTS] = position
                break
