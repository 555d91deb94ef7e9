"""A folder on its way in: its small files are made while the rest of its bytes is still to come.

The listing stands at the end of the archive and is asked for first. From then on each chunk that arrives gives the
files that stand whole in it; those that cross a border, and large ones, are made at publication. Staging keeps all
bytes until then, so what was made here may be thrown away at any time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.clock import modified_ns
from protocol.values import ChunkRange, Record
from storage.archive.layout import Layout, Read, find_listing, read_listing
from storage.archive.tree import TreeMaker
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.staged_bytes import StagedBytes
from storage.blobstore.trees import Trees
from storage.errors import StoreError

Lacking = Callable[[ChunkRange], tuple[ChunkRange, ...]]


class Unpacking:
    """One per partial; `on_chunk` may be called from several threads."""

    def __init__(self, trees: Trees, space: DiskSpace, record: Record, staged: StagedBytes, lacking: Lacking) -> None:
        self._trees, self._space, self._record = trees, space, record
        self._staged, self._lacking = staged, lacking
        self._changed = threading.Condition()
        self._busy = 0  # threads that make files now
        self._maker: TreeMaker | None = None
        self.layout: Layout | None = None  # once the listing has come
        self._ended = self._failed = False
        last = chunk_count(record.size) - 1
        self._listing = ChunkRange(last, 1)  # where it stands, as far as that is known

    def wanted(self) -> tuple[ChunkRange, ...]:
        """The chunks to ask for first: those of the listing that are not here."""
        with self._changed:
            if self._ended or self._maker is not None:
                return ()
            try:
                return self._lacking(self._listing) or self._find()
            except (StoreError, OSError):
                self._ended = True  # publication says what is wrong
                return ()

    def on_chunk(self, index: int, chunk: memoryview) -> None:
        """It was verified, and is in staging."""
        with self._changed:
            maker = self._maker
            self._busy += maker is not None
        if maker is None:
            return
        failed = True
        try:
            maker.take(chunk, index * CHUNK_BYTES)
            failed = False
        except (StoreError, OSError):
            pass  # publication makes all of it anew, or says what is wrong
        finally:
            with self._changed:
                self._busy -= 1
                self._failed |= failed
                self._changed.notify_all()
        if failed:
            self.discard()

    def taken(self) -> TreeMaker | None:
        """What was made, for whoever finishes it; nothing is made here from then on."""
        with self._changed:
            maker, self._maker, self._ended = self._maker, None, True
            self._changed.wait_for(lambda: not self._busy)
        if maker is None or not self._failed:
            return maker
        self._throw_away(maker)
        return None

    def discard(self) -> None:
        maker = self.taken()
        if maker is not None:
            self._throw_away(maker)

    def _throw_away(self, maker: TreeMaker) -> None:
        """Not here and now, for it may be thousands of files."""
        threading.Thread(target=self._trees.discard, args=(maker.folder,), name="discard", daemon=True).start()

    def _find(self) -> tuple[ChunkRange, ...]:
        """Begin to make files once all of the listing is here; else what of it is still to come."""
        size, read = self._record.size, self._staged.read
        first = find_listing(size, read)[0] // CHUNK_BYTES
        self._listing = ChunkRange(first, chunk_count(size) - first)
        if lacking := self._lacking(self._listing):
            return lacking
        self._maker = begin_tree(self._trees, self._space, self._record, read, self._trees.temp_file())
        self.layout = self._maker.layout
        return ()


def begin_tree(trees: Trees, space: DiskSpace, record: Record, read: Read, path: Path) -> TreeMaker:
    """Begin to make the folder of an archive at a fresh path. Raises StoreError, as where there is no room for it."""
    layout = Layout(read_listing(record.size, read))
    space.require_local(sum(entry.size for entry in layout.listing.entries))
    return TreeMaker(trees.files, layout, path, modified_ns(record))
