"""Remembers the hash of each page of a stream's newest state, and the segment that has it.

The table takes 0.5% of the file's size. Beyond a small size it is in a temporary file, so memory does not grow with the
number and the size of the databases.
"""

from __future__ import annotations

import errno
import os
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import SpooledTemporaryFile

from node.ingest.pages import BLOCK_PAGES
from protocol.values import Digest
from storage.segments.format import CHECKSUM_MASK, HASH_BYTES, checksum_term

IN_MEMORY_BYTES = 64 << 10  # enough for a file of 12 MiB
OWNERS_AT = (1 + BLOCK_PAGES) * HASH_BYTES
ROW_BYTES = OWNERS_AT + 4 * BLOCK_PAGES
NO_HASH = bytes(HASH_BYTES)


@dataclass(slots=True, eq=False)
class Layer:
    """One segment of the stream. `live` counts the `stored` pages that no later segment has replaced."""

    sequence: int  # from 1
    digest: Digest = b""  # empty while the segment is being written
    stored: int = 0
    live: int = 0
    blocks: array[int] = field(default_factory=lambda: array("I"))  # those in which it has had pages


class Row:
    """The entries of one block: a hash of all its content (zero if unknown), and each page's hash and layer."""

    def __init__(self, block: int, raw: bytes) -> None:
        self.block, self.raw = block, bytearray(raw.ljust(ROW_BYTES, b"\0"))
        self.owners = memoryview(self.raw)[OWNERS_AT:].cast("I")

    @property
    def whole(self) -> bytes:
        return bytes(self.raw[:HASH_BYTES])

    @whole.setter
    def whole(self, hashed: bytes) -> None:
        self.raw[:HASH_BYTES] = hashed

    def hash_of(self, page: int) -> bytes:
        at = (1 + page % BLOCK_PAGES) * HASH_BYTES
        return bytes(self.raw[at : at + HASH_BYTES])


class PageTable:
    """One thread at a time may use it. A row that was changed must be saved."""

    def __init__(self, folder: Path) -> None:
        self._file = SpooledTemporaryFile(IN_MEMORY_BYTES, buffering=0, dir=str(folder))  # noqa: SIM115
        self.layers: dict[int, Layer] = {}  # by sequence
        self.checksum = 0
        self._end = 0  # no page from this one on has an entry

    def close(self) -> None:
        self._file.close()

    def row(self, block: int) -> Row:
        self._file.seek(block * ROW_BYTES)
        return Row(block, self._file.read(ROW_BYTES))

    def save(self, row: Row) -> None:
        self._file.seek(row.block * ROW_BYTES)
        if self._file.write(row.raw) != ROW_BYTES:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def assign(self, row: Row, page: int, hashed: bytes, layer: Layer | None) -> None:
        """Record that a layer has a page's newest content or, with None, that the page no longer exists."""
        bit, at = page % BLOCK_PAGES, (1 + page % BLOCK_PAGES) * HASH_BYTES
        if row.owners[bit]:
            self.layers[row.owners[bit]].live -= 1
        change = checksum_term(page, hashed) - checksum_term(page, row.hash_of(page))
        self.checksum = (self.checksum + change) & CHECKSUM_MASK
        row.raw[at : at + HASH_BYTES], row.whole, row.owners[bit] = hashed, NO_HASH, layer.sequence if layer else 0
        if layer is not None:
            layer.live += 1
            self._end = max(self._end, page + 1)
            if not layer.blocks or layer.blocks[-1] != row.block:
                layer.blocks.append(row.block)

    def truncate(self, pages: int) -> None:
        for block in range(pages // BLOCK_PAGES, -(-self._end // BLOCK_PAGES)) if pages < self._end else ():
            row = self.row(block)
            for page in range(max(pages, block * BLOCK_PAGES), (block + 1) * BLOCK_PAGES):
                self.assign(row, page, NO_HASH, None)
            self.save(row)
        self._end = min(self._end, pages)

    def pages_of(self, layer: Layer) -> Iterator[int]:
        for block in set(layer.blocks):
            owners = self.row(block).owners
            yield from (block * BLOCK_PAGES + bit for bit, owner in enumerate(owners) if owner == layer.sequence)
