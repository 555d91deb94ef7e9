"""Keeps the stream of one live database or log up to date. Runs on the event loop; `tracker` does the reading."""

from __future__ import annotations

import asyncio
import math
import os
import random
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from node.ingest.log_source import LogSource
from node.ingest.sqlite.offline_copy import InUseElsewhereError
from node.ingest.sqlite.reset_detection import label_of
from node.ingest.sqlite.snapshot import SnapshotStoppedError, SourceBusyError
from node.ingest.sqlite.source import DatabaseSource
from node.live import marks
from node.live.capture import Snapshot
from node.live.lag import Lag
from node.live.resets import keep_apart
from node.live.tracker import SHARE_MAX, Surroundings, Tracker
from node.runtime.context import AgentContext
from node.streams import history
from node.streams.registry import Streams
from node.streams.writer import StreamWriter
from protocol import events as e
from protocol.composites import Meta
from protocol.effects import Inline, Report
from protocol.errors import NO_REASON, Reason, SporeError, code_of
from protocol.names import called
from protocol.replication.lineage import NOTE
from protocol.replication.protected_copies import has_halved, used_bytes
from protocol.streams import live_retention
from protocol.streams.shrinking import data_bytes
from protocol.streams.writer import MissingPartsError
from protocol.values import Record, RecordKey, text_in
from storage.blobstore.ingest import Accepted
from storage.errors import FileGoneError

BATCH_SECONDS = 0.7  # between snapshots of a database: half of this, and the transfer, is its typical lag
LOG_BATCH_SECONDS = 5.0
SNAPSHOTS_PER_SECOND = 8.0  # for all files of a node together: each costs the fleet about 40 ms of CPU time
POLL_FRAMES = 200  # the WAL is read about this often, well before the writer restarts it after 1,000 frames
POLL_SECONDS_MIN = 0.01
IDLE_SECONDS = 30.0  # after this long without a change, the follower closes the file and waits for the watcher
ASLEEP_SECONDS = 600.0  # after this long, it also frees its page table and ends its epoch
DORMANT_SECONDS = 3600.0  # between its wake-ups after that
PRUNE_SECONDS = 30.0
JUDGE_SECONDS = 60.0  # between checks for a reset while no gap suggests one
AGAIN_SECONDS = 5.0  # after a failure
POLICY = live_retention.LivePolicy()

T = TypeVar("T")


@dataclass(slots=True)
class Shared:
    """The resources that the followers of one node share."""

    context: AgentContext
    streams: Streams
    quick: Executor
    slow: Executor  # for laps of large files, which must not delay the other files
    followers: dict[str, Follower] = field(default_factory=dict)  # by path

    def count(self, since_seconds: float, at: Callable[[Follower], float]) -> int:
        return max(1, sum(at(follower) >= since_seconds for follower in self.followers.values()))


