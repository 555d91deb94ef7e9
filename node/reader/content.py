"""Reads and hashes one stored copy of some content."""

import os
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, Hasher
from protocol.values import Digest, Place
from storage.archive.tree import read_tree
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.trees import layout_of
from storage.errors import StoreError

SECTOR_BYTES = 4096  # a read error costs this much
TAR_BLOCK_BYTES = 512
_MEMBER = re.compile(rb"([0-9a-f]{64})\0.{59}([0-7]{11})", re.DOTALL)  # the name and the size in a ustar header


@dataclass(frozen=True, slots=True)
class Copy:
    """Bytes that may have `digest`: a file, a range of a bundle, or a directory, which is read as its archive."""

    digest: Digest
    path: Path
    offset: int = 0
    length: int | None = None  # None: up to the end of the file
    listing: Path | None = None  # for a directory: the file that has its original modes

    def size(self) -> int:
        """Raises OSError and StoreError."""
        if self.listing is not None:
            return self._archive(self.listing).size
        return self.path.stat().st_size if self.length is None else self.length

    def blocks(self, start: int, end: int) -> Iterator[bytes]:
        """Yield exactly a range. Bytes that are cut off or unreadable become zeros, so the caller must check a hash.

        Raises OSError and StoreError if the copy cannot be opened.
        """
        if self.listing is not None:
            yield from _blocks(self._archive(self.listing).read_into, start, end)
            return
        with self.path.open("rb", buffering=0) as file:
            yield from _blocks(partial(_read_file, file.fileno()), self.offset + start, self.offset + end)

    def is_intact(self) -> bool:
        """Hash the copy, and compare it with its digest."""
        hasher = Hasher()
        try:
            for block in self.blocks(0, self.size()):
                hasher.update(block)
        except OSError, StoreError:
            return False
        return hasher.finish()[0] == self.digest

    def _archive(self, listing: Path) -> FolderBlob:
        tree = read_tree(self.path)
        nowhere = Place(str(self.path), self.digest, 0, 0, 0, 0)
        return FolderBlob(nowhere, self.path, tree, layout_of(listing, tree), lambda place, why: None)


def _blocks(read_into: Callable[[memoryview, int], object], start: int, end: int) -> Iterator[bytes]:
    for offset in range(start, end, CHUNK_BYTES):
        block = bytearray(min(CHUNK_BYTES, end - offset))
        read_into(memoryview(block), offset)
        yield bytes(block)


def _read_file(fd: int, view: memoryview, offset: int) -> None:
    with suppress(OSError):
        if os.preadv(fd, [view], offset) == len(view):
            return
    for at in range(0, len(view), SECTOR_BYTES):
        with suppress(OSError):
            os.preadv(fd, [view[at : at + SECTOR_BYTES]], offset + at)


def members_of(bundle: Path) -> Iterator[Copy]:
    """Yield the parts in a backup's bundle. Every block is tried, so a damaged header hides only its own member."""
    whole = Copy(b"", bundle)
    for number, chunk in enumerate(whole.blocks(0, whole.size())):
        for at in range(0, len(chunk), TAR_BLOCK_BYTES):
            if header := _MEMBER.match(chunk, at):
                offset = number * CHUNK_BYTES + at + TAR_BLOCK_BYTES
                length = min(int(header[2], 8), whole.size())
                yield Copy(bytes.fromhex(header[1].decode()), bundle, offset, length)
