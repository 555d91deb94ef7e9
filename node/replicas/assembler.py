"""Schedules the updates of the plain files and directories that a node assembles from streams, on the event loop."""

import asyncio
import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from node.context.context import AgentContext
from node.sqlite.snapshot import SnapshotStoppedError
from node.streams.writer import ask_all
from protocol.clock import age_ms, stamp_ms
from protocol.composites import retired_epoch
from protocol.effects import Report
from protocol.errors import NO_REASON, Reason, SporeError, reason_of
from protocol.events import CatchUp
from protocol.fleet import WATCH_KIND
from protocol.names import INDEX_KIND, called
from protocol.retention import live_expiry
from protocol.retention.versions.lineage import is_database
from protocol.streams import pruning
from protocol.values import Batch, Digest, Record

HELD_SECONDS = 5.0  # between updates on a holder that does not want the replica itself
TICK_SECONDS = 0.25
SWEEP_SECONDS = 300.0  # between passes over all streams, which find repairs, evictions and expired streams
CATCH_UP_SECONDS = 15.0  # between requests for the sketches of all peers, while a deletion waits for them
SHARE_MAX = 0.2  # of the time that one replica may keep a thread busy
SNAPSHOTS_TRIED = 16  # the newest may still be on their way
THREADS = 2


class Assembler(ABC):
    """Calls `_refresh` for each stream that has a new record, and periodically for all."""

    retries_max = math.inf  # after more consecutive failures, only a new record or a sweep repeats the attempt

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self.frozen: Collection[str] = ()  # these replicas may be the only copies of their data
        self.is_started = False  # its notes are loaded, so it can judge new records
        self._stale: set[str] = set()
        self._running: set[str] = set()
        self._due_at: dict[str, float] = {}
        self._troubles: dict[str, tuple[Reason, int]] = {}  # the last failure, and how many there were in a row
        self._deleted: dict[str, tuple[str, float]] = {}  # the path of a deleted name's replica, and since when
        self._catch_up_at = 0.0
        self._wake = asyncio.Event()
        self._threads = ThreadPoolExecutor(THREADS, "replicas")

    @abstractmethod
    def _built(self) -> Collection[str]:
        """Return the streams that have a replica here."""

    @abstractmethod
    async def _swept(self) -> Collection[str]:
        """Return the streams that the next sweep visits."""

    def _kinds(self) -> set[str]:
        """Return the kinds that have snapshots. No node assembles those of runs and watched directories."""
        return {*self._context.manifest.folders(INDEX_KIND)} - {WATCH_KIND}

    @abstractmethod
    def _concerns(self, record: Record) -> bool:
        """Whether a new record may call for a first replica."""

    @abstractmethod
    async def _refresh(self, stream: str) -> float:
        """Create, update or remove a stream's replica. Return the seconds until the next attempt."""

    def _awaits_content(self, record: Record) -> bool:
        """Whether a new record calls for no attempt, because the arrival of its content will start one."""
        return False

    def start(self, task_name: str) -> None:
        self.is_started = True
        self._context.spawn(self._context.persist(self.run), permanent=f"periodic: {task_name}")

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def on_committed(self, batches: Iterable[Batch]) -> None:
        built = self._built()
        cleanups = self._context.core.policy.cleanups
        for batch in batches:
            for record in batch.rows.records:
                if not (built or record.name.startswith("spore") or is_database(record)):
                    continue  # most records, on most nodes
                if self._awaits_content(record):
                    continue
                stream = (retired_epoch(record.name) or (called(record.name),))[0]
                if stream in built or self._concerns(record):
                    self.refresh_soon(stream)
                elif cleaned := cleanups.name_in(record):
                    self.refresh_soon(cleaned)
            for key in batch.forget_records:
                if key.name in built:
                    self.refresh_soon(key.name)

    def refresh_soon(self, stream: str) -> None:
        """Schedule an attempt to create, update or remove a replica."""
        self._stale.add(stream)
        self._wake.set()

    def trouble_of(self, stream: str) -> Reason:
        """Return the error of the last attempt, if that failed."""
        reason, _ = self._troubles.get(stream, (NO_REASON, 0))
        return reason

    def _note_deletion(self, stream: str, path: str) -> None:
        self._deleted.setdefault(stream, (path, time.monotonic()))

    def leftovers(self) -> list[tuple[str, str, float]]:
        """Return the name and path of each replica whose name was deleted, and since when by the monotonic clock."""
        return [(stream, *rest) for stream, rest in self._deleted.items() if stream in self._built()]

    def catch_up(self) -> bool:
        """Return whether this node has its peers' rows, and otherwise ask them. Random comparisons take minutes."""
        context = self._context
        if context.core.streams.is_up_to_date():
            return True
        if context.core.ctx.scope is None and context.loop.time() >= self._catch_up_at:
            self._catch_up_at = context.loop.time() + CATCH_UP_SECONDS
            context.post(CatchUp())
        return False

    async def _delete_if_expired(self, newest: Record) -> bool:
        """Delete a stream on all nodes if it has been unchanged for its kind's `expire_after`. Return whether it was.

        `live_expiry` has the rule, which needs a second node's clock. This node also waits until it has scanned its
        root and its own file has no unsaved change, because the stream would otherwise only look unchanged.
        """
        context = self._context
        view = context.core.streams
        stream = called(newest.name)
        kind = context.fleet.kind(newest.kind)
        if kind is not None and kind.expire_after_seconds is not None:
            left_seconds = kind.expire_after_seconds - age_ms(newest.hlc, context.now_ms()) / 1000
            if abs(left_seconds) < SWEEP_SECONDS:  # the sweeps of two nodes would otherwise delay the expiry
                self._check_expiry_soon(stream)
            is_ours_to_expire = newest.origin == context.node and context.core.ctx.scope is None
            if left_seconds < 0 and is_ours_to_expire and not self.catch_up():
                self._check_expiry_soon(stream)  # in a busy fleet, this node is behind again by the next sweep
        await ask_all(context, live_expiry.state_time(view, newest))  # publishes this node's clock, if needed
        if not live_expiry.has_expired(view, newest):
            return False
        if not context.core.retention.has_started() or context.ingestor.live.lags().get(stream):
            return False
        await ask_all(context, pruning.delete_stream(view, stream, stamp_ms(newest.hlc), is_expired=True))
        why = f"has not changed within expire_after of the kind {newest.kind}"
        context.report(Report("info", "expired", f"{stream} {why}; all nodes delete its snapshots"))
        return True

    def _check_expiry_soon(self, stream: str) -> None:
        self.refresh_soon(stream)

    async def run(self) -> None:
        """Update the replicas as they become due, until cancelled."""
        loop, sweep_at = self._context.loop, 0.0
        while True:
            now = loop.time()
            if now >= sweep_at:
                sweep_at = now + (SWEEP_SECONDS if sweep_at else 2 * HELD_SECONDS)  # a new node first catches up
                self._stale.update(await self._swept())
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

    async def _in_thread[**P, T](self, work: Callable[P, T], *arguments: P.args, **options: P.kwargs) -> T:
        if self._context.ingestor.stopping:
            raise SnapshotStoppedError("the agent is stopping")
        return await self._context.loop.run_in_executor(self._threads, partial(work, *arguments, **options))

    async def _refresh_guarded(self, stream: str) -> None:
        loop = self._context.loop
        began, had_file, seconds = loop.time(), stream in self._built(), HELD_SECONDS
        try:
            seconds = 0.0 if stream in self.frozen else await self._refresh(stream)
            self._troubles.pop(stream, None)
        except SporeError as error:
            last, failures = self._troubles.get(stream, (NO_REASON, 0))
            self._troubles[stream] = reason_of(error), failures + 1
            if failures < self.retries_max:
                self._stale.add(stream)
            if last != str(error) and not self._context.ingestor.stopping:
                self._context.report(Report("warning", "not_published", f"could not assemble {stream}: {error}"))
        finally:
            self._running.discard(stream)
            if stream not in self._built():
                self._deleted.pop(stream, None)
            busy_seconds = min(HELD_SECONDS, loop.time() - began) if had_file else 0
            self._due_at[stream] = began + max(seconds, busy_seconds / SHARE_MAX)

    def _is_holder(self, snapshots: list[Record]) -> bool:
        """Whether this node has or expects the parts of a stream that another store writes."""
        core, newest = self._context.core, snapshots[0]
        if core.ctx.excluded or core.policy.was_written_here(newest):
            return False
        if core.policy.wants(newest) or core.policy.is_target(newest):
            return True
        return any(self._has_content(index.digest) for index in snapshots[:SNAPSHOTS_TRIED])

    def _has_content(self, digest: Digest) -> bool:
        return self._context.core.backlog.has_bytes(digest)

    def held(self, index: Record) -> list[Record] | None:
        """Return a snapshot's records if this node has the content of all."""
        core = self._context.core
        records = core.streams.whole(index) if self._has_content(index.digest) else None
        return records if records and all(self._has_content(record.digest) for record in records) else None
