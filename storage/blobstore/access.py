"""Keeps replicas as private as the original was.

A file with mode 0644 in a directory with mode 0700 is private, but its replicas get new parent directories. The origin
therefore records which permission bits the directories denied, and every node clears those bits on its replica. The
recorded mode is unchanged, because it is part of a directory artifact's digest and `spore get` restores it.

Directories above the root are ignored. They protect everything on one node and are its operator's choice.
"""

import os
import stat
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

from protocol.values import Record, text_in
from storage.archive.layout import Listing

UMASK = "umask"  # a meta field: the permission bits, in octal, that replicas must not have
PRIVATE = "private"  # a meta field of a directory: only the owner of one of its files could read that file
OWNER = "owner"  # a meta field: the id of the user who put it, unless that is root or the agent's user
READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH
# For an original in a directory that the agent may not enter. The agent's group can fetch such a put through the local
# socket anyway, so its members keep their access.
CLOSED_META = ((UMASK, "007"),)
_CLASSES = ((stat.S_IXGRP, stat.S_IRWXG), (stat.S_IXOTH, stat.S_IRWXO))  # a search bit, and the bits that depend on it


def umask_meta(root: Path, original: Path, listing: Listing | None = None) -> tuple[tuple[str, str], ...]:
    """Return record metadata with the permission bits that the original's parent directories deny, if any.

    For a directory artifact, pass its `listing`. An archive has no modes for directories that contain files, so a
    private subdirectory makes the whole replica private.
    """
    return umask_meta_above(root, original, {e.path.rpartition("/")[0] for e in listing.entries} if listing else ())


def umask_meta_above(root: Path, original: Path, inner: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """Like `umask_meta`, given the relative paths of the directories in the original that have entries."""
    original = original.resolve()
    above = {*original.parents} - {*real_root(root).parents}
    below: set[str] = set()
    for path in inner:
        folder = path
        while folder and folder not in below:  # each is visited once, or a deep tree would cost its depth cubed
            below.add(folder)
            folder = folder.rpartition("/")[0]
    return _umask_meta_of([*above, *(f"{original}/{folder}" for folder in below)])


def umask_meta_in(root: Path, folder: Path) -> tuple[tuple[str, str], ...]:
    """Return `umask_meta` for every regular file in a directory."""
    folder = folder.resolve()
    return _umask_meta_of({folder, *folder.parents}.difference(real_root(root).parents))


def private_meta(modes: Iterable[int]) -> tuple[tuple[str, int], ...]:
    """Return the record metadata of a directory whose files have these modes."""
    return () if all(mode & READ_BY_OTHERS for mode in modes) else ((PRIVATE, 1),)


def owner_meta(user: int) -> tuple[tuple[str, int], ...]:
    return ((OWNER, user),) if user else ()


@cache
def real_root(root: Path) -> Path:
    """Resolve the root's symlinks and cache the result, so that a hung mount cannot block puts from other paths."""
    return root.resolve()


def umask_of(record: Record) -> int:
    """Return the permission bits to clear on a replica: all group and other bits if the metadata is invalid."""
    try:
        return int(text_in(record.meta, UMASK) or "0", 8) & 0o077
    except ValueError:
        return 0o077


def _umask_meta_of(directories: Iterable[Path | str]) -> tuple[tuple[str, str], ...]:
    umask = 0
    for directory in directories:
        with suppress(FileNotFoundError, NotADirectoryError):  # a trainer may delete it while it is ingested
            try:
                mode = os.stat(directory).st_mode
            except PermissionError:
                mode = stat.S_IXGRP  # see CLOSED_META
            umask |= sum(bits for search, bits in _CLASSES if not mode & search)
    return ((UMASK, f"{umask:03o}"),) if umask else ()
