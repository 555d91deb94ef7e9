"""The loop of one watched directory: it waits for a request, an event or a timer, updates, commits and prunes.

Events from inotify only say where to scan. A full scan runs periodically and whenever somebody waits for a snapshot.
"""

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable, Collection, Sequence
from concurrent.futures import Future
from contextlib import closing, suppress
from dataclasses import asdict, replace
from typing import Any

from node.base.files.inotify import Notifications
from node.base.files.paths import is_within_any, with_all_parents
from node.base.host.batching import until_batch
from node.base.ipc import runs
from node.capture.watch import deletions
from node.capture.watch.access import Access
from node.capture.watch.change_reader import StoreShare
from node.capture.watch.deferral import NO_FILES
from node.capture.watch.events import EventHints
from node.capture.watch.inbox import Inbox, Request
from node.capture.watch.lags import WatchedLags
from node.capture.watch.next_save import NextSave
from node.capture.watch.observation import Expectation, Observation, Verdict
from node.capture.watch.parts import Parts
from node.capture.watch.progress import Progress
from node.capture.watch.pruner import Pruner
from node.capture.watch.read_probe import ReadProbe, observe
from node.capture.watch.registry import Registration
from node.capture.watch.schedule import Schedule
from node.capture.watch.settings import Settings
from node.capture.watch.shares.registry import Shares
from node.capture.watch.snapshotter import Snapshotter, store_no_share
from node.capture.watch.stored_listing import load_listing
from node.capture.watch.terms import Choice
from node.capture.watch.threads import in_thread
from node.capture.watch.trail import Trail
from node.capture.watch.update import Update
from node.capture.watch.updater import Updater
from node.context.context import DISK_ERRORS, AgentContext
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.ingest.root.power_cut import crash_noticed_ns
from node.saves.names import is_log
from node.saves.unclosed import search_data_directory
from node.streams.registry import Streams
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, SporeError, reason_of
from protocol.fleet import Routing
from protocol.runs.depths import Descent, Saved
from protocol.streams.order import snapshots_of
from protocol.streams.summary import Summary, snapshot_id, stream_of
from protocol.streams.writer import MissingPartsError
from protocol.values import Record
from storage.blobstore.ingest import Accepted

QUIET_SECONDS = 0.02  # without events for this long, a burst of writes has ended and becomes one snapshot
DEBOUNCE_SECONDS_MAX = 1.0  # a longer burst gets a snapshot although it continues
FAILURE_SECONDS = 5.0  # after an update that the agent's storage has failed
GAP_SECONDS = 10.0  # that a restarted agent waits for `run_read`, before its first scan opens a command's checkpoint
FLUSH_GAP_SECONDS = 5.0  # between two requests of one flush, at most
LOGS_SLOWDOWN = 2  # a run's logs alone are polled less often; the update for a save copies them too
LOGGED_EXCLUSIONS_MAX = 1_000  # remembered in the registry
FIRST_SCAN = Reason(Code.QUEUED, "is being scanned")
LATE = Reason(Code.IN_PROGRESS, "was not scanned completely in time; ask again with a longer deadline")
STOPPED = Reason(Code.CANCELLED, "is no longer watched")
FAILED = Reason(
    Code.INTERNAL_ERROR, "is no longer watched because of a bug; see the agent's log, and restart the agent"
)
EXCLUDED_FILE = "may be a secret and is not protected; a `!` line in .sporeignore includes it"
LINKS_OUTSIDE = "is kept as a symlink; its target is outside and is not protected"
SKIPS_SAVES = (
    "the disk cannot hold the unreplicated saves of {name} beside its next one, so spore skips some that the command "
    "has deleted; a faster uplink or a larger disk avoids this"
)