class Follower:
    """Follows one file from `run` until `end`. `turn` keeps whole snapshots of it from overtaking the stream's."""

    def __init__(self, shared: Shared, name: str, path: str, turn: asyncio.Lock | None, whole_bytes_max: int) -> None:
        self._shared, self._context, self._now = shared, shared.context, shared.context.loop.time
        self.name, self.path, self.is_log, self._turn = name, path, turn is None, turn or asyncio.Lock()
        self._whole_bytes_max = whole_bytes_max
        self.head: Record | None = None
        self.is_large = True  # until the first snapshot tells
        self.whole_wanted_after: RecordKey | None = None  # the whole version that only another one can succeed
        self.final = self.closed = False  # for a log: see `LogSource`
        self.wants_comparison = False  # for a log: a safety check needs all of it to be compared with the stream
        self.saved_stat = (0, 0, 0)  # for a log: the state of the file that the newest snapshot has in full
        self.trouble = NO_REASON
        self.lag = Lag(self._now())
        self.asked_at = self.changed_at = self._now()
        self.looked_at = self.lapped_at = self._pruned_at = self._hurried_at = -math.inf
        self._retired = history.RetiredCounts(self._context, name)
        self.answered, self._wake = asyncio.Event(), asyncio.Event()
        self._due_at = self._lap_due_at = self._retry_at = self._judge_at = 0.0
        self._poll_seconds = BATCH_SECONDS
        self._tracker: Tracker | None = None
        self._writer: StreamWriter | None = None
        self._compared: Record | None = None  # the newest snapshot with a sample of the database's rows
        self._last_of_file: Record | None = None  # the snapshot before the file may have been replaced, until judged
        self._apart: list[tuple[Record, Record]] = []  # snapshots, and their copies under new names until durable
        self._ended = self._has_locked = False

    # --- requests ---

    def ask(self) -> None:
        self.asked_at = self._now()
        self._wake.set()

    def notice(self) -> None:
        """Note that the watcher has seen a change."""
        if self._is_idle:
            self.lag.woken(self._now())
            self.changed_at = self._now()
            self._wake.set()

    def end(self) -> None:
        self._ended = True
        self._wake.set()

    @property
    def has_ended(self) -> bool:
        return self._ended

    @property
    def _is_idle(self) -> bool:
        return self._now() - self.changed_at > IDLE_SECONDS

    def _is_stopping(self) -> bool:
        return self._ended or self._context.ingestor.stopping

    # --- the loop ---

    async def run(self) -> None:
        try:
            while not self._is_stopping():
                self._wake.clear()
                began = self._now()
                await self._attempt(began)
                self.answered.set()
                await self._guarded(self._maintain)
                await self._sleep(began)
            await self._release()
        finally:
            self._ended = True
            self.answered.set()

    async def _sleep(self, began: float) -> None:
        until = began + self._poll_seconds
        until = min(until, self._due_at) if self._due_at > began else until
        if self._is_idle:
            if self._tracker is not None and not self._is_stopping():
                await self._in(self._shared.quick, self._tracker.source.close)
            until = began + (PRUNE_SECONDS if self._tracker is not None else DORMANT_SECONDS)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                await self._wake.wait()

    async def _attempt(self, began: float) -> None:
        asked, ending = self.looked_at < self.asked_at, (self.final, self.closed)
        is_asleep = self._tracker is None and self._is_idle
        if asked or not (is_asleep or began < self._retry_at):
            await self._guarded(partial(self._step, began, asked))
        if asked and ending == (self.final, self.closed):  # or the attempt may have left out a log's partial line
            self.looked_at = began

    async def _guarded(self, work: Callable[[], Awaitable[None]]) -> None:
        try:
            await work()
        except Exception as error:  # one file's failure must not end its replication
            await self._failed(error)

    async def _failed(self, error: Exception) -> None:
        if self._is_stopping():
            return
        is_busy = isinstance(error, SourceBusyError | InUseElsewhereError)
        has_moved = isinstance(error, InUseElsewhereError) and not self._context.ingestor.databases.is_ours(self.path)
        if has_moved or (isinstance(error, FileNotFoundError | FileGoneError) and await self._is_gone()):
            self._ended = True
            return
        if not is_busy:
            await self._release()
            self.lag.changed()
        self.changed_at = self._now()
        self._retry_at = self._now() + (0 if isinstance(error, SourceBusyError) else AGAIN_SECONDS)
        is_brief = is_busy and self.looked_at >= self.asked_at and self.lag.unread_seconds(self._now()) < AGAIN_SECONDS
        why = f"{error}" if isinstance(error, SporeError) else f"{type(error).__name__}: {error}"
        if why != self.trouble and not is_brief:
            self.trouble = Reason(code_of(error), why)
            self._context.report(Report("warning", "snapshot_failed", f"{self.path}: {why}"))

    async def _is_gone(self) -> bool:
        return not await self._in(self._shared.quick, os.path.exists, self._context.store.root / self.path)

    async def _in(self, threads: Executor, work: Callable[..., T], *arguments: object) -> T:
        return await self._context.loop.run_in_executor(threads, partial(work, *arguments))

    async def _step(self, began: float, asked: bool) -> None:
        tracker = self._tracker or await self._open()
        source = tracker.source
        if isinstance(source, LogSource):
            source.final, source.closed = self.final, self.closed
            self._compare_if_due(source, began)
        frames = source.wal.total_frames if isinstance(source, DatabaseSource) else 0
        if not await self._in(self._shared.quick, tracker.look):
            self._caught_up(tracker, began, None)
        else:
            self.changed_at = began
            self.lag.changed()
            self._classify(source.size)
            if asked or began >= max(self._due_at, self._lap_due_at if tracker.needs_lap else 0):
                await self._context.ingestor.wait_for_space()
                async with self._turn:
                    await self._snapshot(tracker, began, asked)
        if isinstance(source, DatabaseSource):
            share = POLL_FRAMES / max(1, source.wal.total_frames - frames)
            self._poll_seconds = min(BATCH_SECONDS, max(POLL_SECONDS_MIN, self._poll_seconds * min(2.0, share)))
        else:
            self._poll_seconds = self._batch_seconds()

    def _compare_if_due(self, source: LogSource, now: float) -> None:
        """Look for edits in the middle of a log, for a safety check or once it has stayed closed for a while."""
        if self.wants_comparison:
            self.wants_comparison = False
            source.gap |= source.may_differ or source.hides_writes
        elif self.closed and now - self.changed_at > LOG_BATCH_SECONDS:
            source.gap |= source.may_differ

    def _classify(self, size: int) -> None:
        """Decide whether the stream replaces whole versions. It then does so for good, even if the file shrinks."""
        was_large = self.head is not None and marks.LARGE_MARK in self.head.meta
        self.is_large = self.is_log or was_large or size > self._whole_bytes_max

    def _batch_seconds(self) -> float:
        interval = self._context.fleet.routing_for(self._context.node).auto_sync_interval_seconds
        busy = self._shared.count(self._now() - IDLE_SECONDS / 2, lambda follower: follower.changed_at)
        return max(min(interval, LOG_BATCH_SECONDS) if self.is_log else BATCH_SECONDS, busy / SNAPSHOTS_PER_SECOND)

    def _caught_up(self, tracker: Tracker, began: float, index: Record | None) -> None:
        self.trouble = NO_REASON
        self.lag.caught_up(began, index)
        if isinstance(tracker.source, LogSource) and tracker.source.stat[1] == tracker.saved_bytes:
            self.saved_stat = tracker.source.stat

    # --- snapshots ---

    async def _open(self) -> Tracker:
        """Start an epoch that continues this name's newest snapshot, if that is safe to prune later."""
        context, view = self._context, self._context.core.streams
        group = context.fleet.nfs_members(context.node) or (context.node,)
        ours = [index for index in view.snapshots(self.name) if marks.is_paged(index) and index.origin in group]
        parent = next((index for index in ours if view.is_recoverable(index)), None)
        self._compared = next((index for index in ours if text_in(index.meta, NOTE)), None)
        if parent and text_in(parent.meta, marks.STORE) != self._store and not (self._compared or self.is_log):
            parent = None  # an earlier machine of this name wrote it, and nothing tells whether we have its rows
        self.head, self._last_of_file = parent, self._last_of_file or parent
        self._writer = self._shared.streams.open(self.name, parent)
        digests = [record.digest for record in (view.whole(parent) if parent else None) or ()]
        self._tracker = await self._in(self._shared.slow if digests else self._shared.quick, self._resume, digests)
        return self._tracker

    @property
    def _store(self) -> str:
        return self._context.store.uuid.hex()[:8]

    def _resume(self, digests: list[bytes]) -> Tracker:
        context = self._context
        callbacks = (self._add_part, self._is_stopping, context.ingestor.databases.may_open, self._on_lock)
        tracker = Tracker(self.path, self.is_log, Surroundings(context.blobstore, context.directory, *callbacks))
        try:
            tracker.capture.resume(digests)
        except BaseException:
            tracker.close()
            raise
        return tracker

    def _add_part(self, part: Accepted) -> None:
        """Add a part from the tracker's thread."""
        assert self._writer is not None, "a tracker has a writer"
        added = asyncio.run_coroutine_threadsafe(self._writer.add(part), self._context.loop)
        while not self._is_stopping():
            with suppress(TimeoutError):
                return added.result(1.0)
        added.cancel()
        raise SnapshotStoppedError(f"the snapshot of {self.path} was cancelled")

    def _on_lock(self) -> None:
        if not self._has_locked:
            self._has_locked = True
            why = "commits too fast for its journals to be followed, so its copies will block its writer"
            self._context.report_from_thread(
                Report("warning", "writer_blocked", f"{self.path} {why}; use `PRAGMA journal_mode=WAL`")
            )

    async def _snapshot(self, tracker: Tracker, began: float, asked: bool, again: bool = True) -> None:
        shared, last_chance = self._shared, self._context.ingestor.databases.until_seconds < math.inf
        threads = shared.slow if tracker.needs_lap and tracker.source.size > self._whole_bytes_max else shared.quick
        self._due_at = began + self._batch_seconds()
        try:
            snapshot = await self._in(threads, tracker.take, asked, last_chance)
        finally:
            if tracker.lap_seconds is not None:
                self.lapped_at, self._judge_at = self._now(), 0.0
                lapping = shared.count(self.lapped_at - JUDGE_SECONDS, lambda follower: follower.lapped_at)
                self._lap_due_at = began + tracker.lap_seconds * lapping / SHARE_MAX
        self._classify(tracker.saved_bytes)
        if snapshot is None:
            self._caught_up(tracker, began, None)
            return
        meta = (*snapshot.meta, (marks.STORE, self._store), *([marks.LARGE_MARK] if self.is_large else []))
        before = self.head
        try:
            self.head = await self._commit(snapshot, (*meta, *await self._judged(tracker, began)))
        except MissingPartsError as missing:
            if not again:
                raise
            tracker.capture.lose((*missing.digests, snapshot.index.digest))
            await self._snapshot(tracker, began, asked, again=False)
            return
        self._prune_soon_after_loss(before, self.head)
        self._compared = self.head if text_in(self.head.meta, NOTE) else self._compared
        self._caught_up(tracker, began, self.head)

    async def _commit(self, snapshot: Snapshot, meta: Meta) -> Record:
        assert self._writer is not None, "a tracker has a writer"
        disposable = isinstance(snapshot.index.source, Inline) and self._context.core.members.has_contact()
        return await self._writer.commit(snapshot.index, snapshot.needs, meta, disposable=disposable)

    async def _judged(self, tracker: Tracker, began: float) -> Meta:
        """If it is time, check whether a large database was recreated. Return any new sample of its rows."""
        if tracker.was_replaced():
            self._last_of_file = self._last_of_file or self.head
        if self.is_log or not self.is_large:
            self._last_of_file = None
            return ()
        if began < self._judge_at:
            return ()
        detector, compared = self._context.ingestor.databases.detector(self.path), self._compared
        check = await self._in(self._shared.quick, tracker.judge, detector, compared)
        self._judge_at = began + (JUDGE_SECONDS if check and check.has_sample else AGAIN_SECONDS if check else 0)
        if check is None:
            return ()
        if not check.apart or compared is None:
            self._last_of_file = None
            return check.note
        # A later snapshot has more rows, unless they were deleted in place at some time since the comparison.
        later = self._last_of_file if self._last_of_file and self._last_of_file.order > compared.order else compared
        old = later if marks.size_of(later) >= marks.size_of(compared) else compared
        try:
            kept = await keep_apart(self._context, old, label_of(old))
        except SporeError as error:  # the next check tries again, and until then the history keeps the old content
            self._context.report(Report("warning", "snapshot_failed", f"{self.path} was recreated, but {error}"))
            return ()
        self._apart.append((old, kept))
        self._last_of_file = None
        message = f"{self.name} was recreated; its previous content is kept as {called(kept.name)}"
        self._context.report(Report("warning", "begun_anew", message))
        return check.note

    # --- maintenance ---

    async def _prune(self, writer: StreamWriter, is_last: bool = False) -> None:
        """Protect the snapshot before a loss, and retire those that no rule keeps. `is_last` also ends the epoch."""
        context, view = self._context, self._context.core.streams
        protected = await history.protect(context, self.name)
        self._apart = [(old, kept) for old, kept in self._apart if live_retention.awaits_copy(view, kept)]
        staying = [*protected, *(old for old, _ in self._apart), *filter(None, [self._last_of_file])]
        epochs, now_ms = view.epochs(self.name), context.now_ms()
        wanted = {index.key for index in POLICY.by_age(view.snapshots(self.name), now_ms)}

        def policy(snapshots: Sequence[Record]) -> list[Record]:
            return [*POLICY.kept(snapshots, epochs, now_ms), *staying]

        def count(index: Record) -> None:
            self._retired.add(live_retention.TOO_LARGE if index.key in wanted else live_retention.THINNED)

        with history.noting_retired(context, self.name, count):
            await (self._shared.streams.close(writer, policy) if is_last else writer.prune(policy))
        self._retired.log(is_last)

    def _prune_soon_after_loss(self, before: Record | None, after: Record) -> None:
        """Have a loss of half reported at once, but not more often than pruning runs anyway."""
        has_shrunk = before is not None and has_halved(data_bytes(before), data_bytes(after))
        if has_shrunk and self._now() - self._hurried_at > PRUNE_SECONDS:
            self._pruned_at, self._hurried_at = -math.inf, self._now()

    async def _maintain(self) -> None:
        """Prune the history, replace lost parts, and delete the whole versions that the stream has replaced."""
        now, writer, tracker = self._now(), self._writer, self._tracker
        if tracker is not None and self.is_large and self.head is not None:
            await self._supersede(tracker, self.head)
        if now - self._pruned_at < PRUNE_SECONDS or writer is None or tracker is None:
            return
        self._pruned_at = now + random.uniform(-2, 2)  # so that the files of a node do not all prune at once
        self.lag.seconds(now, self._context.core.streams.is_durable)
        with suppress(MissingPartsError):  # the stream was deleted, and only a change of the file brings it back
            tracker.capture.lose(writer.lost() if self._context.core.members.has_contact() else ())
        if now - self.changed_at > ASLEEP_SECONDS and not tracker.capture.has_lost:
            await self._release()
        else:
            await self._prune(writer)

    async def _supersede(self, tracker: Tracker, head: Record) -> None:
        context = self._context
        whole = live_retention.replaced_version(context.core.streams, head)
        if whole is None or whole.key == self.whole_wanted_after:
            return
        continued: bool | None = self.is_log
        if not self.is_log and text_in(whole.meta, NOTE) and not has_halved(used_bytes(whole), data_bytes(head)):
            continued = await self._in(self._shared.quick, tracker.has_rows_of, whole)
        if continued and context.core.ctx.current(self.name) == whole:
            await context.ask(lambda number: e.Remove(number, self.name, superseded=True))
        elif continued is False:  # the scheduler compares the next whole version with it, and keeps it apart
            self.whole_wanted_after = whole.key
            context.ingestor.databases.want(self.path)

    async def _release(self) -> None:
        """Close the file and end the epoch. The next attempt resumes from the newest snapshot."""
        if self._context.ingestor.stopping:
            return  # the threads take no more work
        tracker, writer, self._tracker, self._writer = self._tracker, self._writer, None, None
        if tracker is not None:
            with suppress(OSError):
                await self._in(self._shared.quick, tracker.close)
        if writer is not None:
            with suppress(SporeError):  # the next writer prunes this epoch
                await self._prune(writer, is_last=True)
