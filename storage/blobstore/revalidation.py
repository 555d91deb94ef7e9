"""Whether the file at a place still has the bytes that were hashed there.

Bytes decide, not the stat. As long as inode, size and time are those of the place, nobody has written to the file.
Where another file of that size stands (a restored backup, a copied disk, a mount that numbers its files anew, a
`touch`), its bytes are compared: a few chunks at once, all of them when the scrubber comes to it. Only bytes that prove
to be others withdraw the place; those that prove to be the same bring it up to date.
"""

from __future__ import annotations

import enum
import threading
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from protocol.chunks import CHUNK_BYTES, chunk_count, chunk_digest
from protocol.names import is_folder_path
from protocol.values import NO_DIGEST, Place
from storage.archive.tree import Tree
from storage.blobstore.blobs import FileBlob
from storage.blobstore.file_io import Pace, hash_file, hash_from_disk
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.locations import BlobStoreLookups, Places
from storage.blobstore.quarantine import set_aside
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import Stamp, is_truncated, looks_like, open_below, same_file, stamp_of
from storage.blobstore.store import Store
from storage.blobstore.trees import Trees
from storage.errors import FileGoneError, InvalidPathError, StorageFailedError, StoreError, WrongBytesError, sentences
from storage.files import FileLayer

CHUNKS_COMPARED = 3  # the first, the middle and the last: what trains on writes all of a file
DOUBTS_MAX = 16_384  # files to be read, of each sort; what finds no room is met again by a scan or the scrubber's round

OnWithdrawn = Callable[[Place, str], None]


class Likeness(enum.IntEnum):
    """How sure it is that a file has the bytes of its place; whoever opens one says what is enough."""

    OTHER = 0  # its bytes, or its size, prove that it is not
    DOUBTFUL = 1  # some chunks agree, and somebody may have written to it since: it is served to nobody
    LIKELY = 2  # some chunks agree, and so does its time: it counts, and confirms no copy
    SAME = 3


@dataclass(frozen=True, slots=True)
class _Found:
    """A file that was compared in part."""

    place: Place
    stamp: Stamp
    likeness: Likeness


