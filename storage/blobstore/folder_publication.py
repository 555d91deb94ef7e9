"""Publishes a directory artifact atomically.

The archive is extracted into a temp directory, synced and renamed. If the path has an unmodified older replica, the two
are exchanged in one system call, which leaves the older one at its private path. Anything else at the path belongs to a
user, and the artifact is published at its next alternative path.
"""

import errno
import os
import stat
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

from protocol.clock import modified_ns
from protocol.effects import Publication
from protocol.errors import reason_of
from protocol.values import Place, Record
from storage.archive.layout import Layout
from storage.archive.tree import Tree, TreeMaker, copy_range, read_tree, sync_tree
from storage.blobstore.access import umask_of
from storage.blobstore.blobs import OpenBlob
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.locations import BlobStoreLookups
from storage.blobstore.private import PrivateFiles
from storage.blobstore.publication import DAMAGED, Outcome
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import (
    checked_parts,
    discard_temp_file,
    entry_status,
    refuse_own,
    rename_new_folder,
    walk,
)
from storage.blobstore.staged_bytes import StagedBytes, are_there, remove_parts
from storage.blobstore.staging import Staging
from storage.blobstore.trees import Trees, layout_of
from storage.blobstore.under_way import UnderWay
from storage.blobstore.unpacking import begin_tree
from storage.errors import InvalidPathError, StoreError, WrongBytesError, storage_errors
from storage.files import FileLayer, os_error
from storage.portable.attributes import set_mode


class _TempFile(NamedTuple):
    """An extracted directory that is not published yet."""

    path: Path
    tree: Tree
    layout: Layout


class _Named(NamedTuple):
    """The location of a published directory, and the older versions that were moved aside for it."""

    place: Place
    moved: tuple[tuple[str, Place], ...] = ()


@dataclass(frozen=True, slots=True)
class BlobSource:
    trees: Trees
    blob: FolderBlob
    link: Callable[[str], Path | None] = lambda path: None  # may return a new hard link to one of the blob's files

    def read(self, size: int, offset: int) -> bytes:
        content = bytearray(size)
        return bytes(content[: self.blob.read_into(memoryview(content), offset)])

    def copy(self, target_fd: int, size: int, offset: int) -> None:
        done, buffer = 0, memoryview(bytearray(1 << 20))
        while done < size:
            count = self.blob.read_into(buffer[: size - done], offset + done)
            done += self.trees.files.pwrite(target_fd, buffer[:count], done)

    def part(self, size: int, offset: int) -> Path | None:
        layout = self.blob.layout
        return self.link(layout.listing.entries[layout.at(offset)].path)


@dataclass(frozen=True, slots=True)
class StagedSource:
    files: FileLayer
    path: Path
    staged: StagedBytes

    def read(self, size: int, offset: int) -> bytes:
        return self.staged.read(size, offset)

    def copy(self, target_fd: int, size: int, offset: int) -> None:
        done = 0
        while done < size:
            fd, at, left = self.staged.locate(offset + done)
            count = min(left, size - done)
            copy_range(self.files, fd, target_fd, count, at, done)
            done += count

    def part(self, size: int, offset: int) -> Path | None:
        return self.staged.part(self.path, size, offset)


