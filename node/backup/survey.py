"""Finds the artifacts that only a bucket has, also those whose records no running node knows.

One node lists the bucket, and reads only the objects that its manifest does not explain, each once. Runs and watched
directories are left out, because no node delivers them.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import TYPE_CHECKING

from node.backup.bucket_copy import BucketCopy
from node.backup.sending import BucketIo
from node.backup.streams.archive import StreamReader
from node.objectstore.backup_keys import REMOVALS, VERSIONS, index_at, version_of
from node.objectstore.values import BucketError, Info
from node.reader.backups.layout import DOCUMENT, REMOVED, SNAPSHOTS, STREAMS, folder_of
from protocol.clock import written_ms
from protocol.fleet import WATCH_KIND, ExternalStorage, Kind
from protocol.names import folder_name, is_folder
from protocol.retention.stranded import has_source, is_stranded, replaces
from protocol.retention.versions.rules import TOMBSTONE_MS
from protocol.values import Record, State

if TYPE_CHECKING:
    from node.context.context import AgentContext

PAUSE_SECONDS = 600.0  # before each survey; a new node has its peers' records by then
PAUSE_SECONDS_MAX = 24 * 3600.0
LISTED_SECONDS = 0.1  # added for each listed object, so a million are listed about once a day
READ_SECONDS = 5.0  # added for each object that needed requests of its own
RECENT_SECONDS = 300  # the record and the copies of a younger object may still be on their way
UPLOAD_SECONDS_MAX = 24 * 3600  # an object can appear this long after its time, which may be the start of its upload
PAGE = 100  # objects that are compared at once: about 10 ms on the event loop
FOUND_MAX = 10  # one command adopts all, so examples suffice
REMEMBERED_MAX = 100_000  # objects that were read: about 30 MB if they are foreign, and 100 MB if not

_Listed = tuple[str, str, float]  # the key, the ETag and the time of an object


class BucketSurvey:
    def __init__(self, context: AgentContext, storage: ExternalStorage, sending: BucketIo) -> None:
        self._context = context
        self._storage = storage
        self._sending = sending
        self._found: list[Record] = []
        self._records: dict[_Listed, Record | None] = {}  # the result of reading each object
        self._pause_seconds = PAUSE_SECONDS
        self._cleared_at = 0.0  # the start of the last survey that found nothing, in Unix seconds

    def stranded(self) -> list[Record]:
        """Return the last survey's findings that still hold. This makes no request."""
        self._found = list(filter(self._is_stranded, self._found))
        return self._found

    def _is_stranded(self, record: Record) -> bool:
        return is_stranded(self._context.core.streams, self._context.core.adoption, record)

    async def run(self, is_our_turn: Callable[[], bool]) -> None:
        while True:
            await asyncio.sleep(min(self._pause_seconds, PAUSE_SECONDS_MAX))
            self._pause_seconds = PAUSE_SECONDS
            if self._kinds() and is_our_turn() and not self._context.core.anti_entropy.is_catching_up():
                with suppress(BucketError):  # the uploads report a failing bucket
                    await self.survey()
            else:
                self._found = []

    async def survey(self) -> None:
        """Raises BucketError."""
        began_at = self._context.core.ctx.now_ms / 1000
        unchecked_from = max(self._cleared_at - UPLOAD_SECONDS_MAX, began_at - TOMBSTONE_MS / 1000)
        copy = await self._sending.open()
        documents: dict[str, dict[str, float]] = {}  # their ages and those of their markers, by stream prefix and name
        found: list[Record] = []
        earlier, self._records = self._records, {}
        replaced = await self._sending.run(_replaced_paths, copy)
        listing = copy.bucket.objects(copy.keys.prefix)
        while len(found) < FOUND_MAX and (page := await self._sending.run(lambda: list(islice(listing, PAGE)))):
            self._pause_seconds += LISTED_SECONDS * len(page)
            for info in page:
                path = info.key.removeprefix(copy.keys.prefix)
                age_seconds = self._context.core.ctx.now_ms / 1000 - info.modified
                folder, _, document = path.partition(f"/{SNAPSHOTS}")
                if document and path.startswith(STREAMS) and not path.startswith(f"{STREAMS}{WATCH_KIND}_"):
                    documents.setdefault(f"{folder}/", {})[document] = age_seconds
                elif age_seconds < RECENT_SECONDS:
                    continue
                elif info.key.startswith(copy.keys.versions):
                    if info.modified > unchecked_from:
                        found += await self._check_file(copy, info, earlier)
                elif not (copy.keys.is_ours(path) or self._is_explained(path, info, was_replaced=path in replaced)):
                    found += await self._check_file(copy, info, earlier)
        streams = {folder_of(name): name for name, _ in await self._context.manifest.queries.stream_stamps()}
        for folder, ages in documents.items():
            if len(found) < FOUND_MAX:
                found += await self._check_stream(copy, folder, streams.get(folder), ages)
        self._found = found[:FOUND_MAX]
        if not found:
            self._cleared_at = began_at

    def _kinds(self) -> list[Kind]:
        fleet = self._context.fleet
        names = self._storage.kinds or [kind.name for kind in fleet.kinds]
        return [kind for name in names if name != WATCH_KIND and (kind := fleet.kind(name))]

    def _names_at(self, path: str) -> Iterator[tuple[Kind, str]]:
        """Yield the names that `protocol.placement.backup.path_in` may have mapped to a path."""
        folder = self._storage.folder
        top, _, rest = path.partition("/")
        for kind in self._kinds():
            if folder and kind.namespace == "node":
                yield kind, f"{kind.name}/{top}/{folder}/{rest}"
            elif folder:
                yield kind, f"{kind.name}/{folder}/{path}"
            elif kind.name == top:
                yield kind, path

    def _is_explained(self, path: str, info: Info, was_replaced: bool) -> bool:
        """Whether the listing alone shows that the cluster has an object's version, or has given it up."""
        view = self._context.core.streams
        possible, matching = [], []
        for kind, name in self._names_at(path):
            versions = view.ctx.versions(name) or view.ctx.versions(folder_name(name.removesuffix(".tar")))
            if versions and versions[0].state is not State.LIVE:
                return info.modified * 1000 <= written_ms(versions[0].hlc)
            if versions:  # a file that gets rewritten may have a later version of the same size
                is_only_version = len(versions) == 1 and not was_replaced
                return is_only_version and versions[0].size == info.size and has_source(view, versions[0])
            possible.append(kind)
            *_, path_in_root = name.split("/", 2 if kind.namespace == "node" else 1)
            if self._context.fleet.kind_of_path(path_in_root) is kind:
                matching.append(kind)
        return _may_be_forgotten(matching or possible, view.ctx.now_ms / 1000 - info.modified)

    async def _check_file(self, copy: BucketCopy, listed: Info, earlier: dict[_Listed, Record | None]) -> list[Record]:
        entry = listed.key, listed.etag, listed.modified
        if entry in earlier:
            record = earlier.pop(entry)
        else:
            if not listed.key.startswith(copy.keys.versions):  # a longer pause would only let more of those accumulate
                self._pause_seconds += READ_SECONDS
            record = await self._sending.run(copy.record_at, listed.key)
        if len(self._records) < REMEMBERED_MAX:
            self._records[entry] = record
        if record is None or not self._is_stranded(record):
            return []
        return [] if await self._sending.run(_is_replaced, copy, listed.key, record) else [record]

    async def _check_stream(
        self, copy: BucketCopy, folder: str, stream: str | None, ages: dict[str, float]
    ) -> list[Record]:
        """Return a stranded snapshot. A document's name begins with the timestamp of its index."""
        view = self._context.core.streams
        known = {f"{index.hlc:016x}": index for index in view.snapshots(stream)} if stream else {}
        kinds = [kind for kind in self._kinds() if folder.startswith(folder_of(f"{kind.name}/").rpartition("-")[0])]
        for name, age_seconds in ages.items():
            if not name.endswith(DOCUMENT) or name + REMOVED in ages or age_seconds < RECENT_SECONDS:
                continue
            await asyncio.sleep(0)
            index = known.get(name.partition("-")[0])
            if index is None and not _may_be_forgotten(kinds, age_seconds):
                self._pause_seconds += READ_SECONDS
                index = await self._sending.run(index_at, copy.bucket, copy.keys.prefix + folder + SNAPSHOTS + name)
            if index is not None and self._is_stranded(index):
                self._pause_seconds += READ_SECONDS * len(ages)
                inventory = await self._sending.run(StreamReader(self._sending.target, folder).survey)
                whole = (snapshot.index for snapshot in inventory.verified.values())
                return list(islice(filter(self._is_stranded, whole), 1))
        return []


