"""Makes a directory durable before it is announced as an artifact.

Every file is first reflinked or hard-linked, which takes a fraction of a second for thousands of files. A trainer that
then deletes the checkpoint removes only its own links. Files that allow neither (another owner, another file system)
are copied up to a limit; beyond it, the directory is referenced in place.
"""

import errno
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from protocol.effects import PrivateCopy, Referenced, Source
from protocol.names import held_path
from protocol.retention.space.headroom import margin_bytes
from storage.archive.layout import Layout, read_listing
from storage.archive.tree import COPIED_BYTES, Tree, TreeMaker, make_skeleton, read_tree, sync_tree, with_link_targets
from storage.blobstore.access import private_meta, umask_meta
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.file_io import TEMP_FILE_FLAGS, Hashed, copy_hashed, try_reflink
from storage.blobstore.folder_publication import StagedSource
from storage.blobstore.ingest import Accepted
from storage.blobstore.private import PrivateFiles, try_link_entry
from storage.blobstore.safe_paths import refuse_own
from storage.blobstore.spooling import SpooledStream, Stream
from storage.blobstore.staged_bytes import parts_meta
from storage.blobstore.staging import Staging
from storage.blobstore.trees import Trees, without_modes
from storage.errors import BlobChangedError, FileChangingError, FileGoneError, StoreError, storage_errors
from storage.files import FileLayer, opened, suppress_errno
from storage.portable.descriptors import open_descriptor
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.tar_format import ENTRIES_MAX


@dataclass(slots=True)
class Pins:
    """A private snapshot of a user's directory, made of reflinks, hard links or copies."""

    files: FileLayer
    folder: Path
    listed: Tree
    temp_file: Path
    copy_max_bytes: int
    linked: bool = False  # some file is a hard link, so a write to the original changes it
    may_reflink: bool = True  # reflinks are wanted, and have worked so far
    _copied_bytes: int = 0

    def make(self) -> bool:
        """Create the snapshot; False if impossible. Raises BlobChangedError if the directory changes, and OSError."""
        for _, entry, path in make_skeleton(self.files, self.temp_file, self.listed.listing):
            if not self._pin(self.listed.file_path(self.folder, entry.path), path, entry.size):
                return False
        return True

    def tree(self) -> Tree:
        """Scan the snapshot and apply the original modes. Raises BlobChangedError if a file changed meanwhile."""
        made, listed = read_tree(self.temp_file), self.listed
        same = made.mtimes_ns == listed.mtimes_ns and (
            not self.linked or self._copied_bytes or made.inodes == listed.inodes
        )
        if not same or without_modes(made.listing) != without_modes(listed.listing):
            raise BlobChangedError("a file in the directory was changed")
        return replace(made, listing=listed.listing)

    def _pin(self, source: Path, target: str, size: int) -> bool:
        """Reflink, hard-link or copy one file into the snapshot; False if none of these is possible."""
        try:
            return (
                (self.may_reflink and self._share(source, target))
                or self._link(source, target)
                or self._copy(source, target, size)
            )
        except FileNotFoundError:
            raise BlobChangedError("a file in the directory was removed") from None

    def _share(self, source: Path, target: str) -> bool:
        with self._new(source, target) as (source_fd, fd):
            self.may_reflink = try_reflink(self.files, source_fd, fd)
        if not self.may_reflink:
            os.unlink(target)
        return self.may_reflink

    def _link(self, source: Path, target: str) -> bool:
        is_linked = try_link_entry(source, target)
        self.linked |= is_linked
        return is_linked

    def _copy(self, source: Path, target: str, size: int) -> bool:
        self._copied_bytes += size or 1  # `tree` must also notice the copy of an empty file
        if self._copied_bytes > self.copy_max_bytes:
            return False
        with self._new(source, target) as (source_fd, fd):
            copy_hashed(self.files, source_fd, fd)
        return True

    @contextmanager
    def _new(self, source: Path, target: str) -> Iterator[tuple[int, int]]:
        """Yield descriptors of the source and a new target file, then give the target the source's mtime."""
        with open_descriptor(source, FILE_FLAGS) as source_fd, opened(self.files, Path(target), TEMP_FILE_FLAGS) as fd:
            yield source_fd, fd
            self.files.futime_ns(fd, os.fstat(source_fd).st_mtime_ns)


