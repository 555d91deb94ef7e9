"""Keeps the streams of one bucket up to date, and tells the core which of their records the bucket has.

Each stream is copied in passes, which are rate-limited unless someone waits. In a fleet, one node runs a stream's
passes. The next ones only list the stream after their turn, and take over if the bucket has fallen behind.
Large parts that are ahead of their index are uploaded beside the passes, as soon as they are recorded.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Hashable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Protocol

from node.backup.availability import Availability
from node.backup.backlog import QUEUED, Backlog, Item, within
from node.backup.sending import BucketIo
from node.backup.streams import downloads, plain_files, planning
from node.backup.streams.archive import BUNDLED_BYTES_MAX, Inventory, StreamArchive, StreamReader
from node.backup.streams.copier import StreamCopier
from node.backup.uploaders import UploaderSet
from node.backup.verified_cache import VerifiedCache
from node.base.host.unix_time import unix_seconds
from node.objectstore.values import BucketError, ObjectArchivedError
from node.reader.backups.layout import Snapshot, folder_of, part_key
from protocol.backoff import backoff
from protocol.chunks import CHUNK_BYTES
from protocol.clock import age_ms
from protocol.composites import (
    EPOCH_RECORDS_MAX,
    RETIRED,
    Position,
    is_index,
    needed_numbers,
    position_of,
    retired_epoch,
)
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, SporeError, reason_of
from protocol.events import AdoptRecords
from protocol.fleet import WATCH_KIND, ExternalStorage
from protocol.holds import held_snapshot
from protocol.names import called
from protocol.placement import backup
from protocol.placement.backup import Due, Step
from protocol.replication.save_parts import is_save_part
from protocol.retention.backup_controls import (
    held_documents,
    known_controls,
    leased_run,
    newest_controls,
    stream_described_by,
)
from protocol.retention.backup_retention import is_retired, plain_tombstone
from protocol.retention.collector.margins import KEPT_MS
from protocol.retention.deleting import indexes_below
from protocol.shares.records import is_shared
from protocol.streams.lease_record import lease_of
from protocol.streams.marks import is_paged
from protocol.streams.summary import Summary
from protocol.streams.trash import deleted_stream
from protocol.values import NodeId, Record, RecordKey
from storage.errors import StoreError

if TYPE_CHECKING:
    from node.context.context import AgentContext

PASS_SECONDS, PASSES_BURST = 10.0, 4  # a database that commits all the time costs about 30 requests a minute
QUIET_SECONDS = 60.0  # between passes for logs and output alone, which would otherwise be most of a run's bill
PRUNE_SECONDS = 300.0  # between the prunings of such passes, and after a pruning has failed
POLL_SECONDS, IDLE_POLL_SECONDS = 0.02, 1.0  # between checks whether a pass is due: without peers, and with them
PLAIN_POLL_SECONDS = 5.0
POSTPONED_SECONDS = 1.0  # between passes that only find older saves waiting for the end of a flush
GRACE_POLL_SECONDS = 12 * 3600.0  # each round lists the runs whose grace periods have ended recently
PASSES_AT_ONCE = 4  # of different streams
RETRY_SECONDS_MAX, AWAITED_RETRY_SECONDS_MAX = 300.0, 2.0
IDLE_MAX, READERS_MAX = 64, 8  # streams whose documents stay in memory; the others' are read again
FAILURES_REPORTED = 5
NO_BYTES = Reason(Code.UNAVAILABLE, "no reachable node has all parts of its snapshot")


class BucketState(Protocol):
    """The state that streams share with the other uploads to their bucket; see `uploads.Uploads`."""

    context: AgentContext
    storage: ExternalStorage
    key: str
    live: bool
    availability: Availability
    cache: VerifiedCache
    backlog: Backlog
    sending: BucketIo
    uploader_set: UploaderSet

    def path_of(self, record: Record) -> str | None: ...

    def count(self, files: int, size_bytes: int) -> None: ...

    def note_verified(self, *keys: RecordKey) -> None: ...

    def note_lost(self, key: RecordKey) -> None: ...

    def on_record(self, record: Record) -> None: ...


class IncompleteStreamError(SporeError):
    code = Code.UNAVAILABLE


@dataclass(slots=True, eq=False)
class Tracked:
    """The state of one stream. Times are monotonic."""

    name: str
    copier: StreamCopier | None = None
    newest: Record | None = None  # the last part or index that this node learned of
    changed: tuple[float, Record] | None = None  # the first change since the last pass began, and when
    asked: dict[RecordKey, Item] = field(default_factory=dict)
    retirements: set[RecordKey] = field(default_factory=set)  # those that the next pass applies
    controls: set[RecordKey] = field(default_factory=set)  # the holds and leases that the next pass stores
    verified: set[RecordKey] | None = None  # None until the first pass
    loose: set[RecordKey] = field(default_factory=set)  # stored, but not part of a complete snapshot
    paced_until: float = 0.0
    postponed_until: float = 0.0  # even if someone waits; 0 after any new record or request
    state: Hashable = ()  # see `planning.state_of`; that of the last index
    is_logging: bool = False  # that index had the state of the one before
    quiet_until: float = 0.0  # 0 once there is more to upload than logs and output
    prune_at: float = 0.0  # 0 in a pass for more than logs and output
    prune_retry_at: float = 0.0
    plain: plain_files.Staleness = field(default_factory=plain_files.Staleness)
    running: bool = False
    is_sending_early: bool = False
    last_early: Position | None = None  # of an early part; the snapshot that needs it is not paced
    counted_bytes: int = 0  # of those that its copier has uploaded
    failure: Reason = NO_REASON  # why the last pass failed
    wake: asyncio.Event = field(default_factory=asyncio.Event)  # set by a request, but not by a new record


class BucketStreams:
    """The streams in the bucket of `uploads`. `run` does the work."""

    def __init__(self, uploads: BucketState) -> None:
        self._uploads, self._context = uploads, uploads.context
        self._streams: dict[str, Tracked] = {}
        self._starting: asyncio.Queue[Tracked] = asyncio.Queue()  # at most one entry per stream
        self._starting_early: asyncio.Queue[Tracked] = asyncio.Queue()  # likewise
        self._slots = asyncio.Semaphore(PASSES_AT_ONCE)
        self._readers: dict[str, StreamReader] = {}  # of the streams that were downloaded from
        self._fetching: dict[RecordKey, asyncio.Task[None]] = {}
        self._assembling = asyncio.Lock()  # one plain file at a time, because each takes its size on the disk
        self.busy = 0  # passes and early uploads that are running

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_plain_files())
            group.create_task(self._end_grace_periods())
            group.create_task(_start_each(group, self._starting_early, self._send_early))
            await _start_each(group, self._starting, self._follow)

    async def _end_grace_periods(self) -> None:
        """Have the retirements of a week ago applied again, because an idle stream gets no other pass."""
        while True:
            await asyncio.sleep(GRACE_POLL_SECONDS)
            for record in self._context.core.ctx.catalog.below(f"{RETIRED}/{WATCH_KIND}", EPOCH_RECORDS_MAX):
                if KEPT_MS < age_ms(record.hlc, self._context.now_ms()) < 2 * KEPT_MS:
                    self._uploads.cache.forget(self._uploads.key, record.key)
                    self._uploads.on_record(record)

    def note(self, record: Record, item: Item | None = None) -> None:
        """Schedule a pass for any record of a stream. With `item`, start it at once and resolve the item."""
        described = stream_described_by(record.name)
        self._schedule(described or called(record.name), record, item)
        if run := deleted_stream(record.name):  # it also applies to the run's multi-host saves
            shares = filter(is_shared, indexes_below(self._context.core.streams, run))
            for name in dict.fromkeys(called(index.name) for index in shares):
                self._schedule(name, record, None)

    def _schedule(self, name: str, record: Record, item: Item | None) -> None:
        described = stream_described_by(record.name)
        is_part = not (described or is_index(record.name))
        is_large_part = is_part and record.size > BUNDLED_BYTES_MAX
        if item is None and is_part and not is_large_part and record.origin == self._context.node:
            return  # its index follows
        tracked = self._streams[name] = self._streams.pop(name) if name in self._streams else Tracked(name)
        is_newest = tracked.newest is None or record.order > tracked.newest.order
        if is_save_part(record) and self._uploads_at_once(tracked, record):
            tracked.last_early = position_of(record.name)
            self._wake_early(tracked)
            if item is None and is_newest and record.origin == self._context.node:
                tracked.newest = record
                return
        tracked.changed = tracked.changed or (time.monotonic(), record)
        tracked.postponed_until = 0.0
        if retired_epoch(record.name):
            tracked.retirements.add(record.key)
        elif described:
            tracked.controls.add(record.key)
            tracked.paced_until = 0.0  # these are rare, and the machine may be about to disappear
        elif is_newest:
            tracked.newest = record
        if not (described or is_part):
            state = planning.state_of(record)
            tracked.is_logging = state == tracked.state
            tracked.state = state
            if not tracked.is_logging and _needs(record, tracked.last_early):
                tracked.last_early = None
                tracked.paced_until = 0.0
        if tracked.controls or is_large_part or not tracked.is_logging or self._is_deleted(tracked):
            tracked.quiet_until = 0.0
        if tracked.verified and not self._uploads.cache.has(self._uploads.key, record.key):
            tracked.verified.discard(record.key)  # the cache has lost its row
        if item is not None:
            tracked.asked[record.key] = item
            tracked.wake.set()
        if not tracked.running:
            tracked.running = True
            self._starting.put_nowait(tracked)

    def _uploads_at_once(self, tracked: Tracked, part: Record) -> bool:
        """Whether this node is the stream's first uploader, has listed it, and need not send a part to peers first."""
        node = self._context.node
        if tracked.verified is None or not self._uploads.availability.usable.is_set():
            return False
        goes_to_peers = part.origin == node and not self._context.core.backlog.is_alone
        return not goes_to_peers and self._uploaders(tracked.name, part)[:1] == [node]

    def _wake_early(self, tracked: Tracked) -> None:
        if tracked.copier is None or not self._uploads.live:
            return
        tracked.copier.parts.changed.set()
        if not tracked.is_sending_early:
            tracked.is_sending_early = True
            self._starting_early.put_nowait(tracked)

    async def _send_early(self, tracked: Tracked) -> None:
        assert tracked.copier is not None
        self.busy += 1
        try:
            await tracked.copier.send_early(lambda: position_of(tracked.newest.name).epoch if tracked.newest else "")
        finally:
            self.busy -= 1
            tracked.is_sending_early = False
            self._count(tracked, tracked.copier, files=0)

    def _count(self, tracked: Tracked, copier: StreamCopier, files: int) -> None:
        self._uploads.count(files, copier.size_bytes - tracked.counted_bytes)
        tracked.counted_bytes = copier.size_bytes

    def has_loose(self, record: Record) -> bool:
        tracked = self._streams.get(called(record.name))
        return tracked is not None and record.key in tracked.loose

    def defers(self, record: Record) -> bool:
        """Whether a record's stream has only logs and output to upload, and waits by design."""
        tracked = self._streams.get(called(record.name))
        return tracked is not None and not tracked.failure and time.monotonic() < tracked.quiet_until

    def behind(self) -> list[int]:
        """Return, for each stream that awaits or runs a pass, the size of its newest record."""
        return [each.newest.size if each.newest else 0 for each in self._streams.values() if each.running]

    def failure(self) -> Reason:
        """Return why the passes of some stream keep failing, or NO_REASON."""
        return next((each.failure for each in self._streams.values() if each.running and each.failure), NO_REASON)

    def own_unsent(self) -> list[Record]:
        """Return this node's holds and leases that await a pass, and its retirements of streams that it has deleted."""
        keys: list[RecordKey] = []
        for tracked in self._streams.values():
            keys += tracked.controls | tracked.retirements if self._is_deleted(tracked) else tracked.controls
        own = (key for key in keys if key.origin == self._context.node)
        return [*filter(None, map(self._context.manifest.record, own))]

    def _is_deleted(self, tracked: Tracked) -> bool:
        """Whether a stream has no snapshot left, and a pass has yet to apply that to the bucket."""
        return bool(tracked.retirements) and not self._context.core.streams.snapshots(tracked.name)

    def forget(self) -> None:
        for tracked in self._streams.values():
            tracked.verified, tracked.loose = None, set()

    # --- scheduling ---

    async def _follow(self, tracked: Tracked) -> None:
        failures = 0
        while tracked.changed:
            await self._uploads.availability.usable.wait()
            step = await self._turn(tracked)
            if step is Step.FORGET:
                tracked.changed, tracked.retirements, tracked.controls = None, set(), set()
                break
            changed, tracked.changed = tracked.changed, None
            if not tracked.quiet_until:
                tracked.prune_at = 0.0
            tracked.quiet_until = time.monotonic() + QUIET_SECONDS
            try:
                async with self._slots:
                    finished = await self._pass(tracked, step, changed[1])
                tracked.failure = NO_REASON
                failures = 0 if finished else failures + 1
            except (BucketError, StoreError, OSError) as error:
                failures += 1
                self._failed(tracked, error, failures)
            if failures:
                tracked.changed = changed
                tracked.quiet_until = 0.0
                await self._pause(tracked, failures)
        tracked.running = False
        for name in [name for name, each in self._streams.items() if _is_idle(each)][:-IDLE_MAX]:
            del self._streams[name]

    def _is_awaited(self, tracked: Tracked) -> bool:
        items = self._uploads.backlog.items
        tracked.asked = {key: item for key, item in tracked.asked.items() if items.get(key) is item}
        backlog = self._context.core.backlog
        if tracked.asked or backlog.is_stream_awaited(tracked.name):
            tracked.quiet_until = 0.0
            return bool(tracked.asked) or backlog.is_alone
        return False

    async def _turn(self, tracked: Tracked) -> Step:
        """Wait until this node should copy or check a stream."""
        while time.monotonic() < tracked.postponed_until:
            await within(tracked.wake, POLL_SECONDS)
        while not self._is_awaited(tracked):
            if not self._uploads.live:
                return Step.FORGET
            step, now = self._step(tracked), time.monotonic()
            if step is Step.FORGET:
                return step
            if step is not Step.WAIT and now >= max(tracked.paced_until, tracked.quiet_until):
                tracked.paced_until = max(tracked.paced_until, now - PASS_SECONDS * (PASSES_BURST - 1)) + PASS_SECONDS
                return step
            await within(tracked.wake, POLL_SECONDS if self._context.core.backlog.is_alone else IDLE_POLL_SECONDS)
        return Step.UPLOAD

    def _step(self, tracked: Tracked) -> Step:
        """Return UPLOAD on the stream's first uploader, and LOOK on another one whose turn has come."""
        assert tracked.changed is not None
        (since, first), core, node = tracked.changed, self._context.core, self._context.node
        record = tracked.newest or first
        uploaders = self._uploaders(tracked.name, record)
        own = record.origin == node
        settled = first.key not in core.backlog.open or not core.backlog.pool_of(first).enough
        due = Due("", uploaders, time.monotonic() - since, own, settled)
        step = backup.step(node, due, self._uploads.uploader_set.attempts, unix_seconds())
        if step is Step.FORGET and tracked.copier and tracked.copier.files and self._is_deleted(tracked):
            return Step.UPLOAD  # its upload may have followed the marker, and the other nodes do not check again
        if step is Step.UPLOAD and uploaders[:1] != [node]:
            return Step.LOOK
        return Step.WAIT if step is Step.LOOK else step

    def _uploaders(self, stream: str, record: Record) -> list[NodeId]:
        around = None if stream_described_by(record.name) else self._context.core.backlog.pool_of(record)
        holders = [candidate.node for candidate in around.candidates[: around.copies]] if around else []
        return backup.stream_uploaders(self._uploads.uploader_set.able, stream, record.origin, holders)

    async def _pause(self, tracked: Tracked, failures: int) -> None:
        began = time.monotonic()
        while True:
            cap_seconds = AWAITED_RETRY_SECONDS_MAX if self._is_awaited(tracked) else RETRY_SECONDS_MAX
            left_seconds = began + backoff(0.1, cap_seconds, failures) - time.monotonic()
            if left_seconds <= 0:
                return
            await within(tracked.wake, min(left_seconds, IDLE_POLL_SECONDS))

    def _failed(self, tracked: Tracked, error: Exception, failures: int) -> None:
        why = reason_of(error)
        if failures > 1:  # one failure is usual when a snapshot is pruned during its upload
            tracked.failure = why
        for item in tracked.asked.values():
            item.failures, item.why = item.failures + 1, why
        self._uploads.availability.on_error(error)
        if failures == FAILURES_REPORTED:
            text = f"{tracked.name} is not up to date in {self._uploads.storage.url}: {error}"
            self._context.report(Report("error", "external_failed", text))

    # --- one pass ---

    async def _pass(self, tracked: Tracked, step: Step, first: Record) -> bool:
        """Copy a stream, unless this node only checks and the bucket has `first`. Returns False if it is stuck."""
        uploads, sending = self._uploads, self._uploads.sending
        tracked.copier = tracked.copier or StreamCopier(self._context, tracked.name, sending.target, sending.run)
        copier = tracked.copier
        asked, retirements = list(tracked.asked.values()), set(tracked.retirements)
        controls = set(tracked.controls)
        inventory = await copier.survey()
        await self._adopt_holds(inventory)
        self._reconcile(tracked, asked)
        stored = [each.index.order for each in inventory.verified.values()]
        has_first = not stream_described_by(first.name) and bool(stored) and first.order <= max(stored)
        if step is Step.LOOK and has_first and not (controls or self._is_deleted(tracked)):
            tracked.retirements -= retirements
            return True
        if uploads.live and tracked.newest is not None and is_paged(tracked.newest):
            tracked.plain.changed()
        self.busy, files = self.busy + 1, copier.files
        try:
            finished = await copier.upload(partial(self._reconcile, tracked, asked), not (asked or controls))
            await self._store_loose(tracked, copier, asked)
        finally:
            self.busy -= 1
            self._count(tracked, copier, copier.files - files)
        for item in filter(_awaits_upload, asked):
            item.failures, finished = item.failures + 1, False
            item.why = QUEUED if copier.deferred else NO_BYTES
        if not await self._prune(tracked, copier, retirements):
            return False
        await self._store_tombstone(tracked.name, inventory)
        tracked.retirements -= retirements
        tracked.controls -= controls
        uploads.cache.add(uploads.key, *retirements, *controls)
        for item in asked:
            if stream_described_by(item.record.name):
                self._resolve(tracked, item)
        if not finished:
            tracked.quiet_until = 0.0
        if copier.has_postponed and copier.files == files and not tracked.changed:
            tracked.postponed_until = time.monotonic() + POSTPONED_SECONDS
        if copier.deferred or not finished:
            tracked.changed = tracked.changed or (time.monotonic(), first)
        return finished or copier.files > files  # after progress, the next pass needs no backoff

    async def _prune(self, tracked: Tracked, copier: StreamCopier, retirements: set[RecordKey]) -> bool:
        """Prune if that is due, or else clear `retirements`, which a later pass applies. Returns False if it is stuck.

        A failed deletion delays no save. A deleted stream has none, and needs its marker soon.
        """
        if not self._context.core.streams.snapshots(tracked.name):
            return await copier.prune()
        now = time.monotonic()
        if now >= max(tracked.prune_at, tracked.prune_retry_at):
            tracked.prune_at = now + PRUNE_SECONDS
            try:
                return await copier.prune()
            except BucketError as error:
                tracked.prune_retry_at = tracked.prune_at
                self._context.report(Report("warning", "external_failed", f"{tracked.name} cannot be pruned: {error}"))
        retirements.clear()  # if no record follows, the next scan of the manifest notes them again
        return True

    async def _adopt_holds(self, inventory: Inventory) -> None:
        """Learn the holds that other machines have stored. A node with peers learns holds from those."""
        core = self._context.core
        if not core.backlog.is_alone:
            return
        holds = [record for record in newest_controls(inventory.controls.values()) if held_snapshot(record.name)]
        unknown = [record for record in holds if not core.ctx.knows_record(record)]
        if unknown:
            await self._context.ask(partial(AdoptRecords, records=tuple(unknown)))

    async def _store_loose(self, tracked: Tracked, copier: StreamCopier, asked: list[Item]) -> None:
        """Upload the requested records that belong to no complete snapshot, and start the early parts that waited."""
        view, backlog = self._context.core.streams, self._context.core.backlog
        epochs = view.epochs(tracked.name)
        described = {r.key for records in planning.lacking(epochs, copier.archive.inventory, bool) for r in records}
        waiting = filter(_awaits_upload, asked)
        items = [item for item in waiting if item.record.key not in described and backlog.has_bytes(item.record.digest)]
        await copier.store([item.record for item in items], bundle=False)
        for item in items:
            tracked.loose.add(item.record.key)
            self._resolve(tracked, item)
        self._wake_early(tracked)

    def _reconcile(self, tracked: Tracked, asked: list[Item]) -> None:
        """Make the cache, the core and the waiting requests agree with the last listing."""
        assert tracked.copier is not None
        uploads, inventory = self._uploads, tracked.copier.archive.inventory
        epochs = self._context.core.streams.epochs(tracked.name).values()
        kept = {record.key: record for epoch in epochs for record in epoch.records.values()}
        # The mark of a deleted snapshot does not make its records lost, because `spore undelete` may need them.
        marked = (each for key, each in inventory.complete.items() if inventory.is_removed(key))
        deleted = [each for each in marked if self._context.core.streams.trash.hides(each.index)]
        # Until this node writes or checks the stream, an archived snapshot stays available, so that a restore names it.
        stored = inventory.readable if tracked.newest else inventory.verified
        usable = [*stored.values(), *deleted]
        verified = {record.key for each in usable for record in each.records}.intersection(kept)
        before = tracked.verified
        relied_on = before if before is not None else {key for key in kept if uploads.cache.has(uploads.key, key)}
        lost = sorted((relied_on & kept.keys()) - verified)
        for key in lost:
            uploads.note_lost(key)
        if lost:
            text = f"parts of {tracked.name} are missing or archived in {uploads.storage.url}; they are uploaded again"
            self._context.report(Report("warning", "external_missing", text))
        uploads.note_verified(*sorted(verified.difference(before or ())))
        tracked.verified = verified
        tracked.loose = {key for key in tracked.loose if key in kept and inventory.locate_readable(kept[key])}
        tracked.loose -= verified
        for item in filter(_awaits_upload, asked):
            item.replaced = item.record.key not in kept
            if item.replaced or item.record.key in verified:
                self._resolve(tracked, item)

    def _resolve(self, tracked: Tracked, item: Item) -> None:
        if not item.replaced:
            item.url = f"{self._uploads.storage.url.rstrip('/')}/{folder_of(tracked.name)}"
        self._uploads.backlog.drop(item)

    # --- plain files ---

    async def _follow_plain_files(self) -> None:
        while True:
            await asyncio.sleep(PLAIN_POLL_SECONDS)
            await self._uploads.availability.usable.wait()
            for tracked in [each for each in self._streams.values() if each.plain.seconds_left() == 0]:
                tracked.plain.clear()
                if why := await self.store_plain_file(tracked.name):
                    tracked.plain.changed()
                    text = f"{tracked.name} is not in {self._uploads.storage.url} as a plain file yet: {why}"
                    self._context.report(Report("warning", "external_failed", text))

    async def store_plain_file(self, stream: str) -> Reason:
        """Upload a database or log whole, unless the bucket has its newest state. Returns why that failed."""
        uploads, sending = self._uploads, self._uploads.sending
        async with self._assembling:
            index = plain_files.newest_paged(self._context, stream)
            if index is None or (path := uploads.path_of(index)) is None:
                return NO_REASON
            try:
                copy = await sending.open()
                if not await sending.run(copy.has_since, index, path):
                    async with plain_files.assembled(self._context, index) as plain:
                        await sending.run(plain.read_with, partial(copy.put, plain.record, path, True))
                    uploads.count(1, plain.record.size)
            except (SporeError, OSError) as error:
                uploads.availability.on_error(error)
                return reason_of(error)
        return NO_REASON

    async def _store_tombstone(self, stream: str, inventory: Inventory) -> None:
        """Mark the plain file of a deleted database or log as deleted too. Raises BucketError."""
        if not any(is_paged(each.index) for each in inventory.snapshots.values()):
            return
        tombstone = plain_tombstone(self._context.core.streams, stream)
        if tombstone is not None and (path := self._uploads.path_of(tombstone)):
            await self._uploads.sending.put(tombstone, path, is_newest=True)

    # --- reading ---

    async def _reader(self, stream: str, fresh: bool) -> StreamReader:
        sending = self._uploads.sending
        await sending.open()
        reader = self._readers.get(stream)
        if reader is None or fresh:
            reader = StreamReader(sending.target, folder_of(stream))
            await sending.run(reader.survey)
            self._readers = dict([*self._readers.items()][-READERS_MAX:]) | {stream: reader}
        return reader

    async def snapshots(self, stream: str) -> tuple[list[Snapshot], str]:
        """List a stream's snapshots, newest first, and say why the current one is not among them, if it is not.

        Only a node that never uploads gets those that lack parts. Raises BucketError and IncompleteStreamError.
        """
        inventory, url = (await self._reader(stream, fresh=True)).inventory, self._uploads.storage.url
        listed = inventory.kept
        wanted = inventory.snapshots if self._context.core.ctx.excluded else inventory.complete
        usable = {key: wanted[key] for key in listed if key in wanted}
        newest = max(listed, default="")
        if newest in inventory.archived and newest not in usable:
            raise ObjectArchivedError(
                f"{url}/{folder_of(stream)}{newest} is archived; restore it with the provider's tools"
            )
        if listed and not usable:
            why = "all its snapshots there are damaged, incomplete, or from a later release of spore"
            raise IncompleteStreamError(f"{stream} cannot be restored from {url}: {why}")
        snapshots = list(usable.values())
        damage = ""
        if listed and (newest not in usable or _lacks_result(inventory, snapshots)):
            damage = f"the newest snapshot of {stream} in {url} is damaged or incomplete"
            self._context.report(Report("warning", "external_missing", f"{damage}; an older one is used"))
        return snapshots, damage

    async def retired_records(self, stream: str) -> list[Record]:
        """Return the stored records of the snapshots that are retired, marked or not. Raises BucketError."""
        inventory = (await self._reader(stream, fresh=True)).inventory
        epochs = self._context.core.streams.epochs(stream)
        backup = inventory.backup
        retired = (each for each in backup.documents if each.is_removed or is_retired(epochs, backup, each.index))
        return [record for each in retired for record in each.records if inventory.locate(record)]

    async def upload_once(self, stream: str) -> None:
        """Upload the kept snapshots that the bucket lacks, and prune nothing. Raises BucketError and StoreError."""
        sending = self._uploads.sending
        await sending.open()
        copier = StreamCopier(self._context, stream, sending.target, sending.run)
        await copier.survey()
        if not await copier.upload():
            raise BucketError(f"a snapshot of {stream} could not be read for its upload; run the command again")

    async def exchange_controls(self, stream: str) -> Inventory:
        """Store the control records that the bucket lacks, and return a listing from after that. Raises BucketError."""
        sending = self._uploads.sending
        await sending.open()
        archive = StreamArchive(sending.target, folder_of(stream))
        if (reader := self._readers.get(stream)) is not None:
            archive.inventory = reader.inventory  # its documents need not be read again
        before: Inventory = await sending.run(archive.survey)
        await sending.run(archive.add_controls, known_controls(self._context.core.streams, stream))
        held = held_documents(archive.inventory.backup, (), self._context.now_ms())
        kept = self._context.core.streams.snapshots(stream)
        revived = [key for key in held if before.is_removed(key) and before.snapshots[key].index in kept]
        await sending.run(archive.unmark, revived)
        if revived or archive.inventory is not before:
            await sending.run(archive.survey)
        return archive.inventory

    def adopted(self, records: list[Record]) -> None:
        """Note that the bucket has these records, which were just added to the manifest."""
        self._uploads.note_verified(*(record.key for record in records))

    async def fetch(self, record: Record) -> None:
        """Download a part or an index into staging. Raises BucketError, StoreError and OSError."""
        if record.key not in self._fetching:
            task = self._fetching[record.key] = asyncio.create_task(self._download(record))
            task.add_done_callback(lambda done: (self._fetching.pop(record.key), done.cancelled() or done.exception()))
        await asyncio.shield(self._fetching[record.key])

    async def range_reader(self, record: Record, read: Callable[..., None]) -> Callable[..., Awaitable[None]] | None:
        """Bind a function of `downloads` to a part's object, or return None if the part is no object of its own.

        The bytes are unverified. Both raise BucketError.
        """
        key = part_key(record.digest)
        reader = await self._reader(called(record.name), fresh=False)
        if not reader.inventory.has(key, record):
            return None
        info = reader.inventory.objects[key]
        return partial(self._read, record, read, self._uploads.sending.target, info)

    async def _read(self, record: Record, read: Callable[..., None], *arguments: object) -> None:
        try:
            await self._uploads.sending.run(read, *arguments)
        except BucketError:
            self._readers.pop(called(record.name), None)  # its listing may be out of date
            raise

    async def remains(self, record: Record) -> AsyncGenerator[bytes]:
        """Yield a part's unverified bytes, even if its object has the wrong size. Raises BucketError."""
        sending = self._uploads.sending
        reader = await self._reader(called(record.name), fresh=False)
        info = reader.inventory.objects.get(part_key(record.digest))
        content = bytearray()
        if info is None:  # it may be in a bundle
            await sending.run(reader.read, record, content.extend)
            yield bytes(content)
            return
        for offset in range(0, info.size, CHUNK_BYTES):
            await sending.run(sending.target.read, info, content.extend, offset, offset + CHUNK_BYTES)
            yield bytes(content)
            content.clear()

    async def _download(self, record: Record) -> None:
        stream, sending = called(record.name), self._uploads.sending
        reader = await self._reader(stream, fresh=False)
        if reader.inventory.locate(record) is None:
            reader = await self._reader(stream, fresh=True)
        await self._read(record, downloads.stage, self._context.blobstore, reader, sending.target, record)


