"""Keeps a writer's last snapshot of a directory as `NAME~WRITER` when another writer replaces it.

Runs on the event loop.
"""

import asyncio
from contextlib import closing, suppress
from dataclasses import replace

from node.context.context import AgentContext
from node.replicas.directories import marks
from node.streams.history import log_retired
from node.streams.writer import StreamWriter, ask_all
from protocol.composites import AFTER, NEEDS, position_of
from protocol.effects import Report
from protocol.errors import SporeError
from protocol.names import called
from protocol.retention.directory_retention import SUPERSEDED_COPY, superseded_copies
from protocol.retention.versions.conflicts import are_kept, describe_conflict_copy
from protocol.streams.directory_conflicts import copies_of, copy_names, is_copy_for, writer_of
from protocol.streams.marks import COPIED_AT, COPIED_FROM, COPY_OF
from protocol.streams.pruning import delete_snapshot
from protocol.streams.writer import MODE
from protocol.values import CONFLICT_OF, STAND_IN, Record

FETCH_SECONDS = 10.0  # for an index; a put must not wait until its holder is found to be down


class ConflictCopies:
    """Creates and prunes the conflict copies of directories."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context

    async def create(self, index: Record) -> None:
        """Record a snapshot under its conflict name, so that it outlives its replacement. No part is copied or sent.

        Nothing happens if the name keeps no conflict copies, or the snapshot already has one or is unavailable.
        """
        core = self._context.core
        if not are_kept(core.ctx, called(index.name)) or copies_of(core.streams, index):
            return
        if not core.streams.is_available(index):
            return
        for name in copy_names(core.ctx, index):
            if self._is_usable(name, index):
                with suppress(SporeError, TimeoutError):  # the snapshot stays among the name's versions
                    await self._commit(name, index)
                return

    def _is_usable(self, name: str, index: Record) -> bool:
        """Whether a snapshot's copy would displace nothing under a name but copies of the same writer's directory."""
        core = self._context.core
        copies = core.streams.snapshots(name)
        return not marks.has_versions(core.ctx, name) and all(is_copy_for(core.ctx, copy, index) for copy in copies)

    async def _commit(self, name: str, index: Record) -> None:
        """Commit a snapshot's index again in the stream `name`, with new records for the same parts."""
        context = self._context
        view = context.core.streams
        encoded_index = await self._read_index(index)
        records = view.whole(index)
        if records is None:  # it was pruned during the read
            return
        newest_copy = next(iter(view.snapshots(name)), None)
        meta = (
            *(item for item in index.meta if item[0] not in (AFTER, NEEDS, STAND_IN)),
            (COPY_OF, called(index.name)),
            (COPIED_FROM, " ".join(writer_of(view.ctx, index))),
            (COPIED_AT, index.hlc),
        )
        await StreamWriter(context, name, newest_copy).commit_copy(records[:-1], encoded_index, MODE, meta)
        copy = replace(index, name=name, meta=((CONFLICT_OF, called(index.name)),))
        context.report(Report("info", "set_apart", describe_conflict_copy(copy)))

    async def _read_index(self, index: Record) -> bytes:
        """Return the content of a snapshot's index, fetching it if necessary. Raises SporeError and TimeoutError."""
        from node.replicas.directories.archive import SnapshotParts

        with closing(SnapshotParts(self._context, index)) as parts:
            async with asyncio.timeout(FETCH_SECONDS):
                await parts.fetch([index])
                return await asyncio.to_thread(parts.content, index)

    async def prune(self, copies: list[Record]) -> None:
        """Retire the copies of one name that this node's durable copy has superseded. Raises StreamError."""
        view = self._context.core.streams
        for copy in superseded_copies(view, copies):
            name = called(copy.name)
            position = position_of(copy.name)
            epoch = view.epochs(name).get(position.epoch)
            if epoch is None or not epoch.indexes:
                continue
            events = delete_snapshot(name, epoch, position.number)
            await ask_all(self._context, events)
            if events:
                log_retired(self._context, name, SUPERSEDED_COPY, copy)
