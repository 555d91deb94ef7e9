"""Identifies stored content by its hash after a copy of the root has lost inodes, times, symlinks or modes."""

import filecmp
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from protocol.names import is_folder_path
from protocol.values import NO_DIGEST, Place
from storage import presence
from storage.archive.tree import read_tree, remove_tree
from storage.blobstore.file_io import Pace
from storage.blobstore.replica_links import verified
from storage.blobstore.safe_paths import looks_like, signature_of
from storage.blobstore.trees import Trees
from storage.errors import StoreError


def seems_modified(root: Path, place: Place) -> bool:
    """Return whether a scan would take a copied file or directory for a user's new version."""
    if place.digest == NO_DIGEST:
        return False
    try:
        if is_folder_path(place.path):
            return read_tree(root / place.path).mark != place.inode
        return not looks_like(place, signature_of(os.lstat(root / place.path)))
    except OSError:
        return False


def identified(trees: Trees, place: Place, pace: Pace) -> Place | None:
    """Return a location with its current stat if it has the recorded content. It is hashed if its stat has changed."""
    with suppress(OSError):
        if is_folder_path(place.path) and not place.is_users:
            _restore_structure(trees, place)
    try:
        now = verified(trees, trees.store.root / place.path, place, pace)
    except OSError, StoreError:
        return None
    return now and replace(now, published=place.published)


def _restore_structure(trees: Trees, place: Place) -> None:
    """Create the symlinks and empty directories again that an archiver has dropped, or replaced with their targets."""
    listing = trees.saved_listing(place.digest)
    top = trees.store.root.resolve() / place.path
    if listing is None or not presence.is_dir(top):
        return
    for entry in listing.entries:
        path = top / entry.path
        if entry.type == "file" or path.resolve() != path:
            continue
        if entry.type == "folder":
            path.mkdir(parents=True, exist_ok=True)
            continue
        if place.private and presence.is_dir(path):
            remove_tree(path)
        elif presence.is_file(path) and (place.private or filecmp.cmp(path, path.parent / entry.target, shallow=False)):
            path.unlink()
        path.parent.mkdir(parents=True, exist_ok=True)
        path.symlink_to(entry.target)