@dataclass(slots=True)
class FolderPublisher:
    """Publishes directories, with one rename at a time. Thread-safe."""

    trees: Trees
    staging: Staging
    space: DiskSpace
    lookups: BlobStoreLookups
    open_blob: OpenBlob
    private: PrivateFiles
    links: ReplicaLinks
    # By digest. Publication consumes the staging files before the directory has a location.
    under_way: UnderWay = field(default_factory=UnderWay)

    def publish(self, item: Publication) -> Outcome:
        """Publish one directory. A failure is returned in the outcome, not raised."""
        record = item.record
        temp_file: _TempFile | None = None
        try:
            with self.under_way.during(record.digest), storage_errors(f"publish {record.name}"):
                while (named := self._name(item, temp_file)) is None:
                    temp_file = self._make(record, item.spare)
        except StoreError as error:
            return Outcome(failed=((record, reason_of(error)),))
        finally:
            if temp_file is not None:
                self.trees.discard(temp_file.path)
        with suppress(OSError, StoreError):
            self.staging.forget(record.digest)
        return Outcome(done=((record, named.place),), moved=named.moved)

    def _name(self, item: Publication, temp_file: _TempFile | None) -> _Named | None:
        """Publish at the first available path. Return None if the archive must be extracted first."""
        record = item.record
        with self.trees.naming, self.trees.store.locked(item.path) if item.path else nullcontext():
            for relpath in (path for path in (item.path, item.beside) if path is not None):
                if self.links.is_deleted(relpath, record.digest):
                    continue
                self._index_root_peers(relpath)
                known, free = self.trees.places.at(relpath), self._is_free(relpath)
                if temp_file is None and (free or (known is not None and known.digest != record.digest)):
                    return None
                older = self._unmodified(relpath)
                if older is not None and older.digest == record.digest:
                    return _Named(older)
                is_reserved = relpath.startswith(self.trees.store.replica_folders)
                if not (free or older) and (is_reserved or self.trees.places.hooks.is_read_only(relpath)):
                    if temp_file is None:
                        return None
                    free = self.trees.places.hooks.vacate(relpath) and self._is_free(relpath)
                if temp_file is not None and (free or (older and (older.published or older.digest == item.over))):
                    with suppress(FileExistsError), self.trees.places.renames.during(relpath):
                        return self._link_and_take(temp_file, relpath, record, None if free else older)
            existing = self.trees.existing(record.digest, record.size)
            if existing is not None:
                return _Named(existing)
            if temp_file is None:
                return None
            kept = self.trees.private_path(record.digest)
            self.trees.places.expect([kept])
            self.trees.discard(self.trees.store.root / kept)  # remove any invalid directory at this path
            with self.trees.places.renames.during(kept):
                return _Named(self._move_into_place(temp_file, kept, record))

    def _index_root_peers(self, relpath: str) -> None:
        """Register a replica that another node of a shared root has published, for example while this node was down."""
        trees = self.trees
        if not trees.store.shared or self._unmodified(relpath):
            return
        with suppress(OSError, StoreError):
            folder = walk(trees.files, trees.store.root, checked_parts(relpath.rstrip("/"))).path
            tree = read_tree(folder)
            layout = Layout(tree.listing)
            claims = trees.claims
            state = (relpath, layout.size, tree.mtime_ns)
            if not claims.published(*state):
                return
            for listing in trees.folder.glob(f"{claims.digest_prefix(*state)}*.json"):
                digest = trees.hash(folder, tree, layout_of(listing, tree)).digest
                if claims.proves(*state, digest):
                    trees.places.remember(replace(trees.place_at(relpath, digest, layout.size, tree), published=True))

    def _unmodified(self, relpath: str) -> Place | None:
        """Return the recorded location of a path if the directory there is unmodified."""
        known = self.trees.places.at(relpath)
        if known is None:
            return None
        with suppress(OSError):
            tree = read_tree(self.trees.store.root / relpath)
            if tree.mark == known.inode and not tree.left_out:
                return known
        return None

    def _is_free(self, relpath: str) -> bool:
        """Create the parent directories, and return whether the path is unused and writable."""
        parts = checked_parts(relpath.rstrip("/"))
        refuse_own(relpath)
        if self.trees.places.is_in_folder(parts[:-1]):
            return False  # inside another directory artifact, which a new entry would change
        try:
            above = walk(self.trees.files, self.trees.store.root, parts[:-1], make=True)
        except InvalidPathError, PermissionError:
            return False
        return entry_status(self.trees.files, above.path / parts[-1]) is None

    def _make(self, record: Record, spare: bool) -> _TempFile:
        """Extract the artifact into a synced temp directory. This consumes its staging files."""
        staged = self.staging.here(record)
        maker = self.staging.unpacked(record.digest) if staged else None
        path = self.trees.temp_file() if maker is None else maker.folder
        try:
            if staged:
                return self._make_of_staged(record, path, maker)
            blob = self.open_blob(record.digest)
            if not isinstance(blob, FolderBlob):
                raise StoreError(f"the bytes of {record.name} are incomplete on this node and will be fetched again")
            return self._sync(record, self._make_of_blob(record, path, blob, spare))
        except BaseException:
            self.trees.discard(path)
            raise

    def _make_of_blob(self, record: Record, path: Path, blob: FolderBlob, spare: bool) -> _TempFile:
        """Copy a stored directory and verify the copy. The large files of a spare private copy are linked instead."""
        links: list[Path] = []

        def link(inside: str) -> Path | None:
            links.append(temp_file := self.staging.temp_file())
            linked = spare and self.private.link_spare(blob.place.path, inside, temp_file, modified_ns(record))
            return temp_file if linked else None

        try:
            source = BlobSource(self.trees, blob, link)
            maker = begin_tree(self.trees, self.space, record, source, path)
            tree = maker.finish(source)
            if not spare and self.trees.hash(path, tree, blob.layout).digest != record.digest:
                raise WrongBytesError(DAMAGED.format(record.name))
            return _TempFile(path, tree, maker.layout)
        finally:
            for temp_file in links:
                discard_temp_file(self.trees.files, temp_file)

    def _make_of_staged(self, record: Record, path: Path, maker: TreeMaker | None) -> _TempFile:
        files, staging = self.trees.files, self.staging.path(record.digest)
        staged = StagedBytes(files, staging, record)
        try:
            if leaves := self.staging.leaves(record):
                self.lookups.save_leaves(record.digest, leaves)
            maker = maker or begin_tree(self.trees, self.space, record, staged, path)
            tree = maker.finish(StagedSource(files, staging, staged))
            temp_file = self._sync(record, _TempFile(path, tree, maker.layout))
            remove_parts(files, staging, len(staged.parts))
            self.staging.forget(record.digest)
            return temp_file
        except BaseException:
            if not are_there(files, staging, record):  # some parts were moved out, so the rest is useless
                self.staging.forget(record.digest)
            raise
        finally:
            staged.close()

    def _sync(self, record: Record, temp_file: _TempFile) -> _TempFile:
        if umask := umask_of(record):  # the saved listing keeps the original mode, which the digest covers
            set_mode(temp_file.path, stat.S_IMODE(os.stat(temp_file.path).st_mode) & ~umask)
        sync_tree(self.trees.files, temp_file.path, temp_file.layout.listing)
        self.trees.save_listing(record.digest, temp_file.layout.listing)
        return temp_file

    def _announce(self, temp_file: _TempFile, relpath: str, record: Record) -> Place:
        """Record a replica's location before its rename, so that no scan on this root ingests it."""
        trees = self.trees
        place = replace(trees.place_at(relpath, record.digest, record.size, temp_file.tree), published=True)
        trees.claims.note(relpath, record.size, temp_file.tree.mtime_ns, record.digest)
        trees.places.remember(place)
        return place

    def _move_into_place(self, temp_file: _TempFile, relpath: str, record: Record) -> Place:
        """Rename the temp directory into place. Raises FileExistsError if the path is in use."""
        files, target = self.trees.files, self.trees.store.root / relpath
        place = self._announce(temp_file, relpath, record)
        try:
            rename_new_folder(files, temp_file.path, target)
            files.fsync_dir(target.parent)
            files.fsync_dir(self.trees.folder)
        except OSError:
            self.trees.places.drop(relpath)
            raise
        self.trees.seen(place, temp_file.tree, temp_file.layout)
        return place

    def _link_and_take(self, temp_file: _TempFile, relpath: str, record: Record, older: Place | None) -> _Named:
        place = self.trees.place_at(relpath, record.digest, record.size, temp_file.tree)
        with self.links.publishing(record, place, temp_file.path, older):
            named = self._take(temp_file, relpath, record, older)
        self.links.protect_version(record, place)  # a scan may have moved the link
        return named

    def _take(self, temp_file: _TempFile, relpath: str, record: Record, older: Place | None) -> _Named:
        """Publish at a path, moving `older` aside. Raises FileExistsError after a race."""
        if older is None:
            return _Named(self._move_into_place(temp_file, relpath, record))
        trees, kept = self.trees, self.trees.private_path(older.digest)
        there = trees.existing(older.digest, older.size)
        aside = temp_file.path if there is not None else trees.store.root / kept
        if there is None:  # so that the exchange leaves the older version at its private path
            trees.discard(aside)
            trees.files.rename(temp_file.path, aside)
        place = self._announce(temp_file, relpath, record)
        try:
            was = self._exchange(aside, trees.store.root / relpath, older)
        except OSError:
            trees.places.remember(older)
            if aside != temp_file.path:
                trees.files.rename(aside, temp_file.path)
            raise
        if there is None:
            there = trees.place_at(kept, older.digest, older.size, was)
            trees.places.remember(there)
        trees.seen(place, temp_file.tree, temp_file.layout)
        return _Named(place, ((relpath, there),))

    def _exchange(self, made: Path, target: Path, older: Place) -> Tree:
        """Exchange the new directory with the older one, and return the older one's tree."""
        files = self.trees.files
        self.trees.swap(made, target)
        try:
            was = read_tree(made)
            if was.mark != older.inode:  # a user modified it concurrently
                raise os_error(errno.EEXIST, str(target))
            files.fsync_dir(target.parent)
            files.fsync_dir(self.trees.folder)
        except OSError:  # undo the exchange, because the caller deletes `made`
            self.trees.swap(made, target)
            raise
        return was
