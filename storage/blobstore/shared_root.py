"""Operations on a root that several nodes share: marker files, and indexing the files of shared-root peers.

A node's marker, `.spore/members/<node>`, contains the nonce of its current run in hex and is replaced atomically. Each
check reopens it, which makes an NFS client ask the server once its directory cache has expired.
"""

import stat
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from protocol.names import NODE_PATTERN, OWN_FOLDER, PRIVATE_FOLDERS, is_folder_path, private_facts
from protocol.values import Digest, NodeId, Place, Record, State
from storage.archive.tree import Tree, read_tree, with_link_targets
from storage.blobstore.blobs import FileBlob
from storage.blobstore.file_io import fd_signature, hash_file
from storage.blobstore.locations import Places
from storage.blobstore.replica_links import MARKER_SUFFIX
from storage.blobstore.safe_paths import ensure_folder, entry_status, open_below, place_of, same_file, signature_of
from storage.blobstore.store import Store
from storage.blobstore.trees import Trees, without_modes
from storage.errors import BlobChangedError, FileGoneError, storage_errors
from storage.files import FileLayer, opened, replace_synced
from storage.mounts import network_file_system
from storage.portable.no_follow import FILE_FLAGS

NONCE_BYTES_MAX = 64
LISTED_MAX = 100_000  # private files per listing, some 30 MB; the next listing omits those that were recorded
MARK_SECONDS_MAX = 30 * 86_400  # a node that has not started for this long no longer counts as sharing the root


