"""Manages an agent's backup buckets: follows the hosts file, forwards new records, and reports what is backed up.

The object store client is imported only if the hosts file names a bucket.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import closing
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple

from node.backup.backlog import QUEUED, Item
from node.backup.outputs import prepare
from node.backup.verified_cache import VerifiedCache
from node.base.ipc.errors import ApiError
from protocol.effects import Entry, Report
from protocol.errors import NO_REASON, Code, Reason, SporeError, code_of, reason_of
from protocol.events import BackupVerified
from protocol.fleet import ExternalStorage
from protocol.maintenance.recommendations import ROWS_MAX, Advice, upload
from protocol.names import INDEX_KIND, PART_KIND, is_composite
from protocol.placement.backup import key_of
from protocol.values import OPEN_MARK, Batch, Record, State

if TYPE_CHECKING:
    from node.backup.uploads import Uploads
    from node.context.context import AgentContext

POLL_SECONDS = 0.05  # between checks whether the uploads have finished
AT_ONCE_MAX = 2_000  # versions that one request queues at once per bucket


class UploadResult(NamedTuple):
    """The result for one version in one bucket: the `url` of its object, or `why` it has none."""

    record: Record
    bucket: str
    url: str = ""
    why: Reason = NO_REASON


class Buckets:
    """Runs one uploader per backup bucket in the current hosts file. `each` maps a bucket to its uploader."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self.each: dict[ExternalStorage, Uploads] = {}
        self._tasks: dict[ExternalStorage, asyncio.Task[None]] = {}

    @cached_property
    def _cache(self) -> VerifiedCache:
        return VerifiedCache(self._context.directory)

    def follow_fleet(self) -> None:
        context = self._context
        listed = self._configured()
        for storage in [storage for storage in self.each if storage not in listed]:
            gone = self.each.pop(storage)
            self._tasks.pop(storage).cancel()
            if gone.key not in map(key_of, listed):
                gone.forget()
        for storage in [storage for storage in listed if storage not in self.each]:
            from node.backup.uploads import Uploads

            self.each[storage] = Uploads(context, storage, self._cache)
            self._tasks[storage] = asyncio.create_task(self.each[storage].run())
            context.spawn(_awaited(self._tasks[storage]), permanent=f"copies to {storage.url}")
        context.spawn(self._prepare())

    def _configured(self) -> list[ExternalStorage]:
        storages = self._context.fleet.routing_for(self._context.node).allowed_external_storage
        return [storage for storage in storages if storage.url]

    def verified(self, pending: Sequence[Entry]) -> tuple[BackupVerified, ...]:
        """Return, by bucket, the backed-up WAL entries and parts. Used at startup, if this node has no peers."""
        context = self._context
        buckets = [key_of(storage) for storage in self._configured()]
        if not (buckets and context.core.backlog.is_alone):
            return ()
        found = []
        with closing(VerifiedCache(context.directory)) as cache:
            for each in buckets:
                keys = [entry.record.key for entry in pending if cache.has(each, entry.record.key)]
                keys += [key for kind in (PART_KIND, INDEX_KIND) for key in cache.below(each, kind)]
                found.append(BackupVerified(each, tuple(keys)))
        return tuple(found)

    async def _prepare(self) -> None:
        for why in (await self.broken_links()).values():
            self._context.report(Report("error", "external_link", why))

    async def broken_links(self) -> dict[str, Reason]:
        """Create each bucket's local directory and the symlink to it. Return an error message per failed symlink."""
        context, routing = self._context, self._context.fleet.routing_for(self._context.node)
        failed = {}
        for storage in [storage for storage in self.each if storage.folder]:
            if why := await context.in_thread(prepare, storage, routing, context.directory, context.store.root):
                failed[storage.link] = why
        return failed

    def on_committed(self, batches: Sequence[Batch]) -> None:
        """Queue newly committed records in a later loop callback, so that an error cannot fail the commit."""
        if self.each:
            self._context.loop.call_soon(self._queue_records, batches)

    def on_many_records(self) -> None:
        """Rescan the manifest, because too many records were committed to report them individually."""
        for uploads in self.each.values():
            uploads.rescan_soon()

    def _queue_records(self, batches: Sequence[Batch]) -> None:
        """Queue new versions for upload, and those whose content just arrived: any node with a copy may upload."""
        context = self._context
        records = [record for batch in batches for record in batch.rows.records]
        held = [h.digest for batch in batches for h in batch.rows.holdings if h.present and h.node == context.node]
        records += [record for digest in held for record in context.manifest.sharers(digest)]
        for uploads in self.each.values():
            for record in records:
                uploads.on_record(record)

    async def recorded(self, seconds: float) -> bool:
        """Wait until newly ingested versions are in the manifest, which backups read. Return False on a timeout."""
        ctx, until = self._context.core.ctx, time.monotonic() + seconds
        coming = set(ctx.unlogged_records()) if self.each else set()
        while not coming.isdisjoint(ctx.unlogged_records()):
            if time.monotonic() >= until:
                return False
            await asyncio.sleep(POLL_SECONDS)
        return True

    def having(self, record: Record) -> list[str]:
        """Return the buckets known to hold this version, or a later one if its file was still being written."""
        if not self.each:
            return []
        versions = self._context.manifest.versions(record.name) if OPEN_MARK in record.meta else ()
        meant = [record, *(v for v in versions if v.origin == record.origin and v.order > record.order)]
        return [storage.url for storage, uploads in self.each.items() if any(map(uploads.has, meant))]

    def covers(self, record: Record) -> bool:
        """Whether a bucket has a version, or will get it on schedule."""
        return any(each.streams.defers(record) for each in self.each.values()) or bool(self.having(record))

    def why_behind(self) -> Reason:
        """Return the state of the upload to a bucket that can take the place of the other nodes, if there is one."""
        states = [uploads.facts() for uploads in self.each.values() if uploads.live]
        for facts in states:
            if not facts["why"]:
                return Reason(Code.IN_PROGRESS, f"the upload to {facts['url']} has not finished")
        return Reason(Code.BUCKET_ERROR, f"{states[0]['url']}: {states[0]['why']}") if states else NO_REASON

    def taking(self, record: Record) -> list[Uploads]:
        return [uploads for uploads in self.each.values() if uploads.path_of(record) is not None]

    async def fetch(self, record: Record, why: Reason) -> Reason:
        """Download a part or an index that no peer delivered, for the reason `why`. Returns why that failed too."""
        for uploads in self.taking(record) if is_composite(record.name) else ():
            try:
                await uploads.streams.fetch(record)
                return NO_REASON
            except (SporeError, OSError) as error:
                why = reason_of(error) if uploads.has(record) else why
        return why

    async def range_reader(self, record: Record, read: Callable[..., None]) -> Callable[..., Awaitable[None]] | None:
        """Return `BucketStreams.range_reader` of the first bucket that has a part.

        Raises ApiError if such a bucket is unavailable, because `fetch` would download the whole part again once it is
        back. Only `fetch` reports other errors.
        """
        outage = NO_REASON
        for uploads in self.taking(record):
            try:
                if (bound := await uploads.streams.range_reader(record, read)) is not None:
                    return bound
            except (SporeError, OSError) as error:
                if code_of(error) is Code.BUCKET_UNAVAILABLE and uploads.has(record):
                    outage = reason_of(error)
        if outage:
            raise ApiError(outage)
        return None

    async def store_plain_files(self, streams: Collection[str], until: float) -> list[tuple[str, str, Reason]]:
        """Upload live databases and logs whole by monotonic time `until`. Return (name, bucket, why) for failures."""
        failed = []
        for uploads in list(self.each.values()):
            for stream in (name for name in streams if uploads.takes_stream(name)):
                try:
                    async with asyncio.timeout_at(until):
                        why = await uploads.streams.store_plain_file(stream)
                except TimeoutError:
                    why = Reason(Code.TIMEOUT, "its snapshot was not uploaded as a plain file in time; ask again")
                failed += [(stream, uploads.storage.url, why)] * bool(why)
        return failed

    async def erase(self, erasures: Sequence[Record]) -> dict[str, Reason]:
        """Apply erasures to each bucket. Returns why that failed, by bucket."""
        failed = {}
        for uploads in list(self.each.values()):
            for record in erasures:
                try:
                    await uploads.erase(record)
                except SporeError as error:
                    failed[uploads.storage.url] = reason_of(error)
                    if error.code in (Code.BUCKET_UNAVAILABLE, Code.BUCKET_DENIED):
                        break
        return failed

    def advice(self, newest: Sequence[Record]) -> list[Advice]:
        """Return cost advice for uploading these versions to the buckets that are backed up continuously."""
        members, found = self._context.core.members, []
        for record in newest:
            holders = [h.node for h in self._context.manifest.holdings(record.digest) if members.is_alive(h.node)]
            for uploads in self.taking(record):
                for first in uploads.uploader_set.uploaders_of(record)[:1] if uploads.live else ():
                    prices = {node: uploads.uploader_set.price(node) for node in (first, *holders)}
                    found += upload(record, uploads.storage.url, first, prices, record.key in uploads.backlog.items)
        return found[:ROWS_MAX]

    async def bring(
        self, wanted: Mapping[Uploads, Sequence[Record]], until: float, patient: bool = True
    ) -> list[UploadResult]:
        """Upload the given versions to each bucket, and return the results by the monotonic time `until`.

        Gives up at once on a bucket that denies access, and on an unreachable bucket unless `patient` is set.
        """

        def give_up(uploads: Uploads) -> bool:
            is_away = bool(uploads.trouble) and not uploads.availability.was_refused
            return time.monotonic() >= until or uploads.availability.refuses or (is_away and not patient)

        results = await asyncio.gather(*(bring(uploads, records, give_up) for uploads, records in wanted.items()))
        return [result for some in results for result in some]


