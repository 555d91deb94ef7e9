"""Finds the files below the root whose content has changed although their times have not.

That can happen to an open log, to any file in memory (`storage.blobstore.mappings`), and to a file whose program sets
its time back (`node.ingest.root.overwrites`). Such a file gets the current modification time. The rest of the agent
then sees a changed file, and does not mistake it for a damaged one.
"""

import asyncio
import math
import os
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace

from node.ingest.root.context import IngestContext
from node.ingest.root.open_logs import SOON_BYTES
from node.ingest.root.overwrites import FACT, is_users_copy
from node.ingest.root.watcher import Watcher
from node.sqlite.snapshot import open_in_root
from protocol.errors import Code, Reason, SporeError
from protocol.names import OWN_FOLDER, is_folder_path
from protocol.values import NO_DIGEST, Place
from storage.archive.tree import read_tree
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.file_io import hash_file
from storage.blobstore.mappings import folder_hides_writes
from storage.blobstore.safe_paths import matches_status
from storage.errors import StoreError
from storage.files import FileLayer

PLACES_PAGE = 500
EVENTS_SECONDS_MAX = 0.1  # a later event only costs another comparison
CHANGED = Reason(Code.FILE_CHANGING, "was written without a change of its modification time; `touch` it")

Revealed = dict[str, bool]  # the changed files, and whether each one's time was updated


async def read_events(ingestor: IngestContext) -> None:
    """Wait briefly for the last writer's event, which would later look like a write after the ingestion."""
    with suppress(TimeoutError):
        async with asyncio.timeout(EVENTS_SECONDS_MAX):
            await ingestor.started_watcher.caught_up()


async def reveal_writes(ingestor: IngestContext, path: str = "") -> Revealed:
    """Compare all doubtful files, or the one at `path`. A check of all files must follow a scan."""
    watcher, overwrites = ingestor.started_watcher, ingestor.overwrites
    began, began_ns = time.monotonic(), time.time_ns()
    logs = [each for each in watcher.being_written if each in watcher.logs and path in ("", each)]
    places = [place for each in logs if (place := _copy_of_log(ingestor, each)) is not None]
    changed = await asyncio.to_thread(_reveal, ingestor, places) if places else {}
    if path:
        places = list(filter(None, map(ingestor.blobstore.place_at, (path, f"{path}/"))))
        changed |= await _reveal_unreported(ingestor, watcher, places)
    after = ""
    queries = ingestor.manifest.queries
    read_page = queries.places if watcher.hides_writes else queries.users_places
    while not path and (page := await read_page(after, PLACES_PAGE)):
        changed |= await _reveal_unreported(ingestor, watcher, page)
        after = page[-1].path
        if after.startswith(f"{OWN_FOLDER}/"):  # no user writes there, and it has the parts of all runs
            after = f"{OWN_FOLDER}/\U0010ffff"
    changed |= await reveal_reported_writes(ingestor, path)  # last, for a writer that has closed its file meanwhile
    if not path and watcher is ingestor.watcher and all(changed.values()):
        overwrites.note_check(began, began_ns)
        ingestor.spawn(_save_check(ingestor))
    return changed


async def reveal_reported_writes(ingestor: IngestContext, path: str = "") -> Revealed:
    """Compare the user's files that a writer has closed since they were read, or only the one at `path`."""
    watcher, overwrites = ingestor.started_watcher, ingestor.overwrites
    await watcher.caught_up()
    written = [each for each in (path, f"{path}/") if each in overwrites] if path else overwrites.written()
    if not written:
        return {}
    began = time.monotonic()
    changed, compared = await asyncio.to_thread(_reveal_at, ingestor, written)
    for each in compared:
        overwrites.note_read(each, began)
    return changed


def keeps_as_written(ingestor: IngestContext, place: Place) -> bool:
    """Decide whether a file with other content is a user's new version and not damaged. If so, update its time."""
    if not is_users_copy(place):
        return False
    overwrites, blobstore = ingestor.overwrites, ingestor.blobstore
    may_be_written = place.path in overwrites or overwrites.may_have_unreported_write(place)
    if not (may_be_written or folder_hides_writes(str(blobstore.store.own))):
        return False
    path = _changed(blobstore, place)
    return not path or _touch(ingestor, path)  # without a path, it has changed visibly meanwhile


