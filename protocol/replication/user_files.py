"""Distinguishes files that users wrote from those that spore created, so that a deleted file is not recreated."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from protocol.names import is_rescued, rescued_path
from protocol.values import Place

# In a record's meta: a user wrote the file in the root of its origin. The record is in the WAL, so the mark survives a
# restart. The origin must not publish such a version: if its path is empty, the user deleted or renamed the file.
IN_ROOT_MARK = ("in_root", 1)
# In a record's meta: the source of this put had the path of its name in the origin's root. The watcher may not know
# that file, so the origin keeps its own copy, but never at that path.
PUT_FROM_ROOT_MARK = ("in_root", 2)


def identity_of(place: Place) -> int:
    """Return 32 bits that a rename preserves. A copy has another inode, and a reused inode has another time."""
    return (place.inode ^ place.mtime_ns) & 0xFFFF_FFFF


def was_rescued(paths: Sequence[str], places: Iterable[Place]) -> bool:
    """Whether one of the files in `places` is spore's saved copy of a replica that a user deleted from `paths`."""
    rescued = [place for place in places if is_rescued(place.path)]
    return any(place.path.startswith(rescued_path(place.digest, path)) for place in rescued for path in paths)