def _may_be_forgotten(kinds: list[Kind], age_seconds: float) -> bool:
    """Whether an object that has one of these kinds has expired, or is old enough to have outlived its tombstone."""
    has_expired = all(kind.expire_after_seconds and age_seconds > kind.expire_after_seconds for kind in kinds)
    return has_expired or age_seconds * 1000 > TOMBSTONE_MS


def _replaced_paths(copy: BucketCopy) -> set[str]:
    """Return the paths that have other versions too. An uploader that finds a later version stores its own there."""
    return {copy.keys.path_of_kept(info.key) for info in copy.bucket.objects(copy.keys.versions)}


def _is_replaced(copy: BucketCopy, key: str, record: Record) -> bool:
    """Whether the bucket has a deletion, a version or a snapshot that `adopt` would prefer to an object."""
    records = filter(None, map(copy.record_at, _related_keys(copy, key, record)))
    for other in records:
        is_related = other.name == record.name or other.name.startswith(f"{record.name}~")
        if is_related and other.key != record.key and replaces(other, record):
            return True
    documents = folder_of(record.name) + SNAPSHOTS
    for info in copy.bucket.objects(copy.keys.prefix + documents):
        path = info.key.removeprefix(copy.keys.prefix)
        if path >= f"{documents}{record.hlc:016x}":
            index = index_at(copy.bucket, info.key) if path.endswith(DOCUMENT) else None
            if index is None or replaces(index, record):
                return True
    return False


def _related_keys(copy: BucketCopy, key: str, record: Record) -> Iterator[str]:
    """Yield the keys of a name's deletions. For a version below `versions/`, first yield those of the later versions.

    Such a version may also have had a conflict copy, so the deletions of the name's copies count too.
    """
    is_kept = key.startswith(copy.keys.versions)
    newest = copy.keys.prefix + copy.keys.path_of_kept(key) if is_kept else key
    markers = copy.keys.folder(REMOVALS, newest)
    tombstones: Iterator[Info] = copy.bucket.objects(markers)
    if is_kept:
        folder = copy.keys.folder(VERSIONS, newest)
        same_second = folder + version_of(record).name.partition("-")[0]
        yield newest
        yield from (info.key for info in copy.bucket.objects(folder) if info.key >= same_second)
        stem = markers.removesuffix(".tar/" if is_folder(record.name) else "/")
        tombstones = chain(tombstones, copy.bucket.objects(f"{stem}~"))
    yield from (info.key for info in tombstones)
