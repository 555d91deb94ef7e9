"""Finds the files below the root whose content has changed although their times have not.

That can happen to an open log, and to any file in memory (`storage.blobstore.mappings`). Such a file gets the current
modification time, as POSIX requires after a write through a mapping. The rest of the agent then sees a changed file,
and does not mistake it for a damaged one.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Sequence
from dataclasses import replace

from node.ingest.context import IngestContext
from node.ingest.open_logs import SOON_BYTES
from node.ingest.sqlite.snapshot import close_between_copies
from node.ingest.watcher import Watcher
from protocol.errors import Code, Reason
from protocol.names import OWN_FOLDER, is_folder_path, name_of
from protocol.values import NO_DIGEST, Place
from storage.archive.tree import read_tree
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.file_io import hash_file
from storage.blobstore.safe_paths import open_below, same_file, signature_of
from storage.blobstore.trees import layout_of
from storage.errors import StoreError
from storage.files import FileLayer

PLACES_PAGE = 500
CHANGED = Reason(Code.FILE_CHANGING, "was written through a memory mapping; `touch` it")


async def reveal_writes(ingestor: IngestContext, path: str = "") -> dict[str, bool]:
    """Compare all doubtful files, or the one at `path`. Return the changed ones, and whether their time was updated."""
    watcher = ingestor.watcher
    if watcher is None:
        return {}
    logs = [each for each in watcher.being_written if each in watcher.logs and path in ("", each)]
    places = [place for each in logs if (place := _copy_of_log(ingestor, each)) is not None]
    if watcher.hides_writes and path:
        places += filter(None, map(ingestor.blobstore.place_at, (path, f"{path}/")))
    changed = await asyncio.to_thread(_reveal, ingestor.blobstore, watcher, places) if places else {}
    after = ""
    while watcher.hides_writes and not path and (page := await ingestor.manifest.queries.places(after, PLACES_PAGE)):
        changed |= await asyncio.to_thread(_reveal, ingestor.blobstore, watcher, page)
        after = page[-1].path
    return changed


def _copy_of_log(ingestor: IngestContext, path: str) -> Place | None:
    """Return an open log's location with the digest of its last copy. A stream compares its own file."""
    place = ingestor.blobstore.place_at(path)
    kind = ingestor.fleet().kind_of_path(path)
    if place is None or kind is None or place.size > SOON_BYTES or ingestor.live.follows(path):
        return None
    versions = ingestor.manifest.versions(name_of(kind.name, path, ingestor.node, kind.namespace == "node"))
    copy = next((each for each in versions if each.origin == ingestor.node), None)
    return None if copy is None or copy.size != place.size else replace(place, digest=copy.digest)


def _reveal(blobstore: BlobStore, watcher: Watcher, places: Sequence[Place]) -> dict[str, bool]:
    changed = {}
    for place in places:
        if place.digest == NO_DIGEST or not place.size or place.path.startswith(f"{OWN_FOLDER}/"):
            continue
        try:
            find = _changed_in_folder if is_folder_path(place.path) else _changed_file
            path = find(blobstore, place)
        except (OSError, StoreError):
            continue  # it was changed or deleted visibly, which a scan reports
        if path:
            watcher.revealed_at = time.monotonic()
            changed[path] = _touch(blobstore, path)
    return changed


def _changed_file(blobstore: BlobStore, place: Place) -> str:
    files = FileLayer()
    fd, status = open_below(files, blobstore.store.root, place.path)
    try:
        differs = same_file(place, signature_of(status)) and hash_file(files, fd).digest != place.digest
        return place.path if differs and same_file(place, signature_of(os.fstat(fd))) else ""
    finally:
        close_between_copies(fd, status)


def _changed_in_folder(blobstore: BlobStore, place: Place) -> str:
    """Return the largest file of a directory that has changed. The digest does not tell which file it was."""
    trees, folder = blobstore.trees, blobstore.store.root / place.path
    tree = read_tree(folder)
    if tree.mark != place.inode:
        return ""
    layout = layout_of(trees.folder / f"{place.digest.hex()}.json", tree)
    if trees.hash(folder, tree, layout).digest == place.digest:
        return ""
    largest = max(tree.listing.entries, key=lambda entry: entry.size, default=None)
    return place.path + largest.path if largest is not None else ""


def _touch(blobstore: BlobStore, path: str) -> bool:
    try:
        os.utime(blobstore.store.root / path, follow_symlinks=False)
    except OSError:
        return False
    return True
