"""Manages the directory artifacts in the store. `.spore/folders/` contains:

- `<hex>/`: a private copy.
- `<hex>+<node>+<time>/`: hard links to the files of a user's directory, kept until it is replicated.
- `<hex>.json`: the listing, which preserves modes on file systems that have none.
- `draft-<node>-<n>`: temp directories, discarded after a restart.

A directory's location has a path that ends in "/", and `Tree.mark` in place of the inode.
"""

import errno
import itertools
import os
import re
import threading
import time
from collections import OrderedDict
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from protocol.chunks import CHUNK_BYTES, Hasher
from protocol.errors import SporeError
from protocol.names import OWN_FOLDER, is_held
from protocol.values import Digest, Place
from storage import presence
from storage.archive.layout import InvalidListingError, Layout, Listing
from storage.archive.tree import Tree, read_tree, remove_tree
from storage.blobstore.file_io import Hashed, Pace, finish
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.hashing import hashed_in_turns, read_by
from storage.blobstore.locations import Places
from storage.blobstore.safe_paths import create_if_missing, entry_status, remove_if_there, rename_new_folder
from storage.blobstore.store import Store
from storage.errors import BlobChangedError, StorageFailedError, WrongBytesError, storage_errors
from storage.files import FileLayer, replace_synced, suppress_errno

if TYPE_CHECKING:  # a reader without an agent loads this module, and needs no claims
    from storage.blobstore.claims import Claims

OPENED_MAX = 2  # cached listings; one with 100,000 files takes 20 MB
OPENED_SECONDS = 10.0  # requests for the ranges of one artifact arrive in quick succession
LISTING_SECONDS = 600.0  # a root peer may not have committed the directory of a newer listing yet
_DIGEST = re.compile(r"[0-9a-f]{64}(?![0-9a-f])")


class _Opened(NamedTuple):
    place: Place
    tree: Tree
    layout: Layout
    at: float


