"""Extracts the small files of a directory artifact while its other chunks are still arriving.

The listing at the end of the archive is requested first. After that, each chunk yields the files that it contains
completely. Files that cross a chunk boundary are extracted at publication. Staging keeps all data until then, so the
extracted files may be discarded at any time.

Unchanged files are not hard-linked from an older version, because a write into one would damage both.
"""

import threading
from collections.abc import Callable
from pathlib import Path

from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.clock import modified_ns
from protocol.values import ChunkRange, Record, size_of_all
from storage.archive.layout import Layout, find_listing, read_listing
from storage.archive.tree import Source, TreeMaker
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.staged_bytes import StagedBytes
from storage.blobstore.trees import Trees
from storage.errors import StoreError

Lacking = Callable[[ChunkRange], tuple[ChunkRange, ...]]


class Unpacking:
    """Extracts the small files of one incoming directory artifact. `on_chunk` is thread-safe."""

    def __init__(self, trees: Trees, space: DiskSpace, record: Record, staged: StagedBytes, lacking: Lacking) -> None:
        self._trees, self._space, self._record = trees, space, record
        self._staged, self._lacking = staged, lacking
        self._changed = threading.Condition()
        self._busy = 0  # threads that are extracting
        self._maker: TreeMaker | None = None
        self.layout: Layout | None = None  # set once the listing has arrived
        self._ended = self._failed = False
        last = chunk_count(record.size) - 1
        self._listing = ChunkRange(last, 1)  # the listing's chunks, as far as known

    def wanted(self) -> tuple[ChunkRange, ...]:
        """Return the missing chunks of the listing, which should be fetched first."""
        with self._changed:
            if self._ended or self._maker is not None:
                return ()
            try:
                return self._lacking(self._listing) or self._find()
            except StoreError, OSError:
                self._ended = True  # publication reports the error
                return ()

    def on_chunk(self, index: int, chunk: memoryview) -> None:
        """Extract the files of a chunk that was verified and written to staging."""
        with self._changed:
            maker = self._maker
            self._busy += maker is not None
        if maker is None:
            return
        failed = True
        try:
            maker.take(chunk, index * CHUNK_BYTES)
            failed = False
        except StoreError, OSError:
            pass  # publication extracts everything again, or reports the error
        finally:
            with self._changed:
                self._busy -= 1
                self._failed |= failed
                self._changed.notify_all()
        if failed:
            self.discard()

    def taken(self) -> TreeMaker | None:
        """Stop extracting and hand the result over to the caller."""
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
        """Delete the partly extracted directory in a background thread, because it may have thousands of files."""
        threading.Thread(target=self._trees.discard, args=(maker.folder,), name="discard", daemon=True).start()

    def _find(self) -> tuple[ChunkRange, ...]:
        """Start extracting if the listing is complete; else return its missing chunks."""
        size, read = self._record.size, self._staged.read
        first = find_listing(size, read)[0] // CHUNK_BYTES
        self._listing = ChunkRange(first, chunk_count(size) - first)
        if lacking := self._lacking(self._listing):
            return lacking
        self._maker = begin_tree(self._trees, self._space, self._record, self._staged, self._trees.temp_file())
        self.layout = self._maker.layout
        return ()


def begin_tree(trees: Trees, space: DiskSpace, record: Record, source: Source | StagedBytes, path: Path) -> TreeMaker:
    """Start extracting an archive at a fresh path. Raises StoreError, for example if the disk is full."""
    layout = Layout(read_listing(record.size, source.read))
    renamed_bytes = size_of_all(source.parts) if isinstance(source, StagedBytes) else 0
    entries = layout.listing.entries
    space.require_local(size_of_all(entries) - renamed_bytes, len(entries))
    return TreeMaker(trees.files, layout, path, modified_ns(record))
