"""Where an artifact is to get its name: what lies at that path, and whether it may make room.

What makes room is a copy: a file that we put there ourselves, or one that the core says may be replaced. Whatever else
stands at a path, or on the way to it, is its user's own: it is neither replaced nor moved nor read.
"""

from __future__ import annotations

import os
import stat
from dataclasses import dataclass

from protocol.effects import Publication
from protocol.names import PART_BYTES_MAX, PEERS_FOLDER, SQLITE_SIDECARS
from protocol.values import Place
from storage.blobstore.claims import Claims
from storage.blobstore.file_io import hash_file
from storage.blobstore.locations import Places
from storage.blobstore.safe_paths import Folder, checked_parts, entry_status, place_of, refuse_own, stamp_of, walk
from storage.blobstore.store import Store
from storage.errors import InvalidPathError
from storage.files import FileLayer


@dataclass(frozen=True, slots=True)
class Destination:
    """A path that an artifact can take: its folder, and the older version that makes room, if there is one."""

    folder: Folder
    older: Place | None = None
    there: Place | None = None  # the very bytes lie there already


@dataclass(frozen=True, slots=True)
class _Around:
    """A folder that several artifacts go into. `names` is what lies there, when listing it paid."""

    folder: Folder
    names: frozenset[str] | None

    def may_hold(self, name: str) -> bool:
        return self.names is None or name in self.names


class Destinations:
    """Looked at together, for one round of publications: each folder is reached once, and listed where it has no more
    than `names_max` names."""

    def __init__(self, store: Store, files: FileLayer, places: Places, claims: Claims, names_max: int) -> None:
        self._store = store
        self._files = files
        self._places = places
        self._claims = claims
        self._names_max = names_max
        self._folders: dict[str, _Around | None] = {}

    def look(self, relpath: str, item: Publication) -> Destination | None:
        """What an artifact meets at a path; None where a user's own file, folder or link is in its way, or only they
        may write. Raises InvalidPathError for a path that no artifact may have."""
        parts = checked_parts(relpath)
        refuse_own(relpath)
        try:
            around = self._reach(parts[:-1])
        except (InvalidPathError, PermissionError):
            return None
        if around is None:
            return None
        name = parts[-1]
        status = entry_status(self._files, around.folder.path / name) if around.may_hold(name) else None
        if status is None:
            return None if self._has_sidecars(around, name) else Destination(around.folder)
        known = self._known(relpath, status, item)
        if known is None:
            return None
        if known.digest == item.record.digest:
            return Destination(around.folder, there=known)
        return None if self._has_sidecars(around, name) else Destination(around.folder, older=known)

    def _reach(self, parts: list[str]) -> _Around | None:
        """None in a folder that is an artifact: its holders would take what comes there for a new version of theirs."""
        parent = "/".join(parts)
        if parent not in self._folders and self._places.is_in_folder(parts):
            self._folders[parent] = None
        if parent not in self._folders:
            folder = walk(self._files, self._store.root, parts, make=True)
            names = self._files.names(folder.path, self._names_max) if self._names_max else None
            self._folders[parent] = _Around(folder, names)
        return self._folders[parent]

    def _known(self, relpath: str, now: os.stat_result, item: Publication) -> Place | None:
        """The file at a path, if it may make room or is what is to come."""
        if not stat.S_ISREG(now.st_mode):
            return None
        known = self._places.standing(relpath, stamp_of(now))
        if known is None:
            return self._left_over(relpath, now, item.record.name)
        return known if known.published or known.digest in (item.record.digest, item.over) else None

    def _left_over(self, relpath: str, now: os.stat_result, name: str) -> Place | None:
        """A file of ours that the manifest does not know: a crash came between its rename and its commit, or a mate
        published it. It is taken for what it is, and makes room like an older version. Below `peers/` its bytes tell:
        what is no version of the name has been changed by a user."""
        alone = relpath.partition("/")[0] == PEERS_FOLDER and not self._store.shared
        if not (alone or self._claims.published(relpath, now.st_size, now.st_mtime_ns)):
            return None
        fd = self._files.open(self._store.root / relpath, os.O_RDONLY | os.O_NOFOLLOW)
        try:
            stamp = stamp_of(self._files.fstat(fd))
            digest = hash_file(self._files, fd).digest
            unchanged = stamp == stamp_of(self._files.fstat(fd)) == stamp_of(now)
        finally:
            self._files.close(fd)
        if not unchanged or (alone and not self._places.is_version(name, digest)):
            return None
        place = place_of(relpath, digest, stamp, published=True)
        self._places.remember(place)
        return place

    def _has_sidecars(self, around: _Around, name: str) -> bool:
        """Beside a sidecar lies a live database, or its program is about to make one anew."""
        for suffix in SQLITE_SIDECARS:
            possible = around.may_hold(other := name + suffix) and len(os.fsencode(other)) <= PART_BYTES_MAX
            if possible and entry_status(self._files, around.folder.path / other):
                return True
        return False
