"""Decides which large databases and logs this node assembles from its parts, and when. Runs on the event loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection
from functools import cached_property, partial
from pathlib import Path

from node.live import marks
from node.live.arrivals import Arrival, arriving, is_new_part
from node.live.replica_files import ReplicaFiles
from node.runtime.context import AgentContext
from node.streams.assembler import HELD_SECONDS, SNAPSHOTS_TRIED, TICK_SECONDS, Assembler
from node.streams.writer import ask_all
from protocol.clock import age_ms
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.names import PEERS_FOLDER, InvalidNameError, beside_path, called, is_hidden, publication_path
from protocol.streams import live_expiry, pruning
from protocol.values import Record, State
from storage.errors import StoreError

WANTED_SECONDS = 1.0  # between updates on a node whose role or pin wants the file
STALLED_SECONDS = 3600.0  # without a new segment, a first file is given up; a part takes 9 minutes at 1 Mbit/s
EARLY_BYTES_MIN = 1 << 20  # smaller segments wait for the complete snapshot, because they are soon replaced
VACATED_MS = 60_000  # a first file waits this long for the replica of a whole version to leave its path
PLACE_SECONDS_MAX = 600.0  # for `get --here`, whose parts are already in staging


class Replicas(Assembler):
    """Keeps a plain file of each large database and log whose parts this node holds."""

    def __init__(self, context: AgentContext) -> None:
        super().__init__(context)
        self._arrivals: dict[str, Arrival] = {}  # the streams whose first file is being built, or was given up

    @cached_property
    def files(self) -> ReplicaFiles:
        return ReplicaFiles(self._context.blobstore, lambda: self._context.ingestor.stopping)

    def owns(self, path: str, status: os.stat_result) -> bool:
        return self.files.owns(path, status)

    def _built(self) -> Collection[str]:
        return self.files.notes

    def _begun(self) -> Collection[str]:
        return self._arrivals

    def _concerns(self, record: Record) -> bool:
        return is_new_part(record) or (marks.LARGE_MARK in record.meta and marks.is_paged(record))

    async def _refresh(self, stream: str) -> float:
        """Create, update or remove a stream's replica. Return the seconds until the next attempt."""
        context, core = self._context, self._context.core
        snapshots = [index for index in core.streams.snapshots(stream) if marks.is_paged(index)]
        whole = core.ctx.current(stream)
        whole = whole if whole is not None and whole.state is State.LIVE else None
        if snapshots and await self._expire(snapshots[0]):
            snapshots = []
        is_current = bool(snapshots) and (whole is None or whole.order < snapshots[0].order)
        if not (is_current and marks.LARGE_MARK in snapshots[0].meta and self._is_holder(snapshots)):
            if stream in self.files.notes and core.policy.receives_for_store():
                await self._in_thread(partial(self.files.remove, stream, to_trash=not (snapshots or whole)))
            return await self._prepare(stream, whole)
        note = self.files.notes.get(stream)
        if note is not None and note.hlc > snapshots[0].hlc:  # a user has deleted the snapshot that the file has
            await self._in_thread(partial(self.files.remove, stream, to_trash=True))
        records = next(filter(None, map(self.held, snapshots[:SNAPSHOTS_TRIED])), None)
        path = await self._in_thread(self.updater(records)) if records else None
        if records is None or records[-1] != snapshots[0] or path is None:
            self._stale.add(stream)
        seconds = await self._prepare(stream, whole)
        if path is None and stream not in self.files.notes:
            return min(seconds, WANTED_SECONDS if age_ms(snapshots[0].hlc, context.now_ms()) < 60_000 else HELD_SECONDS)
        interval = context.fleet.routing_for(context.node).auto_sync_interval_seconds
        return WANTED_SECONDS if core.policy.wants(snapshots[0]) else min(HELD_SECONDS, interval)

    async def _expire(self, newest: Record) -> bool:
        """Retire a stream on all nodes if it has expired. Return whether it has."""
        context, view, stream = self._context, self._context.core.streams, called(newest.name)
        await ask_all(context, live_expiry.state_time(view, newest))
        if not live_expiry.has_expired(view, newest):
            return False
        if not context.core.retention.has_started() or context.ingestor.live.lags().get(stream):
            return False  # the file may have changes that are in no durable snapshot
        await ask_all(context, pruning.delete_stream(view, stream))
        why = f"has not changed within expire_after of the kind {newest.kind}"
        context.report(Report("info", "expired", f"{stream} {why}; all nodes delete its snapshots"))
        return True

    async def _prepare(self, stream: str, whole: Record | None) -> float:
        """Build a stream's first file from the segments that are here. Return the seconds until the next attempt."""
        core, now = self._context.core, self._context.loop.time()
        records = [] if stream in self.files.notes else arriving(core.streams, stream, whole)
        if not (records and self._expects(records)):
            if self._arrivals.pop(stream, None):
                await self._in_thread(partial(self.files.discard, stream))
            return HELD_SECONDS
        arrival = self._arrivals.setdefault(stream, Arrival(now))
        if arrival.is_given_up:
            return HELD_SECONDS
        large = (record.digest for record in reversed(records) if record.size >= EARLY_BYTES_MIN)
        segments = [digest for digest in large if core.backlog.has_bytes(digest)]
        idle_seconds = arrival.idle_seconds(segments, now)
        if idle_seconds > STALLED_SECONDS:
            arrival.is_given_up = True
            await self._in_thread(partial(self.files.discard, stream))
            return HELD_SECONDS
        size = max(map(marks.size_of, records)) or sum(record.size for record in records)
        paths = [path for path in (self.normal_path(records[0]), beside_path(stream)) if path]
        arrival.is_given_up = not await self._in_thread(partial(self.files.prepare, stream, segments, size, paths))
        self._stale.add(stream)
        return TICK_SECONDS if idle_seconds < HELD_SECONDS else WANTED_SECONDS if idle_seconds < 60 else HELD_SECONDS

    def _expects(self, records: list[Record]) -> bool:
        """Whether this node will have the content of all these records. It fetches no unwanted part that is durable."""
        core, policy = self._context.core, self._context.core.policy
        if not (self._is_holder(records[:1]) and policy.receives_for_store()):
            return False
        lacking = (record for record in records if not core.backlog.has_bytes(record.digest))
        return policy.wants(records[0]) or (policy.is_target(records[0]) and not any(map(policy.enough, lacking)))

    def updater(self, records: list[Record]) -> Callable[[], Path | None]:
        """Return a blocking call that updates this node's replica to a snapshot, and returns it if there is one."""
        index, core = records[-1], self._context.core
        if marks.LARGE_MARK not in index.meta or not self._is_holder([index]) or not core.policy.receives_for_store():
            return lambda: None
        return partial(self.files.update, records, self._paths(index))

    def normal_path(self, index: Record) -> str | None:
        """Return the path that a stream's name maps to, or None if this node must not assemble the file there."""
        context, kind = self._context, self._context.fleet.kind(index.kind)
        per_node = kind is not None and kind.namespace == "node"
        try:
            path = publication_path(called(index.name), index.origin, context.node, per_node)
        except InvalidNameError:
            return None
        is_watched = not path.startswith(f"{PEERS_FOLDER}/")  # the other nodes of a shared root would ingest it
        is_ours = context.core.ctx.writer(index.origin) == context.core.ctx.writer(context.node)
        return None if is_ours or is_hidden(path) or (is_watched and context.store.shared) else path

    async def place_at(self, stream: str, path: str) -> None:
        """Wait until a pinned stream's replica is at its normal path, which must be free. Raises StoreError."""
        until = self._context.loop.time() + PLACE_SECONDS_MAX
        while True:
            note = self.files.notes.get(stream)
            if note is not None and note.path != path:
                await self._in_thread(partial(self.files.remove, stream, to_trash=False))
            snapshots = self._context.core.streams.snapshots(stream)[:SNAPSHOTS_TRIED]
            if records := next(filter(None, map(self.held, snapshots)), None):
                placed = await self._in_thread(partial(self.files.update, records, [path]))
                if placed == self._context.store.root / path:
                    return
            if self._context.loop.time() > until:
                raise StoreError(Reason(Code.TIMEOUT, f"{stream} is pinned here, but is not at {path} yet"))
            await asyncio.sleep(TICK_SECONDS)

    def _paths(self, index: Record) -> list[str]:
        """Return the paths that an ordinary replica would take, best first."""
        own = self.normal_path(index)
        if own and self._is_being_vacated(own, index):
            return [own]
        return [path for path in (own, beside_path(called(index.name))) if path]

    def _is_being_vacated(self, path: str, index: Record) -> bool:
        """Whether the replica of a whole version may be at a path, and will soon be deleted in favor of the stream."""
        ctx = self._context.core.ctx
        whole, there = ctx.current(called(index.name)), ctx.place(path)
        if whole is None or ctx.writer(whole.origin) != ctx.writer(index.origin) or (there and not there.published):
            return False
        # The file leaves the disk some time after its tombstone has arrived.
        is_live = whole.state is State.LIVE
        is_recent = age_ms((index if is_live else whole).hlc, self._context.now_ms()) < VACATED_MS
        return is_recent and (there is not None or not is_live)
