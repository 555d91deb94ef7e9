"""Protects replicas in the user's tree from being deleted there, for example by a trainer's checkpoint rotation.

Each published replica has a hard link in `.spore/links/`, named after its path. A link uses no disk space and has no
row in the manifest. When a user deletes, renames or replaces the replica, the link is *rescued*: it moves to
`.spore/removed/` and becomes the place of those bytes, so the node remains a holder. A marker file there stops the
publisher from creating the deleted path again, even on a file system without hard links.

The link is made before the replica gets its path. After a crash that lost the replica's row, the link therefore proves
that spore wrote the file. A link without a file and without a row proves no deletion, as the rename may have been lost.

A link does not protect against writes into the file.
"""

import os
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from protocol.effects import Publication
from protocol.names import OWN_FOLDER, is_folder_path, path_key, rescued_path
from protocol.values import NO_DIGEST, ROTATED_MARK, Digest, Place, Record
from storage import presence
from storage.archive.tree import make_skeleton, read_tree, remove_tree, sync_tree
from storage.blobstore.claims import Claims
from storage.blobstore.file_io import Pace, fd_signature, has_file, hash_from_disk
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.safe_paths import ensure_folder, entry_status, matches_status, place_of, same_file
from storage.blobstore.store import Store
from storage.blobstore.trees import Trees, hash_blob
from storage.errors import BlobChangedError, FileChangingError, StoreError
from storage.files import FileLayer, open_and_close, opened
from storage.portable.no_follow import FILE_FLAGS

LINKS_FOLDER = f"{OWN_FOLDER}/links"
MARKER_SUFFIX = ".deleted"
RECORDS_SECONDS = 30.0  # after a start, a node that lost its manifest has received its peers' records by this time

_rescuing = threading.Lock()  # the watcher and a reader may notice one deletion together; both need the result


