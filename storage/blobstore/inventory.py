"""Finds copies that are on the disk but not in the manifest, and repairs the hard links of replicas.

A `Place` is the manifest's row that says where this disk has some content. A manifest that was rebuilt, deleted or
restored lacks such rows. The watcher finds only the paths that a kind matches. The inventory covers the others: private
copies, `peers/`, and files and directories that were added with `put`. It reads a file only if the file has the path
and the size of a known version, and reports it only if the digest matches. `replica_links` explains links and markers.
"""

import os
import re
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Protocol

from protocol.names import (
    OWN_FOLDER,
    PEERS_FOLDER,
    PRIVATE_FOLDERS,
    PRIVATE_NAME,
    InvalidNameError,
    check_path,
    folder_name,
    is_folder,
    is_folder_path,
    path_key,
)
from protocol.replication.user_files import counts_as_replica
from protocol.values import DELETED_BYTES, DIGEST_BYTES, Digest, Place, Record, State, text_in
from storage import presence
from storage.archive.tree import read_tree
from storage.blobstore.file_io import Pace, fd_signature, hash_from_disk
from storage.blobstore.replica_links import MARKER_SUFFIX, ReplicaLinks, verified
from storage.blobstore.safe_paths import StatSignature, place_of, signature_of
from storage.blobstore.trees import Trees
from storage.errors import StoreError
from storage.files import opened
from storage.portable.no_follow import FILE_FLAGS

UNRECORDED_SECONDS = 24 * 3600  # a marker without a record is kept this long: its record may still arrive
HASHED_MAX = 50_000  # files whose digest or mismatch is remembered, so that the next pass does not hash them again
BUCKETS = 8192  # a lookup among a million names compares about a hundred hashes
_LINK_NAME = re.compile(r"([0-9a-f]{32})(-[0-9a-f]+)?(\..+)?")
_DIGEST = re.compile(f"[0-9a-f]{{{2 * DIGEST_BYTES}}}")

Copy = tuple[Record, Place]


class Records(Protocol):
    """The manifest lookups that the inventory needs. They are called from a worker thread."""

    def versions(self, name: str) -> tuple[Record, ...]: ...

    def sharers(self, digest: Digest) -> tuple[Record, ...]: ...

    def placed_in(self, folder: str) -> set[str]: ...

    def below(self, prefix: str, limit: int) -> tuple[Record, ...]: ...