class Trees:
    """Opens, revalidates and removes directories. Thread-safe.

    `withdraw(place, why)` is called when the content differs.
    """

    def __init__(
        self, store: Store, files: FileLayer, places: Places, claims: Claims, withdraw: Callable[[Place, str], None]
    ) -> None:
        self.store = store
        self.files = files
        self.places = places
        self.withdraw = withdraw
        self.claims = claims
        self.naming = threading.Lock()  # held while a published or assembled directory takes or leaves its path
        self._lock = threading.Lock()
        self._opening = tuple(threading.RLock() for _ in range(OPENED_MAX))  # concurrent requests share one scan
        self._opened: OrderedDict[str, _Opened] = OrderedDict()
        self._temp_files = itertools.count()

    @property
    def folder(self) -> Path:
        return self.store.own / "folders"

    def private_path(self, digest: Digest) -> str:
        """Return the path of a directory's private copy, relative to the root."""
        suffix = f".{self.store.node}" if self.store.shared else ""
        return f"{OWN_FOLDER}/folders/{digest.hex()}{suffix}/"

    def temp_file(self) -> Path:
        create_if_missing(self.files, self.folder)
        path = self.folder / f"draft-{self.store.node}-{next(self._temp_files)}"
        remove_tree(path)
        return path

    def discard(self, temp_file: Path) -> None:
        """Remove a temp directory, ignoring errors: the next start removes leftovers."""
        with suppress(OSError):
            remove_tree(temp_file)

    def swap(self, private: Path, target: Path) -> None:
        """Swap two directories atomically. Where that is unsupported, as on NFS, `target` is missing for a moment.

        After a crash, the directory from `target` is at one of the two paths.
        """
        with suppress_errno(errno.EINVAL):
            self.files.exchange(private, target)
            return
        aside = self.temp_file()
        with ExitStack() as undo:
            for source, destination in ((private, aside), (target, private), (aside, target)):
                self.files.rename(source, destination)
                undo.callback(rename_new_folder, self.files, destination, source)
            undo.pop_all()

    # Reading

    def open(self, place: Place, rescan: bool = False) -> FolderBlob | None:
        """Open a directory as an archive. If its stat changed, hash it, and unregister it if its content differs."""
        self.places.renames.wait_for(place.path)
        if rescan:
            with self._lock:
                self._opened.pop(place.path, None)
        opened = self._cached(place)
        if opened is None:
            with self._opening[hash(place.path) % OPENED_MAX]:
                opened = self._cached(place) or self._open(place)
        return self._blob(opened) if opened is not None else None

    def _cached(self, place: Place) -> _Opened | None:
        with self._lock:
            opened = self._opened.get(place.path)
        fresh = opened is not None and opened.place == place and time.monotonic() - opened.at <= OPENED_SECONDS
        return opened if fresh else None

    def _open(self, place: Place) -> _Opened | None:
        try:
            tree = read_tree(self.store.root / place.path)
        except FileNotFoundError, NotADirectoryError:
            self.withdraw(place, f"{place.path} no longer exists")
            return None
        except OSError:
            return None  # the failure may be transient, so the location is not withdrawn
        with self._lock:
            known = self._opened.get(place.path)
        same_files = known is not None and known.place.digest == place.digest and known.tree.mark == tree.mark
        layout = known.layout if known is not None and same_files else self.saved_layout(place.digest, tree)
        found = _Opened(place, tree, layout, time.monotonic())
        if tree.mark != place.inode:
            try:
                same = found.layout.size == place.size and self._hash(found).digest == place.digest
            except StorageFailedError:
                return None
            except BlobChangedError:
                same = False
            if not same:
                self.withdraw(place, f"{place.path} was changed after it was accepted")
                return None
            now = replace(place, device=tree.device, inode=tree.mark, mtime_ns=tree.mtime_ns)
            found = found._replace(place=self.places.update_stat(place, now))
        self._keep(found)
        return found

    def seen(self, place: Place, tree: Tree, layout: Layout) -> None:
        """Cache a directory's listing, because requests for it will follow."""
        self._keep(_Opened(place, tree, layout, time.monotonic()))

    def _keep(self, opened: _Opened) -> None:
        with self._lock:
            self._opened.pop(opened.place.path, None)
            self._opened[opened.place.path] = opened
            while len(self._opened) > OPENED_MAX:
                self._opened.popitem(last=False)

    def _blob(self, opened: _Opened, from_disk: bool = False) -> FolderBlob:
        folder = self.store.root / opened.place.path
        return FolderBlob(opened.place, folder, opened.tree, opened.layout, self._forget, from_disk)

    def _forget(self, place: Place, why: str) -> None:
        """Revalidate a directory in which a file changed while it was served."""
        self.open(place, rescan=True)

    def forget_opened(self, age_seconds: float = OPENED_SECONDS) -> None:
        with self._lock:
            for path in [p for p, o in self._opened.items() if time.monotonic() - o.at > age_seconds]:
                del self._opened[path]

    def proved(self, place: Place, pace: Pace | None = None) -> Place | None:
        """Hash a directory from disk and return its current location; None if it is missing or was modified.

        Raises StorageFailedError, or WrongBytesError if it is corrupt.
        """
        opened = self._open(place)
        if opened is None:
            return None
        try:
            digest = self._hash(opened, pace, from_disk=True).digest
        except BlobChangedError:
            return None
        if digest != place.digest:
            raise WrongBytesError(f"{place.path} is damaged: its content does not match its digest")
        return opened.place

    def hash(self, folder: Path, tree: Tree, layout: Layout) -> Hashed:
        """Hash a directory that has no location yet. Raises BlobChangedError if a file changes meanwhile."""
        nowhere = Place("", bytes(32), 0, 0, 0, 0)
        return hash_blob(FolderBlob(nowhere, folder, tree, layout, lambda place, why: None))

    def _hash(self, opened: _Opened, pace: Pace | None = None, from_disk: bool = False) -> Hashed:
        return hash_blob(self._blob(opened, from_disk), pace)

    @staticmethod
    def place_at(relpath: str, digest: Digest, size: int, tree: Tree) -> Place:
        private = relpath.startswith(f"{OWN_FOLDER}/")
        return Place(relpath, digest, tree.device, tree.mark, size, tree.mtime_ns, private)

    def existing(self, digest: Digest, size: int) -> Place | None:
        """Return the private copy of a digest if it exists and is intact."""
        relpath = self.private_path(digest)
        known = self.places.at(relpath)
        if known is None or known.digest != digest:
            try:
                known = self.place_at(relpath, digest, size, read_tree(self.store.root / relpath))
            except OSError:
                return None
            known = replace(known, inode=0)  # left by a previous run: force a full hash
        opened = self._open(known)
        if opened is None:
            return None
        self.places.remember(opened.place)
        return opened.place

    # Listings

    def save_listing(self, digest: Digest, listing: Listing) -> None:
        """Save a directory's listing as `<digest>.json`. It is durable after the next sync of `.spore/folders/`."""
        path, temp_file = self.folder / f"{digest.hex()}.json", self.folder / f"draft-{self.store.node}-listing"
        with self._lock:
            replace_synced(self.files, path, temp_file, listing.encode())

    def is_rest_of(self, digest: Digest, tree: Tree) -> bool:
        """Return whether a directory contains a proper subset of the files of a version that was stored here."""
        if (listing := self.saved_listing(digest)) is None:
            return False
        now, whole = ({each for each in without_modes(of) if each[2] != "folder"} for of in (tree.listing, listing))
        return now < whole

    def is_extension_of(self, digest: Digest, tree: Tree) -> bool:
        """Return whether a directory has all entries of a version that was stored here, with their sizes, and more."""
        listing = self.saved_listing(digest)
        return listing is not None and set(without_modes(listing)) < set(without_modes(tree.listing))

    def is_replica_of(self, digest: Digest, mtime_ns: int, tree: Tree) -> bool:
        """Return whether a directory is a replica, possibly damaged, without new, larger or modified files.

        Every extracted file gets its version's mtime. The newest mtime is not enough: `mv` and `cp -p` add old files.
        """
        entries = tree.listing.entries
        mtimes = {each for entry, each in zip(entries, tree.mtimes_ns, strict=True) if entry.type == "file"}
        if mtimes != {mtime_ns} or (listing := self.saved_listing(digest)) is None:
            return False
        sizes = {(entry.path, entry.type, entry.target): entry.size for entry in listing.entries}
        contents = (entry for entry in entries if entry.type != "folder")
        return all(entry.size <= sizes.get((entry.path, entry.type, entry.target), -1) for entry in contents)

    def saved_listing(self, digest: Digest) -> Listing | None:
        try:
            return Listing.decode((self.folder / f"{digest.hex()}.json").read_bytes())
        except OSError, InvalidListingError:
            return None

    def saved_layout(self, digest: Digest, tree: Tree) -> Layout:
        """Return a directory's archive layout, using the file modes that were saved for `digest`."""
        return layout_of(self.folder / f"{digest.hex()}.json", tree)

    # Removing

    def remove(self, place: Place, keep: Callable[[Path, Path], object] | None = None) -> None:
        """Atomically remove an unmodified directory. Raises StoreError.

        `keep` gets the detached directory and its listing file, and may move the directory to the trash.
        """
        folder = self.store.root / place.path
        with storage_errors(f"remove {place.path}"):
            self.places.drop(place.path)
            try:
                _require_ours(place, folder)
            except FileNotFoundError, NotADirectoryError:
                return
            temp_file = self.temp_file()
            self.places.note_removal(place.path)
            self.files.rename(folder, temp_file)
            try:
                _require_ours(place, temp_file)
                self.files.fsync_dir(folder.parent)
                if keep is not None:
                    keep(temp_file, self.folder / f"{place.digest.hex()}.json")
            except SporeError, OSError:  # it was modified concurrently, is unreadable, or cannot enter the trash
                self.files.rename(temp_file, folder)  # at worst this replaces an empty directory
                raise
        self.discard(temp_file)

    def held(self) -> tuple[str, ...]:
        """Return the paths of this node's hard-link snapshots, which keep users' directories until replicated."""
        return tuple(f"{OWN_FOLDER}/folders/{name}/" for name in self._names() if f"+{self.store.node}+" in name)

    def unrecorded(self) -> tuple[Place, ...]:
        """Return directories moved into `.spore/` before a crash, which are still recorded at their old paths."""
        found = []
        for name in filter(_DIGEST.match, self._names()):
            digest = bytes.fromhex(name[:64])
            path = self.private_path(digest)
            if path.endswith(f"/{name}/") and self.places.at(path) is None:
                recorded = self.places.of(digest)
                if recorded and not any(map(self._is_intact, recorded)):
                    found.append(self.existing(digest, recorded[0].size))
        return tuple(filter(None, found))

    def _is_intact(self, place: Place) -> bool:
        try:
            return read_tree(self.store.root / place.path).mark == place.inode
        except OSError:
            return False

    def sweep(self, starting: bool, tidies_listings: bool) -> None:
        """Delete temp directories at startup, and optionally the old listings that describe nothing stored here."""
        names = self._names()
        stored = {name[:64] for name in names if not name.endswith(".json")}
        for name in names:
            is_unused = tidies_listings and name[:64] not in stored and self._is_stale_listing(name)
            if is_unused or (starting and name.rpartition("-")[0] == f"draft-{self.store.node}"):
                self._clear(name)

    def _is_stale_listing(self, name: str) -> bool:
        status = entry_status(self.files, self.folder / name) if _DIGEST.match(name) else None
        is_old = status is not None and time.time() - status.st_ctime > LISTING_SECONDS
        return is_old and not self._needs_listing(bytes.fromhex(name[:64]))

    def _needs_listing(self, digest: Digest) -> bool:
        """Return whether a version is stored or known. Its listing is used to recognize partly deleted copies."""
        return bool(self.places.of(digest)) or self.places.lookups.is_recorded(digest)

    def _clear(self, name: str) -> None:
        path = self.folder / name
        self.discard(path) if presence.is_dir(path) else remove_if_there(self.files, path)

    def _names(self) -> list[str]:
        try:
            return self.files.listdir(self.folder)
        except FileNotFoundError:
            return []


