"""Decides which snapshots of directories this node assembles, and when. Runs on the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from functools import cached_property, partial
from weakref import WeakValueDictionary

from node.directories import marks
from node.directories.replica_trees import ReplicaTrees
from node.runtime.context import AgentContext
from node.streams.assembler import HELD_SECONDS, SNAPSHOTS_TRIED, TICK_SECONDS, Assembler
from protocol.clock import age_ms
from protocol.errors import SporeError
from protocol.names import PEERS_FOLDER, InvalidNameError, beside_path, called, folder_name, is_hidden, publication_path
from protocol.replication.removals import standing
from protocol.values import Record

REPLICATING_MS = 10_000  # for this long, a snapshot's remote copies take precedence over its plain directory
ARRIVING_MS = 60_000  # a snapshot of this age is polled for less often


class DirectoryReplicas(Assembler):
    """Keeps a plain directory of each artifact whose packs this node holds.

    `tidy` does the retention of a name, and `written` has the names that this node has put recently.
    """

    def __init__(self, context: AgentContext, tidy: Callable[[str], Awaitable[None]], written: Collection[str]) -> None:
        super().__init__(context)
        self._tidy, self._written = tidy, written
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @cached_property
    def trees(self) -> ReplicaTrees:
        return ReplicaTrees(self._context.blobstore, lambda: self._context.ingestor.stopping)

    def _built(self) -> Collection[str]:
        return self.trees.notes

    def _begun(self) -> Collection[str]:
        return self._written

    def _concerns(self, record: Record) -> bool:
        return marks.is_directory(record) or called(record.name) in self._written

    def _snapshots(self, stream: str) -> list[Record]:
        return list(filter(marks.is_directory, self._context.core.streams.snapshots(stream)))

    async def _refresh(self, stream: str) -> float:
        context, core, snapshots = self._context, self._context.core, self._snapshots(stream)
        if not (snapshots or stream in self.trees.notes or stream in self._written):
            return 0.0
        age = age_ms(snapshots[0].hlc, context.now_ms()) if snapshots else ARRIVING_MS
        is_settled = not snapshots or core.streams.is_durable(snapshots[0])
        if is_settled or not 0 <= age < REPLICATING_MS:
            await self._tidy(stream)
            is_settled &= await self._update(stream)
        if not is_settled and (age < ARRIVING_MS or stream in self.trees.notes or self._is_holder(snapshots)):
            self._stale.add(stream)
        return TICK_SECONDS if age < ARRIVING_MS else HELD_SECONDS

    async def complete(self, stream: str) -> None:
        """Bring a replica up to date now, because it is what the trash keeps of a directory that is deleted."""
        with suppress(SporeError):
            await self._update(stream)

    async def _update(self, stream: str) -> bool:
        """Create, update or remove a replica. Return False if that has to be repeated."""
        async with self._locks.setdefault(stream, asyncio.Lock()):
            core, snapshots, note = self._context.core, self._snapshots(stream), self.trees.notes.get(stream)
            archive = next(iter(standing(core.ctx.versions(folder_name(stream)))), None)
            if note is not None and not (snapshots and snapshots[0].hlc >= note.hlc):  # a user has deleted it
                await self._in_thread(partial(self.trees.remove, stream, to_trash=True))
            if not snapshots:
                return True
            if archive is not None and archive.order > snapshots[0].order:
                return await self._give_way(stream, archive)
            held = next(filter(self.held, snapshots[:SNAPSHOTS_TRIED]), None)
            is_crowded = not await self._in_thread(partial(self._context.blobstore.space.can_spare, 0))
            is_crowded = is_crowded and not core.policy.wants(snapshots[0])
            if held is None or is_crowded or core.ctx.excluded or marks.original_of(held):
                await self._in_thread(partial(self.trees.remove, stream, to_trash=False))
            elif core.policy.receives_for_store() and not self.trees.has(held):
                await self._assemble(held)
            return held == snapshots[0] or not self._is_holder(snapshots[:1])

    async def _give_way(self, stream: str, archive: Record) -> bool:
        """Remove a replica that an archive has superseded, unless the archive will take its path atomically."""
        core = self._context.core
        is_coming = not core.ctx.holds(archive.digest) and (
            core.policy.wants(archive) or not core.policy.enough(archive)
        )
        is_same = marks.CONVERTED_MARK in archive.meta and archive.origin == self._context.node
        if not (is_coming or is_same):
            await self._in_thread(partial(self.trees.remove, stream, to_trash=False))
        return stream not in self.trees.notes or not is_coming

    async def _assemble(self, index: Record) -> None:
        from node.directories.archive import SnapshotArchive, SnapshotParts

        parts = SnapshotParts(self._context, index)
        try:
            await self._in_thread(
                partial(self.trees.update, index, partial(SnapshotArchive, parts), self._paths(index))
            )
        finally:
            parts.close()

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
