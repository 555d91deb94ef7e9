"""Turns the changes of a live file into segments. Everything here blocks, and runs in one thread at a time."""

from __future__ import annotations

import os
from collections.abc import Callable, Collection, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path

from node.ingest.pages import BLOCK_PAGES, Pages, Source, split
from node.ingest.sqlite.snapshot import HEADER_BYTES
from node.live.compaction import to_rewrite
from node.live.page_table import Layer, PageTable
from protocol.composites import Meta
from protocol.values import Digest
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.ingest import Accepted
from storage.errors import StoreError
from storage.segments.format import HASH_BYTES, Description, Segment, page_hash, trailer

PART_BYTES = 64 << 20  # a part is sent while the next one is read
PARTS_PER_FILE = 128  # a larger file has larger parts, because every snapshot looks up all of them
IN_MEMORY_BYTES = 256 << 10  # of a segment that is being written


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A segment that ends a snapshot, and the digests of the earlier segments that the snapshot needs."""

    index: Accepted
    needs: tuple[Digest, ...]
    meta: Meta = ()


class _Spool:
    """A segment that is being written. A page that is added again replaces its earlier content."""

    def __init__(self, blobstore: BlobStore, layer: Layer, page_bytes: int) -> None:
        self._blobstore, self.layer, self._page_bytes = blobstore, layer, page_bytes
        self._slots: dict[int, int] = {}
        self._hashes, self._content = bytearray(), bytearray()
        self._path: Path | None = None
        self._fd = -1

    def add(self, page: int, content: bytes | memoryview, hashed: bytes) -> None:
        slot = self._slots.setdefault(page, len(self._slots))
        self.layer.stored = len(self._slots)
        self._hashes[slot * HASH_BYTES : (slot + 1) * HASH_BYTES] = hashed
        self._write(content, slot * self._page_bytes)

    def _write(self, content: bytes | bytearray | memoryview, offset: int) -> None:
        if self._path is None and offset + len(content) > IN_MEMORY_BYTES:
            self._path = self._blobstore.temp_file(len(content))
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            held, self._content = self._content, bytearray()
            self._write(held, 0)
        if self._path is None:
            self._content[offset : offset + len(content)] = content
            return
        done = os.pwrite(self._fd, content, offset)
        while done < len(content):
            done += os.pwrite(self._fd, content[done:], offset + done)

    def store(self, description: Description) -> Accepted:
        with closing(self):
            self._write(trailer(description, list(self._slots), self._hashes), len(self._slots) * self._page_bytes)
            if self._path is None:
                return self._blobstore.accept_bytes(bytes(self._content))
            return self._blobstore.accept_temp_file(self._path)

    def close(self) -> None:
        if self._path is not None:
            os.close(self._fd)
            self._path.unlink(missing_ok=True)
            self._path = None


class Capture:
    """The `pages.Sink` of one stream. After any exception it must be closed, and a new one resumed.

    `on_part` receives each segment that fills up before the snapshot ends.
    """

    def __init__(self, content: str, blobstore: BlobStore, folder: Path, on_part: Callable[[Accepted], None]) -> None:
        self._content, self._blobstore, self._folder, self._on_part = content, blobstore, folder, on_part
        self._table = PageTable(folder)
        self._page_bytes = self._sequence = self._file_bytes = 0
        self._spool: _Spool | None = None
        self._rewriting: set[int] = set()  # sequences
        self._lost: set[Digest] = set()
        self._last: tuple[int, int] | None = None  # the size and the checksum of the last snapshot
        self.written_bytes = 0
        self.header = b""  # the beginning of the file; the lap after `resume` reads it

    def close(self) -> None:
        self._table.close()
        if self._spool is not None:
            self._spool.close()

    @property
    def has_lost(self) -> bool:
        return bool(self._lost)

    @property
    def is_empty(self) -> bool:
        return not self._table.layers

    def lose(self, digests: Iterable[Digest]) -> None:
        """Note that these segments cannot be relied on. The next snapshot reads their pages from the source."""
        self._lost.update(digests)

    def resume(self, digests: Collection[Digest]) -> None:
        """Continue from the segments of a snapshot, reading only their tables. A lap replaces missing ones."""
        found: list[tuple[Description, Digest]] = []
        for digest in digests:
            with suppress(StoreError):
                if (blob := self._blobstore.open_blob(digest)) is not None:
                    with closing(blob):
                        found.append((Segment(blob).description, digest))
        found.sort(key=lambda each: each[0].sequence)
        for description, digest in (each for each in found if each[0].sequence):
            self.begin(description.page_bytes)
            self._sequence = description.sequence
            self._load(description, digest)
        if found and len(found) == len(digests):
            self._last = found[-1][0].size, found[-1][0].checksum

    def _load(self, description: Description, digest: Digest) -> None:
        if (blob := self._blobstore.open_blob(digest)) is None:
            return
        with closing(blob):
            segment = Segment(blob)
            pages, hashes = segment.pages(), segment.hashes(0, description.count)
        layer = self._table.layers[description.sequence] = Layer(description.sequence, digest, description.count)
        for block, slots in groupby(range(len(pages)), key=lambda slot: pages[slot] // BLOCK_PAGES):
            row = self._table.row(block)
            for slot in slots:
                self._table.assign(row, pages[slot], hashes[slot * HASH_BYTES : (slot + 1) * HASH_BYTES], layer)
            self._table.save(row)

    def prepare(self, source: Source) -> None:
        """Add the pages of lost segments, and of those that are due for compaction, to a source's changed pages."""
        layers = [layer for layer in self._table.layers.values() if layer.digest and layer.live]
        self._file_bytes = source.size
        self._rewriting &= {layer.sequence for layer in layers}
        self._rewriting |= {layer.sequence for layer in layers if layer.digest in self._lost}
        self._rewriting = self._rewriting or {layer.sequence for layer in to_rewrite(layers, self._page_bytes)}
        for sequence in self._rewriting:
            source.changed.update(self._table.pages_of(self._table.layers[sequence]))

    # --- the sink ---

    def begin(self, page_bytes: int) -> None:
        if page_bytes != self._page_bytes:
            self.close()
            self._table, self._spool, self._page_bytes = PageTable(self._folder), None, page_bytes

    def block(self, block: int, content: bytes, skipped: int) -> None:
        whole = page_hash(content)
        if self._table.row(block).whole != whole:
            self._compare(block, split(block, content, self._page_bytes, skipped), None if skipped else whole)

    def pages(self, pages: Pages) -> None:
        for block, its in groupby(pages, key=lambda each: each[0] // BLOCK_PAGES):
            self._compare(block, its, None)

    def _compare(self, block: int, pages: Iterable[tuple[int, bytes | memoryview]], whole: bytes | None) -> None:
        row = self._table.row(block)
        before = bytes(row.raw)
        for page, content in pages:
            if page == 0:
                self.header = bytes(content[:HEADER_BYTES])
            hashed = page_hash(content)
            if hashed != row.hash_of(page) or row.owners[page % BLOCK_PAGES] in self._rewriting:
                spool = self._open_spool()
                spool.add(page, content, hashed)
                self._table.assign(row, page, hashed, spool.layer)
                self.written_bytes += len(content)
        row.whole = whole or row.whole
        if row.raw != before:
            self._table.save(row)
        part_bytes = max(PART_BYTES, self._file_bytes // PARTS_PER_FILE)
        if self._spool is not None and self._spool.layer.stored * self._page_bytes >= part_bytes:
            self._on_part(self._seal())

    def _open_spool(self) -> _Spool:
        if self._spool is None:
            self._sequence += 1
            layer = self._table.layers[self._sequence] = Layer(self._sequence)
            self._spool = _Spool(self._blobstore, layer, self._page_bytes)
        return self._spool

    def _seal(self, size: int = 0, checksum: int = 0) -> Accepted:
        spool, self._spool = self._open_spool(), None
        said = Description(self._content, self._page_bytes, spool.layer.sequence, spool.layer.stored)
        accepted = spool.store(replace(said, size=size, checksum=checksum))
        spool.layer.digest = accepted.digest
        return accepted

    def finish(self, size: int) -> Snapshot | None:
        """End a snapshot of a file with this size. Return None if it would equal the last one."""
        table = self._table
        table.truncate(-(-size // self._page_bytes))
        if (size, table.checksum) == self._last and not self._lost:
            return None
        table.layers = {number: layer for number, layer in table.layers.items() if layer.live or not layer.digest}
        needs = tuple(layer.digest for layer in table.layers.values() if layer.digest)
        self._last, self._lost = (size, table.checksum), set()
        return Snapshot(self._seal(size, table.checksum), needs)