async def _save_check(ingestor: IngestContext) -> None:
    with suppress(SporeError):  # with the earlier time, the next start only reads more files
        await ingestor.manifest.set_fact(FACT, str(ingestor.overwrites.checked_ns))


async def _reveal_unreported(ingestor: IngestContext, watcher: Watcher, places: Sequence[Place]) -> Revealed:
    if watcher.hides_writes:
        return await asyncio.to_thread(_reveal, ingestor, places)
    own = list(filter(is_users_copy, places))
    doubtful = filter(ingestor.overwrites.may_have_unreported_write, own)  # evaluated in the thread
    return await asyncio.to_thread(_reveal, ingestor, doubtful) if own else {}


def _copy_of_log(ingestor: IngestContext, path: str) -> Place | None:
    """Return an open log's location with the digest of its last copy. A stream compares its own file."""
    place = ingestor.blobstore.place_at(path)
    kind = ingestor.fleet().kind_of_path(path)
    if place is None or kind is None or place.size > SOON_BYTES or ingestor.live.follows(path):
        return None
    versions = ingestor.manifest.versions(ingestor.group.name_of(kind.name, path))
    copy = next((each for each in versions if each.origin == ingestor.node), None)
    return None if copy is None or copy.size != place.size else replace(place, digest=copy.digest)


def _reveal_at(ingestor: IngestContext, paths: Sequence[str]) -> tuple[Revealed, list[str]]:
    """Compare the files at these paths. Also return the paths that need no further comparison.

    A file with another stat does, because its program may yet set its time back. So does one without a location, which
    may be in the middle of its ingestion.
    """
    changed: Revealed = {}
    compared = []
    for place in filter(None, map(ingestor.blobstore.place_at, paths)):
        path = _changed(ingestor.blobstore, place) if is_users_copy(place) else ""
        if path:
            changed[path] = _touch(ingestor, path)
        elif path is not None:
            compared.append(place.path)
    return changed, compared


def _reveal(ingestor: IngestContext, places: Iterable[Place]) -> Revealed:
    changed = {}
    for place in places:
        if place.digest == NO_DIGEST or not place.size or place.path.startswith(f"{OWN_FOLDER}/"):
            continue
        began_ns = time.time_ns()
        if path := _changed(ingestor.blobstore, place):
            changed[path] = _touch(ingestor, path)
        else:
            ingestor.overwrites.note_comparison(place, began_ns)
    return changed


def _changed(blobstore: BlobStore, place: Place) -> str | None:
    """Return the file that differs from its location's digest, or "". None means a change that a scan reports."""
    compare = _changed_in_folder if is_folder_path(place.path) else _changed_file
    with suppress(OSError, StoreError):
        return compare(blobstore, place)
    return None


def _changed_file(blobstore: BlobStore, place: Place) -> str | None:
    with open_in_root(blobstore.store.root, place.path) as (fd, status):
        if not matches_status(place, status):
            return None
        changed = "" if hash_file(FileLayer(), fd).digest == place.digest else place.path
        return changed if matches_status(place, os.fstat(fd)) else None


def _changed_in_folder(blobstore: BlobStore, place: Place) -> str | None:
    """Return the largest file of a directory that has changed. The digest does not tell which file it was."""
    trees, folder = blobstore.trees, blobstore.store.root / place.path
    tree = read_tree(folder)
    if tree.mark != place.inode:
        return None
    layout = trees.saved_layout(place.digest, tree)
    if trees.hash(folder, tree, layout).digest == place.digest:
        return "" if read_tree(folder).mark == place.inode else None
    largest = max(tree.listing.entries, key=lambda entry: entry.size, default=None)
    return place.path + largest.path if largest is not None else ""


def _touch(ingestor: IngestContext, path: str) -> bool:
    """Update a file's time. A barrier that overlaps any part of this call must scan again."""
    watcher = ingestor.watcher
    if watcher is not None:
        watcher.revealed_at = math.inf
    try:
        os.utime(ingestor.root / path, follow_symlinks=False)
    except OSError:
        return False
    finally:
        if watcher is not None:
            watcher.revealed_at = time.monotonic()
    return True