async def _start_each(
    group: asyncio.TaskGroup, queue: asyncio.Queue[Tracked], work: Callable[[Tracked], Coroutine[None, None, None]]
) -> None:
    while True:
        group.create_task(work(await queue.get()))


def _lacks_result(inventory: Inventory, snapshots: list[Snapshot]) -> bool:
    """Whether a run's lease names a snapshot as its result, and neither that one nor a later attempt's is listed."""
    leases = (lease_of(record) for record in newest_controls(inventory.controls.values()) if leased_run(record.name))
    lease = next(leases, None)
    if lease is None or lease.result is None:
        return False
    positions = {position_of(each.index.name) for each in snapshots}
    generation = max(Summary.of(each.index).generation for each in snapshots)
    return lease.result.position not in positions and generation <= lease.result.above


def _needs(index: Record, part: Position | None) -> bool:
    return part is not None and part.epoch == position_of(index.name).epoch and part.number in needed_numbers(index)


def _is_idle(tracked: Tracked) -> bool:
    return not (tracked.running or tracked.is_sending_early) and tracked.plain.seconds_left() is None


def _awaits_upload(item: Item) -> bool:
    """Whether an item is a part or an index that is still wanted and not yet in the backup."""
    return not (item.url or item.replaced or stream_described_by(item.record.name))