class Watch:
    """One watched directory. Methods run on the event loop unless they say otherwise."""

    def __init__(
        self,
        context: AgentContext,
        streams: Streams,
        shares: Shares,
        registration: Registration,
        save_registry: Callable[[], Awaitable[None]],
    ) -> None:
        self._context = context
        self._streams = streams
        self._shares = shares
        self._save_registry = save_registry
        self.registration = registration
        search_data_directory(context.directory)

        snapshots = snapshots_of(context.core.streams, registration.name)
        self.writer = streams.open(stream_of(registration.name), _snapshot_to_continue(registration, snapshots))
        self.pruner = Pruner(context, self.writer, registration)
        self._highest_numbers = _highest_numbers(snapshots)
        self._started_ms = context.now_ms()

        self.pending: dict[str, Reason] = {"": FIRST_SCAN}  # by relative path: why no snapshot has its current state
        self.unreadable: dict[str, Reason] = {}  # the pending paths that stay so until somebody acts
        self.trouble = NO_REASON  # why the last update committed nothing at all
        self.excluded: list[str] = []  # the secrets, and the symlinks that lead out of the directory
        self.lags = WatchedLags()
        self.written_at = 0.0  # the Unix time at which a write was last seen

        self._inbox = Inbox()
        self._flush_end: asyncio.TimerHandle | None = None
        self._schedule = Schedule()
        self._ended = asyncio.Event()
        trail = Trail(registration.path, registration.checkpoint_globs)
        self._probe = ReadProbe(trail, stored_descent=Descent(**registration.descent))
        if registration.expectation:
            expected = Expectation.parse(registration.expectation)
            self._probe.observation = Observation(expected, has_gap=True)
            self._probe.at_start = expected.known or {}
            self._schedule.rested_at = time.monotonic() + GAP_SECONDS
        self._checkpoints: dict[str, Saved] = {}  # after the last update
        self._is_complete = False  # whether that update has read all changes
        self._expects_command = False
        self.start = _with_id(snapshots, registration.start)  # the snapshot that the command began with
        self._next_save = NextSave()

        # For `node.agent.safety.repair`, which compares the directory with its snapshot.
        self.hashed: dict[str, tuple[int, str]] = {}  # only the verifier uses it
        self.verification: asyncio.Task[dict[str, Reason]] | None = None  # after a command's end, until it is reported
        self.has_lost_listing = False
        self.own_folders: set[str] = set()
        self._to_read_again: set[str] = set()

    def expects_save(self) -> bool:
        return self._next_save.is_expected(time.monotonic(), self.registration.is_attempt)

    def next_save_bytes(self) -> int:
        """Return the space that the trainer's next save will take, or 0 if that is unknown."""
        return self._next_save.expected_bytes(time.monotonic())

    @property
    def space_alert(self) -> str:
        """A warning for `spore run` once this watch has skipped a save for lack of disk space, or else ""."""
        name = self.registration.series or self.registration.name
        skipped = self._context.core.held_saves.given_up_in(stream_of(name))
        if any(save.at_ms >= self._started_ms for save in skipped):
            return SKIPS_SAVES.format(name=name)
        return ""

    # --- requests ---

    async def snapshot_now(
        self,
        until: float,
        patience: dict[Code, float],
        ended: bool = False,
        succeeded: bool = False,
        unstored: Collection[str] = (),
    ) -> dict[str, Reason]:
        """Commit what was written before this call, by loop time `until`. Return what the snapshot lacks, and why.

        `patience` says until when to wait for a path that is pending with a given code. After the writer has
        `succeeded`, nothing will complete a checkpoint that seems incomplete, so it is stored as it is. If a flush
        has found `unstored` paths, the pending files are stored as `NAME~incomplete`. They stay pending.
        """
        if ended:
            self._note_flush(until)
        if ended and self.observation is not None:
            await in_thread(self.observation.end, succeeded)
        lacking = {"": LATE}  # until the first update has ended, that is everything
        is_first = True
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until):
                while not self._ended.is_set():
                    request = Request(
                        needs_full_scan=is_first,
                        has_writer_ended=ended,
                        has_writer_succeeded=succeeded,
                        unstored=unstored,
                    )
                    is_first = False
                    self._inbox.submit(request)
                    await request.done.wait()
                    lacking = _still_pending(self.pending, lacking)
                    now = self._context.loop.time()
                    is_worth_waiting = any(now < patience.get(why.code, 0) for why in lacking.values())
                    if not is_worth_waiting:
                        break
                    await asyncio.sleep(min(0.2, max(0.01, self._schedule.retry_at - now)))
        return {"": FAILED} if self.trouble is FAILED else lacking

    def _note_flush(self, until: float) -> None:
        """Have the backups put the last save first. That expires, because `spore run` may be killed meanwhile."""
        flushed = self._context.flushed_streams
        flushed.add(self.writer.stream)
        if self._flush_end is not None:
            self._flush_end.cancel()
        self._flush_end = self._context.loop.call_at(until + FLUSH_GAP_SECONDS, flushed.discard, self.writer.stream)

    def read_again(self, paths: Collection[str]) -> None:
        """Have the next requested snapshot read these files, although they may seem unchanged."""
        self._to_read_again.update(paths)

    async def checkpoints(self, seconds: float) -> dict[str, Saved]:
        """Scan for up to `seconds`, and return the listed checkpoints with their depths."""
        await self._serve(Request(has_writer_ended=True), seconds)
        return self._checkpoints

    @property
    def observation(self) -> Observation | None:
        """The observation of the command, if it began with saves."""
        return self._probe.observation

    async def expect_command(self, others: Sequence[Watch], choice: Choice, seconds: float) -> None:
        """Scan, and then observe the command that is about to start, also in the `others` of its run's directories.

        If a scan takes longer than `seconds`, the command starts anyway.
        """
        watches = [self, *others]
        are_scanned = await asyncio.gather(*(watch._scan_for_command(seconds) for watch in watches))
        if not all(are_scanned):  # an old checkpoint that is listed later would pass for the command's save
            choice = replace(choice, uses_depths=False)
        checkpoints = [(watch._probe, watch._checkpoints) for watch in watches]
        await in_thread(observe, checkpoints, choice, self.registration.job is not None)
        observation = self.observation
        is_small = observation is not None and observation.expected.size <= runs.WITNESSED_FILES_MAX
        with suppress(SporeError):
            await self._remember_reads(asdict(observation.expected) if observation and is_small else {})

    async def _scan_for_command(self, seconds: float) -> bool:
        """Scan for up to `seconds`, and return whether the listing is complete."""
        self._expects_command = True
        return await self._serve(Request(has_writer_ended=True), seconds) and self._is_complete

    async def begin_command(self, seconds: float) -> None:
        """Scan, and count later snapshots as a new attempt's. Retention then keeps the one that it starts from."""
        self._context.flushed_streams.discard(self.writer.stream)
        head = self.writer.head
        if head is not None and Summary.of(head).checkpoint and not self._expects_command:
            await self._scan_for_command(seconds)
        self.start = self.writer.head
        self.registration.start = snapshot_id(self.start) if self.start else ""
        self.registration.attempt_ms = self._context.now_ms()
        with suppress(SporeError):
            await self._save_registry()

    async def _serve(self, request: Request, seconds: float) -> bool:
        """Wait up to `seconds` for an update that serves a request, and return whether one has."""
        if not self._ended.is_set():
            self._inbox.submit(request)
            with suppress(TimeoutError):
                await asyncio.wait_for(request.done.wait(), seconds)
        return request.done.is_set()

    async def judge_command(
        self, others: Sequence[Watch], is_auto_resumed: bool, is_declined: bool, was_opened: bool | None = None
    ) -> Verdict:
        """Return whether the command has resumed. `others` watch the further directories of its run.

        After a restart, this first observes again and returns RESTARTED. `spore run` then says whether an observed file
        `was_opened` since the last verdict. If one was, the reader is unknown, so the observation ends.
        """
        observation = self.observation
        if observation is None:
            return Verdict(runs.UNOBSERVED)
        if observation.has_gap:
            if was_opened is None:
                await in_thread(observation.begin)
                return Verdict(runs.RESTARTED)
            if was_opened:
                observation.abandon()
            observation.has_gap = False
            for other in others:
                other._probe.observation = observation
            self._schedule.rested_at = 0.0
            self._inbox.wake()
        observation.is_auto_resumed |= is_auto_resumed
        observation.is_declined |= is_declined
        await in_thread(observation.poll)
        verdict = observation.verdict()
        is_undecided = verdict.state == runs.UNREAD and verdict.first_save is None
        with suppress(SporeError):
            await self._remember_reads(self.registration.expectation if is_undecided else {})
        return verdict

    async def stop(self, seconds: float) -> None:
        """End the watch, waiting up to `seconds` for a running update, and prune once more. The stream stays.

        The wait is limited because an update may hang on its mount.
        """
        self._context.flushed_streams.discard(self.writer.stream)
        self._inbox.stop()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._ended.wait(), seconds)
        try:
            await self.pruner.prune(is_last=True)
        finally:
            await self._streams.close(self.writer, self.pruner.policy())

    # --- starting ---

    async def run(self) -> None:
        """Watch the directory until `stop`. Afterwards all of it counts as pending, and no request is left waiting.

        A safety check that is under way therefore neither hangs, nor takes a stopped watch for an up-to-date one.
        An unexpected exception ends the watch too, because the listing may be inconsistent. The agent logs it.
        """
        notifications = await in_thread(Notifications, self.registration.path)
        try:
            updater = await self._load(notifications)
            with closing(self._probe):
                await self._loop(updater)
            await in_thread(updater.snapshotter.capture.databases.keep_only, ())
        except Exception:
            self.trouble = FAILED
            raise
        finally:
            self._inbox.is_stopping = True
            self.pending = {"": FAILED if self.trouble is FAILED else STOPPED}
            self._ended.set()
            notifications.close()
            for request in self._inbox.requests:
                request.done.set()

    async def _load(self, notifications: Notifications) -> Updater:
        """Set up the updates, starting from the listing of the snapshot that this watch continues.

        That listing has the stamp of each file, so only the files that have changed since are read.
        """
        context = self._context
        registration = self.registration
        head = self.writer.head
        access = Access(registration.path, registration.user)
        listing = await load_listing(context, registration, head)
        self._probe.trail.load(listing.index, has_saved_twice=head is not None and Summary.of(head).trained > 1)
        own_folders = await in_thread(self._agent_folders)
        self.own_folders = own_folders
        parts = Parts(context.blobstore, listing, self._add_part)
        store_share: StoreShare = store_no_share
        if registration.job is not None:
            from node.capture.watch.shares.watched import WatchedShares

            store_share = WatchedShares(context, self._shares, registration, access, self._probe).store_if_share
        snapshotter = Snapshotter(
            access,
            listing,
            parts,
            own_folders,
            notifications.watch,
            read_events=lambda: events.read_all(),  # noqa: PLW0108 - `events` is built on the snapshotter
            store_share=store_share,
            restored_ns=registration.restored_ns,
        )
        notifications.on_change = snapshotter.early.note_change
        snapshotter.root.identity = tuple(registration.identity)
        snapshotter.root.had_files = head is not None and Summary.of(head).files > 0
        snapshotter.capture.lags = self.lags
        # The guest that replaces another one needs all of its files.
        snapshotter.capture.withholding.is_active = not registration.is_attempt and context.core.ctx.scope is None
        self.writer.state.withheld = parts.withheld
        snapshotter.capture.files.next_save = self._next_save
        self._next_save.note_snapshot(Summary.of(head).save_size if head else 0)
        events: EventHints = EventHints(notifications, snapshotter.rechecks)
        progress = Progress(listing, self._highest_numbers, registration, self._probe)
        self._checkpoints = progress.checkpoints
        sources = context.ingestor.sources
        return Updater(
            registration, access, snapshotter, events, progress, self._probe, self.writer, self.pruner, sources
        )

    def _agent_folders(self) -> set[str]:
        """Return the agent's own directories relative to the watched one, which may contain them. Runs in a thread."""
        folders = (self._context.directory, self._context.store.root)
        return {os.path.relpath(os.path.realpath(folder), self.registration.path) for folder in folders}

    def _add_part(self, content: Accepted, disposable: bool) -> Future[None]:
        """Add a part to the stream, from the thread of an update."""
        return asyncio.run_coroutine_threadsafe(self.writer.add(content, disposable=disposable), self._context.loop)

    # --- the loop ---

    async def _loop(self, updater: Updater) -> None:
        """Update whenever a request, an event or a timer asks for it. Pruning waits while a request does."""
        inbox = self._inbox
        while not inbox.is_stopping:
            await self._sleep(updater.events)
            if inbox.requests or updater.events.hints or time.monotonic() >= self._schedule.update_at:
                await self._update(updater)
            if time.monotonic() >= self._schedule.prune_at and not inbox.requests and not inbox.is_stopping:
                await self._prune()

    async def _sleep(self, events: EventHints) -> None:
        """Rest after the last update, and then wait for a request, a timer, or the end of a burst of events.

        A request ends each of these waits, because its caller needs a snapshot now.
        """
        loop = self._context.loop
        schedule = self._schedule
        fd = events.fileno()
        has_events = False

        def on_events() -> None:
            nonlocal has_events
            has_events = True
            self.written_at = time.time()
            self._inbox.wake()

        await self._inbox.sleep_until(schedule.rested_at)  # so that a busy directory is not scanned all the time
        if fd >= 0:
            loop.add_reader(fd, on_events)
        try:
            await self._inbox.sleep_until(0.0 if events.hints else min(schedule.update_at, schedule.prune_at))
        finally:
            if fd >= 0:
                loop.remove_reader(fd)
        if has_events:
            await self._debounce(events)

    async def _debounce(self, events: EventHints) -> None:
        """Collect events until they pause, so that a burst of writes becomes one snapshot. A request ends the wait."""
        deadline = time.monotonic() + DEBOUNCE_SECONDS_MAX
        while not self._inbox.requests and time.monotonic() < deadline:
            await self._inbox.sleep_until(time.monotonic() + QUIET_SECONDS)
            has_more = await in_thread(events.read)
            if not has_more or self._inbox.is_stopping:
                return

    async def _update(self, updater: Updater) -> None:
        """Run one update, publish its result, and only then answer the requests that were waiting when it began.

        A failure of the agent's storage becomes the watch's trouble, and the update is tried again later. A later
        request waits for the next update, because this one may have missed the writes before that request.
        """
        requests = self._inbox.take_requests()
        began = time.monotonic()
        routing = self._context.fleet.routing_for(self._context.node)
        is_full = began >= self._schedule.full_scan_at or any(request.needs_full_scan for request in requests)
        settings = self._settings_for(requests, routing)
        self._next_save.min_free_bytes = routing.own_min_free_bytes
        try:
            update = await self._scan_and_commit(updater, settings, is_full, began)
            self._checkpoints = updater.progress.checkpoints
            await self._remember_reads(self.registration.expectation)
        except MissingPartsError as error:
            updater.mark_lost(error.digests)  # the next update stores their content again
            update = Update(trouble=Reason(Code.QUEUED, str(error)), retry_seconds=0.1)
        except (SporeError, *DISK_ERRORS) as error:
            why = Reason(reason_of(error).code, f"has no new snapshot: {error}")
            update = Update(trouble=why, retry_seconds=FAILURE_SECONDS)
        except BaseException:
            self._inbox.requests += requests  # `run` answers them
            raise
        self._keep_early_parts(updater.snapshotter, is_committed=not (update.trouble or self._inbox.is_stopping))
        self._is_complete = not (update.trouble or update.partial)
        self._publish(update)
        listing = updater.snapshotter.listing
        self.lags.note_update(began, self.pending, listing, self.writer.head, self._context.core.streams.is_durable)
        self._reschedule(updater, update, is_full, routing)
        for request in requests:
            request.done.set()

    def _keep_early_parts(self, snapshotter: Snapshotter, is_committed: bool) -> None:
        """Release the former early parts, even after a failure: they may be what fills the disk."""
        digests = snapshotter.early.digests
        if not is_committed:  # the next snapshot needs those that the listing has reused
            former = self._context.core.streams.early_parts.get(self.writer.stream, frozenset())
            digests |= former & {part.digest for part in snapshotter.listing.index.parts.values()}
        if self.writer.state.keep_early(digests):
            self._schedule.prune_at = min(self._schedule.prune_at, time.monotonic())

    def _settings_for(self, requests: Sequence[Request], routing: Routing) -> Settings:
        """Return an update's settings. A request makes it urgent, and a writer that has ended is not waited for.

        An urgent update also copies the open logs that are not due yet, because the caller needs their current state.
        """
        has_ended = any(request.has_writer_ended for request in requests)
        has_succeeded = any(request.has_writer_succeeded for request in requests)
        is_new_request = any(request.needs_full_scan for request in requests)
        is_attempt = self.registration.is_attempt
        return Settings(
            settle_seconds=0.0 if has_ended else routing.settle_seconds,
            live_seconds=routing.snapshot_seconds_min,
            copy_max_bytes=routing.copy_max_bytes,
            urgent=bool(requests),
            stop=lambda: self._inbox.is_stopping,
            is_run_waiting=lambda: has_ended or any(request.has_writer_ended for request in self._inbox.requests),
            incomplete_seconds=0.0 if has_succeeded else INCOMPLETE_SECONDS,
            is_attempt=is_attempt,
            is_supervised=is_attempt and not has_ended,
            checkpoint_globs=tuple(self.registration.checkpoint_globs),
            name=self.registration.name,
            has_backlog=bool(self._context.core.held_saves.files()),
            limited_devices=self._context.file_layer.limited_devices,
            crash_noticed_ns=crash_noticed_ns(self._context.manifest),
            is_final=is_new_request and self._context.ingestor.databases.is_final_flush and not is_attempt,
            has_shares=self.registration.job is not None,
            unstored=[path for request in requests for path in request.unstored],
        )

    async def _scan_and_commit(self, updater: Updater, settings: Settings, is_full: bool, began: float) -> Update:
        """Update the listing, and commit it unless there is trouble, the history was deleted, or the watch stops.

        Above the rate limit only a checkpoint causes a snapshot, unless somebody waits or lost parts need replacing.
        """
        if is_full:
            updater.find_lost_parts()
            updater.read_again(self._to_read_again)
            self._to_read_again = set()
        if self.has_lost_listing:
            self.has_lost_listing = False
            updater.snapshotter.listing.rewrite()
        is_needed_now = settings.urgent or bool(updater.snapshotter.lost.numbers)
        only_for_checkpoints = not is_needed_now and self._schedule.is_rate_limited(began)
        scans_everything = is_full or bool(self.trouble)  # an update with trouble may have dropped its hints
        update = await in_thread(updater.scan, scans_everything, settings, only_for_checkpoints)
        if deletions.is_deleted(self._context.core.streams, self.registration, self.writer.head):
            return Update(trouble=deletions.WAS_DELETED)
        if not update.trouble and not self._inbox.is_stopping:
            await self._commit(updater, update)
            await self._update_registration(updater.snapshotter)
        return update

    async def _commit(self, updater: Updater, update: Update) -> None:
        """Commit a snapshot if one is needed. If it is a regression, protect the history before it at once.

        A regression, such as a run that has started over, may lack work that only the older snapshots have.
        """
        if not updater.needs_snapshot(update):
            updater.progress.unchanged()
            return
        has_only_logs = not (update.saved or updater.progress.has_edits())
        regression = await updater.commit(update)
        is_paced = updater.snapshotter.capture.pacing.followed_due_at < math.inf
        self._schedule.note_commit(time.monotonic(), is_paced, has_only_logs)
        self.written_at = time.time()
        if regression is not None:
            await self.pruner.protect()  # so that `spore run` can tell the user, even if it ends at once

    async def _update_registration(self, snapshotter: Snapshotter) -> None:
        """Log each exclusion that may surprise the user once, and persist those and the directory's identity.

        After a restart, the agent then repeats no warning, and still notices that the directory was unmounted.
        """
        registration = self.registration
        secrets = sorted(snapshotter.scanner.secrets)
        self.excluded = [*secrets, *sorted(snapshotter.outside_links.paths)]
        unlogged = [path for path in self.excluded if path not in registration.named]
        for path in unlogged:
            why = EXCLUDED_FILE if path in secrets else LINKS_OUTSIDE
            self._context.report(Report("warning", "watch_excluded", f"{registration.path}/{path} {why}"))
        identity = list(snapshotter.root.identity)
        if unlogged or identity != registration.identity:
            registration.named = [*registration.named, *unlogged][-LOGGED_EXCLUSIONS_MAX:]
            registration.identity = identity
            await self._save_registry()

    async def _remember_reads(self, expected: dict[str, Any]) -> None:
        """Persist what the command is `expected` to load or has loaded, so that a restarted agent judges it alike."""
        registration = self.registration
        descent = asdict(self._probe.descent) if self._probe.descent.series else {}
        if (registration.descent, registration.expectation) != (descent, expected):
            registration.descent = descent
            registration.expectation = expected
            await self._save_registry()

    def _publish(self, update: Update) -> None:
        """Make an update's result visible to the safety checks, and log a trouble once.

        Trouble makes the whole directory pending. An empty checkpoint directory is not pending: it has nothing to lose.
        """
        earlier_trouble = self.trouble
        self.trouble = update.trouble
        self.pending = {path: why for path, why in update.pending.items() if why is not NO_FILES}
        if update.trouble:
            self.pending[""] = update.trouble
        self.unreadable = update.unreadable
        if any(why.code in (Code.FILE_IN_USE, Code.FILE_CHANGING) for why in self.pending.values()):
            self.written_at = time.time()
        is_temporary = update.trouble.code in (Code.QUEUED, Code.IN_PROGRESS)
        if update.trouble and not is_temporary and update.trouble != earlier_trouble:
            self._context.report(Report("warning", "watch_stalled", f"{self.registration.path} {update.trouble}"))

    def _reschedule(self, updater: Updater, update: Update, was_full: bool, routing: Routing) -> None:
        """Set the timers after an update. Open files and live databases are polled, as their writes send no event."""
        now = time.monotonic()
        pacing = updater.snapshotter.capture.pacing
        live_seconds = min(routing.snapshot_seconds_min, pacing.followed_due_at - now)
        if self.registration.is_attempt and all(map(is_log, pacing.next_copy_at)):
            live_seconds *= LOGS_SLOWDOWN
            live_seconds += until_batch(now + live_seconds)
        poll_seconds = max(1.0, live_seconds) if pacing.next_copy_at else math.inf
        self._schedule.note_update(now, update, poll_seconds)
        if was_full:
            interval_seconds = routing.auto_sync_interval_seconds
            self._schedule.note_full_scan(now, update.scan_seconds, interval_seconds, updater.events.is_reliable)

    async def _prune(self) -> None:
        """Apply the retention policy, and schedule that again unless the newest snapshot is already durable."""
        head = self.writer.head
        is_durable = head is None or self._context.core.streams.is_durable(head)
        self._schedule.note_pruning(time.monotonic(), is_durable)
        with suppress(SporeError, *DISK_ERRORS):  # the disk takes no writes; the next snapshot tries again
            await self.pruner.prune()


