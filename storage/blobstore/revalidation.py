"""Checks whether a file still has the content that was recorded for its location.

A file with the recorded inode, size and mtime is assumed unchanged. If only the size matches (a restored backup, a
copied disk, a mount that renumbers inodes, a `touch`), a few chunks are compared immediately and the scrubber hashes
the rest later. Different content withdraws the location; identical content updates its stat.
A replica with a new mtime becomes the user's file, whether a reader or the watcher finds the change first.

Treating a renumbered file as new would withdraw every copy and let old files replace newer ones. Trusting size and
mtime alone would be wrong too, because `cp -p` and `rsync -t` preserve them.
"""

import enum
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from weakref import WeakSet

from protocol.chunks import CHUNK_BYTES, chunk_count, chunk_digest
from protocol.clock import SECOND_NS
from protocol.errors import Code, Reason, reason_of
from protocol.names import OWN_FOLDER, is_folder_path
from protocol.values import NO_DIGEST, Place
from storage.archive.tree import Tree
from storage.blobstore.blobs import FileBlob
from storage.blobstore.file_io import Pace, fd_signature, hash_file, hash_from_disk
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.locations import BlobStoreLookups, Places
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import (
    StatSignature,
    ensure_folder,
    entry_status,
    is_truncated,
    looks_like,
    open_below,
    path_below,
    same_file,
    signature_of,
)
from storage.blobstore.store import Store
from storage.blobstore.trees import Trees
from storage.blobstore.volume_links import VolumeLinks, open_regular
from storage.errors import (
    FileGoneError,
    InvalidPathError,
    StorageFailedError,
    StoreError,
    WrongBytesError,
    storage_errors,
)
from storage.files import FileLayer

CHUNKS_COMPARED = 3  # the first, middle and last: further training changes all parts of a file
QUEUED_MAX = 16_384  # per queue; a later scan or scrub finds the files that do not fit

OnWithdrawn = Callable[[Place, str], None]


class Confidence(enum.IntEnum):
    """How certain it is that a file has its recorded content. Callers state the minimum that they need."""

    OTHER = 0  # the size or content differs
    DOUBTFUL = 1  # not disproved, but it may have been modified: it is not served
    LIKELY = 2  # sampled chunks and mtime match: it is served, but not confirmed to peers as a copy
    SAME = 3


@dataclass(frozen=True, slots=True)
class _Found:
    place: Place
    stamp: StatSignature
    confidence: Confidence