@dataclass(frozen=True, slots=True)
class SharedRoot:
    """Detects nodes that share this root and indexes their files. Thread-safe; blocks; raises StoreError."""

    store: Store
    files: FileLayer
    places: Places
    trees: Trees

    def mark(self, nonce: bytes) -> None:
        folder = self.store.own / "members"
        with storage_errors("write this node's marker into the root"):
            ensure_folder(self.files, folder)
            temp_file = folder / f"{self.store.node}.new"
            replace_synced(self.files, folder / self.store.node, temp_file, nonce.hex().encode())
            self.files.fsync_dir(folder)

    def sees_mark(self, node: NodeId, nonce: bytes) -> bool:
        """Return whether a node's marker is in this root, which proves that the root is shared with it."""
        with storage_errors(f"read the marker of {node}"):
            try:
                with opened(self.files, self.store.own / "members" / node, FILE_FLAGS) as fd:
                    return self.files.pread(fd, NONCE_BYTES_MAX, 0) == nonce.hex().encode()
            except FileNotFoundError:
                self.files.listdir(self.store.own)  # prompts an NFS client to refresh its cache
                return False

    def share(self) -> None:
        """Mark the root as shared. From now on, a lock file decides which node ingests each file."""
        self.store.shared = True

    def private_files(self, nodes: Collection[NodeId], is_known: Callable[[str], bool]) -> tuple[list[Place], bool]:
        """Return the unverified private copies of these nodes, except known paths, and whether that is all of them.

        Copies from before the root was shared have no owner in their name, and are included. A directory has size 0.
        """
        found: list[Place] = []
        if not self.store.present(self.files):
            return found, False
        for folder in PRIVATE_FOLDERS:
            with storage_errors(f"list {folder}"), suppress(FileNotFoundError):
                for name in self.files.listdir(self.store.root / folder):
                    facts, path = private_facts(name), f"{folder}/{name}"
                    if facts is None or not (facts[1] in nodes or (self.store.shared and not facts[1])):
                        continue
                    if name.endswith(MARKER_SUFFIX) or is_known(path) or is_known(f"{path}/"):
                        continue
                    if len(found) >= LISTED_MAX:
                        return found, False
                    with suppress(FileNotFoundError):
                        found.append(self._unverified(path, facts[0]))
        return found, True

    def open_private(self, digest: Digest) -> FileBlob | None:
        """Open another node's private copy without recording it. That node may delete the file at any time."""
        if not self.store.shared:
            return None
        with storage_errors("list the nodes of the root"):
            suffixes = [f".{node}" for node in self.files.listdir(self.store.own / "members")]
        for suffix in (*suffixes, ""):
            path = f"{OWN_FOLDER}/versions/{digest.hex()}{suffix}"
            with suppress(FileGoneError):
                fd, _ = open_below(self.files, self.store.root, path)
                return FileBlob.unrecorded(self.files, fd, path, digest)
        return None

    def _unverified(self, relpath: str, digest: Digest) -> Place:
        status = self.files.lstat(self.store.root / relpath)
        if stat.S_ISDIR(status.st_mode):
            return self.trees.place_at(f"{relpath}/", digest, 0, read_tree(self.store.root / relpath))
        return place_of(relpath, digest, signature_of(status))

    def index(self, record: Record, relpath: str) -> Place | None:
        """Return the location of a file that a shared-root peer stored, if it has the record's content.

        The file is hashed unless a claim states its digest. Older releases write no digest, and a mount that rounds
        mtimes to seconds hides the claim.
        """
        if record.state is State.DELETED:  # a tombstone states no size, and concerns only a replica here
            size = self._replica_size(relpath)
            if size is None:
                return None
            record = replace(record, size=size)
        listed = self.places.at(relpath)
        place = self._index_folder(record, relpath) if is_folder_path(relpath) else self._index_file(record, relpath)
        if place is None or self.places.hooks.awaits_version(place):
            return None
        if listed is not None and listed.digest != place.digest and not (listed.published and place.published):
            self.trees.withdraw(listed, f"{relpath} was changed after it was accepted")  # no read would notice it later
        self.places.remember(place)
        return place

    def _replica_size(self, relpath: str) -> int | None:
        """Return the size of the artifact at a path, if a node of this root has published it."""
        with suppress(OSError):
            claims = self.trees.claims
            size, mtime_ns = claims.state_at(relpath)
            if claims.published(relpath, size, mtime_ns):
                return size
        return None

    def _index_file(self, record: Record, relpath: str) -> Place | None:
        with storage_errors(f"look for {relpath}"):
            status = entry_status(self.files, self.store.root / relpath)
            if status is None or status.st_size != record.size:
                return None
            stamp = signature_of(status)
            claims, state = self.trees.claims, (relpath, stamp.size, stamp.mtime_ns)
            claimed, published = claims.proves(*state, record.digest), claims.published(*state)
        place = place_of(relpath, record.digest, stamp, published)
        return place if claimed or self._hashes_to(place) else None

    def _index_folder(self, record: Record, relpath: str) -> Place | None:
        with storage_errors(f"look for {relpath}"), suppress(FileNotFoundError, NotADirectoryError, BlobChangedError):
            folder = self.store.root / relpath
            tree = read_tree(folder)
            claims, state = self.trees.claims, (relpath, record.size, tree.mtime_ns)
            layout = self.trees.saved_layout(record.digest, tree)
            is_claimed = claims.proves(*state, record.digest) and self._has_files_of(record.digest, folder, tree)
            may_match = layout.size == record.size
            if is_claimed or (may_match and self.trees.hash(folder, tree, layout).digest == record.digest):
                place = self.trees.place_at(relpath, record.digest, record.size, tree)
                return replace(place, published=claims.published(*state))
        return None

    def _has_files_of(self, digest: Digest, folder: Path, tree: Tree) -> bool:
        """A claim states only the newest mtime, which the deletion of a file need not change."""
        listing = self.trees.saved_listing(digest)
        return listing is not None and without_modes(listing) == without_modes(with_link_targets(folder, tree).listing)

    def _hashes_to(self, place: Place) -> bool:
        with suppress(FileGoneError), storage_errors(f"hash {place.path}"):
            fd, _ = open_below(self.files, self.store.root, place.path)
            try:
                digest = hash_file(self.files, fd).digest
                return digest == place.digest and same_file(place, fd_signature(self.files, fd))
            finally:
                self.files.close(fd)
        return False


def seems_shared(files: FileLayer, root: Path, node: NodeId) -> bool:
    """Whether other nodes may share a root: it is a network mount or has their marker files."""
    return network_file_system(root) is not None or bool(others(files, root / OWN_FOLDER, node))


def others(files: FileLayer, own: Path, node: NodeId) -> list[NodeId]:
    """Return the other nodes that wrote a marker below `own` (`.spore`) in the last month."""
    folder = own / "members"
    try:
        names = filter(NODE_PATTERN.fullmatch, files.listdir(folder))
        peers = [name for name in names if name != node and not name.endswith(".new")]
        return [peer for peer in peers if time.time() - files.lstat(folder / peer).st_mtime < MARK_SECONDS_MAX]
    except OSError:
        return []