def _snapshot_to_continue(registration: Registration, snapshots: Sequence[Record]) -> Record | None:
    """Return a watch's own newest snapshot, or else the one that was restored into its directory, or else None.

    The watch starts from that snapshot's listing and parts, so it stores only what has changed since.
    """
    for index in snapshots:
        if Summary.of(index).watch == registration.id:
            return index
    return _with_id(snapshots, registration.parent)


def _with_id(snapshots: Sequence[Record], wanted: str) -> Record | None:
    for index in snapshots:
        if snapshot_id(index) == wanted:
            return index
    return None


def _highest_numbers(snapshots: Sequence[Record]) -> Summary:
    """Return the highest `save` and `change` counters of a stream. New snapshots count on from there."""
    summaries = [Summary(), *map(Summary.of, snapshots)]
    return Summary(save=max(each.save for each in summaries), change=max(each.change for each in summaries))


def _still_pending(pending: dict[str, Reason], earlier: dict[str, Reason]) -> dict[str, Reason]:
    """Return the pending paths that are, contain or are inside a path that was pending earlier.

    Any other path was written after the request. Waiting for it could go on forever in a busy directory.
    """
    containing = with_all_parents(earlier)
    return {path: why for path, why in pending.items() if path in containing or is_within_any(path, earlier)}