@dataclass(frozen=True, slots=True)
class FolderSpool:
    """Ingests directories below the root, and archives from the CLI. Thread-safe."""

    trees: Trees
    private: PrivateFiles
    staging: Staging
    space: DiskSpace
    copy_max_bytes: int

    def accept(self, relpath: str, found: Tree | None = None, take_over: bool = False) -> Accepted:
        """Snapshot and hash a directory (path ends in "/"). `found` is the scanner's listing. Raises StoreError."""
        refuse_own(relpath)
        trees, folder = self.trees, self.trees.store.root / relpath
        with storage_errors(f"accept {relpath}"):
            tree = found or _read(folder, relpath)
            if trees.store.shared:
                trees.claims.claim(relpath, Layout(tree.listing).size, tree.mtime_ns, take_over)
            with self._pins(folder, tree, self.copy_max_bytes, relpath) as pins:
                return self._accept(relpath, pins)

    @contextmanager
    def _pins(self, folder: Path, tree: Tree, copy_max_bytes: int, name: str | Path) -> Iterator[Pins]:
        """Yield an empty snapshot, and discard it unless it was kept. A change of the directory is retried later."""
        temp_file = self.trees.temp_file()
        try:
            yield Pins(self.trees.files, folder, tree, temp_file, copy_max_bytes)
        except BlobChangedError as changed:
            why = f"{name} changed while it was read; it is retried when it stops changing"
            raise FileChangingError(why) from changed
        finally:
            self.trees.discard(temp_file)

    def _accept(self, relpath: str, pins: Pins) -> Accepted:
        trees, tree = self.trees, pins.listed
        layout = Layout(tree.listing)
        source: Source | None = None
        if pins.make():
            hashed, source = self._keep_pins(pins, layout)
        else:
            hashed = self._hash_and_sync(pins.folder, tree, layout)
            if _read(pins.folder, relpath).mark != tree.mark:
                raise BlobChangedError("a file in the directory was changed")
        place = trees.place_at(relpath, hashed.digest, hashed.size, tree)
        trees.files.fsync_dir(trees.folder)
        trees.places.drop(relpath)  # forget any replica that was published at this path
        trees.seen(place, tree, layout)
        accepted = _accepted(hashed, layout, source or Referenced(place))
        meta = accepted.meta + umask_meta(trees.store.root, pins.folder, tree.listing)
        return replace(accepted, place=place, meta=meta)

    def hold(self, folder: Path) -> Accepted | None:
        """Snapshot a directory outside the root by hard links, and hash it. Raises StoreError.

        Returns None if more than a few bytes are on another file system, or if the directory cannot be an archive.
        """
        with storage_errors(f"accept {folder}"):
            tree = with_link_targets(folder, read_tree(folder))
            if tree.left_out or len(tree.listing.entries) > ENTRIES_MAX:
                return None
            with self._pins(folder, tree, min(self.copy_max_bytes, margin_bytes(tree.size_bytes)), folder) as pins:
                pins.may_reflink = False
                if not (pins.make() and pins.linked):
                    return None
                layout = Layout(tree.listing)
                hashed, source = self._keep_pins(pins, layout)
                self.trees.files.fsync_dir(self.trees.folder)
        return _accepted(hashed, layout, source)

    def _hash_and_sync(self, folder: Path, tree: Tree, layout: Layout) -> Hashed:
        hashed = self.trees.hash(folder, tree, layout)
        sync_tree(self.trees.files, folder, tree.listing)
        self.trees.save_listing(hashed.digest, tree.listing)
        return hashed

    def _keep_pins(self, pins: Pins, layout: Layout) -> tuple[Hashed, Source]:
        """Hash a snapshot that has been made, and give it its name in `.spore/folders/`."""
        pinned = pins.tree()
        hashed = self._hash_and_sync(pins.temp_file, pinned, layout)
        if pins.linked:
            return hashed, self._keep_links(pins.temp_file, hashed, pinned, layout)
        return hashed, self._keep(pins.temp_file, hashed, pinned)

    def _keep_links(self, temp_file: Path, hashed: Hashed, pinned: Tree, layout: Layout) -> Referenced:
        """Give a snapshot that has hard links its name in `.spore/folders/`."""
        trees = self.trees
        held = held_path(hashed.digest, trees.store.node, time.time_ns(), folder=True)
        trees.files.rename(temp_file, trees.store.root / held)
        place = trees.place_at(held, hashed.digest, hashed.size, pinned)
        trees.places.remember(place)
        trees.seen(place, pinned, layout)
        return Referenced(place)

    def accept_archive(self, stream: Stream, mtime_ns: int | None = None) -> Accepted:
        """Ingest a directory that arrives as an archive. Raises StoreError, and then leaves nothing behind."""
        spooled = SpooledStream(self.trees.files, self.staging, self.space, is_archive=True)
        temp_file = self.trees.temp_file()
        try:
            hashed = spooled.fill(stream)
            assert spooled.temp_file is not None, "an archive is never kept in memory"
            assert spooled.staged is not None
            source = StagedSource(self.trees.files, spooled.temp_file, spooled.staged)
            with storage_errors("store the directory of a put"):
                layout = Layout(read_listing(hashed.size, source.read))
                maker = TreeMaker(self.trees.files, layout, temp_file, time.time_ns() if mtime_ns is None else mtime_ns)
                maker.finish(source)
                sync_tree(self.trees.files, temp_file, layout.listing)
                # Write-back began during the copy. Only descriptors that were open then are sure to report its errors.
                spooled.staged.sync(data_only=True)
                self.trees.save_listing(hashed.digest, layout.listing)
                kept = self._keep(temp_file, hashed, read_tree(temp_file))
                self.trees.files.fsync_dir(self.trees.folder)
            return _accepted(hashed, layout, kept)
        finally:
            spooled.discard()
            self.trees.discard(temp_file)

    def _keep(self, temp_file: Path, hashed: Hashed, tree: Tree) -> PrivateCopy:
        """Move a snapshot into `.spore/folders/`, and protect it from deletion until its put is decided."""
        relpath = self.trees.private_path(hashed.digest)
        self.private.pin(relpath)
        try:
            place, target = self.trees.existing(hashed.digest, hashed.size), self.trees.store.root / relpath
            if place is None:
                self.private.note_unshared(relpath)
                self.trees.places.expect([relpath])
            large = (entry.path for entry in tree.listing.entries if entry.size >= COPIED_BYTES)
            if place is None or any(self.private.is_linked(target / path) for path in large):
                if place is None or not self._exchanged(temp_file, target):
                    self.trees.discard(target)  # remove any invalid directory at this path
                    self.trees.files.rename(temp_file, target)
                place = self.trees.place_at(relpath, hashed.digest, hashed.size, tree)
                self.trees.places.remember(place)
        except BaseException:
            self.private.unpin(relpath)
            raise
        return PrivateCopy(place)

    def _exchanged(self, temp_file: Path, target: Path) -> bool:
        """Replace an intact copy atomically, so that a crash leaves one of the two. False if that is unsupported."""
        with suppress_errno(errno.ENOENT, errno.EINVAL, errno.ENOSYS):
            self.trees.files.exchange(temp_file, target)
            return True
        return False


def _accepted(hashed: Hashed, layout: Layout, source: Source) -> Accepted:
    modes = (entry.mode for entry in layout.listing.entries)
    meta = parts_meta(layout.large_files()) + private_meta(modes)
    return Accepted(hashed.digest, hashed.blake3, hashed.size, layout.listing.mode, source, None, hashed.leaves, meta)


def _read(folder: Path, relpath: str) -> Tree:
    try:
        return read_tree(folder)
    except FileNotFoundError as error:
        raise FileGoneError(f"{relpath} no longer exists") from error
    except NotADirectoryError as error:
        raise StoreError(f"{relpath} is not a directory") from error