@dataclass(slots=True)
class Revalidator:
    """Opens and revalidates files by location. Thread-safe. `knows` reads no files, so the event loop may call it."""

    store: Store
    files: FileLayer
    lookups: BlobStoreLookups
    places: Places
    trees: Trees
    on_withdrawn: OnWithdrawn
    links: ReplicaLinks
    shrunk: dict[str, Place] = field(default_factory=dict)  # by path: replicas that a writer has made shorter
    _volume_links: VolumeLinks = field(init=False)
    _readers: WeakSet[FileBlob] = field(default_factory=WeakSet)  # of large private files
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _unsampled: OrderedDict[str, Place] = field(default_factory=OrderedDict)  # by path: only the stat was checked
    _sampled: OrderedDict[str, _Found] = field(default_factory=OrderedDict)  # by path: sampled, not yet fully hashed

    def __post_init__(self) -> None:
        self._volume_links = VolumeLinks(self.store)

    # Queries

    def knows(self, path: str, stamp: StatSignature) -> bool:
        """Return whether the file at a path was already published or ingested.

        A file with a similar stat counts as known until it is hashed. Otherwise an old file from a restored backup
        would be ingested again and supersede newer versions.
        """
        place = self.places.at(path)
        if place is None or same_file(place, stamp):
            return place is not None
        if not (looks_like(place, stamp) or is_truncated(place, stamp)):
            self._note_if_shrunk(place, stamp)
            return False
        if place.digest != NO_DIGEST:  # an ignored file has no digest to compare
            with self._lock:
                found = self._sampled.get(path)
                if (found is None or found.stamp != stamp) and len(self._unsampled) < QUEUED_MAX:
                    self._unsampled[path] = place
        return True

    def _note_if_shrunk(self, place: Place, stamp: StatSignature) -> None:
        if place.published and place.inode == stamp.inode and stamp.size < place.size and len(self.shrunk) < QUEUED_MAX:
            self.shrunk[place.path] = place

    def open(self, place: Place, least: Confidence = Confidence.LIKELY) -> FileBlob | FolderBlob | None:
        """Open a stored file if it is at least `least` certain to be intact. A modified file is unregistered."""
        if is_folder_path(place.path):
            return self.trees.open(place, rescan=least is Confidence.SAME)
        return self._open_file(place, least)

    def is_intact(self, place: Place, least: Confidence = Confidence.LIKELY) -> bool:
        """Return whether `open` succeeds. A modified file is unregistered."""
        blob = self.open(place, least)
        if blob is not None:
            blob.close()
        return blob is not None

    def withdraw_replaced(self, places: Iterable[Place]) -> None:
        """Unregister the locations at which a root peer has published other content. This blocks, and may hash files.

        That peer may have died before it announced its version. A file that a user has written is left to the watcher.
        """
        claims = self.trees.claims
        for place in places:
            if not self.links.has_root_peers_replica(place.path):
                continue
            with suppress(OSError, StoreError):
                size, mtime_ns = claims.state_at(place.path)
                if not claims.proves(place.path, size, mtime_ns, place.digest):
                    self.is_intact(place, Confidence.SAME)

    def _open_file(self, place: Place, least: Confidence) -> FileBlob | None:
        self.places.renames.wait_for(place.path)
        try:
            fd, status = self._open_path(place.path)
        except (FileGoneError, InvalidPathError) as error:
            self.withdraw_if_present(place, reason_of(error))
            return None
        except StorageFailedError:
            return None  # the failure may be transient, so the location is not withdrawn
        stamp = signature_of(status)
        if same_file(place, stamp):
            return self._blob(fd, place, stamp)
        try:
            confidence = self._compare(fd, place, stamp)
        except StorageFailedError:
            confidence = None
        if confidence is not None and confidence >= max(least, Confidence.DOUBTFUL):
            return self._blob(fd, place, stamp)
        self.files.close(fd)
        if is_truncated(place, stamp):
            self.found_damaged(place)
        elif confidence is Confidence.OTHER:
            self._note_if_shrunk(place, stamp)
            self.withdraw_if_present(place, f"{place.path} was changed after it was accepted")
        return None

    def _open_path(self, relpath: str) -> tuple[int, os.stat_result]:
        """Open a location's file. The only symlinks that are followed are spore's own, to other file systems."""
        target = self._volume_links.target(relpath)
        if target is None:
            return open_below(self.files, self.store.root, relpath)
        return open_regular(self.files, target)

    def _blob(self, fd: int, place: Place, stamp: StatSignature) -> FileBlob:
        blob = FileBlob(self.files, fd, place, stamp, self._revalidate)
        if place.private and place.size > CHUNK_BYTES:
            with self._lock:
                self._readers.add(blob)
        return blob

    def stop_readers(self, places: Collection[Place]) -> None:
        """Make the readers of deleted private files fail. The disk frees a file only once nothing has it open."""
        paths = {place.path for place in places}
        with self._lock:
            readers = [blob for blob in self._readers if blob.place.path in paths]
        for blob in readers:
            blob.revoke()

    def revalidate_folder(
        self, place: Place | None, tree: Tree, watched: bool, may_be_rewritten: bool = False
    ) -> Place | None:
        """Return the location of a directory whose current state is `tree`, after hashing it if its stat changed.

        A restored directory keeps its location. A modified replica is recovered from its hard links. A user's own
        directory that is `watched` is not read here, because the watcher ingests it again. The same applies to a
        replica that `may_be_rewritten` and has a later modification time, even if its bytes are the same.
        """
        if place is None or place.inode == tree.mark or place.digest == NO_DIGEST or (watched and not place.published):
            return place
        if not place.size:  # it was assembled from a snapshot, and has no digest
            return replace(place, inode=tree.mark) if self.places.hooks.recognise_derived(place.path) else None
        if watched and may_be_rewritten and tree.mtime_ns - place.mtime_ns >= SECOND_NS:  # an archiver may round times
            self.withdraw_if_present(place, f"{place.path} was written again")
            return None
        self.trees.open(place, rescan=True)
        now = self.places.at(place.path)
        return now if now is not None and now.inode == tree.mark else None

    # Hashing

    def verify(self, place: Place, pace: Pace | None = None) -> str:
        """Hash a file from disk. Return "" if intact; else stop counting it as a copy and return the problem."""
        if place.digest == NO_DIGEST:
            return ""  # an ignored file of a user, which does not count as a copy
        try:
            return "" if self.proved(place, pace) else _missing(place)
        except StoreError as error:
            return reason_of(error)

    def proved(self, place: Place, pace: Pace | None = None) -> Place | None:
        """Hash a file and return its current location; None if it is missing or was modified.

        Raises StoreError, also for a corrupt file, which is quarantined.
        """
        if is_folder_path(place.path):
            return self._proved_folder(place, pace)
        blob = self._open_file(place, Confidence.DOUBTFUL)
        if blob is None:
            return None
        with closing(blob):
            with storage_errors(f"hash {place.path}"):
                digest = hash_from_disk(self.files, blob.fileno(), pace)
            blob.check()
            with self._lock:
                self._sampled.pop(place.path, None)
        if digest != place.digest:
            raise StoreError(self.found_damaged(place))
        return place if same_file(place, blob.stamp) else self._recognised(place, blob.stamp)

    def _proved_folder(self, place: Place, pace: Pace | None) -> Place | None:
        try:
            return self.trees.proved(place, pace)
        except WrongBytesError:
            raise StoreError(self.found_damaged(place)) from None

    @property
    def has_pending(self) -> bool:
        """Whether `sample_pending` has work. It never blocks."""
        return bool(self._unsampled)

    def sample_pending(self, count: int) -> int:
        """Compare a few chunks of up to `count` queued files whose stat changed. Return the number of files."""
        with self._lock:
            unseen = [self._unsampled.popitem(last=False)[1] for _ in range(min(count, len(self._unsampled)))]
        for place in unseen:
            if self.places.at(place.path) == place:
                self.is_intact(place)
        return len(unseen)

    def next_sampled(self) -> Place | None:
        """Dequeue a file whose stat changed and whose sampled chunks matched, so that it can be fully hashed."""
        with self._lock:
            return self._sampled.popitem(last=False)[1].place if self._sampled else None

    def _compare(self, fd: int, place: Place, stamp: StatSignature) -> Confidence:
        """Estimate from a few chunks whether a file with a changed stat is intact. Raises StorageFailedError."""
        with self._lock:
            found = self._sampled.get(place.path)
        if found is not None and (found.place, found.stamp) == (place, stamp):
            return found.confidence
        with storage_errors(f"read {place.path}"):
            confidence = self._read_some(fd, place, stamp)
            if confidence is not Confidence.OTHER and fd_signature(self.files, fd) != stamp:
                return Confidence.DOUBTFUL  # it is being written
        if confidence is Confidence.SAME:
            self._recognised(place, stamp)
        elif confidence is not Confidence.OTHER:
            with self._lock:
                if len(self._sampled) < QUEUED_MAX:
                    self._sampled[place.path] = _Found(place, stamp, confidence)
        return confidence

    def _read_some(self, fd: int, place: Place, stamp: StatSignature) -> Confidence:
        if stamp.size != place.size:
            return Confidence.OTHER
        count = chunk_count(place.size)
        leaves = self.lookups.load_leaves(place.digest) if count > CHUNKS_COMPARED else None
        if leaves is None:
            return Confidence.SAME if hash_file(self.files, fd).digest == place.digest else Confidence.OTHER
        for index in (0, count // 2, count - 1):
            if chunk_digest(self.files.pread(fd, CHUNK_BYTES, index * CHUNK_BYTES)) != leaves[index]:
                return Confidence.OTHER
        return Confidence.LIKELY if looks_like(place, stamp) else Confidence.DOUBTFUL

    # Updating locations

    def _recognised(self, place: Place, stamp: StatSignature) -> Place:
        """Update a location's stat, after its content was fully verified."""
        now = replace(place, device=stamp.device, inode=stamp.inode, mtime_ns=stamp.mtime_ns)
        return self.places.update_stat(place, now)

    def _revalidate(self, place: Place, why: str) -> None:
        self.is_intact(place, Confidence.SAME)

    def withdraw_if_present(self, place: Place, why: str) -> None:
        """Stop counting a file as a copy, unless the disk is unmounted: its files return with the mount."""
        if not self.store.present(self.files):
            return
        newest = self.places.at(place.path)
        if newest == place:
            self.places.drop(place.path)
        elif newest is not None:
            return  # a newer version has the path, and its publication has handled that
        self.rescue(place)
        self.on_withdrawn(place, why)

    def rescue(self, place: Place) -> None:
        """Forget the cached location of a deleted or replaced file, and recover a replica from its hard link.

        Call this before unregistering the file. Once that is committed, no reader finds it and reports the loss again.
        """
        rescued = self.links.rescue(place, self.trees)
        self.places.forget(place)
        if rescued is not None:
            self.places.hooks.on_recognised(place, rescued)

    def found_damaged(self, place: Place) -> str:
        """Quarantine a corrupt file, unless a user wrote or replaced it before or during the read. Return a message."""
        why = "" if self.places.hooks.keeps_as_written(place) else self._quarantine(place)
        if not why:
            self.withdraw_if_present(place, f"{place.path} was changed after it was accepted")
            return _missing(place)
        self.places.drop(place.path)
        self.places.hooks.on_damaged(place, why)
        return why

    def _quarantine(self, place: Place) -> str:
        """Durably move corrupt content to `.spore/quarantine/`, so that no scan ingests it as a user's new version.

        Return a message, or "" if a user has deleted or replaced the file meanwhile.
        """
        files, path, quarantine = self.files, self.store.root / place.path, self.store.own / "quarantine"
        why = f"{place.path} is damaged: its content does not match its digest"
        try:
            with storage_errors("move it"):
                ensure_folder(files, quarantine)
                if not is_folder_path(place.path):
                    status = entry_status(files, path_below(files, self.store.root, place.path))
                    if status is None:
                        return ""
                    stamp = signature_of(status)
                    if not (same_file(place, stamp) or is_truncated(place, stamp)):
                        return ""
                self.places.note_removal(place.path)
                files.rename(path, quarantine / f"{place.digest.hex()}-{time.time_ns()}")
                files.fsync_dir(quarantine)
                files.fsync_dir(path.parent)
        except StoreError as error:
            return Reason(Code.DATA_DAMAGED, f"{why}, and is still in place: {error}")
        return Reason(Code.DATA_DAMAGED, f"{why}; it was moved to {OWN_FOLDER}/quarantine")


def _missing(place: Place) -> Reason:
    return Reason(Code.FILE_MISSING, f"{place.path} is gone or was changed")
