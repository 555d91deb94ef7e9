"""Keeps the stream of one live database or log up to date. Runs on the event loop.

The follower decides what happens next. `tracker` reads the file, `pacing` says when, `resets` detects a recreated
database, and `pruner` retires old snapshots.
"""

import asyncio
import os
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from node.base.files.stability import last_commit_ns
from node.capture.live.capture import Snapshot
from node.capture.live.lag import Lag
from node.capture.live.pacing import (
    BATCH_SECONDS,
    IDLE_SECONDS,
    LOG_BATCH_SECONDS,
    RETRY_SECONDS,
    SCANNING_SECONDS,
    SNAPSHOTS_PER_SECOND,
    Pacing,
    Requests,
)
from node.capture.live.pruner import PRUNE_SECONDS, Pruner
from node.capture.live.resets import ResetGuard
from node.capture.live.tracker import RowComparison, Tracker, TrackerServices
from node.context.context import AgentContext
from node.ingest.root.log_source import LogSource
from node.replicas.live import marks
from node.sqlite.offline_copy import InUseElsewhereError
from node.sqlite.snapshot import SnapshotStoppedError, SourceBusyError
from node.sqlite.source import DatabaseSource
from node.streams.registry import Streams
from node.streams.writer import StreamWriter
from protocol import events as e
from protocol.clock import modified_ns
from protocol.composites import Meta
from protocol.effects import Inline, Report
from protocol.errors import NO_REASON, Reason, SporeError, code_of
from protocol.retention import live_retention
from protocol.retention.shrinking import data_bytes
from protocol.retention.versions import found_files
from protocol.retention.versions.lineage import NOTE, SMALL_BYTES_MAX
from protocol.retention.versions.protected_copies import has_halved, used_bytes
from protocol.streams.writer import MissingPartsError
from protocol.values import Digest, Record, RecordKey, text_in
from storage.blobstore.ingest import Accepted
from storage.errors import FileGoneError

END_EPOCH_SECONDS = 600.0  # after this long without a change, the follower frees its page table and ends its epoch
DORMANT_SECONDS = 3600.0  # between its wake-ups after that


@dataclass(slots=True)
class Shared:
    """The resources that the followers of one node share."""

    context: AgentContext
    streams: Streams
    quick: Executor
    slow: Executor  # for full scans of large files, which must not delay the other files
    followers: dict[str, Follower] = field(default_factory=dict)  # by path

    def changing_files(self, now: float) -> int:
        """Return the number of files that changed recently, and so share the node's snapshots. At least 1."""
        since = now - IDLE_SECONDS / 2
        return max(1, sum(follower.pacing.changed_at >= since for follower in self.followers.values()))

    def scanning_files(self, now: float) -> int:
        """Return the number of files that had a full scan recently, and so share the CPU time for those. At least 1."""
        since = now - SCANNING_SECONDS
        return max(1, sum(follower.pacing.scanned_at >= since for follower in self.followers.values()))


@dataclass(slots=True)
class LogState:
    """The part of a follower's state that only a log uses."""

    final: bool = False  # `LogSource` describes these two, which decide whether a partial last line is copied
    closed: bool = False
    wants_comparison: bool = False  # a safety check needs all of the log to be compared with the stream
    saved_stat: tuple[int, int, int] = (0, 0, 0)  # the inode, size and mtime of the file that the stream has in full


