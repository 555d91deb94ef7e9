"""Compares the root with the manifest. The functions block, so they run in a thread."""

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from node.sqlite.snapshot import close_between_copies, open_beside_copies
from protocol.clock import stamp_ms
from protocol.names import (
    FOLDER_KIND,
    INDEX_KIND,
    NODE_PATTERN,
    OWN_FOLDER,
    PEERS_FOLDER,
    PRIVATE_FOLDERS,
    PRIVATE_NAME,
    InvalidNameError,
    called,
    check_path,
    folder_name,
    kept_name,
)
from protocol.values import NO_DIGEST, Place
from storage.blobstore.file_io import hash_file
from storage.blobstore.mappings import COARSE_TICK_NS, tick_of
from storage.blobstore.safe_paths import matches_status, signature_of
from storage.files import FileLayer
from storage.portable.no_follow import FILE_FLAGS
from storage.portable.sqlite_files import SIDECARS, SQLITE_MAGIC
from storage.portable.walk import raise_unless_missing, raise_unless_out_of_reach, walk

if TYPE_CHECKING:
    from node.context.context import AgentContext

BYPRODUCTS = (*SIDECARS, "/.DS_Store", "/.gitkeep")  # these appear when a user reads replicas or clones the root
SLOW_BYTES_PER_MS = 100_000  # of a read from a network file system
COMPARED_MAX = 200_000  # about 80 MB; further files are read by every check
RECORD_MS = 500  # from the end of a read until its record has a timestamp


def unknown_content(context: AgentContext) -> set[str]:
    """Return the stored content that has no location in the manifest, so that no audit covers it. Raises OSError.

    A file that spore is creating or deleting appears here for a moment. Other members of a shared root answer for their
    own private copies, and have published files in `peers/` that this node need not know.
    """
    store = context.store
    own_suffixes = (f".{store.node}",) if store.shared else (None, f".{store.node}")
    unknown = set()
    for folder in PRIVATE_FOLDERS:
        with suppress(FileNotFoundError):
            unplaced = {*os.listdir(store.root / folder)} - context.manifest.thread_catalog.placed_in(folder)
            for parsed in filter(None, map(PRIVATE_NAME.fullmatch, unplaced)):
                digest, link_holder, suffix = parsed.groups()  # the WAL lists the links to users' files
                is_ours = suffix in own_suffixes and not link_holder
                if is_ours and not context.blobstore.trees.places.of(bytes.fromhex(digest)):
                    unknown.add(f"{folder}/{parsed[0]}")
    if not store.shared:
        for path, _ in _files(context, f"{PEERS_FOLDER}/"):
            is_known = context.blobstore.place_at(path) or context.ingestor.live.is_replica(path)
            if not (is_known or path.endswith(BYPRODUCTS)):
                unknown.add(path)
    for folder in store.replica_folders:
        unknown.update(_unknown_among_replicas(context, folder))
    return unknown


def _unknown_among_replicas(context: AgentContext, folder: str) -> Iterator[str]:
    """Yield the files of a `replicas` directory that a user has added or changed. No scan ingests them."""
    for path, status in _files(context, folder):
        is_known = context.blobstore.knows(path, signature_of(status))
        if is_known or path.endswith(BYPRODUCTS) or context.ingestor.live.is_replica(path):
            continue
        if not (context.store.shared and _has_artifact(context, path.removeprefix(folder))):
            yield path


def _has_artifact(context: AgentContext, path: str) -> bool:
    """Whether `<origin>/<path>` is that of an artifact, or inside one. The root peer that wrote it checks its file."""
    try:
        check_path(path)
    except InvalidNameError:
        return False
    catalog = context.manifest.thread_catalog
    kinds = [kind.name for kind in context.fleet.kinds if kind.namespace == "node"]
    paths = [path, kept_name(path), *map(str, PurePosixPath(path).parents[:-2])]
    for name in (f"{kind}/{each}" for each in paths for kind in kinds):
        is_stream = any(called(index.name) == name for index in catalog.below(f"{INDEX_KIND}/{name}", 1))
        if is_stream or catalog.versions(name) or catalog.versions(folder_name(name)):
            return True
    return False


def is_origin(context: AgentContext, node: str) -> bool:
    """Whether a directory is named after a node that has artifacts of a per-node kind. Runs in a thread."""
    kinds = [kind.name for kind in context.fleet.kinds if kind.namespace == "node"]
    prefixes = (f"{form}{kind}/{node}" for kind in kinds for form in ("", f"{FOLDER_KIND}/", f"{INDEX_KIND}/"))
    return bool(NODE_PATTERN.fullmatch(node)) and any(context.manifest.thread_catalog.below(p, 1) for p in prefixes)


def rewritten_files(context: AgentContext, compared: set[Place]) -> list[str]:
    """Return the users' files that have their recorded size and mtime, but other content. Raises OSError.

    A scan cannot find those where times are whole seconds: a file may be rewritten in the second in which it was read.
    The read ended before the record was written, and is assumed to have been slow. `compared` collects the files
    that were read after that second, which later calls skip.
    """
    if tick_of(context.store.own.stat().st_ctime_ns) != COARSE_TICK_NS:
        return []
    rewritten = []
    for path, status in _files(context, ""):
        place = context.blobstore.place_at(path)
        if place is None or place.published or place.digest == NO_DIGEST or not matches_status(place, status):
            continue
        racy_until_ms = (place.mtime_ns + COARSE_TICK_NS) // 10**6 + place.size // SLOW_BYTES_PER_MS + RECORD_MS
        records = context.manifest.thread_catalog.sharers(place.digest)
        if place in compared or all(stamp_ms(record.hlc) > racy_until_ms for record in records):
            continue
        has_tick_ended = time.time_ns() > place.mtime_ns + COARSE_TICK_NS
        if _differs(context, place, status):
            rewritten.append(path)
        elif has_tick_ended and len(compared) < COMPARED_MAX:
            compared.add(place)
    return rewritten


def databases_among(context: AgentContext, paths: list[str]) -> list[str]:
    """Return those files that are SQLite databases. A scan reports the unreadable ones."""
    databases = []
    for path in paths:
        with suppress(OSError), open_beside_copies(context.store.root / path) as (fd, _):
            if os.pread(fd, len(SQLITE_MAGIC), 0) == SQLITE_MAGIC:
                databases.append(path)
    return databases


def _differs(context: AgentContext, place: Place, status: os.stat_result) -> bool:
    try:
        fd = os.open(context.store.root / place.path, FILE_FLAGS)
    except FileNotFoundError:
        return False
    try:
        return hash_file(FileLayer(), fd).digest != place.digest
    finally:
        close_between_copies(fd, status)


def _files(context: AgentContext, top: str) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the regular files below a directory of the root, except those of directory artifacts. Raises OSError."""
    # A scan reports the refusals outside the replicas, and a root peer answers for its private replicas.
    on_error = raise_unless_missing if top and not context.store.shared else raise_unless_out_of_reach

    def enters(path: str) -> bool:
        return not (top + path in (OWN_FOLDER, PEERS_FOLDER) or context.blobstore.place_at(f"{top}{path}/"))

    for path, found in walk(context.store.root / top, on_error, enters=enters):
        if found.is_file(follow_symlinks=False):
            with suppress(FileNotFoundError):
                yield top + path, found.stat(follow_symlinks=False)
