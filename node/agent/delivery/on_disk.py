"""Finds out by `stat` which version is at a wanted path. It blocks."""

import os
from pathlib import Path
from typing import NamedTuple

from node.agent.delivery.expected import Expected
from node.replicas.directories.replica_notes import stored_note
from protocol.clock import modified_ns
from protocol.composites import is_index
from protocol.names import is_folder_path
from protocol.streams.marks import FILES
from protocol.values import NO_DIGEST, Digest, Hlc, number_in
from storage.archive.tree import read_tree
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.trees import without_modes

UNKNOWN = -1  # in place of a timestamp: the path has none of the name's versions
SECOND_NS = 10**9


class Found(NamedTuple):
    exists: bool
    hlc: Hlc = UNKNOWN
    is_replica: bool = False  # spore wrote it, and may replace it


def find(blobstore: BlobStore, expected: Expected) -> Found:
    """Return what a program finds at a path. Like the program, this follows symlinks."""
    path = blobstore.store.root / expected.path
    try:
        if is_folder_path(expected.path):
            return _directory(blobstore, expected, path)
        status = os.stat(path)
        return _assembled(blobstore, expected) or _file(blobstore, expected, status)
    except OSError:
        return Found(os.path.lexists(path))


def _assembled(blobstore: BlobStore, expected: Expected) -> Found | None:
    """Identify a database or log. Its assembler compares the stat, because it can tell readers from writers."""
    if expected.replica is None or expected.replica.path != expected.path:
        return None
    place = blobstore.trees.places.at(expected.path)
    # The place of an earlier version is outdated: another node of a shared root has updated the file since.
    listed_hlc = _newest_with(expected, place.digest) if place is not None and place.published else UNKNOWN
    is_ordinary_replica = listed_hlc >= expected.replica.hlc
    return None if is_ordinary_replica else Found(True, expected.replica.hlc, True)


def _file(blobstore: BlobStore, expected: Expected, status: os.stat_result) -> Found:
    root = blobstore.store.root
    path = expected.path
    if os.path.islink(root / path):
        path = os.path.relpath(os.path.realpath(root / path), os.path.realpath(root))
    place = blobstore.trees.places.at(path) if path.isprintable() or path == expected.path else None
    if place and place.digest != NO_DIGEST and (place.size, place.mtime_ns) == (status.st_size, status.st_mtime_ns):
        return Found(True, _newest_with(expected, place.digest), place.published and path == expected.path)
    # The manifest does not describe a restored file, or a new file of a shared-root peer.
    claims = blobstore.trees.claims
    state = (expected.path, status.st_size, status.st_mtime_ns)
    for version in expected.versions:
        has_stat = version.size == status.st_size and _is_time(status.st_mtime_ns, modified_ns(version))
        if has_stat or (blobstore.store.shared and claims.proves(*state, version.digest)):
            return Found(True, _newest_with(expected, version.digest), claims.published(*state))
    return Found(True)


def _directory(blobstore: BlobStore, expected: Expected, path: Path) -> Found:
    """Identify a directory by the stats of all its files. Another mount of the root may show other inode numbers."""
    tree = read_tree(path)
    place = blobstore.trees.places.at(expected.path)
    note = stored_note(blobstore.store.own, expected.name)
    record = expected.record
    has_time = _is_time(tree.mtime_ns, modified_ns(record))
    if note and note.path == expected.path:
        count = sum(entry.type == "file" for entry in tree.listing.entries)
        is_alike = count == number_in(record.meta, FILES) and has_time
        is_intact = note.mark == tree.mark or (blobstore.store.shared and is_alike)
        return Found(True, note.hlc, True) if is_intact and note.is_whole else Found(True)
    if place and place.inode == tree.mark:
        return Found(True, _newest_with(expected, place.digest), place.published)
    listing = None if is_index(record.name) else blobstore.trees.saved_listing(record.digest)
    is_alike = listing is not None and without_modes(listing) == without_modes(tree.listing)
    return Found(True, record.hlc) if is_alike and has_time else Found(True)


def _newest_with(expected: Expected, digest: Digest) -> Hlc:
    return next((version.hlc for version in expected.versions if version.digest == digest), UNKNOWN)


def _is_time(found_ns: int, stated_ns: int) -> bool:
    """Whether a file has a version's modification time. Some mounts keep only whole seconds."""
    return found_ns in (stated_ns, stated_ns - stated_ns % SECOND_NS)
