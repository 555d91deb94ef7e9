"""Handles flushes, preemption notices, the final flush, and the reports of leaving peers.

After a notice, the node accepts no more replicas and evacuates its backlog (see evacuation.py), but keeps accepting
local puts. A flush with `leave` is final: the node accepts nothing, and exits once everything is durable, no peer is
reachable, or the deadline has passed.
"""

from collections.abc import Callable
from dataclasses import dataclass
from math import inf

from protocol.composites import count_artifacts
from protocol.context import Context
from protocol.effects import Exit, SetTimer
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Flush, Notice
from protocol.gossip.members import Membership
from protocol.messages import Farewell, Goodbye, Unsafe
from protocol.replication.pending import ReplicationBacklog
from protocol.shutdown.evacuation import Evacuation
from protocol.values import Digest, NodeId, Presence, Record

CHECK_MS = 50  # between checks whether the final flush is complete
HOLDERS_MS_MAX = 1_000  # a `spore wait` that still asks its holders delays the exit by at most this long
NAMED_MAX = 50  # artifacts of a leaving peer that we log; `spore risk --cluster` lists all


@dataclass(slots=True)
class Awaited:
    """A flush request that waits for `unreplicated`, the digests that were at risk when it arrived."""

    event: Flush
    unreplicated: dict[Digest, None]


