"""Durably removes a file or directory of the store, but only if it is unmodified since it was recorded.

Content that the collector keeps is moved to the trash instead. If that fails, the file stays until a retry works.
"""

from collections.abc import Sequence
from contextlib import closing, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from protocol.errors import reason_of
from protocol.names import is_folder_path, is_held
from protocol.values import Digest, Place
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.locations import BlobStoreLookups, Places
from storage.blobstore.own_links import removing_link
from storage.blobstore.private import PrivateFiles
from storage.blobstore.revalidation import Confidence, Revalidator
from storage.blobstore.safe_paths import (
    checked_parts,
    entry_status,
    is_truncated,
    looks_like,
    path_below,
    remove_if_there,
    same_file,
    signature_of,
    walk,
)
from storage.blobstore.store import Store
from storage.blobstore.trash import Dropped, OtherFileSystemError, Trash, TrashReason
from storage.errors import BlobChangedError, LookalikeFileError, StoreError, failure, storage_errors
from storage.files import FileLayer


class _ReplacedByPeerError(Exception):
    """Another node of this root has published a replica at the path, and now manages that file."""


@dataclass(eq=False)
class Removal:
    """Deletes stored files. Thread-safe. A file that a put in progress needs is left to `unlink_again`."""

    store: Store
    _files: FileLayer
    _places: Places
    _private: PrivateFiles
    _lookups: BlobStoreLookups
    revalidator: Revalidator
    _trash: Trash
    _space: DiskSpace

    def __post_init__(self) -> None:
        self._unlink_later: dict[str, tuple[Place, dict[Digest, Dropped]]] = {}  # pinned, or the move failed

    def unlink(self, places: Sequence[Place], dropped: Sequence[Dropped], borrowed: Sequence[Place]) -> tuple[str, ...]:
        """Remove the files, moving one copy of each `dropped` version to the trash. Return why any file was kept.

        The `borrowed` files belong to another node on this root. They stay, and the trash gets a copy if it needs one.
        """
        kept = [each for each in dropped if self._trash.admission.keeps(each.record, each.reason)]
        replicas = [place for place in places if not is_held(place.path)]
        named = filter(None, (self._trash.named_part(place.digest) for place in replicas))
        ranked = sorted([*named, *kept], key=lambda each: (list(TrashReason).index(each.reason), each.record.order))
        wanted = {each.record.digest: each for each in ranked}  # the entry that is evicted last gets the bytes
        stayed: list[str] = []
        folders: set[str] = set()
        for place in sorted(places, key=lambda place: is_held(place.path)):  # a hard link may have been modified
            try:
                if self._unlink_or_copy(place, wanted):
                    folders.add(place.path.rstrip("/").rpartition("/")[0])
                self.revalidator.links.release(place.path)  # also if a user had deleted the replica already
            except StoreError as error:
                if isinstance(error.__cause__, OSError):
                    self._unlink_later[place.path] = (place, wanted)
                stayed.append(reason_of(error))
        for folder in sorted(folders):
            try:
                self._files.fsync_dir(self.store.root / folder)
            except FileNotFoundError:
                continue  # another thread has removed the emptied directory
            except OSError as error:
                stayed.append(reason_of(failure(error, f"sync the directory {folder or '.'}")))
        for place in borrowed:
            if place.digest in wanted and wanted[place.digest].reason is not TrashReason.PART:  # its owner moves a part
                with suppress(StoreError):
                    self._copy_to_trash(place, wanted.pop(place.digest))
        for each in reversed(ranked):
            if each.reason is not TrashReason.PART:
                self._trash.refer(each)
        if ranked:
            self._space.trim_trash()
        return tuple(stayed)

    def _unlink_or_copy(self, place: Place, wanted: dict[Digest, Dropped]) -> bool:
        """Remove one file. If it cannot be renamed into the trash, it is copied there first, space permitting."""
        try:
            return self._unlink_if_ours(place, wanted)
        except OtherFileSystemError:
            self._copy_to_trash(place, wanted[place.digest])
        del wanted[place.digest]
        return self._unlink_if_ours(place, wanted)

    def _copy_to_trash(self, place: Place, dropped: Dropped) -> None:
        if blob := self.revalidator.open(place, Confidence.SAME):
            with closing(blob), storage_errors(f"copy {place.path} to the trash"):
                self._trash.copy_in(dropped, blob)

    def _move_to_trash(
        self, place: Place, wanted: dict[Digest, Dropped], path: Path, listing: Path | None = None
    ) -> bool:
        """Move a file to the trash if it is the first copy of a digest in `wanted`. Return whether it was moved."""
        moved = place.digest in wanted and self._trash.move_in(wanted[place.digest], path, listing)
        if moved:
            del wanted[place.digest]
        return moved

    def _unlink_if_ours(self, place: Place, wanted: dict[Digest, Dropped]) -> bool:
        """Remove a file. If only its size and mtime match the location, hash it first."""
        try:
            return self._unlink_unless_pinned(place, wanted)
        except LookalikeFileError:
            now = self.revalidator.proved(place)
            if now is None:
                raise
            return self._unlink_unless_pinned(now, wanted)

    def _unlink_unless_pinned(self, place: Place, wanted: dict[Digest, Dropped]) -> bool:
        try:
            with self._private.removing(place.path) as free:
                if free:
                    return self._unlink_one(place, wanted)
        except _ReplacedByPeerError:
            # The outdated location would hide the peer's replica from `ReplicaPaths`. Our link is released first, so
            # that the withdrawal does not rescue the dropped content.
            self.revalidator.links.release(place.path)
            self.revalidator.withdraw_if_present(place, f"{place.path} was replaced by another node of this root")
            return False
        self._unlink_later[place.path] = (place, wanted)
        raise StoreError(
            f"{place.path} was not deleted: it is pinned by a put in progress; if that put fails, it is deleted later"
        )

    def unlink_held(self, path: str) -> None:
        """Remove a hard link that a crash has left, once `Deletions.needs_no_link` has agreed."""
        with storage_errors(f"remove {path}"):
            self._places.note_removal(path)
            self._places.drop(path)
            if is_folder_path(path):
                self.revalidator.trees.discard(self.store.root / path)
                return
            self._private.volume_links.release(path)
            with removing_link(self.store.root / path):
                remove_if_there(self._files, self.store.root / path)
            self._private.sync()

    def unlink_again(self) -> int:
        """Retry the removals that were blocked, unless the manifest now lists the file. A failure ends the round."""
        freed_bytes = 0
        for path in [*self._unlink_later]:
            waiting = self._unlink_later.pop(path, None)
            if waiting is None or self._lookups.place_at(path) is not None:
                continue
            place, wanted = waiting
            dropped = [wanted[place.digest]] if place.digest in wanted else []
            if self.unlink([place], dropped, ()):
                break
            freed_bytes += place.size
        return freed_bytes

    def _unlink_folder(self, place: Place, wanted: dict[Digest, Dropped]) -> None:
        try:
            self.revalidator.trees.remove(place, partial(self._move_to_trash, place, wanted))
        except BlobChangedError:
            if self.revalidator.links.has_root_peers_replica(place.path):
                raise _ReplacedByPeerError from None
            raise

    def _unlink_one(self, place: Place, wanted: dict[Digest, Dropped]) -> bool:
        if is_folder_path(place.path):
            self._unlink_folder(place, wanted)
            return True
        with storage_errors(f"remove {place.path}"):
            try:
                path = path_below(self._files, self.store.root, place.path)
            except FileNotFoundError:
                return False
            status = entry_status(self._files, path)
            target = self._private.volume_links.target(place.path)
            if target and place.digest in wanted and self._trash.may_copy_from(target):
                raise OtherFileSystemError
            self._places.drop(place.path)
            if status is None:
                return True  # still sync the directory: an earlier removal may have failed to
            stamp = signature_of(status)
            # A held hard link may be deleted even if it was modified, because the user's path has the same bytes.
            if not (is_held(place.path) or same_file(place, stamp) or is_truncated(place, stamp)):
                if self.revalidator.trees.claims.published_by_peer(place.path, stamp.size, stamp.mtime_ns):
                    raise _ReplacedByPeerError
                refusal = LookalikeFileError if looks_like(place, stamp) else StoreError
                raise refusal(f"{place.path} was modified by a user, so it is not removed")
            self._places.note_removal(place.path)
            self._private.volume_links.release(place.path)
            with removing_link(path) if is_held(place.path) else nullcontext():
                if not (same_file(place, stamp) and self._move_to_trash(place, wanted, path)):
                    self._files.unlink(path)
            return True


def remove_empty_folders(root: Path, folders: Sequence[str]) -> None:
    """Remove those of these directories that are empty, innermost first and without following symlinks."""
    for folder in sorted(set(folders), reverse=True):
        with suppress(OSError, StoreError):
            walk(FileLayer(), root, checked_parts(folder)).path.rmdir()
