"""Remembers the hash of each page of a stream's newest state, and the segment that has it.

The table takes 0.5% of the file's size. Beyond a small size it is in a temporary file, so memory does not grow with the
number and the size of the databases.
"""

import errno
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import SpooledTemporaryFile

from node.sqlite.pages import BLOCK_PAGES
from protocol.values import Digest
from storage.files import os_error
from storage.segments.format import CHECKSUM_MASK, HASH_BYTES, checksum_term

IN_MEMORY_BYTES = 64 << 10  # enough for a file of 11 MiB
OWNERS_AT = (1 + BLOCK_PAGES) * HASH_BYTES
CELLS_AT = OWNERS_AT + 4 * BLOCK_PAGES
ROW_BYTES = CELLS_AT + 2 * BLOCK_PAGES
NO_HASH = bytes(HASH_BYTES)


@dataclass(slots=True, eq=False)
class Layer:
    """One segment of the stream. `live` counts the `stored` pages that no later segment has replaced."""

    sequence: int  # from 1
    digest: Digest = b""  # empty while the segment is being written
    stored: int = 0
    live: int = 0
    blocks: array[int] = field(default_factory=lambda: array("I"))  # those in which it has had pages

    @property
    def garbage(self) -> int:
        """The number of stored pages that a later segment has replaced, or that the file no longer has."""
        return self.stored - self.live


class Row:
    """The entries of one block of pages. Its bytes are the block's hash, and the pages' hashes, owners and cells."""

    def __init__(self, block: int, raw: bytes) -> None:
        self.block = block
        self.raw = bytearray(raw.ljust(ROW_BYTES, b"\0"))
        self.owners = memoryview(self.raw)[OWNERS_AT:CELLS_AT].cast("I")  # the sequence of each page's layer, or 0
        self.cells = memoryview(self.raw)[CELLS_AT:].cast("H")

    @property
    def block_hash(self) -> bytes:
        """The hash of the whole block, with which a scan skips it if it is unchanged. NO_HASH if it is unknown."""
        return bytes(self.raw[:HASH_BYTES])

    @block_hash.setter
    def block_hash(self, hashed: bytes) -> None:
        self.raw[:HASH_BYTES] = hashed

    def hash_of(self, page: int) -> bytes:
        """Return the hash of a page's newest stored content, or NO_HASH if the stream does not have the page."""
        at = (1 + page % BLOCK_PAGES) * HASH_BYTES
        return bytes(self.raw[at : at + HASH_BYTES])

    def owner_of(self, page: int) -> int:
        """Return the sequence of the layer that has a page's newest content, or 0 if none has the page."""
        return self.owners[page % BLOCK_PAGES]

    def set_page(self, page: int, hashed: bytes, owner: int) -> None:
        """Set a page's hash and layer. The block's hash is then unknown until a scan has read the whole block."""
        at = (1 + page % BLOCK_PAGES) * HASH_BYTES
        self.raw[at : at + HASH_BYTES] = hashed
        self.owners[page % BLOCK_PAGES] = owner
        self.block_hash = NO_HASH


class PageTable:
    """One thread at a time may use it. A row that was changed must be saved."""

    def __init__(self, folder: Path) -> None:
        self._file = SpooledTemporaryFile(IN_MEMORY_BYTES, buffering=0, dir=str(folder))  # noqa: SIM115
        self.layers: dict[int, Layer] = {}  # by sequence
        self.checksum = 0  # the checksum of the file (`storage.segments.format`)
        self.cells = 0  # of all pages, once a full scan has counted them
        self._end = 0  # no page from this one on has an entry

    def close(self) -> None:
        self._file.close()

    def row(self, block: int) -> Row:
        """Return a copy of a block's entries. They are empty for a block that was never saved."""
        self._file.seek(block * ROW_BYTES)
        return Row(block, self._file.read(ROW_BYTES))

    def save(self, row: Row) -> None:
        """Write a changed row back. A short write means a full disk, and raises so that no torn row is relied on."""
        self._file.seek(row.block * ROW_BYTES)
        if self._file.write(row.raw) != ROW_BYTES:
            raise os_error(errno.ENOSPC)

    def assign(self, row: Row, page: int, hashed: bytes, layer: Layer | None) -> None:
        """Record that a layer has a page's newest content or, with None, that the page no longer exists.

        This also updates the file's checksum, and the counts of live pages that decide which segments are still needed.
        """
        if previous_owner := row.owner_of(page):
            self.layers[previous_owner].live -= 1
        change = checksum_term(page, hashed) - checksum_term(page, row.hash_of(page))
        self.checksum = (self.checksum + change) & CHECKSUM_MASK
        if layer is None:
            row.set_page(page, hashed, owner=0)
            return
        row.set_page(page, hashed, layer.sequence)
        layer.live += 1
        self._end = max(self._end, page + 1)
        if not layer.blocks or layer.blocks[-1] != row.block:
            layer.blocks.append(row.block)

    def set_cells(self, row: Row, page: int, cells: int) -> None:
        self.cells += cells - row.cells[page % BLOCK_PAGES]
        row.cells[page % BLOCK_PAGES] = cells

    def truncate(self, pages: int) -> None:
        """Remove the entries beyond the end of a file that has shrunk to this many pages.

        Otherwise those pages would stay in the checksum, and their segments would still count as needed.
        """
        if pages >= self._end:
            return
        last_block = (self._end - 1) // BLOCK_PAGES
        for block in range(pages // BLOCK_PAGES, last_block + 1):
            row = self.row(block)
            first_page = max(pages, block * BLOCK_PAGES)
            for page in range(first_page, (block + 1) * BLOCK_PAGES):
                self.assign(row, page, NO_HASH, None)
                self.set_cells(row, page, 0)
            self.save(row)
        self._end = pages

    def pages_of(self, layer: Layer) -> Iterator[int]:
        """Yield the pages whose newest content is in a layer. They must be stored again before it can be dropped."""
        for block in set(layer.blocks):
            for page, owner in enumerate(self.row(block).owners, block * BLOCK_PAGES):
                if owner == layer.sequence:
                    yield page
