"""Brings one stream up to date in one backup target: uploads the snapshots that it lacks and deletes retired ones."""

import asyncio
import errno
import time
from collections.abc import Awaitable, Callable, Hashable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from node.backup.contents import NoBytesError, read_range, with_content
from node.backup.streams import planning
from node.backup.streams.archive import BUNDLE_BYTES_MAX, BUNDLED_BYTES_MAX, Inventory, StreamArchive
from node.backup.streams.space import space_of
from node.backup.streams.targets import SshTarget, Target
from node.objectstore.values import BucketError, Source
from node.reader.backups.layout import Snapshot, folder_of, part_key
from protocol.retention import backup_controls, backup_retention
from protocol.retention.collector.buckets import BackupSpace
from protocol.retention.erasure import is_erased
from protocol.streams.save_order import series_name
from protocol.values import Digest, Record, size_of_all
from storage.errors import BlobChangedError
from storage.portable.batching import batches

if TYPE_CHECKING:
    from node.context.context import AgentContext

UPLOADS_AT_ONCE = 4
TAR_BYTES = 1024  # the header and the padding of a part in a bundle
COMMIT_POLL_SECONDS = 0.02  # while pruning waits for a retirement or a hold to reach the disk
DEFERRALS_MAX = 2  # a writer keeps the last few snapshots before a durable one until the next is durable
SNAPSHOTS_MIN = 2  # per pass, before it ends for a newer one: the history advances although the writer never rests

InThread = Callable[..., Awaitable[Any]]  # like `asyncio.to_thread`


class StreamCopier:
    """Copies one stream. Methods raise the target's errors and StoreError, and must not overlap each other."""

    def __init__(self, context: AgentContext, stream: str, target: Target, in_thread: InThread) -> None:
        self._context, self._view, self._in_thread = context, context.core.streams, in_thread
        self.stream, self.archive = stream, StreamArchive(target, folder_of(stream))
        self.files = self.size_bytes = 0  # the snapshots and the bytes that were uploaded
        self.deferred: dict[Record, int] = {}  # the indexes that the last upload has left out, and how often
        self._uploaded: set[str] = set()  # parts that no document lists yet
        self._unread: list[Record] = []  # the indexes whose content the last upload could not read
        self._cleared = False  # the checkpoints that this one replaces were deleted

    async def survey(self) -> Inventory:
        inventory: Inventory = await self._in_thread(self.archive.survey)
        return inventory

    async def upload(self, stored: Callable[[], None] = lambda: None, may_defer: bool = False) -> bool:
        """Upload the snapshots that the last survey lacks, calling `stored` after each. Returns whether all are there.

        A snapshot whose content is out of reach is skipped, since it may have been retired meanwhile. With
        `may_defer`, one that differs only in logs from a newer one waits for a later call. Most are retired by then.
        """
        await self._store_controls()
        epochs, done = self._view.epochs(self.stream), 0
        self._unread = []
        deferred_before, self.deferred = self.deferred, {}
        states: set[Hashable] = set()
        # A retirement from during the upload may cover the snapshot itself, and a restore would then skip it.
        retirements = planning.retirements_of(self._view, self.stream, epochs)
        known = {index.key for epoch in epochs.values() for index in epoch.indexes.values()}
        for records in planning.lacking(epochs, self.archive.inventory, self._is_reachable):
            if done >= SNAPSHOTS_MIN and any(index.key not in known for index in self._view.snapshots(self.stream)[:1]):
                return False
            if not self._is_wanted(records[-1]):
                continue
            state = planning.state_of(records[-1])
            deferrals = deferred_before.get(records[-1], 0)
            if may_defer and state in states and deferrals < DEFERRALS_MAX:
                self.deferred[records[-1]] = deferrals + 1
                continue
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
        return not self._unread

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
                contents = await _each(partial(with_content, self._context, self._in_thread, use=_read), group)
                packed = dict(zip((record.digest for record in group), contents, strict=True))
                key = await self._in_thread(self.archive.add_bundle, packed)
                located |= dict.fromkeys(packed, key)
                self._count(key, size_of_all(group))
            await _each(self._store_alone, [record for record in absent if located[record.digest] is None])
        except BucketError as error:
            if getattr(error.__context__, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
                await self.prune(is_full=True)
            raise
        finally:
            self._context.backup_uploads.remove(digests)
        return {digest: key for digest, key in located.items() if key and key != part_key(digest)}

    async def _store_alone(self, record: Record) -> None:
        key, target = part_key(record.digest), self.archive.target

        def write(source: Source) -> None:
            path = self._context.blobstore.path_of(record.digest) if isinstance(target, SshTarget) else None
            self.archive.write(key, source, path)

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


async def _each[T](work: Callable[[Record], Awaitable[T]], records: Sequence[Record]) -> list[T]:
    """Run `work` for a few records at a time. After an error, wait for the running ones and raise it."""
    slots = asyncio.Semaphore(UPLOADS_AT_ONCE)
    errors: list[Exception] = []

    async def attempt(record: Record) -> Any:
        async with slots:
            try:
                return None if errors else await work(record)
            except Exception as error:
                errors.append(error)

    results: list[T] = await asyncio.gather(*map(attempt, records))
    if errors:
        raise errors[0]
    return results


def _read(source: Source) -> bytes:
    return bytes(read_range(source, source.size, 0))