@dataclass(frozen=True, slots=True)
class ReplicaLinks:
    """Manages the hard links that keep replicas if users delete them, and the deletion markers. Thread-safe."""

    store: Store
    files: FileLayer
    opened_ns: int = field(default_factory=time.time_ns)

    @property
    def folder(self) -> Path:
        return self.store.root / LINKS_FOLDER

    @property
    def suffix(self) -> str:
        """The suffix of link names: the node's name in a shared root, where each node has its own links."""
        return f".{self.store.node}" if self.store.shared else ""

    def link_of(self, path: str) -> Path:
        """Return the path of a replica's protective hard link; for a directory artifact, of its tree of links."""
        return self.store.root / f"{LINKS_FOLDER}/{path_key(path)}{self.suffix}"

    def has_link(self, path: str) -> bool:
        return os.path.lexists(f"{self.store.root}/{LINKS_FOLDER}/{path_key(path)}{self.suffix}")

    def wait_for_record(self, path: str, mtime_ns: int) -> None:
        """Raise FileChangingError, so that the watcher retries, for an unindexed replica shortly after startup.

        The inventory recognizes the replica when its record arrives. If it were ingested first, it would become this
        node's own version, and later a conflict copy.
        """
        starting = 0 <= time.time_ns() - self.opened_ns < RECORDS_SECONDS * 1e9
        if starting and mtime_ns < self.opened_ns and self.has_link(path):
            raise FileChangingError(f"{path} is a replica whose metadata has not arrived from peers yet; will retry")

    @contextmanager
    def publishing(self, record: Record, place: Place, source: Path, older: Place | None) -> Iterator[None]:
        """Replace the link of `older` with one of `source`, which the caller then renames. Undo that if it fails."""
        if older:
            self.release(place.path)
        is_linked = self.protect_version(record, place, source)
        try:
            yield
        except OSError:
            if is_linked:
                self.release(place.path)
            if older and older.published:
                self.protect(older)
            raise

    def protect_version(self, record: Record, place: Place, source: Path | None = None) -> bool:
        """Link a replica from another node, or of a save that its writer rotates. Return whether it needs a link."""
        needs_link = record.origin != self.store.node or ROTATED_MARK in record.meta
        if needs_link:
            self.protect(place, source)
        return needs_link

    def protect(self, place: Place, source: Path | None = None) -> None:
        """Hard-link a replica, or the `source` that will become it, into `.spore/links/`. Errors are ignored.

        The link is not synced, because a journal commits it no later than the rename. The inventory repairs a lost one.
        """
        replica = source or self.store.root / place.path
        with suppress(OSError):
            if is_folder_path(place.path):
                self._link_folder(place, replica)
            else:
                self._link_file(place, replica)

    def release(self, path: str) -> None:
        """Remove the protective hard link of a replica that spore itself deletes or replaces."""
        if not path.startswith(f"{OWN_FOLDER}/"):
            self.discard(self.link_of(path))

    def discard(self, link: Path) -> None:
        """Remove a link or a tree of links. The inventory retries a removal that fails."""
        with suppress(OSError):
            if presence.is_dir(link):
                remove_tree(link)
            else:
                link.unlink()

    def is_deleted(self, path: str, digest: Digest) -> bool:
        """Return whether a user deleted the replica with this digest from this path."""
        return os.path.lexists(self._marker(path, digest))

    def is_vacated(self, place: Place, trees: Trees) -> bool:
        """Return whether a user has deleted a replica or an original, or has begun to delete that directory."""
        if not place.is_users:
            return self.is_deleted(place.path, place.digest)
        if trees.places.removed_by_spore(place.path) or self._was_removed_in_shared_root(place, trees):
            return False
        return self._is_gone(place, trees)

    def allow(self, path: str, digest: Digest) -> None:
        """Let a deleted replica be published at its path again."""
        self.discard(Path(self._marker(path, digest)))

    def allow_returning(self, items: Iterable[Publication]) -> None:
        """Remove the markers of the replicas that the core brings back."""
        for item in items:
            if item.returns and item.path is not None:
                self.allow(item.path, item.record.digest)

    def rescue(self, place: Place, trees: Trees) -> Place | None:
        """Durably recover a deleted or replaced replica from its hard link. Return its new location, or None.

        Call this when the file at `place` is missing or has other bytes. After an I/O error the link stays, and the
        inventory retries.
        """
        if place.private or place.digest == NO_DIGEST:
            return None
        with _rescuing, suppress(OSError, StoreError):
            linked = self.has_link(place.path)
            by_user = linked or (trees.places.is_replica(place) and not trees.places.removed_by_spore(place.path))
            by_root_peer = self._was_removed_in_shared_root(place, trees)
            is_gone = by_user and self._is_gone(place, trees)
            if is_gone and not by_root_peer:
                with suppress(OSError):  # a full disk has no room for the marker, but the rename needs none
                    self._mark_deleted(place)
            if linked:
                will_be_rebuilt = not is_gone and place.path.startswith(self.store.replica_folders)
                stays_wanted = will_be_rebuilt or by_root_peer or self.has_root_peers_replica(place.path)
                return self.adopt(self.link_of(place.path), place, trees, "" if stays_wanted else place.path)
        return None

    def _is_gone(self, place: Place, trees: Trees) -> bool:
        return not os.path.lexists(self.store.root / place.path) or self._is_partly_deleted(place, trees)

    def _is_partly_deleted(self, place: Place, trees: Trees) -> bool:
        """Whether a directory's replica has only lost files. A program may still be deleting the others."""
        if is_folder_path(place.path):
            with suppress(OSError):
                tree = read_tree(self.store.root / place.path)
                return tree.mtime_ns <= place.mtime_ns and trees.is_rest_of(place.digest, tree)
        return False

    def _was_removed_in_shared_root(self, place: Place, trees: Trees) -> bool:
        """Whether an agent has removed a replica. It releases only its own link, so ours proves nothing."""
        return self.store.shared and trees.places.own_removals.by_any_agent(place.path)

    def belongs_to_agent(self, file: Place) -> bool:
        """Whether a file is private, is in a directory for replicas, or is a root peer's replica."""
        is_reserved = file.path.startswith(self.store.reserved_folders)
        return file.private or is_reserved or self.has_root_peers_replica(file.path)

    def has_root_peers_replica(self, path: str) -> bool:
        """Whether another node of a shared root has published the file or directory that is now at a path."""
        if not self.store.shared:
            return False
        claims = Claims(self.store, self.files)
        with suppress(OSError, StoreError):
            return claims.published_by_peer(path, *claims.state_at(path))
        return False

    def adopt(self, link: Path, place: Place, trees: Trees, deleted_from: str = "") -> Place | None:
        """Move a link to `.spore/removed/` if it has the bytes of `place`. Raises OSError and StoreError.

        A link whose file was written to is removed. A link to another version's file stays. The content is not
        published again at the path `deleted_from`.
        """
        is_folder = is_folder_path(place.path)
        source = link / place.digest.hex() if is_folder else link
        status = entry_status(self.files, source) if presence.is_dir(link) == is_folder else None
        if status is None or not self.store.present(self.files):
            return None
        intact = verified(trees, source, place)
        if intact is None and not is_folder and status.st_ino != place.inode:
            return None
        if intact is not None:
            path = rescued_path(place.digest, deleted_from) + self.suffix
            target = self.store.root / path
            ensure_folder(self.files, target.parent)
            if is_folder:
                sync_tree(self.files, source, read_tree(source).listing)
            self.discard(target)
            self.files.rename(source, target)
            self.files.fsync_dir(target.parent)
            intact = replace(intact, path=path + "/" * is_folder, private=True, published=False)
            trees.places.remember(intact)
        self.discard(link)
        return intact

    def link_privately(self, place: Place, trees: Trees) -> None:
        """Move a directory's tree of links to its private path, where `Trees.existing` verifies it. Raises OSError."""
        self.protect(place)
        links = self.link_of(place.path) / place.digest.hex()
        sync_tree(self.files, links, read_tree(links).listing)
        with trees.naming:
            self.files.rename(links, self.store.root / trees.private_path(place.digest))
            self.files.fsync_dir(trees.folder)

    def _marker(self, path: str, digest: Digest) -> str:
        return f"{self.store.root}/{rescued_path(digest, path)}{MARKER_SUFFIX}"

    def _mark_deleted(self, place: Place) -> None:
        marker = Path(self._marker(place.path, place.digest))
        if not os.path.lexists(marker):
            ensure_folder(self.files, marker.parent)
            open_and_close(self.files, marker, os.O_WRONLY | os.O_CREAT)
            self.files.fsync_dir(marker.parent)

    def _make_folder(self) -> None:
        with suppress(FileExistsError):
            self.files.mkdir(self.folder)

    def _link_file(self, place: Place, replica: Path) -> None:
        link = self.link_of(place.path)
        with suppress(FileExistsError, FileNotFoundError):
            self.files.link(replica, link)  # the usual case, with one system call
            return
        status = entry_status(self.files, link)
        if status is not None:
            if matches_status(place, status) or not has_file(self.files, replica, place):
                return
            self._orphan(link)
        self._make_folder()
        self.files.link(replica, link)

    def _link_folder(self, place: Place, replica: Path) -> None:
        link = self.link_of(place.path)
        copy = link / place.digest.hex()
        if presence.exists(copy) and read_tree(copy).mark == place.inode:
            return
        tree = read_tree(replica)
        if tree.mark != place.inode:
            return
        if presence.exists(link):
            self._orphan(link)
        self._make_folder()
        try:
            self.files.mkdir(link)
            for _, entry, path in make_skeleton(self.files, copy, tree.listing):
                os.link(f"{replica}/{entry.path}", path, follow_symlinks=False)
        except OSError:
            self.discard(link)
            raise

    def _orphan(self, link: Path) -> None:
        """Rename the link of an earlier file at this path instead of deleting it: it may be the last copy."""
        key = link.name.partition(".")[0]
        self.files.rename(link, link.with_name(f"{key}-{time.time_ns():x}{self.suffix}"))


def verified(trees: Trees, path: Path, expected: Place, pace: Pace | None = None) -> Place | None:
    """Check that `path` has the content of the location `expected`; return that with the current stat, or None.

    The bytes are hashed unless the stat is unchanged. Raises OSError and StoreError.
    """
    if is_folder_path(expected.path):
        tree = read_tree(path)
        if tree.mark != expected.inode:
            layout = trees.saved_layout(expected.digest, tree)
            blob = FolderBlob(expected, path, tree, layout, lambda place, why: None)
            try:
                if layout.size != expected.size or hash_blob(blob, pace).digest != expected.digest:
                    return None
            except BlobChangedError:
                return None
        return trees.place_at(expected.path, expected.digest, expected.size, tree)
    with opened(trees.files, path, FILE_FLAGS) as fd:
        stamp = fd_signature(trees.files, fd)
        if not same_file(expected, stamp):
            if stamp.size != expected.size or hash_from_disk(trees.files, fd, pace) != expected.digest:
                return None
            if fd_signature(trees.files, fd) != stamp:
                return None
            trees.files.fsync(fd)  # a restored file may still be in the page cache only
        return place_of(expected.path, expected.digest, stamp)
