"""Keeps a writer's last snapshot of a directory as `NAME~WRITER` when another writer replaces it.

A writer is one machine: its replacement has the same node name, but another lineage. Runs on the event loop.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

from node.directories import marks
from node.runtime.context import AgentContext
from node.streams.writer import StreamWriter, ask_all
from protocol.composites import AFTER, EPOCH_RECORDS_MAX, NEEDS, RETIRED, position_of
from protocol.effects import Report
from protocol.errors import SporeError
from protocol.names import called, folder_name, name_apart
from protocol.replication.conflicts import are_kept, describe_conflict_copy
from protocol.replication.lineage import LINEAGE, lineage_of
from protocol.replication.removals import standing
from protocol.streams.pruning import delete_snapshot
from protocol.streams.writer import MODE
from protocol.values import CONFLICT_OF, STAND_IN, Record, number_in, text_in

FETCH_SECONDS = 10.0  # for an index; a put must not wait until its holder is found to be down


class ConflictCopies:
    """Creates and prunes the conflict copies of directories."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context

    def writer_of(self, record: Record) -> tuple[str, str]:
        return self._context.core.ctx.writer(record.origin), text_in(record.meta, LINEAGE)

    def are_of_one_writer(self, one: Record, other: Record) -> bool:
        return _are_same(self.writer_of(one), self.writer_of(other))

    def is_foreign(self, record: Record) -> bool:
        ctx = self._context.core.ctx
        return not _are_same(self.writer_of(record), (ctx.writer(ctx.node), lineage_of(ctx.store)))

    def _names(self, index: Record) -> tuple[str, str]:
        """Return the names for a snapshot's copy. The second is used if the first has something else."""
        node, lineage = self.writer_of(index)
        return name_apart(called(index.name), node), name_apart(called(index.name), f"{node}~{lineage}")

    def _is_for(self, copy: Record, index: Record) -> bool:
        """Whether a record is a copy of some snapshot with the same name and writer."""
        return marks.original_of(copy) == called(index.name) and _copied(copy)[0] == " ".join(self.writer_of(index))

    def _copies(self, index: Record) -> list[Record]:
        """Return the copies of a snapshot, and of its writer's later ones."""
        known = (copy for name in self._names(index) for copy in self._context.core.streams.snapshots(name))
        return [copy for copy in known if self._is_for(copy, index) and _copied(copy)[1] >= index.hlc]

    def was_deleted(self, index: Record) -> bool:
        """Whether a user has deleted a conflict copy since this snapshot. A retirement outlives `spore rm`."""
        core = self._context.core
        unused = (name for name in self._names(index) if not core.streams.snapshots(name))
        ended = (each for name in unused for each in core.ctx.catalog.below(f"{RETIRED}/{name}", EPOCH_RECORDS_MAX))
        return any(each.hlc > index.hlc for each in ended)

    def lacks_copy(self, index: Record) -> bool:
        """Whether a writer's last snapshot must stay, because it has no durable conflict copy yet."""
        core = self._context.core
        if not are_kept(core.ctx, called(index.name)) or any(map(core.streams.is_durable, self._copies(index))):
            return False
        return bool(self._copies(index)) or not self.was_deleted(index)

    async def create(self, index: Record) -> None:
        """Record a snapshot under its conflict name, if that is possible now. No part is copied or sent."""
        core = self._context.core
        if not are_kept(core.ctx, called(index.name)) or self._copies(index) or not core.streams.is_available(index):
            return
        for name in self._names(index):
            has_versions = any(standing(core.ctx.versions(each)) for each in (name, folder_name(name)))
            if not has_versions and all(self._is_for(copy, index) for copy in core.streams.snapshots(name)):
                with suppress(SporeError, TimeoutError):  # the snapshot stays among the name's versions
                    await self._commit(name, index)
                return

    async def _commit(self, name: str, index: Record) -> None:
        from node.directories.archive import SnapshotParts

        context, view = self._context, self._context.core.streams
        parts = SnapshotParts(context, index)
        try:
            async with asyncio.timeout(FETCH_SECONDS):
                await parts.fetch([index])
                encoded = await asyncio.to_thread(parts.content, index)
        finally:
            parts.close()
        if (records := view.whole(index)) is None:
            return
        writer = StreamWriter(context, name, next(iter(view.snapshots(name)), None))
        await ask_all(context, writer.state.take_over(records[:-1]))
        meta = (
            *(item for item in index.meta if item[0] not in (AFTER, NEEDS, STAND_IN)),
            (marks.COPY_OF, called(index.name)),
            (marks.COPIED_FROM, " ".join(self.writer_of(index))),
            (marks.COPIED_AT, index.hlc),
        )
        content = await asyncio.to_thread(context.blobstore.accept_bytes, encoded, MODE)
        await writer.commit(content, [each.digest for each in records[:-1]], meta)
        await writer.prune(lambda history: history, ended=True)
        copy = replace(index, name=name, meta=((CONFLICT_OF, called(index.name)),))
        context.report(Report("info", "set_apart", describe_conflict_copy(copy)))

    async def prune(self, copies: list[Record]) -> None:
        """Retire the copies of one name that this node's durable copy has superseded. Raises StreamError."""
        view = self._context.core.streams
        best = max(filter(view.is_durable, copies), key=_rank, default=None) if len(copies) > 1 else None
        if best is None or best.origin != self._context.node:
            return
        for copy in copies:
            name, (epoch, number) = called(copy.name), position_of(copy.name)
            is_outdated = _copied(copy)[0] == _copied(best)[0] and _rank(copy) < _rank(best)
            if is_outdated and (known := view.epochs(name).get(epoch)) is not None and known.indexes:
                await ask_all(self._context, delete_snapshot(name, known, number))


def _are_same(one: tuple[str, str], other: tuple[str, str]) -> bool:
    """Compare two writers. An archive of an older release has no lineage."""
    return one[0] == other[0] and (one[1] == other[1] or not (one[1] and other[1]))


def _copied(copy: Record) -> tuple[str, int]:
    """Return the writer and the timestamp of a copy's original."""
    return text_in(copy.meta, marks.COPIED_FROM), number_in(copy.meta, marks.COPIED_AT) or 0


def _rank(copy: Record) -> tuple[int, tuple[int, str]]:
    return _copied(copy)[1], copy.order
