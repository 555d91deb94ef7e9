"""Keeps the content of a watched file, which is outside the root, with as little extra space as possible.

The first of these that works is used:

1. A reflink in the root, or a copy there up to `copy_max_bytes`.
2. A hard link in the root.
3. On the file's own file system: a copy if the file will be overwritten in place, or else a hard link.
4. A copy in the root, of any size.
5. As 3, but inside a run's directory.
6. A reference to the user's file, whose deletion then loses the version.

A reflink or a copy is made only if the trainer's next save still fits afterwards.
"""

import os
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from protocol.effects import Referenced
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.file_io import Hashed, clone_hashed, fd_signature, hash_file
from storage.blobstore.ingest import Accepted, Spool, accepted_from
from storage.blobstore.private import PrivateFiles
from storage.blobstore.safe_paths import StatSignature
from storage.blobstore.store import Store
from storage.blobstore.volume_links import HeldFile, WatchedVolume
from storage.errors import FileChangingError, is_disk_full, storage_errors
from storage.files import FileLayer

SPARE_INODES = 64  # a copy leaves these for the files of the next save


@dataclass(frozen=True, slots=True)
class OutsideFile:
    """An open file and its stat. `copy_max_bytes` is its size if its program will overwrite it in place."""

    fd: int
    path: Path
    stamp: StatSignature
    copy_max_bytes: int
    volume: WatchedVolume
    may_move: bool = False  # its program may yet rename it, which would break a reference


@dataclass(frozen=True, slots=True)
class OutsideSpool:
    """Ingests files outside the root. Thread-safe."""

    store: Store
    files: FileLayer
    private: PrivateFiles
    space: DiskSpace
    spool: Spool

    def accept(self, file: OutsideFile) -> Accepted:
        """Hash a file and keep its content. Raises a subclass of StoreError."""
        with storage_errors(f"accept {file.path}"):
            if file.volume.run_tag:
                for parent in (*file.volume.parents, *file.volume.last_parents):
                    self.private.volume_links.release_predecessors(parent, file.volume.run_tag, file.stamp.mtime_ns)
            accepted = self._copy_to_root(file, file.copy_max_bytes) or self._link_or_fall_back(file)
        return replace(accepted, place=None)

    def hold(self, file: OutsideFile) -> Accepted:
        """Like `accept`, for a file of which the root should keep no copy once it is durable."""
        with storage_errors(f"accept {file.path}"):
            accepted = self._hold_if_overwritten(file) or self._link_or_fall_back(file)
        return replace(accepted, place=None)

    def _link_or_fall_back(self, file: OutsideFile) -> Accepted:
        return (
            self._link_to_root(file)
            or self._hold_on_volume(file, file.volume.parents)
            or self._copy_to_root(file, file.stamp.size)
            or self._hold_on_volume(file, file.volume.last_parents)
            or self._point_to_original(file)
        )

    def _hold_if_overwritten(self, file: OutsideFile) -> Accepted | None:
        """Copy a file that a hard link would not protect, to its own volume or the root. Without room, link it."""
        if file.stamp.size != file.copy_max_bytes:
            return None
        in_root = None if _has_room(file) else self._copy_to_root(file, file.stamp.size)
        return in_root or self._hold_on_volume(file, file.volume.parents)

    def _copy_to_root(self, file: OutsideFile, copy_max_bytes: int) -> Accepted | None:
        if self.files.stat(self.store.versions).st_dev == file.stamp.device:
            has_room = _has_room(file)
        else:
            has_room = self.space.can_spare(file.stamp.size)
        if not has_room:
            return None
        return self.spool.private_copy(file.fd, str(file.path), file.stamp, copy_max_bytes, named=False)

    def _link_to_root(self, file: OutsideFile) -> Accepted | None:
        try:
            link = self.private.link_to_temp(file.path, file.stamp)
        except OSError as error:
            if not is_disk_full(error):
                raise
            return self._point_to_original(file)  # MooseFS charges a link as much as a copy
        return None if link is None else self.spool.refer(file.fd, str(file.path), file.stamp, link)

    def _hold_on_volume(self, file: OutsideFile, parents: tuple[Path, ...]) -> Accepted | None:
        needs_copy = file.stamp.size == file.copy_max_bytes and _has_room(file)
        for parent in parents:
            if not _is_on(parent, file.stamp.device):
                continue
            with self.private.volume_links.new_file(parent, file.volume.run_tag) as held:
                if held is None:
                    continue
                kept = self._copy_on_volume(file, held) if needs_copy else self._link_on_volume(file, held)
                if kept is not None:
                    accepted = self._point_to(held.path, *kept)
                    self.private.volume_links.keep(held)
                    return accepted
            if needs_copy:  # the volume has refused it, and a link usually takes no space
                return self._hold_on_volume(replace(file, copy_max_bytes=0), parents)
        return None

    def _link_on_volume(self, file: OutsideFile, held: HeldFile) -> tuple[Hashed, StatSignature] | None:
        return (self._hash(file), file.stamp) if held.link(file.path, file.stamp) else None

    def _copy_on_volume(self, file: OutsideFile, held: HeldFile) -> tuple[Hashed, StatSignature] | None:
        """Return None after an error, such as a quota that the free space did not show."""
        with suppress(OSError):
            fd = held.create()
            try:
                hashed = clone_hashed(self.files, file.fd, fd)
                self.spool.require_unchanged(file.fd, str(file.path), file.stamp, hashed, named=False)
                self.files.fsync(fd)
                return hashed, fd_signature(self.files, fd)
            finally:
                os.close(fd)
        return None

    def _hash(self, file: OutsideFile) -> Hashed:
        hashed = hash_file(self.files, file.fd)
        self.spool.require_unchanged(file.fd, str(file.path), file.stamp, hashed, named=False)
        with suppress(OSError):  # some read-only and FUSE file systems refuse; the receivers verify the content
            self.files.fsync(file.fd)
        return hashed

    def _point_to_original(self, file: OutsideFile) -> Accepted:
        if file.may_move:
            raise FileChangingError(f"{file.path} can be neither linked nor copied, and may still be renamed")
        return self._point_to(file.path, self._hash(file), file.stamp)

    def _point_to(self, target: Path, hashed: Hashed, stamp: StatSignature) -> Accepted:
        place = self.private.point_to(target, hashed.digest, stamp)
        self.private.sync()
        return accepted_from(hashed, 0, Referenced(place), None)


def _has_room(file: OutsideFile) -> bool:
    """Whether the next save fits on a file's own file system after a copy of it."""
    status = os.fstatvfs(file.fd)
    has_inodes = not status.f_files or status.f_ffree > SPARE_INODES
    return has_inodes and status.f_bavail * status.f_frsize - file.stamp.size >= file.volume.keep_free_bytes


def _is_on(folder: Path, device: int) -> bool:
    try:
        return folder.stat().st_dev == device
    except OSError:
        return False
