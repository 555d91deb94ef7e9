"""Runs this node's audits (see audit.py), and answers the audits of other nodes."""

from __future__ import annotations

from dataclasses import dataclass

from protocol.copies.policy import Policy
from protocol.copies.retention import Retention
from protocol.departure.audit import AuditRun
from protocol.effects import Answer, CheckHeld, Scan, SetTimer
from protocol.events import Audit, HeldChecked, Scanned
from protocol.messages import Confirm, Confirmed
from protocol.transfers.inbound import Inbound
from protocol.transfers.outbound import Outbound
from protocol.values import NodeId, Record

AUDIT = "audit"  # the token of the timer
REVIEW_MS = 50  # between reviews of what is not confirmed yet
PAGE = 1_000  # records per event: one full question to each holder
AUDITS_MAX = 32  # at a time; each holds a few hundred bytes per artifact on this node
FIRST_OP = -(1 << 40)  # scans of the sweep have positive numbers, those of a drain small negative ones
START = ("", 0, "")


@dataclass(slots=True)
class _Running:
    run: AuditRun
    op: int  # of its scan
    after_commit: int | None  # the scan starts once this commit is on disk; None when it has started


class Audits:
    """Starts, restarts and answers audits."""

    def __init__(self, policy: Policy, retention: Retention, outbound: Outbound, inbound: Inbound) -> None:
        self.ctx, self.members, self.debts = policy.ctx, policy.members, policy.debts
        self.policy, self.retention, self.outbound, self.inbound = policy, retention, outbound, inbound
        self._running: dict[int, _Running] = {}  # by request
        self._count = 0
        self._timer_ms = 0
        outbound.when_refused(self._on_refused)

    # --- our own audits ---

    def start(self, event: Audit) -> None:
        if len(self._running) >= AUDITS_MAX and event.request not in self._running:
            self.ctx.emit(Answer(event.request, f"{AUDITS_MAX} checks are running already; ask again later"))
            return
        self._count += 1
        number = self.ctx.now_ms + self._count  # differs from the numbers of an earlier process
        run = AuditRun(event, number, self.policy, self.retention, self.outbound)
        self._running[event.request] = _Running(run, FIRST_OP - self._count, self.ctx.last_commit)
        self.members.expect_end(run.ending)
        self.outbound.replan_all()

    def cancel(self, request: int) -> None:
        self._running.pop(request, None)

    def on_scanned(self, event: Scanned) -> None:
        for request, running in list(self._running.items()):
            if running.op != event.op:
                continue
            if event.failed:
                self._answer(request, finished=False)
                continue
            if event.page and not event.last:
                self.ctx.emit(Scan(event.op, event.page[-1][0].key, PAGE, local=True))
            for record, holdings in event.page:
                running.run.add(record, holdings)
            running.run.listed = event.last or not event.page

    def on_confirmed(self, peer: NodeId, message: Confirmed) -> None:
        for running in self._running.values():
            running.run.on_confirmed(peer, message)

    def session_down(self, peer: NodeId) -> None:
        for running in self._running.values():
            running.run.questions.session_down(peer)

    def _on_refused(self, peer: NodeId, record: Record, why: str, final: bool) -> None:
        for running in self._running.values():
            running.run.on_refused(peer, record, why)

    def on_timer(self) -> None:
        self._timer_ms = 0
        for request, running in list(self._running.items()):
            run = running.run
            run.review()
            alone = run.listed and not (self.members.sessions or self.members.alive)
            if (alone or self.ctx.now_ms >= run.event.deadline_ms) and not run.is_finished():
                self._answer(request, finished=False)

    def step(self) -> None:
        """Called after each event."""
        if not self._running:
            return
        for request, running in list(self._running.items()):
            run = running.run
            if running.after_commit is not None and not self.ctx.is_committing(running.after_commit):
                self._begin_listing(running)
            if run.is_finished():
                self._answer(request, finished=True)
            elif run.void:
                self.start(run.event)
            else:
                run.questions.send()
        if self._running and self.ctx.now_ms >= self._timer_ms:
            self._timer_ms = self.ctx.now_ms + REVIEW_MS + 1
            self.ctx.emit(SetTimer(AUDIT, self.ctx.now_ms + REVIEW_MS))

    def _begin_listing(self, running: _Running) -> None:
        """Small artifacts that exist only in the log have no file, so the scan would not list them."""
        running.after_commit = None
        for debt in self.debts.own_open():
            running.run.add(debt.record, ())
        self.ctx.emit(Scan(running.op, START, PAGE, local=True))

    def _answer(self, request: int, *, finished: bool) -> None:
        run = self._running.pop(request).run
        report = run.report(finished)
        self.members.expect_end(run.ending)
        self.ctx.emit(Answer(request, durable=report.complete and not report.shortfalls, audit=report))

    # --- the audits of other nodes ---

    def on_confirm(self, peer: NodeId, message: Confirm) -> None:
        """Have the driver check our files, and stop relying on the nodes that may be destroyed after the answer."""
        self.members.expect_end(message.ending)
        self.ctx.catalogue.expect(digests=message.digests)
        held = tuple(filter(self.ctx.holds, message.digests)) if self._is_reliable() else ()
        self.ctx.emit(CheckHeld(peer, message.digests, held, message.audit))

    def on_held_checked(self, event: HeldChecked) -> None:
        if event.peer in self.members.sessions:
            held = event.held if self._is_reliable() else ()
            self.ctx.send(event.peer, Confirmed(event.asked, held, audit=event.audit))

    def _is_reliable(self) -> bool:
        """False while this node is stopping, draining or under a preemption notice, or while its disk fails."""
        return self.inbound.recording and not (self.inbound.stopping or self.members.own.failed)
