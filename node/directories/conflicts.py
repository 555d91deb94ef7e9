"""Keeps a writer's last snapshot of a directory as `NAME~WRITER` when another writer replaces it.

Runs on the event loop.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

from node.directories import marks
from node.runtime.context import AgentContext
from node.streams.history import log_retired
from node.streams.writer import StreamWriter, ask_all
from protocol.composites import AFTER, NEEDS, position_of
from protocol.effects import Report
from protocol.errors import SporeError
from protocol.names import called, folder_name
from protocol.replication.conflicts import are_kept, describe_conflict_copy
from protocol.replication.removals import standing
from protocol.streams.directory_conflicts import copies_of, copy_names, is_copy_for, writer_of
from protocol.streams.directory_retention import SUPERSEDED_COPY, superseded_copies
from protocol.streams.pruning import delete_snapshot
from protocol.streams.writer import MODE
from protocol.values import CONFLICT_OF, STAND_IN, Record

FETCH_SECONDS = 10.0  # for an index; a put must not wait until its holder is found to be down


class ConflictCopies:
    """Creates and prunes the conflict copies of directories."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context

    async def create(self, index: Record) -> None:
        """Record a snapshot under its conflict name, if that is possible now. No part is copied or sent."""
        core = self._context.core
        if not are_kept(core.ctx, called(index.name)) or copies_of(core.streams, index):
            return
        if not core.streams.is_available(index):
            return
        for name in copy_names(core.ctx, index):
            has_versions = any(standing(core.ctx.versions(each)) for each in (name, folder_name(name)))
            if not has_versions and all(is_copy_for(core.ctx, copy, index) for copy in core.streams.snapshots(name)):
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
            (marks.COPIED_FROM, " ".join(writer_of(view.ctx, index))),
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
        for copy in superseded_copies(view, copies):
            name, (epoch, number) = called(copy.name), position_of(copy.name)
            if (known := view.epochs(name).get(epoch)) is not None and known.indexes:
                events = delete_snapshot(name, known, number)
                await ask_all(self._context, events)
                if events:
                    log_retired(self._context, name, SUPERSEDED_COPY, copy)
