"""Reports the attempts that run on this node to the cluster, and answers how any run is doing."""

import asyncio
import time
from collections.abc import Hashable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from node.agent.runs.index import RunIndex
from node.agent.runs.messages import alerts_about
from node.base.ipc.errors import ApiError
from node.context import procedures
from node.context.polling import next_poll
from protocol.composites import is_index
from protocol.errors import Code, Reason
from protocol.holds import HELD
from protocol.names import called
from protocol.retention.watch_retention import content_of
from protocol.run_states import INTERRUPTED, RUNNING, UNSAFE
from protocol.runs.health import RunHealth, health_of, undeleted_reports
from protocol.runs.progress import IsDurable, Progress, progress_of
from protocol.runs.reports import Report
from protocol.runs.tracking import Tracker
from protocol.scope import stream_of
from protocol.shares.records import is_shared
from protocol.streams.lease_record import CLAIMS, LEASES
from protocol.streams.output import is_output
from protocol.values import Batch, Record, text_in

if TYPE_CHECKING:
    from node.agent.runs.leases import RunLeases
    from node.agent.runs.obstacles import Obstacles
    from node.context.context import AgentContext

POLL_SECONDS = 1.0
QUIET_SECONDS = 10.0  # between observations of a protected run that only prints and logs
TIME_SHARE = 50  # observing runs, and listing them, each take at most 1/50 of the event loop's time
LIMITED_POLLS = 2  # in a row, before a limit counts as the bottleneck


@dataclass(slots=True)
class _Followed:
    """An attempt on this node."""

    tracker: Tracker
    alive_ms: int  # when its `spore run` last had the lease
    limited_polls: int = 0
    alerts: dict[str, str] | None = None  # until the first observation
    advice: str = ""
    quiet_until: float = 0.0  # monotonic
    contents: dict[str, Hashable] = field(default_factory=dict)  # of the last snapshot of each directory