def _require_ours(place: Place, folder: Path) -> None:
    """Raise BlobChangedError if a user modified the directory, unless it only has hard links to the user's files."""
    if is_held(place.path):
        os.stat(folder)
        return
    tree = read_tree(folder)
    if tree.mark != place.inode or tree.left_out:
        raise BlobChangedError(f"{place.path} was modified by a user, so it is not removed")


def layout_of(kept: Path, tree: Tree) -> Layout:
    """Return the archive layout from the listing file `kept` if it has the same files as `tree`, else from `tree`."""
    with suppress(OSError, InvalidListingError):
        packed = kept.read_bytes()
        if packed == tree.listing.encode():  # the usual case; encoding is four times as fast as decoding
            return Layout(tree.listing)
        listing = Listing.decode(packed)
        if without_modes(listing) == without_modes(tree.listing):
            return Layout(listing)
    return Layout(tree.listing)


def hash_blob(blob: FolderBlob, pace: Pace | None = None) -> Hashed:
    in_order = blob.from_disk or pace is not None
    if not in_order and blob.size >= len(blob.layout.contents) * CHUNK_BYTES:  # threads do not help with small files
        return finish(hashed_in_turns(read_by(blob.read_into)))
    hasher, buffer = Hasher(), memoryview(bytearray(CHUNK_BYTES))
    while count := blob.read_into(buffer, hasher.size):
        hasher.update(buffer[:count])
        if pace is not None:
            pace(count)
    return finish(hasher)


def without_modes(listing: Listing) -> list[tuple[str, int, str, str]]:
    """Return a listing's entries without their modes, which some file systems do not keep."""
    return [(entry.path, entry.size, entry.type, entry.target) for entry in listing.entries]
