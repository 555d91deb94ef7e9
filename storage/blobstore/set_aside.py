"""Moves a replica that a user has changed to the trash, so that spore can rebuild it at its path.

The trash entry is a directory with the file and its SQLite sidecars. Each file's name gets a `~`, so that a program
that globs the root does not find it. The entry has no record, because its content is no version of any artifact.
"""

import os
from pathlib import Path

from protocol.names import PART_BYTES_MAX, SQLITE_SIDECARS
from storage import presence
from storage.blobstore.disk_space import DiskSpace
from storage.blobstore.safe_paths import path_below, refuse_own
from storage.blobstore.trash import Trash, disk_bytes_of
from storage.blobstore.trees import Trees
from storage.errors import NoSpaceError
from storage.files import FileLayer
from storage.portable.walk import files_below, make_deletable


def move_to_trash(trees: Trees, trash: Trash, space: DiskSpace, relpath: str) -> Path | None:
    """Durably move a file or directory, and return its trash entry; None if nothing is there.

    Raises OSError or StoreError, with the files in place, if the trash cannot keep them.
    """
    files = trees.files
    refuse_own(relpath)
    target = path_below(files, trees.store.root, relpath.rstrip("/"), make=True)
    possible = (target.parent / f"{target.name}{suffix}" for suffix in ("", *SQLITE_SIDECARS))
    paths = list(filter(presence.may_exist, possible))
    if not paths:
        return None
    size_bytes = sum(disk_bytes_of(files, path) for path in paths)
    if not (trash.could_keep(size_bytes) and space.make_room_beside_trash(size_bytes)):
        raise NoSpaceError(f"{relpath} was changed, and the trash has no room for it; move or delete it")
    with trash.adding_changed(relpath, size_bytes) as entry:
        trees.places.note_removal(relpath)  # first, or the missing file would count as deleted by a user
        _move_all(files, paths, entry)
        trees.places.drop(relpath)
        _hide_from_globs(entry)
        files.fsync_dir(entry)
        files.fsync_dir(target.parent)
    return entry


def _move_all(files: FileLayer, paths: list[Path], target: Path) -> None:
    """Move all paths or none, because a database is incomplete without its sidecars."""
    for count, path in enumerate(paths):
        try:
            files.rename(path, target / path.name)
        except OSError:
            for moved in paths[:count]:
                files.rename(target / moved.name, moved)
            raise


def _hide_from_globs(top: Path) -> None:
    """Rename `a.db` to `a.db~` and `a.db-wal` to `a.db~-wal`, so that SQLite still opens them together."""
    make_deletable(top)
    for path in list(files_below(top)):
        stem = path.rpartition("-")[0] if path.endswith(SQLITE_SIDECARS) else path
        hidden = top / f"{stem}~{path.removeprefix(stem)}"
        if len(os.fsencode(hidden.name)) <= PART_BYTES_MAX and not os.path.lexists(hidden):
            (top / path).rename(hidden)