class RunMonitor:
    """Follows each attempt from the start of its command until it has ended and nothing of it waits for copies."""

    def __init__(self, context: AgentContext, runs: RunLeases, obstacles: Obstacles, is_durable: IsDurable) -> None:
        self._context, self._runs, self._obstacles, self._is_durable = context, runs, obstacles, is_durable
        self._followed: dict[str, _Followed] = {}
        self.uplink = obstacles.uplink
        self.index = RunIndex(context, self.health)
        self._recent: list[RunHealth] = []
        self._recent_until = 0.0

    # --- any run ---

    def health(self, run: str) -> RunHealth | None:
        lease = self._runs.lease(run)
        if lease is None:
            return None
        return health_of(self._context.core.streams, run, self._runs.state(lease), self._is_durable)

    def recent(self) -> list[RunHealth]:
        """Describe the runs that are live, or were within a day. With many runs, the result is reused for a while."""
        began = time.thread_time()
        if time.monotonic() >= self._recent_until:
            self._recent = [*filter(None, map(self.index.if_recent, self.index.active()))]
            self._recent_until = time.monotonic() + TIME_SHARE * (time.thread_time() - began)
        return self._recent

    async def recent_in_turns(self) -> list[RunHealth]:
        """Like `recent`, which then reuses the result. Other tasks run meanwhile."""
        began = time.monotonic()
        if began < self._recent_until:
            return self._recent
        self._recent_until = began
        found = []
        busy_seconds = 0.0
        async for run in self.index.in_turns(self.index.active()):
            before = time.thread_time()
            if health := self.index.if_recent(run):
                found.append(health)
            busy_seconds += time.thread_time() - before
        if self._recent_until == began:  # no attempt has ended here, and no later listing has begun
            self._recent = found
            self._recent_until = time.monotonic() + TIME_SHARE * busy_seconds
        return found

    # --- the attempts on this node ---

    async def begin(self, run: str, token: str, command: str, checkpoint: str, user: int) -> None:
        now_ms, view = self._context.now_ms(), self._context.core.streams
        attempt = Report(0, token, self._context.node, user, command, started_ms=now_ms)
        tracker = Tracker.begin(run, undeleted_reports(view, run), self._progress(run), attempt, checkpoint)
        self._followed[run] = _Followed(tracker, now_ms)
        await self._publish(tracker)

    def note_resumption(self, run: str, token: str, edited: str, started_over: bool, unseeded: bool) -> None:
        self._recover(run)
        followed = self._followed.get(run)
        if followed is not None and followed.tracker.report.token == token:
            followed.tracker.note_resumption(edited, started_over, unseeded)

    def note_repetition(self, run: str, repeats_work: bool) -> None:
        """Note whether the command has read no save, and has saved only steps that the run had reached."""
        self._recover(run)
        if followed := self._followed.get(run):
            followed.tracker.note_repetition(repeats_work)

    async def end(self, run: str, token: str, state: str, exit_code: int) -> None:
        """Report an attempt's end now, because its `spore run` may stop this agent next."""
        followed = self._followed.get(run)
        if followed is not None and followed.tracker.report.token == token:
            if self._has_lease(followed.tracker):
                self._observe(followed)
            followed.tracker.end(state, exit_code, self._context.now_ms())
            await self._publish(followed.tracker)
        self._recent_until = 0.0

    def news(self, run: str) -> tuple[dict[str, str] | None, str]:
        """Return the present alerts about a run on this node, or None if they are unknown, and advice on settings."""
        followed = self._followed.get(run)
        return (followed.alerts, followed.advice) if followed is not None else (None, "")

    def running_here(self) -> list[RunHealth]:
        described = filter(None, map(self.health, self._followed))
        return [run for run in described if run.state == RUNNING and run.node == self._context.node]

    def is_quiet(self, run: str) -> bool:
        """Whether a run on this node is protected, and has only printed and logged since it was last observed."""
        return run in self._followed and self._followed[run].quiet_until > 0

    def on_committed(self, batches: Sequence[Batch]) -> None:
        """Wake the writers for a claim or a lease, and end a run's quiet period for anything but output and logs."""
        for batch in batches:
            for record in batch.rows.records:
                if record.name.startswith(CLAIMS) or record.name.removeprefix(LEASES) in self._followed:
                    self._runs.announce_news()
                elif self._followed and not is_output(record.name):
                    self._note_record(record)

    def _note_record(self, record: Record) -> None:
        stream = stream_of(record.name) or called(record.name)
        followed = self._followed.get(stream.partition("/")[2].partition("/")[0])
        if followed is None:
            return
        if is_shared(record) or record.name.startswith(HELD):
            self._end_quiet(followed)
        elif is_index(record.name) and followed.contents.get(stream) != (content := content_of(record)):
            followed.contents[stream] = content
            self._end_quiet(followed)

    def _end_quiet(self, followed: _Followed) -> None:
        if followed.quiet_until:
            followed.quiet_until = 0.0
            self._runs.announce_news()

    async def follow(self) -> None:
        for run in self.index.active():
            self._recover(run)
            await asyncio.sleep(0)
        while True:
            began = time.thread_time()
            for run in self._runs.live_here() - self._followed.keys():
                self._recover(run)
            uploading = [self._update(followed) for followed in self._followed.values()]
            self.uplink.sample(self._context.throttle.sent_bytes, any(uploading))
            pause_seconds = max(POLL_SECONDS, TIME_SHARE * (time.thread_time() - began))
            for run, followed in list(self._followed.items()):
                await self._publish(followed.tracker)
                if self._followed.get(run) is followed and self._is_over(followed.tracker):
                    del self._followed[run]
            await next_poll(pause_seconds)

    def _recover(self, run: str) -> None:
        """Follow an attempt again after this agent has restarted, or after its `spore run` was suspended."""
        lease = self._runs.lease(run)
        if lease is None or lease.origin != self._context.node or run in self._followed:
            return
        is_live = self._runs.state(lease) == RUNNING
        for report in undeleted_reports(self._context.core.streams, run):
            if report.token == text_in(lease.meta, "token") and (is_live or report.behind_ms):
                self._followed[run] = _Followed(Tracker(run, report), report.seen_ms)

    def _update(self, followed: _Followed) -> bool:
        """Observe an attempt. Returns whether one of its saves is being uploaded as fast as the link allows."""
        self._follow_lease(followed)
        if not self._has_lease(followed.tracker):
            self._end_quiet(followed)
            return False  # later saves are another attempt's
        now = time.monotonic()
        if now < followed.quiet_until and not self._obstacles.unreadable(followed.tracker.run):
            return False
        progress, why = self._observe(followed)
        has_unsent_save = progress.current != progress.durable
        is_limited = has_unsent_save and why.code is Code.RATE_LIMITED
        followed.limited_polls = followed.limited_polls + 1 if is_limited else 0
        if followed.limited_polls >= LIMITED_POLLS and not followed.advice:
            followed.advice = self._obstacles.about_limit(followed.tracker.report, progress.hosts)
        if (health := self.health(followed.tracker.run)) is not None:
            followed.alerts = alerts_about(health, followed.alerts or {}, self._context.now_ms())
            if alert := self._obstacles.space_alert(health.name):
                followed.alerts["gave_up"] = alert
        if has_unsent_save or followed.tracker.is_behind or followed.alerts:
            self._end_quiet(followed)
        else:
            followed.quiet_until = now + QUIET_SECONDS
        return has_unsent_save and why.code is Code.IN_PROGRESS

    def _follow_lease(self, followed: _Followed) -> None:
        tracker = followed.tracker
        state = self._runs.state_of_attempt(tracker.run, tracker.report.token) or INTERRUPTED
        if state == RUNNING:
            followed.alive_ms = self._context.now_ms()
            if tracker.report.state == INTERRUPTED:
                tracker.resume()
        elif tracker.report.state == RUNNING:
            tracker.end(state, None, followed.alive_ms)

    def _has_lease(self, tracker: Tracker) -> bool:
        return self._runs.held_lease(tracker.run, tracker.report.token) is not None

    def _is_over(self, tracker: Tracker) -> bool:
        state = tracker.report.state
        may_catch_up = state in (UNSAFE, INTERRUPTED) and tracker.is_behind and self._has_lease(tracker)
        return state != RUNNING and tracker.is_sent and not may_catch_up

    def _observe(self, followed: _Followed) -> tuple[Progress, Reason]:
        progress = self._progress(followed.tracker.run)
        why = self._obstacles.why(followed.tracker.run, progress)
        followed.tracker.observe(progress, why, self._context.now_ms())
        return progress, why

    def _progress(self, run: str) -> Progress:
        return progress_of(self._context.core.streams, run, self._is_durable)

    async def _publish(self, tracker: Tracker) -> None:
        if (event := tracker.due(self._context.now_ms())) is not None:
            with suppress(ApiError):  # the next change or heartbeat replaces it
                await procedures.declare(self._context, event)
