"""Decides which large databases and logs this node assembles from its parts, and when. Runs on the event loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cached_property, partial
from pathlib import Path
from typing import TypeVar

from node.ingest.sqlite.snapshot import SnapshotStoppedError
from node.live import marks
from node.live.arrivals import Arrival, arriving, is_new_part
from node.live.replica_files import ReplicaFiles
from node.runtime.context import AgentContext
from node.streams.registry import Streams
from protocol.clock import age_ms
from protocol.composites import retired_epoch
from protocol.effects import Report
from protocol.errors import Code, Reason, SporeError
from protocol.names import PEERS_FOLDER, InvalidNameError, beside_path, called, is_hidden, publication_path
from protocol.values import Batch, Record, State
from storage.errors import StoreError

WANTED_SECONDS = 1.0  # between updates on a node whose role or pin wants the file
HELD_SECONDS = 5.0  # on other holders
TICK_SECONDS = 0.25
SWEEP_SECONDS = 300.0  # between passes over all streams, which find repairs, evictions and expired streams
SHARE_MAX = 0.2  # of the time that one file may keep a thread busy
SNAPSHOTS_TRIED = 16  # the newest may still be on their way
THREADS = 2
STALLED_SECONDS = 3600.0  # without a new segment, a first file is given up; a part takes 9 minutes at 1 Mbit/s
EARLY_BYTES_MIN = 1 << 20  # smaller segments wait for the complete snapshot, because they are soon replaced
VACATED_MS = 60_000  # a first file waits this long for the replica of a whole version to leave its path
PLACE_SECONDS_MAX = 600.0  # for `get --here`, whose parts are already in staging

T = TypeVar("T")


class Replicas:
    """Keeps a plain file of each large database and log whose parts this node holds."""

    def __init__(self, context: AgentContext, streams: Streams) -> None:
        self._context, self._streams = context, streams
        self._stale: set[str] = set()
        self._running: set[str] = set()
        self._due_at: dict[str, float] = {}
        self._troubles: dict[str, str] = {}
        self._arrivals: dict[str, Arrival] = {}  # the streams whose first file is being built, or was given up
        self._wake = asyncio.Event()
        self._threads = ThreadPoolExecutor(THREADS, "replicas")

    @cached_property
    def files(self) -> ReplicaFiles:
        return ReplicaFiles(self._context.blobstore, lambda: self._context.ingestor.stopping)

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def owns(self, path: str, status: os.stat_result) -> bool:
        return self.files.owns(path, status)

    def on_committed(self, batches: Iterable[Batch]) -> None:
        for record in (record for batch in batches for record in batch.rows.records):
            stream = (retired_epoch(record.name) or (called(record.name),))[0]
            is_large = is_new_part(record) or (marks.LARGE_MARK in record.meta and marks.is_paged(record))
            if is_large or stream in self.files.notes:
                self._stale.add(stream)
                self._wake.set()

    async def run(self) -> None:
        """Update the replicas as they become due, until cancelled."""
        loop, sweep_at = self._context.loop, 0.0
        while True:
            now = loop.time()
            if now >= sweep_at:
                sweep_at = now + (SWEEP_SECONDS if sweep_at else 2 * HELD_SECONDS)  # a new node first catches up
                self._stale.update(self.files.notes, self._arrivals, self._context.core.streams.names())
                self._due_at = {stream: at for stream, at in self._due_at.items() if at > now}
            for stream in [each for each in self._stale - self._running if self._due_at.get(each, 0) <= now]:
                self._stale.remove(stream)
                self._running.add(stream)
                self._context.spawn(self._refresh_guarded(stream))
                await asyncio.sleep(0)
            self._wake.clear()
            if self._stale or self._running:
                await asyncio.sleep(TICK_SECONDS)
                continue
            with suppress(TimeoutError):
                async with asyncio.timeout_at(sweep_at):
                    await self._wake.wait()

    async def _in_thread(self, work: Callable[[], T]) -> T:
        if self._context.ingestor.stopping:
            raise SnapshotStoppedError("the agent is stopping")
        return await self._context.loop.run_in_executor(self._threads, work)

    async def _refresh_guarded(self, stream: str) -> None:
        loop = self._context.loop
        began, had_file, seconds = loop.time(), stream in self.files.notes, HELD_SECONDS
        try:
            seconds = await self._refresh(stream)
            self._troubles.pop(stream, None)
        except SporeError as error:
            self._stale.add(stream)
            if self._troubles.get(stream) != str(error) and not self._context.ingestor.stopping:
                self._troubles[stream] = str(error)
                self._context.report(Report("warning", "not_published", f"could not assemble {stream}: {error}"))
        finally:
            self._running.discard(stream)
            busy_seconds = min(HELD_SECONDS, loop.time() - began) if had_file else 0
            self._due_at[stream] = began + max(seconds, busy_seconds / SHARE_MAX)

    async def _refresh(self, stream: str) -> float:
        """Create, update or remove a stream's replica. Return the seconds until the next attempt."""
        context, core = self._context, self._context.core
        snapshots = [index for index in core.streams.snapshots(stream) if marks.is_paged(index)]
        whole = core.ctx.current(stream)
        whole = whole if whole is not None and whole.state is State.LIVE else None
        if snapshots and self._has_expired(snapshots[0]):
            await self._streams.delete(stream)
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

    def _has_expired(self, newest: Record) -> bool:
        core, kind = self._context.core, self._context.fleet.kind(newest.kind)
        if kind is None or kind.expire_after_seconds is None or not core.members.policies_agree():
            return False
        is_old = age_ms(newest.hlc, self._context.now_ms()) > kind.expire_after_seconds * 1000
        return is_old and not core.backlog.is_unsent(newest)

    def _is_holder(self, snapshots: list[Record]) -> bool:
        """Whether this node has or expects the parts of a stream that another store writes."""
        core, newest = self._context.core, snapshots[0]
        if core.ctx.excluded or core.ctx.writer(newest.origin) == core.ctx.writer(core.ctx.node):
            return False
        if core.policy.wants(newest) or core.policy.is_target(newest):
            return True
        return any(core.ctx.places(index.digest) for index in snapshots[:SNAPSHOTS_TRIED])

    def _expects(self, records: list[Record]) -> bool:
        """Whether this node will have the content of all these records. It fetches no unwanted part that is durable."""
        core, policy = self._context.core, self._context.core.policy
        if not (self._is_holder(records[:1]) and policy.receives_for_store()):
            return False
        lacking = (record for record in records if not core.backlog.has_bytes(record.digest))
        return policy.wants(records[0]) or (policy.is_target(records[0]) and not any(map(policy.enough, lacking)))

    def held(self, index: Record) -> list[Record] | None:
        """Return a snapshot's records if this node has the content of all."""
        core = self._context.core
        records = core.streams.whole(index) if core.backlog.has_bytes(index.digest) else None
        return records if records and all(core.backlog.has_bytes(record.digest) for record in records) else None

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