@dataclass(slots=True)
class Recognition:
    """Opens files by their places. Thread-safe; `knows` reads nothing and may be called on the event loop.

    `on_recognised(place, now)` is called from any thread when another file proved to have the bytes of a place.
    """

    store: Store
    files: FileLayer
    lookups: BlobStoreLookups
    places: Places
    trees: Trees
    on_withdrawn: OnWithdrawn
    on_damaged: OnWithdrawn
    on_recognised: Callable[[Place, Place], None]
    links: ReplicaLinks = field(init=False)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _unseen: OrderedDict[str, Place] = field(default_factory=OrderedDict)  # by path: only their stat was looked at
    _in_part: OrderedDict[str, _Found] = field(default_factory=OrderedDict)  # by path: to be read whole

    def __post_init__(self) -> None:
        self.links = ReplicaLinks(self.store, self.files)
        self.places.prove, self.places.release = self.proved, self.links.release
        self.trees.withdraw, self.trees.recognised = self.withdraw_if_present, self.on_recognised

    # Asking

    def knows(self, path: str, stamp: Stamp) -> bool:
        """Whether the file at a path is one that we published or accepted. One that merely looks like it counts as
        known until it was read: taken for a new one, an old file of a restored backup would beat what replaced it."""
        place = self.places.at(path)
        if place is None or same_file(place, stamp):
            return place is not None
        if not (looks_like(place, stamp) or is_truncated(place, stamp)):
            return False
        if place.digest != NO_DIGEST:  # of a file that is left alone nothing else is known
            with self._lock:
                found = self._in_part.get(path)
                if (found is None or found.stamp != stamp) and len(self._unseen) < DOUBTS_MAX:
                    self._unseen[path] = place
        return True

    def open(self, place: Place, least: Likeness = Likeness.LIKELY) -> FileBlob | FolderBlob | None:
        """The file or folder of a place, if it is at least so sure that it has the bytes. One that has others withdraws
        it."""
        return self.trees.open(place) if is_folder_path(place.path) else self._open_file(place, least)

    def _open_file(self, place: Place, least: Likeness) -> FileBlob | None:
        try:
            fd, status = open_below(self.files, self.store.root, place.path)
        except (FileGoneError, InvalidPathError) as error:
            self.withdraw_if_present(place, str(error))
            return None
        except StorageFailedError:
            return None  # it may well be readable again: nothing is withdrawn for a passing failure
        stamp = stamp_of(status)
        if same_file(place, stamp):
            return FileBlob(self.files, fd, place, stamp, self._look_again)
        try:
            likeness = self._compare(fd, place, stamp)
        except StorageFailedError:
            likeness = None
        if likeness is not None and likeness >= max(least, Likeness.DOUBTFUL):
            return FileBlob(self.files, fd, place, stamp, self._look_again)
        self.files.close(fd)
        if is_truncated(place, stamp):
            self.found_damaged(place)
        elif likeness is Likeness.OTHER:
            self.withdraw_if_present(place, f"{place.path} was changed after it was accepted")
        return None

    def revalidate_folder(self, place: Place | None, tree: Tree, watched: bool) -> Place | None:
        """Return the place of a directory whose current state is `tree`, after hashing it if its stat has changed.

        A restored directory keeps its place. A modified replica is rescued. A user's own directory that a kind
        `watched` is not read here, because the watcher ingests it again.
        """
        if place is None or place.inode == tree.mark or place.digest == NO_DIGEST or (watched and not place.published):
            return place
        self.trees.forget_opened(0.0)  # a cached listing would hide the change
        self.trees.open(place)
        now = self.places.at(place.path)
        return now if now is not None and now.inode == tree.mark else None

    # Reading

    def verify(self, place: Place, pace: Pace | None = None) -> str:
        """Read a place from the disk and hash it. "" when it is what it says, else what is wrong in a sentence (and it
        is withdrawn)."""
        if place.digest == NO_DIGEST:
            return ""  # a user's file that is left alone: it is nobody's copy
        try:
            return "" if self.proved(place, pace) else f"{place.path} is gone or was changed"
        except StoreError as error:
            return str(error)

    def proved(self, place: Place, pace: Pace | None = None) -> Place | None:
        """The place as its file is now, after all of it was read; None when it is gone or has other bytes. Raises
        StoreError, also for a damaged file, which is set aside."""
        if is_folder_path(place.path):
            return self._proved_folder(place, pace)
        blob = self._open_file(place, Likeness.DOUBTFUL)
        if blob is None:
            return None
        try:
            with sentences(f"hash {place.path}"):
                digest = hash_from_disk(self.files, blob.fileno(), pace)
            blob.check()
        finally:
            blob.close()
            with self._lock:
                self._in_part.pop(place.path, None)
        if digest != place.digest:
            raise StoreError(self.found_damaged(place))
        return place if same_file(place, blob.stamp) else self._recognised(place, blob.stamp)

    def _proved_folder(self, place: Place, pace: Pace | None) -> Place | None:
        try:
            return self.trees.proved(place, pace)
        except WrongBytesError:
            raise StoreError(self.found_damaged(place)) from None

    def look_at_unseen(self, count: int) -> int:
        """Compare some of the files of which only the stat was looked at; how many."""
        with self._lock:
            unseen = [self._unseen.popitem(last=False)[1] for _ in range(min(count, len(self._unseen)))]
        for place in unseen:
            if self.places.at(place.path) == place:
                blob = self.open(place)
                if blob is not None:
                    blob.close()
        return len(unseen)

    def next_in_part(self) -> Place | None:
        """A file that was compared in part and is to be read whole; each is told once."""
        with self._lock:
            return self._in_part.popitem(last=False)[1].place if self._in_part else None

    def _compare(self, fd: int, place: Place, stamp: Stamp) -> Likeness:
        """What the bytes say of a file whose stat is not that of its place. Raises StorageFailedError."""
        with self._lock:
            found = self._in_part.get(place.path)
        if found is not None and (found.place, found.stamp) == (place, stamp):
            return found.likeness
        with sentences(f"read {place.path}"):
            likeness = self._read_some(fd, place, stamp)
            if likeness is not Likeness.OTHER and stamp_of(self.files.fstat(fd)) != stamp:
                return Likeness.DOUBTFUL  # somebody writes to it
        if likeness is Likeness.SAME:
            self._recognised(place, stamp)
        elif likeness is not Likeness.OTHER:
            with self._lock:
                if len(self._in_part) < DOUBTS_MAX:
                    self._in_part[place.path] = _Found(place, stamp, likeness)
        return likeness

    def _read_some(self, fd: int, place: Place, stamp: Stamp) -> Likeness:
        if stamp.size != place.size:
            return Likeness.OTHER
        count = chunk_count(place.size)
        if count <= CHUNKS_COMPARED:
            return Likeness.SAME if hash_file(self.files, fd).digest == place.digest else Likeness.OTHER
        leaves = self.lookups.load_leaves(place.digest)
        if leaves is None:
            return Likeness.DOUBTFUL
        for index in (0, count // 2, count - 1):
            if chunk_digest(self.files.pread(fd, CHUNK_BYTES, index * CHUNK_BYTES)) != leaves[index]:
                return Likeness.OTHER
        return Likeness.LIKELY if looks_like(place, stamp) else Likeness.DOUBTFUL

    # What follows

    def _recognised(self, place: Place, stamp: Stamp) -> Place:
        """All bytes are those of the place: from now on it has the stat that its file has."""
        now = replace(place, device=stamp.device, inode=stamp.inode, mtime_ns=stamp.mtime_ns)
        if self.places.at(place.path) == place:  # else a newer word about its path has come meanwhile
            self.places.remember(now)
            self.on_recognised(place, now)
        return now

    def _look_again(self, place: Place, why: str) -> None:
        """It changed while it was read: for what it is now its bytes speak, as ever."""
        blob = self.open(place, Likeness.SAME)
        if blob is not None:
            blob.close()

    def withdraw_if_present(self, place: Place, why: str) -> None:
        """A root that is missing, or an empty mount point, is a mount that is away: its files come back with it."""
        if self.store.present(self.files):
            self._withdraw(place, why)

    def _withdraw(self, place: Place, why: str) -> None:
        """A place that a newer word about its path has replaced is no loss: whoever spoke it settled where both lie."""
        newest = self.places.at(place.path)
        if newest == place:
            self.places.drop(place.path)
        elif newest is not None:
            return
        self.rescue(place)
        self.on_withdrawn(place, why)

    def rescue(self, place: Place) -> None:
        """Keep the bytes of a replica that a user deleted or replaced. Call this before the place is withdrawn."""
        rescued = self.links.rescue(place, self.trees)
        if rescued is not None:
            if self.places.at(place.path) == place:
                self.places.drop(place.path)
            self.on_recognised(place, rescued)

    def found_damaged(self, place: Place) -> str:
        """Set a file aside, unless its user has put another in its place, before or while it was read."""
        folder = is_folder_path(place.path)
        why = self.trees.set_aside(place) if folder else set_aside(self.files, self.store, self.places, place)
        if not why:
            self.withdraw_if_present(place, f"{place.path} was changed after it was accepted")
            return f"{place.path} is gone or was changed"
        self.places.drop(place.path)
        self.on_damaged(place, why)
        return why
