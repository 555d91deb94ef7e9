"""Brings one stream up to date in one backup target: uploads the snapshots that it lacks and deletes retired ones."""

import asyncio
import errno
import math
import time
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any

from node.backup.backlog import within
from node.backup.contents import NoBytesError, read_range, with_content
from node.backup.streams import planning
from node.backup.streams.archive import BUNDLE_BYTES_MAX, BUNDLED_BYTES_MAX, Inventory, StreamArchive
from node.backup.streams.part_uploads import AbandonableSource, PartUploads, Upload, UploadAbandonedError
from node.backup.streams.space import space_of
from node.backup.streams.targets import SshTarget, Target
from node.objectstore.values import BucketError, Source
from node.reader.backups.layout import Snapshot, folder_of, part_key
from protocol.chunks import CHUNK_BYTES
from protocol.composites import is_index
from protocol.replication.save_parts import MINOR_RATIO, is_save_part
from protocol.retention import backup_controls, backup_retention
from protocol.retention.collector.buckets import BackupSpace
from protocol.retention.erasure import is_erased
from protocol.shutdown.save_choice import Backup, Choice, Unsent, choose
from protocol.streams import holding, pruning
from protocol.streams.save_order import series_name
from protocol.values import Digest, Record, size_of_all
from storage.errors import BlobChangedError
from storage.portable.batching import batches

if TYPE_CHECKING:
    from node.context.context import AgentContext

READS_AT_ONCE = 4  # of the small parts of a bundle
TAR_BYTES = 1024  # the header and the padding of a part in a bundle
COMMIT_POLL_SECONDS = 0.02  # while pruning waits for a retirement or a hold to reach the disk
DEFERRALS_MAX = 2  # a writer keeps the last few snapshots before a durable one until the next is durable
SNAPSHOTS_MIN = 2  # per pass, before it ends for a newer one: the history advances although the writer never rests
CHECK_SECONDS = 0.25  # between checks whether the running uploads should continue
CHECK_FACTOR = 10  # a check reads all records of the stream, and takes at most a tenth of the event loop's time
BRIEF_SECONDS = 0.1  # early uploads continue beside a snapshot that needs the link for no longer than this

InThread = Callable[..., Awaitable[Any]]  # like `asyncio.to_thread`


