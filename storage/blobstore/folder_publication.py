"""A folder gets its name whole, or not at all.

It is made as a draft from its archive, synced, and renamed. Where a version of it lies that we put there and nobody
changed, both take each other's names in one call; the older one stands among the private folders at once. Anything else
at its path is a user's own, and it goes to its next path.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from threading import Lock
from typing import NamedTuple

from protocol.effects import Publication
from protocol.values import Place, Record
from storage.archive.layout import Layout
from storage.archive.tree import ArchiveFile, Source, Tree, TreeMaker, read_tree, sync_tree
from storage.blobstore.access import umask_of
from storage.blobstore.claims import Claims
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.locations import BlobStoreLookups
from storage.blobstore.publication import OpenBlob, Outcome
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import checked_parts, entry_status, refuse_own, walk
from storage.blobstore.staged_bytes import StagedBytes, are_there, remove_parts
from storage.blobstore.staging import Staging
from storage.blobstore.trees import Trees
from storage.blobstore.unpacking import begin_tree
from storage.errors import InvalidPathError, StoreError, sentences
from storage.files import FileLayer


class _TempFile(NamedTuple):
    """A folder that has no name yet."""

    path: Path
    tree: Tree
    layout: Layout


class _Named(NamedTuple):
    """Where a folder lies now, and what made room for it."""

    place: Place
    moved: tuple[tuple[str, Place], ...] = ()


@dataclass(frozen=True, slots=True)
class BlobSource:
    """An archive that is computed from a folder of ours."""

    trees: Trees
    blob: FolderBlob

    def read(self, size: int, offset: int) -> bytes:
        content = bytearray(size)
        return bytes(content[: self.blob.read_into(memoryview(content), offset)])

    def copy(self, target_fd: int, size: int, offset: int) -> None:
        done, buffer = 0, memoryview(bytearray(1 << 20))
        while done < size:
            count = self.blob.read_into(buffer[: size - done], offset + done)
            done += self.trees.files.pwrite(target_fd, buffer[:count], done)

    def part(self, size: int, offset: int) -> Path | None:
        return None


@dataclass(frozen=True, slots=True)
class StagedSource:
    """An archive that has arrived."""

    files: FileLayer
    path: Path
    staged: StagedBytes

    def read(self, size: int, offset: int) -> bytes:
        return self.staged.read(size, offset)

    def copy(self, target_fd: int, size: int, offset: int) -> None:
        done = 0
        while done < size:
            fd, at, left = self.staged.locate(offset + done)
            ArchiveFile(self.files, fd).copy(target_fd, min(left, size - done), at, done)
            done += min(left, size - done)

    def part(self, size: int, offset: int) -> Path | None:
        return self.staged.part(self.path, size, offset)


@dataclass(slots=True)
class FolderPublisher:
    """Publishes one folder after the other. Thread-safe."""

    trees: Trees
    staging: Staging
    space: DiskSpace
    lookups: BlobStoreLookups
    open_blob: OpenBlob
    _naming: Lock = field(default_factory=Lock)

    def publish(self, item: Publication) -> Outcome:
        """Never raises for the item."""
        record = item.record
        temp_file: _TempFile | None = None
        try:
            with sentences(f"publish {record.name}"):
                while (named := self._name(item, temp_file)) is None:
                    temp_file = self._make(record)
        except StoreError as error:
            return Outcome(failed=((record, str(error)),))
        finally:
            if temp_file is not None:
                self.trees.discard(temp_file.path)
        with suppress(OSError, StoreError):
            self.staging.forget(record.digest)
        return Outcome(done=((record, named.place),), moved=named.moved)

    def _name(self, item: Publication, temp_file: _TempFile | None) -> _Named | None:
        """Give the draft the first name that it can have; None where there is none yet, and one is needed."""
        record = item.record
        links = ReplicaLinks(self.trees.store, self.trees.files)
        with self._naming:
            for relpath in (path for path in (item.path, item.beside) if path is not None):
                if links.is_deleted(relpath, record.digest):
                    continue
                known, free = self.trees.places.at(relpath), self._is_free(relpath)
                if temp_file is None and (free or (known is not None and known.digest != record.digest)):
                    return None
                older = self._standing(relpath)
                if older is not None and older.digest == record.digest:
                    return _Named(older)
                if temp_file is not None and (free or (older and (older.published or older.digest == item.over))):
                    with suppress(FileExistsError):
                        named = self._take(temp_file, relpath, record, None if free else older)
                        links.published(record, named.place, replaced=not free)
                        return named
            existing = self.trees.existing(record.digest, record.size)
            if existing is not None or temp_file is None:
                return _Named(existing) if existing is not None else None
            kept = self.trees.private_path(record.digest)
            self.trees.discard(self.trees.store.root / kept)  # something worthless bears the name
            return _Named(self._give_name(temp_file, kept, record))

    def _standing(self, relpath: str) -> Place | None:
        """The folder of ours at a path, if nobody has changed anything in it."""
        known = self.trees.places.at(relpath)
        if known is None:
            return None
        with suppress(OSError):
            tree = read_tree(self.trees.store.root / relpath)
            if tree.mark == known.inode and not tree.left_out:
                return known
        return None

    def _is_free(self, relpath: str) -> bool:
        """Whether nothing bears the name, and its user lets us write there; what leads there is made."""
        parts = checked_parts(relpath.rstrip("/"))
        refuse_own(relpath)
        if self.trees.places.is_in_folder(parts[:-1]):
            return False  # in another artifact: its holders would take that for a new version of theirs
        try:
            above = walk(self.trees.files, self.trees.store.root, parts[:-1], make=True)
        except (InvalidPathError, PermissionError):
            return False
        return entry_status(self.trees.files, above.path / parts[-1]) is None

    def _make(self, record: Record) -> _TempFile:
        """The folder as a draft, durable but for its name. What has arrived is used up."""
        staged = self.staging.here(record)
        maker = self.staging.unpacked(record.digest) if staged else None
        path = self.trees.temp_file() if maker is None else maker.folder
        try:
            if staged:
                return self._make_of_staged(record, path, maker)
            blob = self.open_blob(record.digest)
            if not isinstance(blob, FolderBlob):
                raise StoreError(f"the bytes of {record.name} are not here completely; they are fetched again")
            return self._sync(record, self._unpack(record, BlobSource(self.trees, blob), path))
        except BaseException:
            self.trees.discard(path)
            raise

    def _make_of_staged(self, record: Record, path: Path, maker: TreeMaker | None) -> _TempFile:
        files, staging = self.trees.files, self.staging.path(record.digest)
        staged = StagedBytes(files, staging, record)
        try:
            if leaves := self.staging.leaves(record):
                self.lookups.save_leaves(record.digest, leaves)
            temp_file = self._sync(record, self._unpack(record, StagedSource(files, staging, staged), path, maker))
            remove_parts(files, staging, len(staged.parts))
            self.staging.forget(record.digest)
            return temp_file
        except BaseException:
            if not are_there(files, staging, record):  # some went into the draft: the rest is of no use without them
                self.staging.forget(record.digest)
            raise
        finally:
            staged.close()

    def _unpack(self, record: Record, source: Source, path: Path, maker: TreeMaker | None = None) -> _TempFile:
        if maker is None:
            maker = begin_tree(self.trees, self.space, record, source.read, path)
        return _TempFile(path, maker.finish(source), maker.layout)

    def _sync(self, record: Record, temp_file: _TempFile) -> _TempFile:
        if umask := umask_of(record):  # the saved listing keeps the original mode, which the digest covers
            os.chmod(temp_file.path, stat.S_IMODE(os.stat(temp_file.path).st_mode) & ~umask)
        sync_tree(self.trees.files, temp_file.path, temp_file.layout.listing)
        self.trees.save_listing(record.digest, temp_file.layout.listing)
        return temp_file

    def _give_name(self, temp_file: _TempFile, relpath: str, record: Record) -> Place:
        """Raises FileExistsError where something bears the name."""
        files, target = self.trees.files, self.trees.store.root / relpath
        place = replace(self.trees.place_at(relpath, record.digest, record.size, temp_file.tree), published=True)
        Claims(self.trees.store, files).note(relpath, record.size, temp_file.tree.mtime_ns, record.digest)
        self.trees.places.remember(place)  # before the name is there: a scan must recognise it as ours at once
        try:
            self._rename_new(temp_file.path, target)
            files.fsync_dir(target.parent)
            files.fsync_dir(self.trees.folder)
        except OSError:
            self.trees.places.drop(relpath)
            raise
        self.trees.seen(place, temp_file.tree, temp_file.layout)
        return place

    def _rename_new(self, temp_file: Path, target: Path) -> None:
        try:
            self.trees.files.rename_new(temp_file, target)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            if entry_status(self.trees.files, target) is not None:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target)) from None
            self.trees.files.rename(temp_file, target)  # on NFS: over an empty folder at worst

    def _take(self, temp_file: _TempFile, relpath: str, record: Record, older: Place | None) -> _Named:
        """Raises FileExistsError where something else came there meanwhile, or where no names can be exchanged."""
        if older is None:
            return _Named(self._give_name(temp_file, relpath, record))
        trees, kept = self.trees, self.trees.private_path(older.digest)
        there = trees.existing(older.digest, older.size)
        aside = temp_file.path if there is not None else trees.store.root / kept
        if there is None:  # the older one has its own name the moment it makes room
            trees.discard(aside)
            trees.files.rename(temp_file.path, aside)
        place = replace(trees.place_at(relpath, record.digest, record.size, temp_file.tree), published=True)
        trees.places.remember(place)
        try:
            was = self._exchange(aside, trees.store.root / relpath, older)
        except OSError as error:
            trees.places.remember(older)
            if aside != temp_file.path:
                trees.files.rename(aside, temp_file.path)
            if error.errno == errno.EINVAL:  # as on NFS
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), relpath) from error
            raise
        if there is None:
            there = trees.place_at(kept, older.digest, older.size, was)
            trees.places.remember(there)
        trees.seen(place, temp_file.tree, temp_file.layout)
        return _Named(place, ((relpath, there),))

    def _exchange(self, made: Path, target: Path, older: Place) -> Tree:
        """Let the new folder and the older one take each other's names; the older one as it is then."""
        files = self.trees.files
        files.exchange(made, target)
        try:
            was = read_tree(made)
            if was.mark != older.inode:  # somebody wrote to it in the same moment: it is theirs
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
            files.fsync_dir(target.parent)
            files.fsync_dir(self.trees.folder)
        except OSError:  # what is left at `made` will be removed: that must not be the older one
            files.exchange(made, target)
            raise
        return was
