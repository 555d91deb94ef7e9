"""Keeps one bucket up to date: tracks the pending versions, and runs the workers that check for them or upload them.

`protocol.placement.backup.step` makes the decisions. A bucket with the schedule `live` gets every version at once; any
other gets only the versions requested. Nothing else in the agent waits for these uploads.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import batched
from typing import TYPE_CHECKING

from node.backup.availability import Availability
from node.backup.backlog import QUEUED, Backlog, Item, QueueKey, within
from node.backup.bucket_copy import ObjectUrl
from node.backup.contents import NoBytesError
from node.backup.listing import unlisted
from node.backup.removal import ANY_KEY, erase_noncurrent, erase_versions
from node.backup.sending import BucketIo
from node.backup.streams.copier import StreamCopier
from node.backup.streams.live import BucketStreams
from node.backup.survey import BucketSurvey
from node.backup.unfinished import UploadCleaner
from node.backup.uploaders import PUBLISH_SECONDS, UploaderSet, eligible_nodes
from node.backup.verified_cache import LAST, VerifiedCache
from node.base.host.unix_time import unix_seconds
from node.config.storages import PRIVATE_CLUSTER
from node.objectstore.backup_keys import is_aside
from node.objectstore.locations import NEWER, OWN_FOLDER
from node.objectstore.values import BucketDeniedError, BucketError, BucketUnavailableError, BucketUnusableError
from node.reader.backups.layout import folder_of
from protocol.backoff import backoff
from protocol.clock import age_ms
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, reason_of
from protocol.events import BackupLost, BackupVerified
from protocol.fleet import LIVE, ExternalStorage
from protocol.names import called, folder_name, is_composite
from protocol.placement import backup
from protocol.placement.backup import AT_ONCE, DONE, FAILED, RUNNING, Attempt, Due, Step, mark_of
from protocol.retention import erasure
from protocol.retention.backup_controls import stream_described_by
from protocol.values import NO_DIGEST, OPEN_MARK, Record, RecordKey, State
from storage.errors import StoreError
from storage.manifest.manifest import START

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import BucketStatus
    from node.context.context import AgentContext

# The keys say whether a user waits, and whether the version is large. Small uploads are bound by latency, large ones by
# bandwidth.
WORKERS: dict[QueueKey, int] = {(False, False): 8, (False, True): 2, (True, False): 16, (True, True): 2}
TICK_SECONDS = 1.0
SOON_SECONDS = 0.2  # between checks of a version that a user waits for, and before the first check of a new one
PAUSE_SECONDS_MAX = 300.0  # between attempts at one version
AWAITED_PAUSE_SECONDS_MAX = 2.0  # the same, once its upload has been requested
REJECTED_SECONDS = 2.0  # the first pause after the bucket has rejected a version
REJECTED_LARGE_SECONDS_MAX = 3600.0  # the longest such pause for a large version, because each attempt sends the data
FAILURES_MAX = 5  # for a version that no node can deliver; the next manifest scan retries it
SCAN_SECONDS = 3600.0  # between scans of the manifest
SCAN_SECONDS_MIN = 60.0  # the same, if scans are requested
START_SECONDS = 5.0  # before the first scan, to learn which nodes are alive
PAGE = 500  # records that are handled before other tasks get a turn
NAMED_MAX = 10  # failing nodes that are listed; they usually share one cause
LATE_UPLOAD_MS = 600_000  # an erasure is repeated for this long, because an upload may have been in flight
UPLOADING = Reason(Code.IN_PROGRESS, "it is being uploaded")


class Uploads:
    """The uploader of one bucket. `run` does all the work."""

    def __init__(self, context: AgentContext, storage: ExternalStorage, cache: VerifiedCache) -> None:
        self.context = context
        self.storage = storage
        self.cache = cache
        self.key = backup.key_of(storage)
        self.live = storage.schedule == LIVE
        self._aside_key = f"{self.key} aside"  # a second key in the verified cache
        self.backlog = Backlog()
        self.availability = Availability(storage.url, context.report)
        self.sending = BucketIo(context, storage, lambda: self.availability.awaited_versions > 0)
        self.uploader_set = UploaderSet(context, storage, self.sending.site)
        self.streams = BucketStreams(self)
        self.survey = BucketSurvey(context, storage, self.sending)
        self.files = 0  # uploaded since startup
        self.size_bytes = 0  # of those files
        self._settled_bytes = 0  # of the sent ones; no pending version needs them
        self.cache_invalidations = 0  # how often the verified cache proved wrong
        self._sent_at = -PUBLISH_SECONDS
        self._in_flight: dict[str, Item] = {}  # by path; one version per path at a time
        self._behind: dict[str, float] = {}  # by path of a local open file: since when the bucket has lagged behind
        self._rescan_requested = asyncio.Event()

    @property
    def trouble(self) -> Reason:
        """Why this node cannot use the bucket, if it cannot."""
        return self.availability.trouble

    async def run(self) -> None:
        persist = self.context.persist
        tasks = [persist(self._work, queue) for queue, count in WORKERS.items() for _ in range(count)]
        tasks += [
            persist(self.survey.run, self._is_surveyor),
            persist(self.availability.probe, self.sending, self._on_usable),
            persist(self._scan_manifest),
            persist(self.streams.run),
            persist(UploadCleaner(self, self.has, self._is_surveyor).run),
        ]
        if self.live:
            tasks.append(persist(self._tick))
        try:
            async with asyncio.TaskGroup() as group:
                for task in tasks:
                    group.create_task(task)
        finally:
            self.availability.close()
            self.backlog.clear()
            self.sending.close()

    def _is_surveyor(self) -> bool:
        """Whether this is the first node that can use the bucket. Only a live bucket's nodes publish that."""
        if self.context.fleet.cluster == PRIVATE_CLUSTER:  # it has only runs
            return False
        if self.context.core.ctx.scope is not None:  # a guest knows only the records in its scope
            return False
        candidates = [*eligible_nodes(self.context, self.storage)]
        if self.live:
            reaching = sorted(each.node for each in self.uploader_set.able)
            preferred = [node for node in candidates if node in reaching]
            candidates = preferred + reaching
        return self.availability.usable.is_set() and candidates[:1] == [self.context.node]

    # --- what the bucket stores ---

    def path_of(self, record: Record) -> str | None:
        """Return the version's path in the bucket, or None if this bucket does not store it.

        For a part or an index, only the latter matters: `streams` chooses their keys.
        """
        kind = self.context.fleet.kind(record.kind)
        return backup.path_in(self.storage, record, kind.namespace == "node") if kind else None

    def takes_stream(self, stream: str) -> bool:
        return self.path_of(Record(stream, 0, "", NO_DIGEST, NO_DIGEST, 0)) is not None

    def _is_of_stream(self, record: Record) -> bool:
        """Whether this is a part, an index or a control record of a stream that the bucket stores."""
        if stream := stream_described_by(record.name):
            return self.takes_stream(stream)
        return is_composite(record.name) and self.path_of(record) is not None

    def has(self, record: Record) -> bool:
        """Return whether this node has verified the version in the bucket. A retired part needs no backup."""
        if self.cache.has(self.key, record.key):
            return True
        if not (is_composite(record.name) and self._is_of_stream(record)):
            return False
        return self.streams.has_loose(record) or self.context.core.streams.retirements.covers(record)

    async def unlisted(self, records: Sequence[Record], until: float) -> list[Record]:
        """Return the versions that the bucket has not listed as unchanged by the monotonic time `until`."""
        with suppress(BucketError, TimeoutError):  # the requests for single versions then say why
            async with asyncio.timeout_at(until):
                if not self.trouble:
                    copy = await self.sending.open()
                    etags: dict[Record, str] = {}
                    for page in batched(records, PAGE, strict=False):
                        etags |= {each: self.cache.etag(self.key, each.key) for each in page}
                        await asyncio.sleep(0)
                    return await self.sending.run(unlisted, copy, self.path_of, etags, until)
        return list(records)

    def count(self, files: int, size_bytes: int) -> None:
        """Add finished uploads to the totals."""
        if files or size_bytes:
            self.files += files
            self.size_bytes += size_bytes
            self._sent_at = time.monotonic()

    def has_aside(self, record: Record) -> bool:
        """Return whether the version was uploaded under `versions/` because the bucket already had a newer one."""
        return self.cache.has(self._aside_key, record.key)

    def note_verified(self, *keys: RecordKey) -> None:
        self.cache.add(self.key, *keys)
        self._settle_sent_bytes({*keys})
        self.context.post(BackupVerified(self.key, keys))

    @property
    def unverified_bytes(self) -> int:
        """An estimate of the bytes that were sent for the versions which are not verified yet, for progress lines."""
        return self.sending.control.sent_bytes - self._settled_bytes

    def _settle_sent_bytes(self, verified: set[RecordKey]) -> None:
        backlog = self.context.core.backlog
        if not (verified and backlog.is_alone):
            return
        unverified = (pending.record for pending in backlog.open.values() if not backlog.is_backed_up(pending.record))
        if all(record.key in verified for record in unverified):  # the rest was overhead, or was sent twice
            self._settled_bytes += self.unverified_bytes
            return
        verified_bytes = sum(backlog.open[key].record.size for key in verified if key in backlog.open)
        self._settled_bytes += min(self.unverified_bytes, verified_bytes)

    def note_lost(self, key: RecordKey) -> None:
        self.cache.forget(self.key, key)
        self.context.post(BackupLost(self.key, key))

    def forget(self) -> None:
        """Forget which versions were verified in this bucket, so that none counts as backed up until rechecked."""
        self.cache.forget_all(self.key)
        self.cache.forget_all(self._aside_key)
        self.streams.forget()
        self.context.post(BackupLost(self.key))

    # --- erasures ---

    async def erase(self, record: Record) -> None:
        """Apply an erasure, unless this node has done so. Raises BucketError."""
        name = erasure.name_in(record)
        path = self.path_of(replace(record, name=name))
        if path is None or self.cache.has(self.key, record.key):
            return
        view = self.context.core.streams
        if not erasure.is_dropped(view, name, record.hlc):
            raise BucketError(f"the cluster still keeps a version of {name}")
        copy = await self.sending.open()
        erased = await self.sending.run(erase_versions, copy, name, path, record.hlc)
        self._recheck(name)
        for stream in erasure.streams_of(view.ctx, name):
            await StreamCopier(self.context, stream, self.sending.target, self.sending.run).erase()
            erased[copy.keys.prefix + folder_of(stream)] = ANY_KEY
        await self.sending.run(erase_noncurrent, copy.bucket, erased)
        if age_ms(record.hlc, self.context.now_ms()) > LATE_UPLOAD_MS:
            self.cache.add(self.key, record.key)

    def _recheck(self, name: str) -> None:
        """Look for a name's newest version again. A deletion has no condition, so it may have hit a new upload."""
        versions = self.context.manifest.versions
        for newest in (*versions(name)[:1], *versions(folder_name(name))[:1]):
            is_expected = newest.state is State.LIVE and (self.live or self.has(newest))
            if is_expected and (item := self._item(newest)):
                item.asked_at = item.asked_at or time.monotonic()

    # --- the queue ---

    def rescan_soon(self) -> None:
        self._rescan_requested.set()

    def on_record(self, record: Record) -> None:
        """Queue a new version for continuous backup, or note that a node's upload status record has changed."""
        if record.name.startswith(self.uploader_set.prefix):
            self.uploader_set.on_record(record)
        elif self._is_of_stream(record):
            if self.live and not self.has(record):
                self.streams.note(record)
        elif self.live and (path := self.path_of(record)) is not None and not self.has(record):
            if self.backlog.is_full:
                self._rescan_requested.set()
            else:
                self.backlog.add(record, path)

    @contextmanager
    def asking(self, records: Iterable[Record], urgent: bool = True) -> Iterator[list[Item]]:
        """While active, check these versions in the bucket, bypassing the cache, and upload the missing ones."""
        items = [item for record in records if (item := self._item(record)) is not None]
        for item in items:
            item.requests += 1
            item.waiters += urgent
            item.asked_at = item.asked_at or time.monotonic()
            item.checks = 0
            item.failures = 0
            self.backlog.now(item)
        if items and self.trouble:
            self.availability.probe_soon()
        awaited_count = len(items) if urgent else 0
        self.availability.awaited_versions += awaited_count
        try:
            yield items
        finally:
            self.availability.awaited_versions -= awaited_count
            for item in items:
                item.requests -= 1
                item.waiters -= urgent
                if item.requests:
                    continue
                item.asked_at = None
                if not item.url and (self.has(item.record) or self._is_of_stream(item.record)):
                    self.backlog.drop(item)

    def _item(self, record: Record) -> Item | None:
        if not self._is_of_stream(record):
            path = self.path_of(record)
            return None if path is None else self.backlog.add(record, path)
        item = self.backlog.add(record, "", queued=False)
        self.streams.note(record, item)
        return item

    def why_not(self, item: Item) -> Reason:
        if item.url:
            return NO_REASON
        progress = UPLOADING if item.running else QUEUED
        return self.trouble or self.sending.control.trouble or item.why or progress

    async def pages(self) -> AsyncIterator[list[Record]]:
        """Yield pages of versions that the bucket may lack, and purge cache rows of versions that no longer exist."""
        after = RecordKey(*START)
        is_last = False
        while not is_last:
            began = time.monotonic()
            page, is_last = await self.context.manifest.scan(after, PAGE)
            until = LAST if is_last else page[-1][0].key
            keys = {record.key for record, _ in page}
            known = self.cache.keep_only(self.key, after, until, keys)
            self.cache.keep_only(self._aside_key, after, until, keys)
            self.context.post(BackupVerified(self.key, tuple(sorted(known))))
            rest_seconds = time.monotonic() - began
            after = until
            unknown = (record for record, _ in page if record.key not in known)
            yield [record for record in unknown if self.path_of(record) is not None or self._is_of_stream(record)]
            await asyncio.sleep(rest_seconds)  # use at most half of the time

    def is_newest(self, record: Record) -> bool:
        return self._successor_of(record) is None

    def _successor_of(self, record: Record) -> Record | None:
        versions = self.context.manifest.versions(record.name)
        return versions[0] if versions and versions[0].order > record.order else None

    # --- status ---

    def facts(self) -> BucketStatus:
        """Return the bucket's fields for `spore status`."""
        items = self.backlog.items.values()
        waiting = [item.record.size for item in items if item.path] + self.streams.behind()
        failures = (item.why for item in items if item.failures)
        failing = {node: each.why for node, each in sorted(self.uploader_set.attempts.items()) if each.state == FAILED}
        return {
            "url": self.storage.url,
            "waiting": {"artifacts": len(waiting), "bytes": sum(waiting)},
            "sent": {"artifacts": self.files, "bytes": self.size_bytes},
            "sent_bytes": self.sending.control.sent_bytes,
            "why": self.trouble or next(failures, "") or self.streams.failure(),
            "uploaders": len(self.uploader_set.able),
            "failing": dict(list(failing.items())[:NAMED_MAX]),
        }

    def standing(self) -> Attempt:
        """Return the status to display. An unreachable bucket is a failure only if no other node reaches it."""
        items = self.backlog.items.values()
        if self.trouble:
            state = DONE if self.uploader_set.able else FAILED
        elif items or self.streams.behind():
            state = RUNNING
        else:
            state = DONE
        left = sum(item.failures >= FAILURES_MAX for item in items)
        return replace(self.attempt(), state=state, left=left)

    def attempt(self) -> Attempt:
        """Return this node's upload status for the other nodes: state, totals, and large uploads in flight."""
        has_just_sent = time.monotonic() - self._sent_at < PUBLISH_SECONDS
        if self.trouble:
            state = FAILED
        elif self._in_flight or self.streams.busy or has_just_sent:
            state = RUNNING
        else:
            state = DONE
        marks = sorted(mark_of(item.record) for item in self._in_flight.values() if item.is_large)
        return Attempt(
            self.context.node,
            occurrence=AT_ONCE,
            state=state,
            at=unix_seconds(),
            files=self.files,
            size_bytes=self.size_bytes,
            why=self.trouble,
            sending=tuple(marks),
        )

    # --- the workers ---

    async def _work(self, queue: QueueKey) -> None:
        while True:
            item = await self.backlog.next(queue)
            pause_seconds: float | None = TICK_SECONDS
            try:
                await self.availability.usable.wait()
                pause_seconds = await self._advance(item)
            except (BucketError, StoreError, OSError) as error:
                pause_seconds = self._failed(item, error)
            finally:
                if pause_seconds is None:
                    self.backlog.drop(item)
                else:
                    self.backlog.later(item, pause_seconds)
            await asyncio.sleep(0)  # yield, because thousands of items may need no request

    async def _advance(self, item: Item) -> float | None:
        """Look for a queued version in the bucket and upload it if due. Return the retry delay, or None if done."""
        record = item.record
        is_open = OPEN_MARK in record.meta
        is_dropped = self.context.manifest.record(record.key) is None
        if is_dropped or (is_open and not self.is_newest(record)):
            await self._skip_dropped(item)
            return None
        if is_open and record.origin == self.context.node:
            self._behind.setdefault(item.path, item.since)
        if self._in_flight.get(item.path, item) is not item:  # another version is being uploaded to its path
            return SOON_SECONDS

        step = self._step(item)
        if step is Step.FORGET or (item.asked_at is None and self.has(record)):
            return None
        if step is Step.WAIT:
            waited_seconds = time.monotonic() - item.since
            pause_seconds = max(SOON_SECONDS, waited_seconds / 2)
            return min(pause_seconds, AWAITED_PAUSE_SECONDS_MAX)

        is_newest = self.is_newest(record)
        url = await self.sending.find(record, item.path, is_newest)
        if url is None and self.has(record):
            self._invalidate_cache(record)
        # The step, and which version is the newest, may change during each request.
        if url is None and self._step(item) is Step.UPLOAD and item.path not in self._in_flight:
            url = await self._send(item, is_newest)
        if url is None:
            item.checks += 1
            return self._pause(item, item.checks)

        item.url = str(url)
        self._behind.pop(item.path, None)
        self.note_verified(record.key)
        self.cache.set_etag(self.key, record.key, url.etag)
        if is_newest and is_aside(url) and self.is_newest(record) and not self.has_aside(record):
            self.cache.add(self._aside_key, record.key)
            text = f"{called(record.name)} was uploaded to {url}, because the bucket already has a newer version"
            self.context.report(Report("warning", "external_older", text))
        return None

    async def _skip_dropped(self, item: Item) -> None:
        """Skip a deleted or superseded version. Retention ignores backups, so warn if it was never uploaded."""
        record = item.record
        item.replaced = True
        is_own = record.origin == self.context.node
        was_due = self.live and is_own and record.state is State.LIVE and OPEN_MARK not in record.meta
        if was_due and not await self.sending.find(record, item.path, False):
            text = f"the cluster dropped {called(record.name)} ({record.digest.hex()[:12]}) before it was uploaded to"
            self.context.report(Report("warning", "external_passed_over", f"{text} {self.storage.url}"))

    def _step(self, item: Item) -> Step:
        """Decide what this node does next for a version, and note in `item.why` if another node uploads it."""
        if not self.live:
            return Step.FORGET if item.asked_at is None else Step.UPLOAD
        record = item.record
        node = self.context.node
        now = time.monotonic()
        replication = self.context.core.backlog
        is_settled = (
            record.state is not State.LIVE or replication.enough(record) or not replication.pool_of(record).enough
        )
        due = Due(
            mark=mark_of(record),
            uploaders=self.uploader_set.uploaders_of(record),
            waited_seconds=now - item.since,
            own=record.origin == node,
            settled=is_settled,
            still_open=OPEN_MARK in record.meta,
            asked_seconds=None if item.asked_at is None else now - item.asked_at,
            behind_seconds=now - self._behind.get(item.path, now),
        )
        attempts = self.uploader_set.attempts
        step = backup.step(node, due, attempts, unix_seconds())
        if step is Step.LOOK:
            senders = [each.node for each in attempts.values() if due.mark in each.sending]
            candidates = [*senders, *due.uploaders, node]
            item.why = Reason(Code.BACKUP_PENDING, f"{candidates[0]} will upload it")
        return step

    async def _send(self, item: Item, is_newest: bool) -> ObjectUrl:
        record = item.record
        self._in_flight[item.path] = item
        item.why = NO_REASON
        try:
            self._publish()
            url = await self.sending.put(record, item.path, is_newest)
        finally:
            del self._in_flight[item.path]
        self.count(1, record.size)
        if f"/{OWN_FOLDER}/{NEWER}/" in url:
            why = "the older object under its name cannot be copied"
            text = f"{called(record.name)} was uploaded to {url}, because {why}"
            self.context.report(Report("warning", "external_limited", text))
        # S3 gives equal content the same ETag, so the condition may have missed a newer version
        if is_newest and (newest := self._successor_of(record)):
            self.note_lost(newest.key)
            self.on_record(newest)
        return url

    def _failed(self, item: Item, problem: Exception) -> float | None:
        """Record a failed attempt. Return the retry delay, or None to give the version up."""
        item.failures += 1
        item.why = reason_of(problem)
        self.availability.on_error(problem)
        lacks_content = isinstance(problem, NoBytesError)
        if lacks_content and not self.is_newest(item.record):
            item.replaced = True
            return None

        is_outage = isinstance(problem, BucketUnavailableError | BucketUnusableError)
        if item.failures == FAILURES_MAX and not is_outage:
            text = f"{called(item.record.name)} is not in {self.storage.url}: {problem}"
            self.context.report(Report("error", "external_failed", text))

        concerns_bucket = self.trouble or isinstance(problem, BucketDeniedError)
        if isinstance(problem, BucketError) and not concerns_bucket:  # the bucket has rejected this version
            cap_seconds = REJECTED_LARGE_SECONDS_MAX if item.is_large else PAUSE_SECONDS_MAX
            return backoff(REJECTED_SECONDS, cap_seconds, item.failures)
        if lacks_content and item.failures >= FAILURES_MAX and not item.waiters:
            return None
        return self._pause(item, item.failures + 1)

    def _pause(self, item: Item, count: int) -> float:
        """Return the backoff delay. It starts shorter if this node created the version or its upload was requested."""
        if item.asked_at:
            return backoff(SOON_SECONDS, AWAITED_PAUSE_SECONDS_MAX, count)
        first_seconds = SOON_SECONDS if item.record.origin == self.context.node else 2 * TICK_SECONDS
        return backoff(first_seconds, PAUSE_SECONDS_MAX, count)

    def _invalidate_cache(self, record: Record) -> None:
        """Clear the cache and rescan: a verified object is missing, so others may be too."""
        self.cache_invalidations += 1
        self.forget()
        self._rescan_requested.set()
        text = f"{called(record.name)} has disappeared from {self.storage.url} or is archived; all are rechecked"
        self.context.report(Report("warning", "external_missing", text))

    # --- background tasks ---

    def _on_usable(self, has_recovered: bool) -> None:
        if has_recovered:
            self.backlog.wake()
            self._rescan_requested.set()
        self.uploader_set.refresh(reaches=True)

    async def _tick(self) -> None:
        while True:
            if self.uploader_set.refresh(self.availability.usable.is_set()):
                self.backlog.wake()
                self._rescan_requested.set()
            self._publish()
            await asyncio.sleep(TICK_SECONDS)

    def _publish(self) -> None:
        if self.live and (self.trouble or self.availability.usable.is_set()):
            self.uploader_set.publish(self.attempt())

    async def _scan_manifest(self) -> None:
        """Periodically queue missed versions: from before startup, a full queue, or a node that dropped out."""
        await asyncio.sleep(START_SECONDS)
        while True:
            await self.availability.usable.wait()
            self._rescan_requested.clear()
            async for page in self.pages():
                while self.backlog.is_full:  # noqa: ASYNC110 - no event signals free space
                    await asyncio.sleep(TICK_SECONDS)
                for record in page if self.live else ():
                    if self._is_of_stream(record):
                        self.streams.note(record)
                    elif self._concerns(record):
                        self.backlog.add(record, self.path_of(record) or "")
            await asyncio.sleep(SCAN_SECONDS_MIN)
            await within(self._rescan_requested, SCAN_SECONDS)

    def _concerns(self, record: Record) -> bool:
        return record.origin == self.context.node or self.context.node in self.uploader_set.uploaders_of(record)