class StreamCopier:
    """Copies one stream. Methods raise the target's errors and StoreError. Only `send_early` may overlap another."""

    def __init__(self, context: AgentContext, stream: str, target: Target, in_thread: InThread) -> None:
        self._context, self._view, self._in_thread = context, context.core.streams, in_thread
        self.stream, self.archive = stream, StreamArchive(target, folder_of(stream))
        self.files = self.size_bytes = 0  # the snapshots and the bytes that were uploaded
        self.deferred: dict[Record, int] = {}  # the indexes that the last upload has left out, and how often
        self.has_postponed = False  # some of them wait for the end of a flush
        self.parts = PartUploads(target, self._send)
        self._storing: Record | None = None  # the index of the snapshot that is being uploaded
        self._uploaded: set[str] = set()  # parts that no document lists yet
        self._unread: list[Record] = []  # the indexes whose content the last upload could not read
        self._cleared = False  # the checkpoints that this one replaces were deleted

    async def survey(self) -> Inventory:
        ended = self.parts.ended()
        inventory: Inventory = await self._in_thread(self.archive.survey)
        self.parts.forget(ended)
        return inventory

    async def upload(self, stored: Callable[[], None] = lambda: None, may_defer: bool = False) -> bool:
        """Upload the snapshots that the last survey lacks, calling `stored` after each. Returns whether all are there.

        A snapshot whose content is out of reach is skipped, since it may have been retired meanwhile. With
        `may_defer`, one that differs only in logs from a newer one waits for a later call. Most are retired by then.
        """
        await self._store_controls()
        self._unread = []
        choosing = asyncio.create_task(self._keep_choosing())
        try:
            while True:
                with suppress(UploadAbandonedError):
                    return await self._upload_lacking(stored, may_defer)
        finally:
            choosing.cancel()
            self._storing = None
            self.parts.allow_only(None)

    async def _upload_lacking(self, stored: Callable[[], None], may_defer: bool) -> bool:
        """Raises UploadAbandonedError if another snapshot must go first."""
        epochs, done = self._view.epochs(self.stream), 0
        deferred_before, self.deferred = self.deferred, {}
        self.has_postponed = False
        states: set[Hashable] = set()
        # A retirement from during the upload may cover the snapshot itself, and a restore would then skip it.
        retirements = planning.retirements_of(self._view, self.stream, epochs)
        known = {index.key for epoch in epochs.values() for index in epoch.indexes.values()}
        choice = self._give_link()
        first = choice.first.records[-1] if choice.first else None
        lacking = planning.lacking(epochs, self.archive.inventory, self._is_reachable)
        for records in sorted(lacking, key=lambda records: records[-1] != first) if first else lacking:
            if done >= SNAPSHOTS_MIN and any(index.key not in known for index in self._view.snapshots(self.stream)[:1]):
                return False
            if records[-1] in self._unread or not self._is_wanted(records[-1]):
                continue
            if records[-1] in choice.postponed and self._left_bytes(filter(is_save_part, records)):
                self.has_postponed = True
                self.deferred[records[-1]] = 0
                continue
            state = planning.state_of(records[-1])
            deferrals = deferred_before.get(records[-1], 0)
            if may_defer and state in states and deferrals < DEFERRALS_MAX:
                self.deferred[records[-1]] = deferrals + 1
                continue
            self._storing = records[-1]
            try:
                bundles = await self.store(records)
            except NoBytesError, BlobChangedError:
                self._unread.append(records[-1])
                continue
            snapshot = Snapshot(tuple(records), bundles, planning.ancestry(retirements, epochs, records[-1]))
            await self._in_thread(self.archive.add_snapshot, snapshot)
            await self._store_controls()
            self._uploaded.difference_update(map(snapshot.key_of, records))
            self.files, done = self.files + 1, done + 1
            states.add(state)
            stored()
            choice = self._give_link()
        return not self._unread

    def _lacking(self, epochs: backup_retention.Epochs) -> list[list[Record]]:
        """Return the records of the snapshots that `upload` would store, newest first."""
        lacking = planning.lacking(epochs, self.archive.inventory, self._is_reachable)
        return [records for records in lacking if records[-1] not in self._unread and self._is_wanted(records[-1])]

    def _left_bytes(self, records: Iterable[Record]) -> int:
        inventory = self.archive.inventory
        return sum(self.parts.left_bytes(record) for record in records if not inventory.locate_readable(record))

    async def _keep_choosing(self) -> None:
        pause_seconds = CHECK_SECONDS
        while True:
            await asyncio.sleep(pause_seconds)
            began = time.monotonic()
            self._give_link()
            pause_seconds = max(CHECK_SECONDS, CHECK_FACTOR * (time.monotonic() - began))

    def _give_link(self) -> Choice:
        """During a notice or a run's final flush, abandon and refuse the uploads that must wait."""
        left_ms = self._left_ms()
        if left_ms is None:
            self.parts.allow_only(None)
            return Choice()
        self.parts.note_progress()
        backup = self._backup()
        bytes_per_second = self.parts.bytes_per_second
        flushing_node = self._view.ctx.node if self.stream in self._context.flushed_streams else ""
        choice = choose(backup, bytes_per_second, left_ms, flushing_node)
        sent = (each for each in backup.unsent if each.records[-1] not in choice.waiting)
        digests = {record.digest for each in sent for record in each.records}
        brief_bytes = max(CHUNK_BYTES, bytes_per_second * BRIEF_SECONDS)
        is_brief = choice.first is None or choice.first.left_bytes <= brief_bytes
        self.parts.allow_only(digests if choice.first or choice.waiting else None, spares_early=is_brief)
        return choice

    def _backup(self) -> Backup:
        documents = self.archive.inventory.readable.values()
        stored = [record for each in documents for record in each.records if is_index(record.name)]
        lacking = self._lacking(self._view.epochs(self.stream))
        unsent = [Unsent(records, self._left_bytes(records), records[-1] == self._storing) for records in lacking]
        return Backup(stored, unsent, {hold.position for hold in holding.in_force(self._view, self.stream)})

    def _left_ms(self) -> float | None:
        """Return the time until the machine ends, which is infinite if that is unknown, or None if it goes on."""
        evacuation = self._context.core.evacuation
        if evacuation.active:
            return evacuation.deadline_ms - self._context.now_ms()
        return math.inf if self.stream in self._context.flushed_streams else None

    async def send_early(self, epoch: Callable[[], str]) -> None:
        """Upload the parts of the current `epoch` that are ahead of their index, and return when none is running.

        Set `parts.changed` when there is a new one. A failed upload is left to the next pass, which reports the error.
        """
        try:
            while True:
                self.parts.changed.clear()
                began = time.monotonic()
                self._start_early(epoch())
                if all(upload.is_awaited for upload in self.parts.running()):
                    return
                await asyncio.sleep(CHECK_FACTOR * (time.monotonic() - began))
                await within(self.parts.changed, CHECK_SECONDS)
        finally:
            for upload in self.parts.running():
                if not upload.is_awaited:
                    upload.task.cancel()

    def _start_early(self, epoch: str) -> None:
        """Abandon the early uploads of retired parts, and start others unless a whole save needs the link."""
        epochs = self._view.epochs(self.stream)
        recorded = {record.digest for record in pruning.records_in(epochs)}
        running = [upload for upload in self.parts.running() if not upload.is_awaited]
        for upload in running:
            upload.is_abandoned |= upload.record.digest not in recorded
        early = planning.early_parts(epochs[epoch]) if epoch in epochs else []
        unsent = (part for part in early if part not in self.parts and self._left_bytes([part]))
        waiting = {part.digest: part for part in unsent if self._view.backlog.has_bytes(part.digest)}
        if not waiting:
            return
        whole_bytes = max(map(self._left_bytes, self._lacking(epochs)), default=0)
        if whole_bytes * MINOR_RATIO > size_of_all(waiting.values()):
            return
        for part in islice(waiting.values(), max(0, self.parts.limit - len(running))):
            self.parts.start(part)

    def has_skipped_snapshot(self) -> bool:
        """Whether the last upload left out a kept snapshot, because a read failed or its holders are down for now."""
        epochs = self._view.epochs(self.stream)
        inventory = self.archive.inventory
        skipped = [*self._unread]
        for records in planning.lacking(epochs, inventory, lambda record: self._view.backlog.may_return(record.digest)):
            if not all(inventory.locate_readable(record) or self._is_reachable(record) for record in records):
                skipped.append(records[-1])
        return any(map(self._is_wanted, skipped))

    def _is_wanted(self, index: Record) -> bool:
        """Whether to upload a snapshot. A deleted one that is in the backup already would lose its mark."""
        stored = [each for each in self.archive.inventory.backup.documents if each.is_complete and each.index == index]
        if any(backup_retention.has_missed_deletion(self._view, each) for each in stored):
            return False
        is_kept = self._context.core.ctx.knows_record(index) and not self._view.retirements.covers(index)
        return is_kept and not (self._view.trash.hides(index) and stored)

    async def _store_controls(self) -> None:
        if known := backup_controls.known_controls(self._view, self.stream):
            await self._in_thread(self.archive.add_controls, known)

    def _is_reachable(self, record: Record) -> bool:
        return self._view.is_reachable(record.digest)

    async def store(self, records: Sequence[Record], bundle: bool = True) -> dict[Digest, str]:
        """Upload the contents that the target lacks. Returns the key of the bundle for those that are in one."""
        inventory = self.archive.inventory
        located = {record.digest: inventory.locate_readable(record) for record in records}
        absent = list({record.digest: record for record in records if located[record.digest] is None}.values())
        # An archived object of one part is overwritten, because readers prefer it to a bundle.
        small = [r for r in absent if r.size <= BUNDLED_BYTES_MAX and part_key(r.digest) not in inventory.archived]
        small = small if bundle and len(small) > 1 else []
        digests = set(located)
        self._context.backup_uploads.append(digests)  # the node keeps these files, even if the trainer deletes them
        try:
            for group in batches(small, lambda record: record.size + TAR_BYTES, BUNDLE_BYTES_MAX):
                read = partial(with_content, self._context, self._in_thread, use=_read)
                contents = await _each(read, group, lambda: READS_AT_ONCE)
                packed = dict(zip((record.digest for record in group), contents, strict=True))
                key = await self._in_thread(self.archive.add_bundle, packed)
                located |= dict.fromkeys(packed, key)
                self._count(key, size_of_all(group))
            alone = [record for record in absent if located[record.digest] is None]
            alone.sort(key=lambda record: (record in self.parts, record.size), reverse=True)
            await _each(self.parts.store, alone, lambda: self.parts.limit)
        except BucketError as error:
            if getattr(error.__context__, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                await self.prune(is_full=True)
            raise
        finally:
            self._context.backup_uploads.remove(digests)
        return {digest: key for digest, key in located.items() if key and key != part_key(digest)}

    async def _send(self, upload: Upload) -> None:
        record = upload.record
        key, target = part_key(record.digest), self.archive.target

        def write(source: Source) -> None:
            path = self._context.blobstore.path_of(record.digest) if isinstance(target, SshTarget) else None
            self.archive.write(key, AbandonableSource(source, upload), path)

        await with_content(self._context, self._in_thread, record, write)
        self._count(key, record.size)

    def _count(self, key: str, size_bytes: int) -> None:
        self._uploaded.add(key)
        self.size_bytes += size_bytes

    async def prune(self, has_successor: bool = False, has_grace: bool = True, is_full: bool = False) -> bool:
        """Mark or delete retired snapshots. A deleted stream keeps its last snapshot, marked as removed.

        Returns False if that mark must wait, because this node may still lack newer records of the stream.
        """
        space = await self._in_thread(space_of, self.archive.target, self._context.blobstore.trash.reserves, is_full)
        while backup_controls.is_committing(self._view, self.stream):  # noqa: ASYNC110 - the core has no event for this
            await asyncio.sleep(COMMIT_POLL_SECONDS)
        epochs, backup = self._view.epochs(self.stream), self.archive.inventory.backup
        known = backup_controls.known_controls(self._view, self.stream)
        held = backup_controls.held_documents(backup, known, self._context.now_ms())
        kept = held | backup_controls.result_documents(backup)
        if erased := self._erased():
            self._uploaded.update(self.archive.inventory.objects)
        surplus = {*backup_retention.surplus_documents(epochs, backup, has_successor, kept), *erased}
        spared = backup_retention.spared_documents(self._view, backup, surplus, space) if has_grace else []
        documents = sorted(surplus - {each.key for each in spared})
        retiring = [each.key for each in spared if not each.retired_ms]
        parts = backup_retention.surplus_parts(epochs, backup, documents, self._uploaded, time.time())
        await self._in_thread(self.archive.prune, documents, parts, retiring)
        self._uploaded.difference_update(parts)
        for key in backup_retention.unmarked_orphans(epochs, backup, time.time()).difference(parts):
            await self._in_thread(self.archive.mark_removed, key)
        removed = {*backup_retention.removed_documents(self._view, self.stream, backup)} - held
        deleted = {each.key for each in backup.verified if self._view.trash.hides(each.index)}
        for key in sorted((removed | deleted) - surplus):
            if self._context.core.anti_entropy.is_catching_up():
                return False
            await self._in_thread(self.archive.mark_removed, key)
        current = backup_retention.current_documents(epochs, backup)
        save = backup_retention.whole_save(current)
        if not has_successor and ((is_full and self._view.saves(self.stream)) or (save and not self._cleared)):
            await self._prune_predecessors(space, sum(record.size for share in save for record in share.records))
        return True

    def _erased(self) -> list[str]:
        return [key for key, each in self.archive.inventory.snapshots.items() if is_erased(self._view, each.index)]

    async def erase(self) -> None:
        """Delete the erased snapshots, and the parts of unfinished uploads. Raises BucketError if any stay."""
        self._uploaded.update((await self.survey()).objects)
        if not self._uploaded:
            return
        await self._store_controls()  # the ends of its protections
        await self.prune()
        if (await self.survey()).unreadable or self._erased():
            raise BucketError(f"a hold or a damaged object keeps {self.archive.folder}; delete that prefix yourself")

    async def _prune_predecessors(self, space: BackupSpace, save_bytes: int) -> None:
        """Thin the retired steps of a multi-host checkpoint's series. `save_bytes` is 0 until this one is whole."""
        series = backup_retention.retired_series(self._view, self.stream.rpartition("/")[0])
        times = series.get(series_name(self.stream), {})
        times.pop(self.stream, None)
        count = space.budget_bytes(self._view.ctx.routing.trash_percent, save_bytes, 0) / max(1, save_bytes)
        for name, has_grace in backup_retention.steps_to_prune(times, int(count)).items():
            earlier = StreamCopier(self._context, name, self.archive.target, self._in_thread)
            earlier._cleared = True
            if (await earlier.survey()).objects:
                await earlier.prune(has_successor=save_bytes > 0, has_grace=has_grace)
        self._cleared = save_bytes > 0


async def _each[T](
    work: Callable[[Record], Coroutine[None, None, T]], records: Sequence[Record], limit: Callable[[], int]
) -> list[T]:
    """Run `work` for `limit()` records at a time, in order. After an error, wait for the running ones and raise it."""
    tasks: list[asyncio.Task[T]] = []
    running: set[asyncio.Task[T]] = set()
    errors: list[BaseException] = []
    try:
        while running or (len(tasks) < len(records) and not errors):
            while len(running) < limit() and len(tasks) < len(records) and not errors:
                tasks.append(asyncio.create_task(work(records[len(tasks)])))
                running.add(tasks[-1])
            ended, running = await asyncio.wait(running, timeout=CHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            errors += filter(None, (task.exception() for task in ended))
    finally:
        for task in running:
            task.cancel()
    if errors:
        raise errors[0]
    return [task.result() for task in tasks]


def _read(source: Source) -> bytes:
    return bytes(read_range(source, source.size, 0))
