"""The procedures of a node that sends alerts.

A driver repeats these steps: execute `publish` and ignore a failed write, execute `poll`, and then either deliver its
notice and call `conclude`, or pause for `POLL_MS`.
"""

from dataclasses import dataclass

from protocol.alerts import cluster, records
from protocol.alerts.monitor import Monitor
from protocol.alerts.outbox import Outbox
from protocol.alerts.records import NodeReport, Role, Sent
from protocol.alerts.values import Inputs, Key, Notice, printable
from protocol.leases.procedures import Procedure, Timer, catch_up
from protocol.streams.view import StreamView

POLL_MS = 1_000
FIRST_CATCH_UP_MS = 10_000  # a node that has just started dials its peers first
CATCH_UP_MS = 2_500  # without a majority, a sender uses the rows that it has
PAUSE_MS_MAX = 10_000  # a longer time between two observations means that this process was suspended
FRESH_MS = 2_000  # a catch-up serves for the notices of this time


@dataclass(frozen=True, slots=True)
class Failure:
    why: str  # without the URL, which is a secret
    retry_after_ms: int = 0


class Sender:
    def __init__(self, view: StreamView, timer: Timer, inputs: Inputs, monitor: Monitor) -> None:
        self._view, self._timer, self._inputs, self._monitor = view, timer, inputs, monitor
        self._outbox = Outbox(view.ctx.node)
        self._caught_up_ms = 0
        self._observed_ms = 0
        self._unrecorded: dict[Key, Sent] = {}  # so that a node whose disk is full does not repeat its notices
        self.failure: Failure | None = None  # of the last delivery

    def is_active(self) -> bool:
        """Whether this node sends alerts. An ephemeral node could not report its own loss."""
        ctx = self._view.ctx
        return self._inputs.sends and ctx.scope is None and not self._view.members.is_ephemeral(ctx.node)

    @property
    def undelivered(self) -> int:
        return len(self._outbox)

    def publish(self) -> Procedure[None]:
        """Record this node's deliveries, and its report if that has changed. Most nodes never have a report."""
        ctx = self._view.ctx
        for key, sent in list(self._unrecorded.items()):
            yield records.delivered(sent)
            del self._unrecorded[key]
        before = records.own_report(ctx)
        is_holder = ctx.scope is None and not ctx.excluded and not self._view.members.is_ephemeral(ctx.node)
        is_short = cluster.is_quota_short(self._inputs.held_bytes, ctx.routing.max_bytes, before.is_quota_short)
        root_alert = printable(self._inputs.root_alert) if is_holder else ""
        report = NodeReport(is_quota_short=is_holder and is_short, root_alert=root_alert)
        if self.is_active():
            role = Role.READY if self.failure is None else Role.FAILING
            report = NodeReport(role, before.since_ms or self._timer.now_ms(), report.is_quota_short, root_alert)
        if report != before:
            yield records.reported(ctx, report)

    def poll(self) -> Procedure[Notice | None]:
        """Return the notice to deliver now, if there is one."""
        if not self.is_active():
            return None
        if self._is_stale():
            self._monitor.restart_thresholds()
            yield from self._catch_up(FIRST_CATCH_UP_MS)
            self._observed_ms = self._timer.now_ms()
        notice = self._next()
        if notice is not None and self._timer.now_ms() - self._caught_up_ms > FRESH_MS:
            yield from self._catch_up(CATCH_UP_MS)  # another sender may have delivered it, or it may be over
            notice = None if self._is_stale() else self._next()
        return notice

    def conclude(self, notice: Notice, failure: Failure | None) -> None:
        """Note the result of a delivery."""
        self.failure = failure
        if failure is not None:
            self._outbox.failed(notice, failure.retry_after_ms, self._timer.now_ms())
            return
        self._outbox.delivered(notice)
        key = notice.alert.key
        before = self._unrecorded.get(key) or self._monitor.sent.get(key)
        self._unrecorded[key] = records.after(notice, before, self._view.ctx.node)

    def retry_now(self) -> None:
        """Forget the failures, because the settings have changed or a test has succeeded."""
        self.failure = None
        self._outbox.retry_now()

    def _is_stale(self) -> bool:
        return self._timer.now_ms() - self._observed_ms > PAUSE_MS_MAX

    def _catch_up(self, patience_ms: int) -> Procedure[None]:
        if not self._view.backlog.is_alone:
            yield from catch_up(self._view, self._timer, patience_ms)
        self._caught_up_ms = self._timer.now_ms()

    def _next(self) -> Notice | None:
        monitor, node, now_ms = self._monitor, self._view.ctx.node, self._timer.now_ms()
        monitor.refresh()
        self._observed_ms = now_ms
        senders = records.live_senders(self._view.members, monitor.reports)
        deciding = [each for each in senders if monitor.reports[each].role is Role.READY]
        has_peers = bool(self._view.members.sessions)
        self._outbox.update(monitor.seen, monitor.sent | self._unrecorded, deciding, has_peers, now_ms)
        return self._outbox.next(senders.index(node) if node in senders else len(senders), now_ms)
