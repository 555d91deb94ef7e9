"""Private copies: files in `.spore/versions/` that are named after their digest and that only spore writes.

These are copies made at ingestion, snapshots, displaced versions, and versions without a path. A file gets its name by
a hard link once it is complete and synced, so nothing is overwritten by accident. An existing file is reused if it
matches its digest, and replaced otherwise. A put pins its copy, so that a removal that was decided earlier skips it.

Once a put is durable, its copy is published by a hard link and then deleted. Users can write to the published file, so
a copy is linked only if no other put has used it, and no put uses a copy that is linked.
"""

import errno
import os
import re
import threading
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from protocol.effects import PrivateCopy
from protocol.links.tables import forget_oldest
from protocol.names import OWN_FOLDER, held_path
from protocol.values import Digest, Place
from storage.blobstore.file_io import TEMP_FILE_FLAGS, clone_hashed, fd_signature, has_file, hash_file
from storage.blobstore.locations import Places
from storage.blobstore.safe_paths import (
    StatSignature,
    discard_temp_file,
    entry_status,
    matches_status,
    place_of,
    same_file,
    signature_of,
)
from storage.blobstore.staging import Staging
from storage.blobstore.store import Store
from storage.blobstore.volume_links import VolumeLinks
from storage.errors import FileChangingError
from storage.files import FileLayer, opened, suppress_errno
from storage.portable.no_follow import FILE_FLAGS

PIN_SECONDS_MAX = 600.0  # a put finishes in seconds; a forgotten pin expires after this time
UNSHARED_MAX = 4_096  # the copies of earlier puts are copied when they are published

_VERSION_NAME = re.compile(r"[0-9a-f]{64}")

# Errors that mean that a hard link is impossible: unsupported, too many links, or another user's file.
NO_LINK = frozenset({errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.EMLINK, errno.ENOSYS, errno.EXDEV})


def try_link(files: FileLayer, source: Path, target: Path, *expected: int) -> bool:
    """Hard-link a file. Returns False if that is impossible, or fails with an `expected` errno. Raises OSError."""
    with suppress_errno(*NO_LINK, *expected):
        files.link(source, target)
        return True
    return False


def try_link_entry(source: str | Path, target: str) -> bool:
    """Like `try_link`, for one of the many files of a directory. It follows no symlink."""
    with suppress_errno(*NO_LINK):
        os.link(source, target, follow_symlinks=False)
        return True
    return False


