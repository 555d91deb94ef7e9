"""Turns the changes of a live file into segments. Everything here blocks, and runs in one thread at a time."""

import os
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from node.capture.live.page_table import Layer, PageTable
from node.replicas.live import marks
from node.sqlite.header import HEADER_BYTES, cells_in
from node.sqlite.page_sample import PageSample
from node.sqlite.pages import BLOCK_PAGES, Pages, Source, split
from protocol.composites import Meta
from protocol.streams.compaction import to_rewrite
from protocol.values import Digest, Record
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import SMALL_BYTES
from storage.blobstore.ingest import Accepted
from storage.errors import NoSpaceError, StoreError
from storage.files import FileLayer
from storage.segments.format import HASH_BYTES, SQLITE, Description, Segment, page_hash, trailer

PART_BYTES = 64 << 20  # a part is sent while the next one is read
PARTS_PER_FILE = 128  # a larger file has larger parts, because every snapshot looks up all of them
IN_MEMORY_BYTES = 256 << 10  # of a segment that is being written


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A segment that ends a snapshot, and the digests of the earlier segments that the snapshot needs."""

    index: Accepted
    needs: tuple[Digest, ...]
    meta: Meta = ()


class _FileState(NamedTuple):
    """Identifies the content of a snapshot's file."""

    size: int
    checksum: int


class _SegmentWriter:
    """Writes one segment, in memory while it is small and then in a temp file."""

    def __init__(self, blobstore: BlobStore, layer: Layer, page_bytes: int) -> None:
        self._blobstore = blobstore
        self.layer = layer
        self._page_bytes = page_bytes
        self._slots: dict[int, int] = {}  # the position of each page in the segment
        self._hashes = bytearray()
        self._buffer = bytearray()
        self._path: Path | None = None  # set once the content has moved from the buffer to a file
        self._fd = -1

    def add(self, page: int, content: bytes | memoryview, hashed: bytes) -> None:
        """Append a page, or overwrite it if this segment has it already, so that a busy page is stored only once."""
        slot = self._slots.setdefault(page, len(self._slots))
        self.layer.stored = len(self._slots)
        self._hashes[slot * HASH_BYTES : (slot + 1) * HASH_BYTES] = hashed
        self._write(content, slot * self._page_bytes)

    def _write(self, content: bytes | bytearray | memoryview, offset: int) -> None:
        """Write bytes of the segment. The first write beyond IN_MEMORY_BYTES moves the segment to a temp file.

        A small segment, which is the usual one, thus needs no temp file, and a large one takes little memory.
        """
        end = offset + len(content)
        if self._path is None and end <= IN_MEMORY_BYTES:
            self._buffer[offset:end] = content
            return
        if self._path is None:
            self._path = self._blobstore.temp_file(len(content))
            self._fd = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
            FileLayer().pwrite(self._fd, self._buffer, 0)
            self._buffer = bytearray()
        FileLayer().pwrite(self._fd, content, offset)

    def pages(self) -> Iterator[bytes]:
        """Yield the content of the pages that were added so far."""
        size = self._page_bytes
        for offset in range(0, len(self._slots) * size, size):
            yield os.pread(self._fd, size, offset) if self._path else bytes(self._buffer[offset : offset + size])

    def store(self, description: Description) -> Accepted:
        """Append the page table and the description, and put the finished segment into the blob store.

        The table says which pages the segment has, so a holder can assemble the file from its segments alone.
        """
        with closing(self):
            end_of_pages = len(self._slots) * self._page_bytes
            self._write(trailer(description, list(self._slots), self._hashes), end_of_pages)
            if self._path is None:
                return self._blobstore.accept_bytes(bytes(self._buffer))
            return self._blobstore.accept_temp_file(self._path)

    def close(self) -> None:
        """Close the temp file, and delete it unless the blob store has taken it."""
        if self._path is not None:
            os.close(self._fd)
            self._path.unlink(missing_ok=True)
            self._path = None