class Follower:
    """Follows one file from `run` until `end`.

    A database has a `snapshot_lock`, which keeps its whole snapshots from overtaking the stream's. A log has None.
    """

    def __init__(self, shared: Shared, name: str, path: str, snapshot_lock: asyncio.Lock | None) -> None:
        self._shared = shared
        self._context = shared.context
        self.name = name
        self.path = path
        self.is_log = snapshot_lock is None
        self._snapshot_lock = snapshot_lock or asyncio.Lock()

        now = self._now()
        self.requests = Requests(requested_at=now)
        self.pacing = Pacing(changed_at=now)
        self.lag = Lag(now)
        self.log = LogState()
        self.needs_successor: RecordKey | None = None  # the whole version that only another whole version may succeed
        self._resets = ResetGuard(self._context, name, path, shared.quick, shared.slow)
        self._pruner = Pruner(self._context, name, self._resets)

        self.head: Record | None = None  # the index of the newest snapshot
        self.saved_at = -1.0  # when the last attempt began whose state `head` has
        self.trouble = NO_REASON  # why the last attempt failed
        self.has_ended = False
        self._wake = asyncio.Event()
        self._has_warned_of_locks = False
        # These two exist from `_begin_epoch` to `_end_epoch`.
        self._tracker: Tracker | None = None
        self._writer: StreamWriter | None = None

    def _now(self) -> float:
        return self._context.loop.time()

    async def _in_thread[T](self, threads: Executor, work: Callable[..., T], *arguments: object) -> T:
        return await self._context.loop.run_in_executor(threads, work, *arguments)

    # --- requests ---

    def request_snapshot(self) -> None:
        """Have everything that was written so far saved at once, regardless of the pauses between snapshots."""
        self.requests.requested_at = self._now()
        self._wake.set()

    def note_change(self) -> None:
        """Resume polling an idle file in which the watcher has seen a change. Any other file is polled anyway."""
        now = self._now()
        if self.pacing.is_idle(now):
            self.lag.woken(now)
            self.pacing.changed_at = now
            self._wake.set()

    def note_log_state(self, *, is_open: bool, final: bool) -> None:
        """Note whether a log is still open. Once it is closed or `final`, its partial last line must be saved too.

        Earlier attempts have left that line out, so they no longer answer any request.
        """
        self.log.closed = not is_open
        if self.log.closed or final:
            self.log.final = final
            self.requests.attempted_at = -1.0
            self.request_snapshot()

    def end(self) -> None:
        """Make `run` cancel its current attempt, end its epoch and return."""
        self.has_ended = True
        self._wake.set()

    def _is_stopping(self) -> bool:
        """Whether this follower or the whole agent is ending, which cancels a snapshot. Thread-safe."""
        return self.has_ended or self._context.ingestor.stopping

    # --- the loop ---

    async def run(self) -> None:
        """Poll the file, take snapshots and maintain the stream, until `end` or a shutdown.

        A failed step is retried and does not end the loop, because the file would then be left without replication.
        """
        try:
            while not self._is_stopping():
                self._wake.clear()
                began = self._now()
                await self._attempt(began)
                self.requests.attempt_ended.set()
                await self._handling_failure(self._maintain)
                await self._sleep(began)
            await self._end_epoch()
        finally:
            self.has_ended = True
            self.requests.attempt_ended.set()

    async def _sleep(self, began: float) -> None:
        """Wait for the next poll or a wake-up. An idle file is closed, and the follower wakes only for maintenance.

        An idle file thus costs no descriptor and no polls. The watcher reports its next change (`note_change`).
        """
        if self.pacing.is_idle(self._now()):
            if self._tracker is not None and not self._is_stopping():
                await self._in_thread(self._shared.quick, self._tracker.source.close)
            until = began + (PRUNE_SECONDS if self._tracker is not None else DORMANT_SECONDS)
        else:
            until = self.pacing.next_poll_at(began)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                await self._wake.wait()

    async def _attempt(self, began: float) -> None:
        """Poll the file, unless it is dormant or has just failed and nobody waits. Then answer the pending request.

        A log that was closed or became final meanwhile gets no answer: the attempt may have left out its partial line.
        """
        is_requested = self.requests.is_pending
        log_ending_before = (self.log.final, self.log.closed)
        is_dormant = self._tracker is None and self.pacing.is_idle(self._now())
        is_backing_off = began < self.pacing.retry_at
        if is_requested or not (is_dormant or is_backing_off):
            await self._handling_failure(partial(self._poll, began, is_requested))
        if is_requested and log_ending_before == (self.log.final, self.log.closed):
            self.requests.attempted_at = began

    async def _handling_failure(self, work: Callable[[], Awaitable[None]]) -> None:
        """Run one step of the loop, and recover from any error, which must not end the file's replication."""
        try:
            await work()
        except Exception as error:
            await self._recover_from(error)

    async def _recover_from(self, error: Exception) -> None:
        """After a failure, end if the file was deleted. Otherwise report the failure and retry.

        A busy file leaves the tracker usable. After any other error its state is unknown, so a new epoch starts from
        the newest snapshot.
        """
        if self._is_stopping():
            return
        path = self._context.store.root / self.path
        is_missing = isinstance(error, FileNotFoundError | FileGoneError)
        if is_missing and not await self._in_thread(self._shared.quick, os.path.exists, path):
            self.has_ended = True
            return
        is_busy = isinstance(error, SourceBusyError | InUseElsewhereError)
        if not is_busy:
            await self._end_epoch()
            self.lag.changed()
        now = self._now()
        self.pacing.changed_at = now  # so that the file does not become idle with unsaved changes
        # A local writer's lock is usually brief, so the next poll tries again.
        self.pacing.retry_at = now if isinstance(error, SourceBusyError) else now + RETRY_SECONDS
        # A short lock that nobody is waiting for is routine.
        is_routine = is_busy and not self.requests.is_pending and self.lag.unread_seconds(now) < RETRY_SECONDS
        if not is_routine:
            self._report_failure(error)

    def _report_failure(self, error: Exception) -> None:
        """Keep an error as the reason why the file is not saved, and log it unless it repeats the last one."""
        why = f"{error}" if isinstance(error, SporeError) else f"{type(error).__name__}: {error}"
        if why != self.trouble:
            self.trouble = Reason(code_of(error), why)
            self._context.report(Report("warning", "snapshot_failed", f"{self.path}: {why}"))

    async def _poll(self, began: float, is_requested: bool) -> None:
        """Check the file for changes, take a snapshot if one is requested or due, and set the next polling interval.

        A database is polled more often than it gets snapshots, so that its WAL is read before the writer restarts it.
        """
        if self._tracker is not None and self._was_undeleted():
            await self._end_epoch()
        if self._tracker is None and await self._stays_deleted():
            self.lag.caught_up(began, None)
            self.saved_at = began
            return
        tracker = self._tracker or await self._begin_epoch()
        source = tracker.source
        if isinstance(source, LogSource):
            source.sent_bytes = marks.size_of(self.head) if self.head else 0
            source.final = self.log.final
            source.closed = self.log.closed
            self._scan_log_if_due(source, began)
        frames_before = source.wal.total_frames if isinstance(source, DatabaseSource) else 0

        if await self._in_thread(self._shared.quick, tracker.may_have_changes, is_requested):
            self.pacing.changed_at = began
            self.lag.changed()
            if is_requested or self.pacing.is_snapshot_due(began, tracker.needs_scan):
                # The snapshot's records need space in the agent's own WAL.
                await self._context.ingestor.wait_for_space()
                self._context.ingestor.databases.cancel_whole_snapshot(self.path)
                # The lock keeps a whole snapshot of an older state from becoming the newer version.
                async with self._snapshot_lock:
                    await self._snapshot(tracker, began, is_requested)
        else:
            await self._resets.repeat_failed_check(tracker, self.head)
            self._note_saved(tracker, began, None)

        batch_seconds = self._batch_seconds()
        if isinstance(source, DatabaseSource):
            self.pacing.adapt_to_wal(source.wal.total_frames - frames_before, batch_seconds)
        else:
            self.pacing.poll_seconds = batch_seconds

    def _scan_log_if_due(self, source: LogSource, now: float) -> None:
        """Force a full scan of a log that may have been edited in the middle, which a poll cannot see.

        A scan is expensive, so this happens only for a safety check, or once the log has stayed closed for a while.
        """
        if self.log.wants_comparison:
            self.log.wants_comparison = False
            source.needs_certainty = True
        elif self.log.closed and now - self.pacing.changed_at > LOG_BATCH_SECONDS:
            source.gap |= source.may_differ

    def _was_undeleted(self) -> bool:
        """Whether a restored snapshot has replaced this follower's deleted ones. It may be older than the file."""
        is_deleted = self.head is not None and self._context.core.streams.retirements.covers(self.head)
        return is_deleted and any(map(self._context.core.streams.is_recoverable, self._snapshots_from_this_root()))

    async def _stays_deleted(self) -> bool:
        """Whether this follower's stream was deleted after the file's last change. A new epoch would undo that."""
        if self.head is None:
            return False
        path = self._context.store.root / self.path
        mtime_ns = await self._in_thread(self._shared.quick, lambda: last_commit_ns(path.resolve()))
        ctx = self._context.core.ctx
        return mtime_ns == modified_ns(self.head) and found_files.was_deleted(ctx, self.name, mtime_ns, ctx.now_ms)

    def _batch_seconds(self) -> float:
        """Return the pause between two snapshots. It grows if many files change, to keep SNAPSHOTS_PER_SECOND.

        Each snapshot is a record that all nodes process, so the limit is for all files of this node together.
        """
        own_seconds = BATCH_SECONDS
        if self.is_log:
            routing = self._context.fleet.routing_for(self._context.node)
            own_seconds = min(routing.auto_sync_interval_seconds, LOG_BATCH_SECONDS)
        kind = self._context.fleet.kind_of(self.name)
        if kind is not None and not self._context.core.shutdown.has_notice:  # the final flush must find little to send
            own_seconds = kind.max_lag_or(own_seconds)
        shared_seconds = self._shared.changing_files(self._now()) / SNAPSHOTS_PER_SECOND
        return max(own_seconds, shared_seconds)

    def _note_saved(self, tracker: Tracker, began: float, new_index: Record | None) -> None:
        """Note that the stream has everything that was written before `began`, with or without a new snapshot.

        For a log, `saved_stat` then tells the ingestor that this state of the file needs no whole copy.
        """
        if tracker.damage is None:
            self.trouble = NO_REASON
        else:
            self._report_failure(tracker.damage)
        self.lag.caught_up(began, new_index)
        self.saved_at = began
        tracker.capture.note_commit()
        if self.head is not None:
            self._resets.note_saved(self.head)
        if isinstance(tracker.source, LogSource):
            _, file_bytes, _ = tracker.source.stat
            if file_bytes == tracker.saved_bytes:  # no partial line was left out
                self.log.saved_stat = tracker.source.stat

    # --- epochs ---

    async def _begin_epoch(self) -> Tracker:
        """Open a writer and a tracker that continue this name's stream, so that only changed pages are stored."""
        view = self._context.core.streams
        earlier = self._snapshots_from_this_root()
        parent = next(filter(view.is_recoverable, earlier), None)
        deleted_head = None if earlier else self.head
        self.head = parent or deleted_head
        if not self.is_log:
            self._resets.resume(parent, earlier)
        self._writer = self._shared.streams.open(self.name, parent)
        segments = view.whole(parent) if parent else None
        digests = [record.digest for record in segments or ()]
        # Resuming reads the page hashes of every segment, which must not delay the other files.
        threads = self._shared.slow if digests else self._shared.quick
        self._tracker = await self._in_thread(threads, self._resume_tracker, digests)
        # This node may have evicted segments. A snapshot that only repeats the last one could undo a deletion.
        if self.head is not None and (deleted_head or view.was_stored(self.head)):
            self._tracker.capture.skip_state_of(self.head)
        return self._tracker

    def _snapshots_from_this_root(self) -> list[Record]:
        """Return the snapshots of this file that were read from this root, newest first.

        Those of an earlier machine with this name are left out, because an epoch prunes what it continues.
        """
        core = self._context.core
        snapshots = filter(marks.is_paged, core.streams.snapshots(self.name))
        return list(filter(core.acceptance.lineages.knows, snapshots))

    @property
    def _store_id(self) -> str:
        """The beginning of the store's id, which tells this machine from an earlier one with the same node name."""
        return self._context.store.uuid.hex()[:8]

    def _resume_tracker(self, digests: list[Digest]) -> Tracker:
        """Create a tracker that knows the pages in these segments, so that it stores only the others. Blocks."""
        context = self._context
        services = TrackerServices(
            blobstore=context.blobstore,
            folder=context.directory,
            on_part=self._add_part,
            stop=self._is_stopping,
            is_shared=context.ingestor.databases.writers.is_shared,
            may_open=partial(context.ingestor.databases.may_open, self.path),
            is_writer_down=partial(context.ingestor.databases.is_writer_down, self.path),
            on_lock=self._warn_of_locks,
        )
        tracker = Tracker(self.path, self.is_log, services)
        try:
            tracker.capture.resume(digests)
        except BaseException:
            tracker.close()
            raise
        return tracker

    async def _end_epoch(self) -> None:
        """Close the file, prune once more and end the epoch. The next attempt resumes from the newest snapshot.

        An epoch is one writer's run of snapshots. It ends when the file has long been idle or is no longer followed,
        which frees the page table, and after an error, which leaves that table unreliable.
        """
        if self._context.ingestor.stopping:
            return  # the threads take no more work
        tracker = self._tracker
        writer = self._writer
        self._tracker = None
        self._writer = None
        if tracker is not None:
            with suppress(OSError):
                await self._in_thread(self._shared.quick, tracker.close)
        if writer is not None:
            with suppress(SporeError):  # the next writer prunes this epoch
                await self._pruner.prune(self._shared.streams, writer, end_epoch=True)

    # --- snapshots ---

    def _add_part(self, part: Accepted) -> None:
        """Record a full segment from the tracker's thread, and wait until that is done or the follower stops.

        The part can then be sent while the rest of the file is being read. Waiting passes any error on to the tracker.
        """
        assert self._writer is not None, "a tracker has a writer"
        added = asyncio.run_coroutine_threadsafe(self._writer.add(part), self._context.loop)
        while not self._is_stopping():
            with suppress(TimeoutError):
                return added.result(1.0)
        added.cancel()
        raise SnapshotStoppedError(f"the snapshot of {self.path} was cancelled")

    def _warn_of_locks(self) -> None:
        """Warn once, from the tracker's thread, that copies of this database will block its writer.

        A copy under a lock is the last resort. It slows the user's program down, so the warning says how to avoid it.
        """
        if self._has_warned_of_locks:
            return
        self._has_warned_of_locks = True
        why = "commits too fast for its logs to be followed, so its copies will block its writer"
        self._context.report_from_thread(
            Report("warning", "writer_blocked", f"{self.path} {why}; `spore doctor` has advice")
        )

    async def _snapshot(self, tracker: Tracker, began: float, is_requested: bool, may_retry: bool = True) -> None:
        """Read the file's newest state and commit it to the stream, unless it equals the last snapshot.

        If the commit finds that segments of the snapshot are lost, their pages are read from the file again, once.
        """
        snapshot = await self._read_snapshot(tracker, began, is_requested)
        if snapshot is None:
            self._note_saved(tracker, began, None)
            return
        # The store id tells a replacement machine that the snapshot is not its own.
        meta = (*snapshot.meta, (marks.STORE, self._store_id), marks.LARGE_MARK)
        if is_requested:
            meta += (marks.AWAITED_MARK,)
        previous_head = self.head
        try:
            meta += await self._check_for_reset(tracker, snapshot, began)
            self.head = await self._commit(snapshot, meta)
        except MissingPartsError as missing:
            if not may_retry:
                raise
            # The index was not committed, so its pages must be stored again too.
            tracker.capture.mark_lost((*missing.digests, snapshot.index.digest))
            await self._snapshot(tracker, began, is_requested, may_retry=False)
            return
        self._pruner.hurry_after_loss(previous_head, self.head)
        self._resets.note_commit(self.head)
        self._note_saved(tracker, began, self.head)

    async def _read_snapshot(self, tracker: Tracker, began: float, is_requested: bool) -> Snapshot | None:
        """Have the tracker read the changes in a thread, and postpone the next snapshot and scan even if it fails.

        The pauses bound the CPU time that a busy file takes. A full scan of a large file runs in the slow threads, so
        that it does not delay the other files.
        """
        is_last_chance = self._context.ingestor.databases.is_final_flush
        is_long = tracker.needs_scan and tracker.source.size > SMALL_BYTES_MAX
        threads = self._shared.slow if is_long else self._shared.quick
        self.pacing.snapshot_due_at = began + self._batch_seconds()
        try:
            snapshot = await self._in_thread(threads, tracker.take, is_requested, is_last_chance)
        finally:
            if tracker.scan_seconds is not None:
                now = self._now()
                self.pacing.scanned_at = now
                self.pacing.delay_next_scan(began, tracker.scan_seconds, self._shared.scanning_files(now))
                self._resets.check_soon()  # a recreated database is one cause of a full scan
        # Also without a snapshot, because a checkpoint moves confirmed commits out of the synced WAL. A slow sync must
        # not occupy the threads that poll the other files.
        await asyncio.to_thread(self._context.ingestor.sources.sync_resolved, self._context.store.root, [self.path])
        return snapshot

    async def _check_for_reset(self, tracker: Tracker, snapshot: Snapshot, began: float) -> Meta:
        """Check whether a database was recreated, if that is due. Return the fields that retention needs.

        After a reset, pruning would drop the only snapshots with the old rows, so the check keeps one under a new name.
        """
        if self.is_log:
            return ()
        self._resets.note_changes(tracker, self.head)
        await self._resets.note_rewrite(tracker, self.head)
        sample = await self._resets.check_if_due(tracker, began)
        if self.head is not None:
            await self._resets.compare_after_crash(tracker, self.head)
        return (sample or self._resets.steadiness()) + self._resets.rewrite_marks(tracker, self.head, snapshot.meta)

    async def _commit(self, snapshot: Snapshot, meta: Meta) -> Record:
        """Record a snapshot in the stream, and return its index. Raises MissingPartsError if a segment is lost.

        An index that is small enough to be inline is `disposable`: this node drops its copy once that is durable,
        because it can read the pages from the file again. A node without peers keeps its copy.
        """
        assert self._writer is not None, "a tracker has a writer"
        disposable = isinstance(snapshot.index.source, Inline) and self._context.core.members.has_contact()
        return await self._writer.commit(snapshot.index, snapshot.needs, meta, disposable=disposable)

    # --- maintenance ---

    async def _maintain(self) -> None:
        """Delete the whole versions that the stream has replaced. When pruning is due, also find lost parts and prune.

        A file that has long been unchanged ends its epoch instead, unless it must still replace a lost part.
        """
        now = self._now()
        writer = self._writer
        tracker = self._tracker
        if tracker is not None and self.head is not None and marks.LARGE_MARK in self.head.meta:
            await self._delete_replaced_version(tracker, self.head)
        if writer is None or tracker is None or not self._pruner.is_due(now):
            return
        self._pruner.schedule_next(now)
        self.lag.discard_durable(self._context.core.streams.is_durable)
        if self._context.core.members.has_contact():  # otherwise parts that only peers hold might merely seem lost
            with suppress(MissingPartsError):  # the stream was deleted, and only a change of the file brings it back
                tracker.capture.mark_lost(writer.lost())
        if now - self.pacing.changed_at > END_EPOCH_SECONDS and not tracker.capture.has_lost:
            await self._end_epoch()
        else:
            await self._pruner.prune(self._shared.streams, writer)

    async def _delete_replaced_version(self, tracker: Tracker, head: Record) -> None:
        """Delete the file's whole version once a durable snapshot follows it, but only if the file still has its data.

        Otherwise the scheduler takes one more whole version, compares the two, and keeps the old one if necessary.
        """
        context = self._context
        version = live_retention.replaced_version(context.core.streams, head)
        if version is None or version.key == self.needs_successor:
            return
        comparison = await self._compare_with_version(tracker, head, version)
        if comparison is RowComparison.CONTINUED:
            if context.core.ctx.current(self.name) == version:  # no other version has arrived during the comparison
                await context.ask(lambda number: e.Remove(number, self.name, superseded=True))
        elif comparison is RowComparison.DISCONTINUED:
            self.needs_successor = version.key
            context.ingestor.databases.force_whole_snapshot(self.path)

    async def _compare_with_version(self, tracker: Tracker, head: Record, version: Record) -> RowComparison:
        """Decide whether the file still has the data of a whole version. A log always counts as continuing it.

        A database does not if the version has no note to compare with, or if half of its data has disappeared since.
        The caller deletes the version only if the file continues it, because it may otherwise have the only copy of
        some rows. A predecessor's version needs no comparison, because it stays as a conflict copy.
        """
        if self.is_log or self._context.ingestor.live.is_predecessors(version):
            return RowComparison.CONTINUED
        if not text_in(version.meta, NOTE) or has_halved(used_bytes(version), data_bytes(head)):
            return RowComparison.DISCONTINUED
        comparison = await self._in_thread(self._shared.quick, tracker.compare_rows, version)
        if comparison is not RowComparison.CONTINUED:
            return comparison
        may_have_lost = await self._resets.may_have_lost(tracker, version)
        return RowComparison.DISCONTINUED if may_have_lost else comparison