class PrivateFiles:
    """Manages the files in `versions/`. Thread-safe. One `sync` makes any number of new names durable."""

    def __init__(self, store: Store, files: FileLayer, staging: Staging, places: Places) -> None:
        self._store = store
        self._files = files
        self._staging = staging
        self._places = places
        self.volume_links = VolumeLinks(store)
        self._lock = threading.Lock()
        self._pins_lock = threading.Lock()  # never held across disk I/O, so the event loop may take it
        self._pins: dict[str, list[float]] = {}  # the expiry times of each path's pins, oldest first
        self._unshared: dict[str, None] = {}  # the copies that one put has made and no other has used, oldest first

    def adopt_temp_file(self, temp_file: Path, digest: Digest, stamp: StatSignature, *, pin: bool = False) -> Place:
        """Move a synced temp file to `versions/`, or reuse a copy there. `pin` blocks deletion. Raises OSError."""
        with self._lock:
            relpath = self._store.private_path(digest)
            existing = self._existing(relpath, digest)
            is_new = existing is None
            if existing is None or (pin and self.is_linked(self._store.root / relpath)):
                existing = self._take(temp_file, relpath, digest, stamp)
            if pin:
                self._pin(relpath)
            if pin and is_new:
                self._note_unshared(relpath)
            discard_temp_file(self._files, temp_file)
            return existing

    def keep(self, temp_file: Path, fd: int, digest: Digest) -> PrivateCopy:
        """Durably turn an open temp file into a pinned private copy. Raises OSError."""
        self._files.fsync(fd)  # not fdatasync: the location records the mtime, which must be durable too
        self._places.expect([self._store.private_path(digest)])
        place = self.adopt_temp_file(temp_file, digest, fd_signature(self._files, fd), pin=True)
        try:
            self.sync()
        except BaseException:
            self.unpin(place.path)
            raise
        return PrivateCopy(place)

    def is_linked(self, path: Path) -> bool:
        """Return whether a file of a private copy may also be a published file. Raises OSError."""
        return not self._store.shared and self._files.lstat(path).st_nlink > 1

    def note_unshared(self, path: str) -> None:
        """Note that a put has just made the private copy at this path."""
        with self._lock:
            self._note_unshared(path)

    def _note_unshared(self, path: str) -> None:
        if not self._store.shared and len(self._pins.get(path, ())) == 1:  # root peers link our copies
            self._unshared[path] = None
        forget_oldest(self._unshared, UNSHARED_MAX)

    def link_spare(self, path: str, inside: str, temp_file: Path, mtime_ns: int) -> bool:
        """Hard-link a file of a private copy that is no longer needed, to publish it. False if it must be copied.

        It must already have the published file's mtime, because a new one would invalidate the copy for its readers.
        """
        file = self._store.root / path / inside
        with self._lock, suppress(OSError):
            if path in self._unshared and self._files.lstat(file).st_mtime_ns == mtime_ns and not self.is_linked(file):
                self._files.link(file, temp_file)
                return True
        return False

    def link_to_temp(self, path: Path, stamp: StatSignature) -> Path | None:
        """Hard-link a user's file to a temp path, so that it survives deletion; None if impossible. Raises OSError."""
        temp_file = self._staging.temp_file()
        if not try_link(self._files, path, temp_file, errno.ENOENT):
            return None
        if signature_of(self._files.lstat(temp_file)) == stamp:
            return temp_file
        discard_temp_file(self._files, temp_file)  # the file was replaced just now
        return None

    def hold(self, temp_file: Path, digest: Digest, stamp: StatSignature) -> Place:
        """Durably move a temp hard link to a user's file into `versions/`, where the WAL entry will refer to it."""
        relpath = held_path(digest, self._store.node, time.time_ns())
        held = self._take(temp_file, relpath, digest, stamp)
        self.sync()
        return held

    def point_to(self, target: Path, digest: Digest, stamp: StatSignature) -> Place:
        """Create a symlink in `versions/` to a file that cannot be linked there; see `volume_links`."""
        held = place_of(held_path(digest, self._store.node, time.time_ns()), digest, stamp)
        self._files.symlink(str(target), self._store.root / held.path)
        self._places.remember(held)
        return held

    def held(self) -> tuple[str, ...]:
        """Return the paths of this node's hard links that keep users' files until they are replicated."""
        names = (name for name in self._files.listdir(self._store.versions) if f"+{self._store.node}+" in name)
        return tuple(f"{OWN_FOLDER}/versions/{name}" for name in names)

    def pin(self, path: str) -> None:
        """Prevent the removal of a path until `unpin`, because a put is about to depend on it."""
        with self._lock:
            self._pin(path)

    def _pin(self, path: str) -> None:
        self._unshared.pop(path, None)
        with self._pins_lock:
            self._pins.setdefault(path, []).append(time.monotonic() + PIN_SECONDS_MAX)

    def unpin(self, path: str) -> None:
        """Undo one `pin`, which protected the path from deletion until its put was committed or rejected."""
        with self._pins_lock:
            ends = self._pins.get(path, [])
            del ends[:1]
            if not ends:
                self._pins.pop(path, None)

    def unrecorded(self, placed: Collection[str]) -> tuple[Place, ...]:
        """Return versions that were moved to `versions/` before a crash, but are recorded at their old paths.

        `placed` has names in that directory that are known to be recorded there.
        """
        found = []
        for name in {*self._files.listdir(self._store.versions)} - {*placed}:
            if (match := _VERSION_NAME.match(name)) is None:
                continue
            digest = bytes.fromhex(match[0])
            path = self._store.private_path(digest)
            if not path.endswith(f"/{name}") or self._places.at(path) is not None:
                continue  # it is not this node's private copy, or its location is known
            recorded = self._places.of(digest)
            if recorded and not any(map(self._is_intact, recorded)):
                found.append(self.existing(digest))
        return tuple(filter(None, found))

    def _is_intact(self, place: Place) -> bool:
        return has_file(self._files, self._store.root / place.path, place)

    @contextmanager
    def removing(self, path: str) -> Iterator[bool]:
        """Yield whether the file may be deleted, because no put depends on it. That holds throughout the block."""
        with self._lock:
            self._unshared.pop(path, None)
            yield not self._is_pinned(path)

    def adopt_file(self, path: Path, place: Place) -> Place:
        """Make a private copy of a published file, so that it can be replaced. Raises OSError or FileChangingError."""
        with self._lock:
            relpath = self._store.private_path(place.digest)
            existing = self._existing(relpath, place.digest)
            if existing:
                return existing
            temp_file = self._staging.temp_file()
            try:
                return self._take(temp_file, relpath, place.digest, self._link_or_copy(path, temp_file, place))
            finally:
                discard_temp_file(self._files, temp_file)

    def copy_file(self, path: Path, place: Place) -> Place:
        """Like `adopt_file`, for a file that is about to grow, so the copy is never a hard link to it."""
        existing = self.existing(place.digest)
        if existing and existing.inode != place.inode:
            return existing
        temp_file = self._staging.temp_file()
        try:
            stamp = self._copy(path, temp_file, place)
            with self._lock:
                return self._take(temp_file, self._store.private_path(place.digest), place.digest, stamp)
        finally:
            discard_temp_file(self._files, temp_file)

    def existing(self, digest: Digest) -> Place | None:
        """Return the private copy of a digest if it exists and is intact."""
        with self._lock:
            return self._existing(self._store.private_path(digest), digest)

    def of_root_peers(self, digest: Digest) -> Place | None:
        """Hard-link the copy of another node on the same root under our own name, which that node never deletes."""
        relpath = self._store.private_path(digest)
        with self._lock, suppress(OSError):
            for name in self._files.listdir(self._store.versions) if self._store.shared else ():
                if name.startswith(f"{digest.hex()}."):
                    with suppress(FileExistsError):
                        self._files.link(self._store.versions / name, self._store.root / relpath)
                    self.sync()  # the peer may remove its own link at any time
                    return self._existing(relpath, digest)
        return None

    def sync(self) -> None:
        self._files.fsync_dir(self._store.versions)

    def _is_pinned(self, path: str) -> bool:
        now_seconds = time.monotonic()
        with self._pins_lock:
            ends = [end for end in self._pins.pop(path, []) if end > now_seconds]
            if ends:
                self._pins[path] = ends
        return bool(ends)

    def _existing(self, relpath: str, digest: Digest) -> Place | None:
        path = self._store.root / relpath
        status = entry_status(self._files, path)
        if status is None:
            return None
        known = self._places.at(relpath)
        if known and known.digest == digest and matches_status(known, status):
            return known
        return self._recognise(path, relpath, digest)

    def _recognise(self, path: Path, relpath: str, digest: Digest) -> Place | None:
        """Hash a file that a previous run left at this path. The WAL may still refer to it."""
        with suppress(OSError), opened(self._files, path, FILE_FLAGS) as fd:
            stamp = fd_signature(self._files, fd)
            if hash_file(self._files, fd).digest == digest:
                self._files.fsync(fd)
                place = place_of(relpath, digest, stamp)
                self._places.remember(place)
                return place
        return None

    def _take(self, temp_file: Path, relpath: str, digest: Digest, stamp: StatSignature) -> Place:
        """Give a temp file its name, by a link or else a rename, and remember its location."""
        target = self._store.root / relpath
        if not try_link(self._files, temp_file, target, errno.EEXIST):
            self._files.rename(temp_file, target)
            self._files.fsync_dir(temp_file.parent)  # a rename also changes the source directory
        place = place_of(relpath, digest, stamp)
        self._places.remember(place)
        return place

    def _link_or_copy(self, path: Path, temp_file: Path, place: Place) -> StatSignature:
        """Link the file to a temp path, or copy it if linking is impossible, and check that it matches `place`."""
        if not try_link(self._files, path, temp_file):
            return self._copy(path, temp_file, place)
        stamp = signature_of(self._files.lstat(temp_file))
        if not same_file(place, stamp):
            raise FileChangingError(f"{place.path} changed while a newer version was replacing it")
        return stamp

    def _copy(self, path: Path, temp_file: Path, place: Place) -> StatSignature:
        files = self._files
        with (
            opened(files, path, FILE_FLAGS) as source,
            opened(files, temp_file, TEMP_FILE_FLAGS) as fd,
        ):
            if clone_hashed(files, source, fd).digest != place.digest:
                raise FileChangingError(f"{place.path} changed while a newer version was replacing it")
            files.fsync(fd)
            return fd_signature(files, fd)
