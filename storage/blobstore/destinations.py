"""Decides whether an artifact can be published at a path, and which older version it displaces.

Only a file that spore published, or that the core marks as replaceable, may be displaced. Any other file at the path or
at one of its parents belongs to a user, and is never replaced, moved or read. A kind's `replicas` directory belongs to
spore, so there a changed file is set aside.
"""

import os
import stat
from dataclasses import dataclass

from protocol.effects import Publication
from protocol.names import PART_BYTES_MAX, SQLITE_SIDECARS
from protocol.replication.user_files import counts_as_replica
from protocol.values import Place
from storage.blobstore.appends import Appends
from storage.blobstore.claims import Claims
from storage.blobstore.file_io import fd_signature, hash_file
from storage.blobstore.locations import Places
from storage.blobstore.safe_paths import Folder, checked_parts, entry_status, place_of, refuse_own, signature_of, walk
from storage.blobstore.store import Store
from storage.errors import InvalidPathError
from storage.files import FileLayer, opened
from storage.portable.no_follow import FILE_FLAGS


@dataclass(frozen=True, slots=True)
class Destination:
    """An available path: its parent directory, and the older version to displace, if any."""

    folder: Folder
    older: Place | None = None
    there: Place | None = None  # set if the path already has the same content


@dataclass(frozen=True, slots=True)
class _Parent:
    """A parent directory. `names` has its entries if listing it was worthwhile."""

    folder: Folder
    names: frozenset[str] | None

    def may_hold(self, name: str) -> bool:
        return self.names is None or name in self.names


class Destinations:
    """Checks target paths for one batch. Each directory is opened once, and listed if it has few entries."""

    def __init__(self, store: Store, files: FileLayer, places: Places, claims: Claims, names_max: int) -> None:
        self._store = store
        self._files = files
        self._places = places
        self._claims = claims
        self._names_max = names_max
        self._folders: dict[str, _Parent | None] = {}

    def check(self, relpath: str, item: Publication) -> Destination | None:
        """Check a target path; None if a user's file blocks it or it is not writable. Raises InvalidPathError."""
        parts = checked_parts(relpath)
        refuse_own(relpath)
        try:
            parent_dir = self._reach(parts[:-1])
        except InvalidPathError, PermissionError:
            return None
        if parent_dir is None:
            return None
        name = parts[-1]
        status = entry_status(self._files, parent_dir.folder.path / name) if parent_dir.may_hold(name) else None
        if status is None:
            return None if self._has_sidecars(parent_dir, name) else Destination(parent_dir.folder)
        if Appends(self._store, self._files).recover(relpath):
            status = self._files.lstat(parent_dir.folder.path / name)
        known = self._known(relpath, status, item)
        if known is None:
            return Destination(parent_dir.folder) if self._places.hooks.vacate(relpath) else None
        if known.digest == item.record.digest:
            return Destination(parent_dir.folder, there=known)
        return None if self._has_sidecars(parent_dir, name) else Destination(parent_dir.folder, older=known)

    def _reach(self, parts: list[str]) -> _Parent | None:
        """Open a parent directory. Return None inside a directory artifact, where a new file would change it."""
        parent = "/".join(parts)
        if parent not in self._folders and self._places.is_in_folder(parts):
            self._folders[parent] = None
        if parent not in self._folders:
            folder = walk(self._files, self._store.root, parts, make=True)
            names = self._files.names(folder.path, self._names_max) if self._names_max else None
            self._folders[parent] = _Parent(folder, names)
        return self._folders[parent]

    def _known(self, relpath: str, now: os.stat_result, item: Publication) -> Place | None:
        """Return the location of the existing file if it may be displaced or already has the new content."""
        if not stat.S_ISREG(now.st_mode):
            return None
        known = self._places.matching(relpath, signature_of(now))
        if known is None:
            return self._left_over(relpath, now, item.record.name)
        return known if known.published or known.digest in (item.record.digest, item.over) else None

    def _left_over(self, relpath: str, now: os.stat_result, name: str) -> Place | None:
        """Identify a replica that the manifest lacks, so that it can be displaced like any older version.

        Either a crash came between its rename and its commit, or a shared-root peer published it.
        """
        alone = relpath.startswith(self._store.reserved_folders) and not self._store.shared
        if not (alone or self._claims.published(relpath, now.st_size, now.st_mtime_ns)):
            return None
        with opened(self._files, self._store.root / relpath, FILE_FLAGS) as fd:
            stamp = fd_signature(self._files, fd)
            digest = hash_file(self._files, fd).digest
            unchanged = stamp == fd_signature(self._files, fd) == signature_of(now)
        place = place_of(relpath, digest, stamp, published=True)
        if not unchanged or (alone and not self._is_replica_of(name, place)):
            return None
        self._places.remember(place)
        return place

    def _is_replica_of(self, name: str, file: Place) -> bool:
        """Return whether a file in a directory for replicas is a name's replica, although its stat is not recorded."""
        listed = self._places.at(file.path)
        was_only_touched = listed is not None and listed.published and listed.digest == file.digest
        return was_only_touched or counts_as_replica(file, self._places.lookups.records_of(name))

    def _has_sidecars(self, parent_dir: _Parent, name: str) -> bool:
        """Return whether a SQLite sidecar exists, which means that a database at this path is in use."""
        for suffix in SQLITE_SIDECARS:
            possible = parent_dir.may_hold(other := name + suffix) and len(os.fsencode(other)) <= PART_BYTES_MAX
            if possible and entry_status(self._files, parent_dir.folder.path / other):
                return True
        return False
