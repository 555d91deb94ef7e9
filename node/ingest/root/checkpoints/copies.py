"""Copies a directory that cannot be held by hard links, because a program is writing it or it has symlinks."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from functools import partial

from node.ingest.root.unsettled import store_as_it_is
from node.saves.names import stays_open
from protocol.values import Place
from storage.archive.layout import Layout
from storage.archive.tree import Tree
from storage.blobstore.access import umask_meta
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.detaching import detach
from storage.blobstore.ingest import Accepted
from storage.blobstore.leases import OpenState, writer_of
from storage.blobstore.safe_paths import open_below
from storage.errors import FileChangingError, FileGoneError, storage_errors
from storage.files import FileLayer
from storage.portable.headers import BLOCK, ZEROS, Entry, padded_header
from storage.portable.tar_format import CHUNK_BYTES, offsets, trailer


def copy_as_listed(blobstore: BlobStore, path: str, tree: Tree, take_over: bool) -> Accepted:
    """Copy a directory whose logs may be open. Raises FileChangingError if another file changes. Blocks."""
    blobstore.trees.claims.claim(path, Layout(tree.listing).size, tree.mtime_ns, take_over)
    return _Copy(blobstore, path, tree, may_change=False).store()


def copy_busy_folder(
    blobstore: BlobStore, path: str, tree: Tree, may_be_whole: bool, is_final: bool = False
) -> Accepted:
    """Copy a directory, whatever its program does meanwhile. A copy that may be torn has no `place`. Blocks.

    With `may_be_whole`, the caller knows that the directory had the state `tree` at one moment. The copy has that state
    if each file is closed and unchanged when it is read. Files that were added since then do not matter.
    """
    copy = _Copy(blobstore, path, tree, may_change=True, may_be_torn=not may_be_whole)
    link = partial(blobstore.hold_folder, blobstore.store.root / path)
    return store_as_it_is(blobstore.space, tree.size_bytes, is_final, copy.store, link)


@dataclass(slots=True)
class _Copy:
    """One pass over a directory, whose path ends in a slash."""

    blobstore: BlobStore
    path: str
    tree: Tree
    may_change: bool
    may_be_torn: bool = False
    _entries: list[Entry] = field(default_factory=list)  # in the archive so far
    _offset: int = 0  # of the next entry

    def store(self) -> Accepted:
        root = self.blobstore.store.root
        tree = self.tree
        with storage_errors(f"copy {self.path}"):
            accepted = self.blobstore.accept_archive(self._archive())
        place = Place(self.path, accepted.digest, tree.device, tree.mark, accepted.size, tree.mtime_ns).left_alone()
        meta = accepted.meta + umask_meta(root, root / self.path, tree.listing)
        return replace(accepted, place=None if self.may_be_torn else place, meta=meta)

    def _archive(self) -> Iterator[bytes]:
        for index, entry in enumerate(self.tree.listing.entries):
            if entry.type == "file":
                yield from self._file(entry, self.tree.stamp(index))
            else:
                yield self._begin(entry)
        yield trailer(self._entries, self.tree.listing.mode, self._offset)

    def _begin(self, entry: Entry) -> bytes:
        """Add an entry to the archive, and return the padding and header that precede its content."""
        (begin, self._offset), (content,) = offsets([entry], self._offset)
        self._entries.append(entry)
        return padded_header(entry, content - begin)

    def _file(self, entry: Entry, listed: tuple[int, int, int]) -> Iterator[bytes]:
        """Yield a file, unless it is gone. `listed` has its inode, size and mtime in the tree.

        A log that has grown is cut to its listed size. Any other file is read to its end, which its header may name.
        """
        target = self.tree.linked.get(entry.path)
        root = self.blobstore.store.root
        try:
            fd = target.open() if target else open_below(FileLayer(), root, self.path + entry.path)[0]
        except FileGoneError, FileNotFoundError:
            self._note_change(entry)
            return
        try:
            self.may_be_torn |= self.may_change and writer_of(fd) is OpenState.PRESENT
            detach(fd)
            size = os.fstat(fd).st_size
            is_log = size >= entry.size and (entry.path.endswith(".wandb") or stays_open(entry.path))
            yield from self._content(fd, entry if is_log else entry._replace(size=size))
            after = os.fstat(fd)
        finally:
            os.close(fd)
        if not is_log and listed != (after.st_ino, after.st_size, after.st_mtime_ns):
            self._note_change(entry)

    def _content(self, fd: int, entry: Entry) -> Iterator[bytes]:
        """Yield a file's header and exactly `entry.size` bytes. Zeros replace what a program has cut off meanwhile."""
        yield self._begin(entry)
        for offset in range(0, entry.size, CHUNK_BYTES):
            wanted = min(CHUNK_BYTES, entry.size - offset)
            block = os.pread(fd, wanted, offset)
            if len(block) < wanted:
                self._note_change(entry)
            yield block.ljust(wanted, b"\0")
        yield ZEROS[: -entry.size % BLOCK]

    def _note_change(self, entry: Entry) -> None:
        if not self.may_change:
            raise FileChangingError(f"{self.path}{entry.path[:80]} changed while it was read")
        self.may_be_torn = True