class Shutdown:
    """Runs flushes and the exit sequence. The `stop_accepting` callback turns off replicas and local puts."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        evacuation: Evacuation,
        stop_accepting: Callable[[bool, bool], None],
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.evacuation = evacuation
        self.stop_accepting = stop_accepting
        self._last: Flush | None = None
        self._flushes: dict[int, Awaited] = {}  # by request
        self._exited = False
        self._done_ms = 0  # when the final flush ran out of work
        self.has_notice = False
        self.is_asking_holders = False

    @property
    def is_leaving(self) -> bool:
        return self._last is not None

    def notice(self, event: Notice) -> None:
        """Start the evacuation after a preemption notice, or end it if the notice was cancelled."""
        if event.why:
            self.ctx.report("warning" if event.deadline_ms else "info", "notice", event.why)
        if self._last is not None:
            return
        self.has_notice = bool(event.deadline_ms)
        self.stop_accepting(self.has_notice, True)
        if event.deadline_ms:
            self.evacuation.begin(event.deadline_ms)
        else:
            self.evacuation.end()

    def flush(self, event: Flush) -> None:
        """Replicate all artifacts at risk now. With `leave`, exit afterwards."""
        if event.leave:
            self._last = event
            self.stop_accepting(True, False)
            self.evacuation.begin(event.deadline_ms)
        else:
            unreplicated = [pending.record.digest for pending in self.backlog.at_risk()]
            self._flushes[event.request] = Awaited(event, dict.fromkeys(unreplicated))
            self.evacuation.outbound.replan_all()
        self.leave_if_done()
        if event.leave and not self._exited:
            self._schedule_check(event.deadline_ms)

    def step(self, is_checking: bool) -> None:
        """Answer the complete flushes after an event. Others, and a safety check or drain, put first copies first."""
        for flush in list(self._flushes.values()):
            self._answer_if_done(flush)
        if self.evacuation.active:
            self.evacuation.first_copies.step(self.evacuation.deadline_ms)
        else:
            self.evacuation.first_copies.step(inf if self._flushes or is_checking else 0)

    def _answer_if_done(self, flush: Awaited) -> None:
        """Answer a flush if it is complete or cannot complete. Artifacts accepted after the request do not delay it."""
        while flush.unreplicated and not self._is_unreplicated(first := next(iter(flush.unreplicated))):
            del flush.unreplicated[first]
        if flush.unreplicated and self.members.has_contact() and self.ctx.now_ms < flush.event.deadline_ms:
            return
        del self._flushes[flush.event.request]
        count = sum(map(self._is_unreplicated, flush.unreplicated))
        pending = [each.record for digest in flush.unreplicated for each in self.backlog.of(digest)]
        merged = len(pending) - count_artifacts(pending)  # further parts of the same streams
        left = self.ctx.only_copy or Reason(
            Code.UNDER_REPLICATED, f"{max(1, count - merged)} artifacts are still at risk; `spore risk` says why"
        )
        self.ctx.answer(flush.event.request, left if count else NO_REASON, copies=count, durable=not count)

    def _is_unreplicated(self, digest: Digest) -> bool:
        return self.ctx.logging(digest) or self.backlog.has_pending(digest)

    def leave_if_done(self) -> None:
        own = self.backlog.own_open()
        hopeless = not self.members.has_contact()
        if self._last is None or self._exited:
            return
        working = self.ctx.unlogged_records() or (own and not hopeless)
        self._done_ms = 0 if working else self._done_ms or self.ctx.now_ms
        is_answering = self.is_asking_holders and self.ctx.now_ms < self._done_ms + HOLDERS_MS_MAX
        if (working or is_answering) and self.ctx.now_ms < self._last.deadline_ms:
            self._schedule_check(self._last.deadline_ms)
        else:
            self._leave()

    def _schedule_check(self, deadline_ms: int) -> None:
        self.ctx.emit(SetTimer("flush", min(deadline_ms, self.ctx.now_ms + CHECK_MS)))

    def _leave(self) -> None:
        """Send the final report and a goodbye to every peer, then exit."""
        report = self.exit_report()
        summary = f"{len(report.unsafe)} artifacts at risk" if report.unsafe else "nothing at risk"
        self.members.own_row.update(presence=Presence.LEFT)
        self.members.leave()
        for peer in sorted(self.members.sessions):
            if report.farewell is not None:
                self.ctx.send(peer, report.farewell)
            self.ctx.send(peer, Goodbye(summary))
        self._exit(report)

    def exit_now(self) -> None:
        """Exit without a flush and without a message to the peers."""
        self._exit(Exit(self._unsafe()))

    def _exit(self, report: Exit) -> None:
        if not self._exited:
            self._exited = True
            self.ctx.emit(report)

    def exit_report(self) -> Exit:
        """Return this node's versions that are not durable, and the report of the evacuation."""
        return Exit(self._unsafe(), self.evacuation.farewell())

    def _unsafe(self) -> tuple[Record, ...]:
        return tuple(pending.record for pending in self.backlog.at_risk())

    def report_orphans(self, node: NodeId) -> None:
        """Log a warning if a node that went down had last reported artifacts that were not yet durable."""
        member = self.members.row(node)
        if member is not None and member.at_risk_count and self.ctx.scope is None:  # a guest cannot act on it
            pending = f"{member.at_risk_count} artifacts ({member.at_risk_bytes} bytes) at risk, by its last report"
            what = f"{node} is gone with {pending}; `spore risk --cluster` lists those without another copy"
            self.ctx.report("warning", "orphans", what)

    def on_farewell(self, peer: NodeId, message: Farewell) -> None:
        """Log a leaving peer's report here, because its own log may be lost with it."""
        level = "error" if message.lost else "warning" if message.unsafe else "info"
        self.ctx.report(level, "farewell", f"{peer} leaves: {describe_farewell(message)}")
        for unsafe in message.named[:NAMED_MAX]:
            self.ctx.report("warning", "farewell", f"{peer} leaves: {describe_unsafe(unsafe)}")


def describe_farewell(report: Farewell) -> str:
    begun = f"{report.artifacts} artifacts ({report.bytes} bytes) were at risk"
    where = ", ".join(f"{saved.node} took {saved.artifacts} ({saved.bytes} bytes)" for saved in report.saved)
    left = f"{report.unsafe} ({report.unsafe_bytes} bytes) are not durable" if report.unsafe else "all are durable"
    lost = f", {report.lost} of them ({report.lost_bytes} bytes) are nowhere else" if report.lost else ""
    return "; ".join(part for part in (begun, where, left + lost) if part)


def describe_unsafe(unsafe: Unsafe) -> str:
    copies = f"{unsafe.copies} {'copy' if unsafe.copies == 1 else 'copies'}"
    fate = f"has {copies} elsewhere and is not durable" if unsafe.copies else "is on this disk alone"
    return f"{unsafe.key.name} ({unsafe.size} bytes, {unsafe.digest.hex()[:12]}) {fate}: {unsafe.why}"