class Capture:
    """The `pages.Sink` of one stream. After any exception it must be closed, and a new one resumed.

    `on_part` receives each segment that fills up before the snapshot ends.
    """

    def __init__(self, content: str, blobstore: BlobStore, folder: Path, on_part: Callable[[Accepted], None]) -> None:
        self._content = content
        self._blobstore = blobstore
        self._folder = folder
        self._on_part = on_part
        self._table = PageTable(folder)
        self._sample = PageSample()
        self._page_bytes = 0
        self._file_bytes = 0
        self._sequence = 0  # of the newest segment
        self._open_segment: _SegmentWriter | None = None
        self._rewriting: set[int] = set()  # the sequences of the segments whose pages are stored again even if equal
        self._lost: set[Digest] = set()
        self._last_state: _FileState | None = None  # of the last snapshot
        self.may_compact = True
        self.written_bytes = 0
        self.changed_bytes = 0  # of those, the pages with new content since the last commit
        self.knows_old_pages = False  # otherwise `changed_bytes` includes pages that could not be compared
        self.header = b""  # the beginning of the file; the full scan after `resume` reads it

    def close(self) -> None:
        """Delete the page table and any unfinished segment."""
        self._table.close()
        if self._open_segment is not None:
            self._open_segment.close()

    @property
    def has_lost(self) -> bool:
        """Whether a segment is lost, so that a new snapshot is needed even if the file has not changed."""
        return bool(self._lost)

    @property
    def is_empty(self) -> bool:
        """Whether no page is stored yet, so that the next snapshot stores the whole file."""
        return not self._table.layers

    @property
    def cells(self) -> int:
        """The rows and index entries in a database's pages, including those that SQLite has left in free pages."""
        return self._table.cells

    def mark_lost(self, digests: Iterable[Digest]) -> None:
        """Note that these segments cannot be relied on. The next snapshot reads their pages from the source."""
        self._lost.update(digests)

    def resume(self, digests: Collection[Digest]) -> None:
        """Rebuild the page table from the segments of a snapshot, so that the next one stores only what has changed.

        A segment that is missing or damaged here is skipped. The first full scan then stores its pages again, and the
        next snapshot is taken even if the file is unchanged.
        """
        readable: list[tuple[Description, Digest]] = []
        for digest in digests:
            if (description := self._read_description(digest)) is not None:
                readable.append((description, digest))
        readable.sort(key=lambda segment: segment[0].sequence)
        for description, digest in readable:
            if description.sequence == 0:
                continue  # the empty index of a snapshot that was copied to another name
            self.begin(description.page_bytes)
            self._sequence = description.sequence
            self._add_to_table(description, digest)
        if readable and len(readable) == len(digests):
            newest, _ = readable[-1]
            self._last_state = _FileState(newest.size, newest.checksum)
            self.knows_old_pages = True

    def note_commit(self) -> None:
        self.changed_bytes = 0
        self.knows_old_pages = True
        self._sample.note_commit()

    def has_kept_cells(self) -> bool:
        """Whether a sample shows that a database has lost no row since the last commit. Call it before `finish`.

        Only the open segment is searched, which bounds the time. A row in an earlier part counts as lost.
        """
        return self._open_segment is not None and self._sample.has_kept_cells(self._open_segment.pages())

    def skip_state_of(self, index: Record) -> None:
        """Take no snapshot while the file equals this one, even if its segments are not here."""
        if (checksum := marks.checksum_of(index)) is not None:
            self._last_state = _FileState(marks.size_of(index), checksum)

    def _read_description(self, digest: Digest) -> Description | None:
        """Return the description of a stored segment, or None if this node lacks it or cannot read it."""
        with suppress(StoreError):
            if (blob := self._blobstore.open_blob(digest)) is not None:
                with closing(blob):
                    return Segment(blob).description
        return None

    def _add_to_table(self, description: Description, digest: Digest) -> None:
        """Make a stored segment the owner of its pages. This reads their numbers and hashes, but not their content.

        The page table then has each page's hash, by which the next snapshot skips the pages that are unchanged.
        """
        blob = self._blobstore.open_blob(digest)
        if blob is None:
            return
        with closing(blob):
            segment = Segment(blob)
            pages = segment.pages()
            hashes = segment.hashes(0, description.count)
        layer = Layer(description.sequence, digest, stored=description.count)
        self._table.layers[layer.sequence] = layer
        for block, slots in groupby(range(len(pages)), key=lambda slot: pages[slot] // BLOCK_PAGES):
            row = self._table.row(block)
            for slot in slots:
                hashed = hashes[slot * HASH_BYTES : (slot + 1) * HASH_BYTES]
                self._table.assign(row, pages[slot], hashed, layer)
            self._table.save(row)

    def prepare(self, source: Source) -> None:
        """Choose the segments that the next snapshot replaces, and add their pages to the source's changed pages.

        Lost segments and an unfinished compaction come first. A new compaction begins only if there are none. A segment
        can be dropped only once all its live pages are stored again, including the unchanged ones.
        """
        needed = [layer for layer in self._table.layers.values() if layer.digest and layer.live]
        self._file_bytes = source.size
        self._rewriting &= {layer.sequence for layer in needed}
        self._rewriting |= {layer.sequence for layer in needed if layer.digest in self._lost}
        if self.may_compact and not self._rewriting:
            self._rewriting = {layer.sequence for layer in self._to_compact(needed)}
        for sequence in self._rewriting:
            source.changed.update(self._table.pages_of(self._table.layers[sequence]))

    def _to_compact(self, needed: list[Layer]) -> list[Layer]:
        """Choose the segments to merge. On a nearly full disk, the large ones wait, so that new commits still leave."""
        chosen = to_rewrite(needed, self._page_bytes)
        chosen_bytes = sum(layer.live for layer in chosen) * self._page_bytes
        with suppress(NoSpaceError):
            self._blobstore.space.require_local(chosen_bytes)
            return chosen
        return to_rewrite([layer for layer in needed if layer.live * self._page_bytes < SMALL_BYTES], self._page_bytes)

    # --- the sink ---

    def begin(self, page_bytes: int) -> None:
        """Note the page size. If it has changed, start with an empty table, because no stored page can be reused."""
        if page_bytes != self._page_bytes:
            self.close()
            self._table = PageTable(self._folder)
            self._sample = PageSample()
            self._open_segment = None
            self._page_bytes = page_bytes

    def block(self, block: int, content: bytes, skipped: int) -> None:
        """Store the changed pages in a block of a full scan. One hash rules that out for a block that is unchanged.

        The pages in the bit mask `skipped` are outdated. They are left out, and the block's hash is then not kept.
        """
        block_hash = page_hash(content)
        if self._table.row(block).block_hash != block_hash:
            pages = split(block, content, self._page_bytes, skipped)
            self._store_changed(block, pages, None if skipped else block_hash)

    def pages(self, pages: Pages) -> None:
        """Store those of these pages, which are sorted by number, whose content has really changed."""
        for block, pages_of_block in groupby(pages, key=lambda page: page[0] // BLOCK_PAGES):
            self._store_changed(block, pages_of_block, None)

    def _store_changed(
        self, block: int, pages: Iterable[tuple[int, bytes | memoryview]], block_hash: bytes | None
    ) -> None:
        """Add each page of one block to the open segment if its hash has changed or its segment is being replaced.

        `_rewriting` has the segments that are lost or being compacted. A segment that fills up is sent at once as a
        part.
        """
        row = self._table.row(block)
        row_before = bytes(row.raw)
        for page, content in pages:
            if page == 0:
                self.header = bytes(content[:HEADER_BYTES])
            self._table.set_cells(row, page, cells_in(content))
            hashed = page_hash(content)
            has_changed = hashed != row.hash_of(page)
            if self._content == SQLITE:
                self._sample.note(page, content, has_changed)
            if has_changed:
                self.changed_bytes += len(content)
            if has_changed or row.owner_of(page) in self._rewriting:
                segment = self._ensure_open_segment()
                segment.add(page, content, hashed)
                self._table.assign(row, page, hashed, segment.layer)
                self.written_bytes += len(content)
        if block_hash is not None:
            row.block_hash = block_hash
        if row.raw != row_before:
            self._table.save(row)
        if self._is_segment_full():
            self._on_part(self._store_segment())
            self._blobstore.space.require_local(PART_BYTES)

    def _is_segment_full(self) -> bool:
        """Whether the open segment is large enough to be sent as a part while the rest of the file is being read."""
        if self._open_segment is None:
            return False
        part_bytes = max(PART_BYTES, self._file_bytes // PARTS_PER_FILE)
        return self._open_segment.layer.stored * self._page_bytes >= part_bytes

    def _ensure_open_segment(self) -> _SegmentWriter:
        """Return the segment that receives pages. If there is none, begin one with the next sequence number.

        The sequence orders the segments, so that a page's newest content prevails when the file is assembled.
        """
        if self._open_segment is None:
            self._sequence += 1
            layer = Layer(self._sequence)
            self._table.layers[layer.sequence] = layer
            self._open_segment = _SegmentWriter(self._blobstore, layer, self._page_bytes)
        return self._open_segment

    def _store_segment(self, size: int = 0, checksum: int = 0) -> Accepted:
        """Finish and store the open segment, or an empty one. Only a snapshot's last has a `size` and `checksum`.

        These two describe the whole file, whose state is not known before the snapshot ends.
        """
        segment = self._ensure_open_segment()
        self._open_segment = None
        layer = segment.layer
        description = Description(self._content, self._page_bytes, layer.sequence, layer.stored, size, checksum)
        accepted = segment.store(description)
        layer.digest = accepted.digest
        return accepted

    def finish(self, size: int) -> Snapshot | None:
        """End a snapshot of a file with this size. Return None if it equals the last one and no segment is lost.

        The snapshot needs only the earlier segments that still have a live page, so pruning can delete the others.
        """
        table = self._table
        file_pages = -(-size // self._page_bytes)
        table.truncate(file_pages)
        state = _FileState(size, table.checksum)
        if state == self._last_state and not self._lost:
            return None
        needs = []
        for layer in list(table.layers.values()):
            if not layer.digest:
                continue  # the open segment, which becomes the index
            if layer.live:
                needs.append(layer.digest)
            else:
                del table.layers[layer.sequence]
        self._last_state = state
        self._lost = set()
        index = self._store_segment(size, table.checksum)
        return Snapshot(index, tuple(needs), ((marks.CHECKSUM, f"{table.checksum:x}"),))