async def bring(
    uploads: Uploads, records: Sequence[Record], give_up: Callable[[Uploads], bool], urgent: bool = True
) -> list[UploadResult]:
    """Upload records, smallest first. If one is superseded meanwhile, its successor is uploaded instead.

    Unless `urgent`, each is tried only once.
    """
    left, results = sorted(records, key=lambda record: record.size), list[UploadResult]()
    seen = {record.key for record in left}
    while left:
        with uploads.asking(left[:AT_ONCE_MAX], urgent) as items:
            left, waiting = left[AT_ONCE_MAX:], items
            while waiting := [item for item in waiting if _is_open(uploads, item, urgent)]:
                if give_up(uploads):
                    break
                await asyncio.sleep(POLL_SECONDS)
            for item in items:
                if item.url or not item.replaced:
                    results.append(UploadResult(item.record, uploads.storage.url, item.url, uploads.why_not(item)))
                    continue
                for newest in uploads.context.manifest.versions(item.record.name)[:1]:
                    left += [newest] * (newest.state is State.LIVE and newest.key not in seen)
                    seen.add(newest.key)
        if waiting:
            why = uploads.trouble or QUEUED
            return results + [UploadResult(record, uploads.storage.url, why=why) for record in left]
    return results


def _is_open(uploads: Uploads, item: Item, urgent: bool) -> bool:
    return uploads.backlog.items.get(item.record.key) is item and (urgent or not item.failures)


async def _awaited(task: asyncio.Task[None]) -> None:
    """Wrap a task, so that the agent cancels it at shutdown and reports it if it ends early."""
    await task
