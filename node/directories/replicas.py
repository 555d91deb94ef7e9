"""Decides which snapshots of directories this node assembles, and when. Runs on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import closing, suppress
from functools import cached_property, partial
from weakref import WeakValueDictionary

from node.directories import marks
from node.directories.replica_trees import Note, ReplicaTrees
from node.runtime.context import AgentContext
from node.streams.assembler import HELD_SECONDS, SNAPSHOTS_TRIED, TICK_SECONDS, Assembler
from node.streams.writer import ask_all
from protocol.clock import age_ms
from protocol.composites import EPOCH_RECORDS_MAX
from protocol.errors import SporeError
from protocol.events import Declare
from protocol.names import (
    INDEX_KIND,
    PEERS_FOLDER,
    InvalidNameError,
    beside_path,
    called,
    folder_name,
    is_hidden,
    publication_path,
)
from protocol.replication.control_records import pin_name
from protocol.replication.removals import standing
from protocol.scope import is_guest
from protocol.values import NO_DIGEST, Batch, Digest, Record

REPLICATING_MS = 10_000  # for this long, a snapshot's remote copies take precedence over its plain directory
ARRIVING_MS = 60_000  # an older snapshot is polled less often for its parts, and only by the sweeps for its copies
PINNED = ("pinned", 1)


class DirectoryReplicas(Assembler):
    """Keeps a plain directory of each artifact whose packs this node holds.

    `tidy` does the retention of a name, and `written` has the names that this node has put recently.
    """

    retries_max = 3  # an attempt loads the whole listing, and a full disk or a malformed listing makes each one fail

    def __init__(self, context: AgentContext, tidy: Callable[[str], Awaitable[None]], written: Collection[str]) -> None:
        super().__init__(context)
        self._tidy, self._written = tidy, written
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._awaited: dict[Digest, set[str]] = {}  # the streams that lack a part; each sweep collects them again

    @cached_property
    def trees(self) -> ReplicaTrees:
        return ReplicaTrees(self._context.blobstore, lambda: self._context.ingestor.stopping)

    def _built(self) -> Collection[str]:
        return self.trees.notes

    def _begun(self) -> Collection[str]:
        return self._written

    def _known(self) -> Collection[str]:
        self._awaited.clear()
        indexes = self._context.core.ctx.catalog.below(INDEX_KIND, EPOCH_RECORDS_MAX)
        return {called(index.name) for index in indexes if marks.is_directory(index)}

    def _concerns(self, record: Record) -> bool:
        return marks.is_directory(record) or called(record.name) in self._written

    def on_committed(self, batches: Iterable[Batch]) -> None:
        """Also follow parts that arrive long after their records, because of a pin, a `sync` or a repair."""
        super().on_committed(batches := list(batches))
        for holding in (each for batch in batches for each in batch.rows.holdings) if self._awaited else ():
            if holding.node == self._context.node and holding.digest in self._awaited:
                self._stale.update(self._awaited.pop(holding.digest))
                self._wake.set()

    def _await_part(self, index: Record) -> None:
        """Refresh a stream when one of the parts that this snapshot lacks here arrives."""
        core = self._context.core
        records = reversed(core.streams.whole(index) or [index])
        if lacking := next((record for record in records if not core.backlog.has_bytes(record.digest)), None):
            self._awaited.setdefault(lacking.digest, set()).add(called(index.name))

    async def _refresh(self, stream: str) -> float:
        context, core = self._context, self._context.core
        snapshots = marks.snapshots_of(core.streams, stream)
        if not (snapshots or stream in self.trees.notes or stream in self._written):
            return 0.0
        age = age_ms(snapshots[0].hlc, context.now_ms()) if snapshots else ARRIVING_MS
        is_durable, is_current = not snapshots or core.streams.is_durable(snapshots[0]), False
        if is_durable or not 0 <= age < REPLICATING_MS:
            await self._tidy(stream)
            is_current = await self._update(stream)
        if not is_current or (not is_durable and age < ARRIVING_MS):
            self._stale.add(stream)
        return TICK_SECONDS if age < ARRIVING_MS else HELD_SECONDS

    async def complete(self, stream: str) -> None:
        """Bring a replica up to date now, because it is what the trash keeps of a directory that is deleted."""
        with suppress(SporeError):
            await self._update(stream, repair=True)

    async def _update(self, stream: str, repair: bool = False) -> bool:
        """Create, update or remove a replica. Return False if that has to be repeated."""
        async with self._locks.setdefault(stream, asyncio.Lock()):
            core, is_shared = self._context.core, self._context.store.shared
            snapshots, note = marks.snapshots_of(core.streams, stream), self.trees.notes.get(stream)
            archive = next(iter(standing(core.ctx.versions(folder_name(stream)))), None)
            if note is not None and not (snapshots and snapshots[0].hlc >= note.hlc) and self._is_retired(note):
                await self._in_thread(partial(self.trees.remove, stream, to_trash=True))
            if not snapshots or marks.original_of(snapshots[0]):
                return True
            if archive is not None and archive.order > snapshots[0].order:
                await self._carry_pin(stream)
                return await self._give_way(stream, archive)
            newest, held = snapshots[0], next(filter(self.held, snapshots[:SNAPSHOTS_TRIED]), None)
            self._await_part(newest)
            is_wanted = core.policy.wants(newest)
            is_crowded = not (is_wanted or await self._in_thread(partial(self._context.blobstore.space.can_spare, 0)))
            # For a moment after they become durable, the origin's small parts are in neither the WAL nor a file.
            is_just_put = newest.origin == core.ctx.node and age_ms(newest.hlc, self._context.now_ms()) < ARRIVING_MS
            is_expected = is_wanted or is_just_put or core.policy.is_target(newest)
            is_surplus = core.ctx.excluded or (held is None and not is_expected)
            if is_crowded or (is_surplus and not is_shared):  # another node of a shared root may have the packs
                if core.streams.is_available(newest):  # otherwise the replica may be all that is left
                    await self._in_thread(partial(self.trees.remove, stream, to_trash=False))
            elif held is not None and not is_surplus and await self._is_due(held, repair):
                await self._assemble(held)
            return held == newest or not (is_just_put or self._is_holder([newest]))

    async def _is_due(self, index: Record, repair: bool) -> bool:
        """Whether to assemble a snapshot that is here. Only with `repair` is a user's deletion of files undone."""
        core = self._context.core
        # A guest's `put` makes no snapshot, and a forged listing could repeat one part until the disk is full.
        if not core.policy.receives_for_store() or ((row := core.members.row(index.origin)) and is_guest(row)):
            return False
        if not self.trees.has(index):
            return True
        return repair and not await self._in_thread(partial(self.trees.is_whole, called(index.name)))

    def _is_retired(self, note: Note) -> bool:
        """Whether a replica's snapshot was deleted. It may also be unknown because the manifest is being rebuilt."""
        index = Record(note.index, note.hlc, note.origin, NO_DIGEST, NO_DIGEST, 0)
        return self._context.core.streams.retirements.covers(index)

    async def _carry_pin(self, stream: str) -> None:
        """Repeat this node's pin of a stream for the archives that have replaced it, which have another record name."""
        ctx = self._context.core.ctx
        old, new = (pin_name(ctx.node, name) for name in (stream, folder_name(stream)))
        pin, carried = ctx.current(old), ctx.current(new)
        if pin is not None and PINNED in pin.meta and (carried is None or carried.hlc < pin.hlc):
            await ask_all(self._context, [Declare(0, new, (PINNED,))])

    async def _give_way(self, stream: str, archive: Record) -> bool:
        """Remove a replica that an archive has superseded, unless the archive will take its path atomically."""
        core = self._context.core
        is_coming = not core.ctx.holds(archive.digest) and (
            core.policy.wants(archive) or not core.policy.enough(archive)
        )
        is_same = marks.CONVERTED_MARK in archive.meta and archive.origin == self._context.node
        if not (is_coming or is_same):
            note, blobstore = self.trees.notes.get(stream), self._context.blobstore
            is_of_root_peer = core.ctx.holds(archive.digest) and not core.ctx.places(archive.digest)
            if note is not None and blobstore.store.shared and is_of_root_peer:
                # It may be at the replica's path already. If it has no new file, it would be removed as the replica.
                await self._in_thread(partial(blobstore.root_peers.index, archive, note.path))
            await self._in_thread(partial(self.trees.remove, stream, to_trash=False))
        return stream not in self.trees.notes or not is_coming

    async def _assemble(self, index: Record) -> None:
        from node.directories.archive import SnapshotArchive, SnapshotParts

        try:
            with closing(SnapshotParts(self._context, index)) as parts:
                opened = partial(SnapshotArchive, parts)
                await self._in_thread(partial(self.trees.update, index, opened, self._paths(index)))
        except SporeError:
            if not self._context.core.streams.retirements.covers(index):  # its retirement causes another refresh
                raise

    def _paths(self, index: Record) -> list[str]:
        """Return the paths that an archive would take, best first. Other nodes of a shared root see only `peers/`."""
        context, name, kind = self._context, marks.archive_name(index), self._context.fleet.kind(index.kind)
        try:
            path = publication_path(name, index.origin, context.node, kind is not None and kind.namespace == "node")
        except InvalidNameError:
            return []
        is_barred = context.store.shared and not path.startswith(f"{PEERS_FOLDER}/")
        is_barred = is_barred or (is_hidden(path) and index.origin != context.node)
        return [each for each in (None if is_barred else path, beside_path(name)) if each]