class _NameSet:
    """A set that cannot be listed, and takes 8 bytes per name. A root may have millions of links."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        self._buckets: defaultdict[int, array[int]] = defaultdict(lambda: array("q"))
        for key in map(hash, names):
            self._buckets[key % BUCKETS].append(key)

    def __contains__(self, name: str) -> bool:
        key = hash(name)
        return key in self._buckets[key % BUCKETS]

    def discard(self, name: str) -> None:
        key = hash(name)
        with suppress(ValueError):
            self._buckets[key % BUCKETS].remove(key)


@dataclass(slots=True)
class Inventory:
    """Scans a store for copies that the manifest lacks, one scan at a time. `pace` throttles reads, and may raise."""

    trees: Trees
    links: ReplicaLinks
    records: Records
    is_watched: Callable[[str], bool]
    pace: Pace
    is_assembled: Callable[[str], bool] = lambda path: False  # such a file changes in place, so it is no copy
    on_known: Callable[[], None] = lambda: None  # called for each file that the manifest lists; may wait or raise
    unknown: int = 0  # entries of the last scan that a record which arrives later might explain
    unknown_private: int = 0  # those of them in `.spore/`
    _unattached: _NameSet = field(default_factory=_NameSet)  # links whose replica this scan has not found yet
    _mismatches: set[tuple[str, int, Digest]] = field(default_factory=set)
    _digests: dict[StatSignature, Digest] = field(default_factory=dict)

    def scan(self, kinds: Mapping[str, bool], keep_unrecorded: bool) -> Iterator[Copy]:
        """Yield (record, location) for each copy on disk that the manifest lacks. Blocks.

        `kinds` maps each artifact kind to whether its names include the node's name. A file of a deleted artifact is
        yielded with the tombstone, and its location has no digest if the file is a user's. Such a replica without our
        link stays unlisted: `ReplicaPaths` finds a root peer's, and a publication can replace it.
        """
        self.unknown = self.unknown_private = 0
        self._unattached = _NameSet(entry.name for entry in _entries(self.links.folder))
        node = self.trees.store.node
        yield from self._walk("", [f"{kind}/{node}" if per_node else kind for kind, per_node in kinds.items()])
        for folder in self.trees.store.reserved_folders:
            yield from self._walk_replicas(folder, kinds)
        for folder in PRIVATE_FOLDERS:
            placed = self.records.placed_in(folder)
            for entry in _entries(self.trees.store.root / folder):
                if entry.name in placed:
                    continue
                with suppress(OSError, StoreError):
                    yield from self._private(folder, entry, keep_unrecorded)
        for name in [entry.name for entry in _entries(self.links.folder) if entry.name in self._unattached]:
            with suppress(OSError, StoreError):
                yield from self._orphaned_link(self.links.folder / name)

    def _walk_replicas(self, folder: str, kinds: Mapping[str, bool]) -> Iterator[Copy]:
        """Yield unindexed copies below `<folder>/<origin>/`, and the fallback copies below `peers/<kind>/`."""
        for entry in _entries(self.trees.store.root / folder):
            if entry.is_dir(follow_symlinks=False) and _is_nameable(entry.name):
                prefixes = [entry.name] if folder == f"{PEERS_FOLDER}/" else []
                prefixes += [f"{kind}/{entry.name}" for kind, per_node in kinds.items() if per_node]
                yield from self._walk(f"{folder}{entry.name}/", prefixes)

    def _walk(self, top: str, prefixes: list[str]) -> Iterator[Copy]:
        """Yield unindexed copies below `top`. A file's artifact name is one of `prefixes` plus its relative path."""
        waiting = [(top, prefixes)]
        while waiting:
            folder, prefixes = waiting.pop()
            for entry in _entries(self.trees.store.root / folder):
                self.pace(0)
                path = folder + entry.name
                if path == OWN_FOLDER or f"{path}/" in self.trees.store.reserved_folders or not _is_nameable(path):
                    continue
                names = [f"{prefix}/{entry.name}" for prefix in prefixes]
                with suppress(OSError, StoreError):
                    if entry.is_file(follow_symlinks=False):
                        yield from self._named(path, names, entry)
                    elif entry.is_dir(follow_symlinks=False):
                        yield from self._named(f"{path}/", [folder_name(name) for name in names], entry)
                        if used := [name for name in names if self._has_records_below(name)]:
                            waiting.append((f"{path}/", used))

    def _has_records_below(self, name: str) -> bool:
        """Return whether any artifact is named below this directory. If not, the scan skips the directory."""
        return bool(self.records.below(name, 1) or self.records.below(folder_name(name), 1))

    def _named(self, path: str, names: list[str], entry: os.DirEntry[str]) -> Iterator[Copy]:
        link = self.links.link_of(path)
        place = self.trees.places.at(path)
        if place is not None:
            if place.published:
                self.links.protect(place)
            if link.name in self._unattached and _is_link_of(link, place):
                self._unattached.discard(link.name)
            self.on_known()
            return
        if self.is_assembled(path):
            return
        self.unknown += 1
        linked, watched = link.name in self._unattached, self.is_watched(path)
        if watched:
            self._unattached.discard(link.name)  # the watcher ingests it, and the next scan decides on the link
            if not linked:
                return
        versions = (version for name in names for version in self.records.versions(name))
        found = next(filter(None, (self._match(path, version, entry) for version in versions)), None)
        if found is None:
            return
        record, place = found
        is_live = record.state is State.LIVE
        is_reserved = path.startswith(self.trees.store.reserved_folders)
        if is_live and is_reserved and not counts_as_replica(place, self.records.versions(record.name)):
            return
        self._unattached.discard(link.name)
        is_proven = linked and self._proves_replica(link, record, place)
        is_replica = is_proven or is_reserved or self._is_root_peers_replica(place)
        if is_live and not is_replica and self.trees.places.hooks.awaits_version(place):
            return  # a new directory that the watcher has not recognized yet
        if is_live or is_proven:  # the core removes a deleted name's replica
            yield record, replace(place, published=is_replica)
        elif not is_replica:  # no later version could replace a file that is left alone
            yield record, place.left_alone()

    def _is_root_peers_replica(self, place: Place) -> bool:
        claims = self.trees.claims
        state = (place.path, place.size, place.mtime_ns)
        return claims.published_by_peer(*state) and claims.proves(*state, place.digest)

    def _proves_replica(self, link: Path, record: Record, place: Place) -> bool:
        """Whether a link shows that spore wrote this file. It may be left from a replica that a user overwrote."""
        if record.origin == self.trees.store.node:
            return False
        return _is_link_of(link, place) or (presence.is_file(link) and self._hash_link(link).digest == place.digest)

    def _match(self, path: str, record: Record, entry: os.DirEntry[str]) -> Copy | None:
        if record.state is State.LIVE:
            place = self._verify(path, record.digest, record.size)
        elif _DIGEST.fullmatch(deleted := text_in(record.meta, DELETED_BYTES)):
            size = None if is_folder_path(path) else entry.stat(follow_symlinks=False).st_size
            place = self._verify(path, bytes.fromhex(deleted), size)
        else:
            return None
        return (record, place) if place is not None else None

    def _verify(self, path: str, digest: Digest, size: int | None) -> Place | None:
        full = self.trees.store.root / path
        state = read_tree(full).mark if is_folder_path(path) else hash(signature_of(os.lstat(full)))
        if (path, state, digest) in self._mismatches:
            return None
        size = self.trees.saved_layout(digest, read_tree(full)).size if size is None else size
        place = verified(self.trees, full, Place(path, digest, 0, 0, size, 0), self.pace)
        if place is None and len(self._mismatches) < HASHED_MAX:
            self._mismatches.add((path, state, digest))
        return place

    def _private(self, folder: str, entry: os.DirEntry[str], keep_unrecorded: bool) -> Iterator[Copy]:
        self.pace(0)
        parsed = PRIVATE_NAME.fullmatch(entry.name)
        if parsed is None:
            return
        digest, holder, suffix = bytes.fromhex(parsed[1]), parsed[2], parsed[3] or ""
        if suffix == MARKER_SUFFIX:
            if not (keep_unrecorded or self.records.sharers(digest)) and _is_old(entry.path):
                self.links.discard(Path(entry.path))
            return
        path = f"{folder}/{entry.name}" + "/" * entry.is_dir(follow_symlinks=False)
        ours = holder == self.trees.store.node if holder else suffix == self.links.suffix
        if not ours or self.trees.places.of(digest) or self.trees.places.removed_by_spore(path):
            return
        self.unknown += 1
        self.unknown_private += 1
        record = self._record_of(digest, is_folder_path(path))
        if record is not None and (place := self._verify(path, digest, record.size)) is not None:
            yield record, place

    def _orphaned_link(self, link: Path) -> Iterator[Copy]:
        """Recover a replica from its hard link, if neither the manifest nor its path has it."""
        parsed = _LINK_NAME.fullmatch(link.name)
        if parsed is None or (parsed[3] or "") != self.links.suffix:
            return
        key, is_replaced, is_tree = parsed[1], bool(parsed[2]), presence.is_dir(link)
        if is_tree:
            digest = next((bytes.fromhex(name) for name in os.listdir(link) if _DIGEST.fullmatch(name)), b"")
            expected = Place("/", digest, 0, 0, 0, 0)
        else:
            expected = self._hash_link(link)
        record = self._record_of(expected.digest, is_tree)
        if record is None:
            self.unknown += 1
        elif any(path_key(place.path) == key for place in self.trees.places.of(record.digest)):
            if is_replaced:
                self.links.discard(link)
        elif (rescued := self.links.adopt(link, replace(expected, size=record.size), self.trees)) is not None:
            yield record, rescued

    def _hash_link(self, link: Path) -> Place:
        files = self.trees.files
        with opened(files, link, FILE_FLAGS) as fd:
            stamp = fd_signature(files, fd)
            digest = self._digests.get(stamp) or hash_from_disk(files, fd, self.pace)
        if len(self._digests) < HASHED_MAX:
            self._digests[stamp] = digest
        return place_of(link.name, digest, stamp)

    def _record_of(self, digest: Digest, is_tree: bool) -> Record | None:
        return next((record for record in self.records.sharers(digest) if is_folder(record.name) == is_tree), None)


def _is_link_of(link: Path, place: Place) -> bool:
    return (
        presence.is_dir(link / place.digest.hex())
        if is_folder_path(place.path)
        else os.lstat(link).st_ino == place.inode
    )


def _is_old(path: str | Path) -> bool:
    return time.time() - os.lstat(path).st_ctime > UNRECORDED_SECONDS


def _is_nameable(path: str) -> bool:
    try:
        check_path(path)
    except InvalidNameError:
        return False
    return True


def _entries(folder: Path) -> Iterator[os.DirEntry[str]]:
    with suppress(OSError), os.scandir(folder) as entries:
        yield from entries
