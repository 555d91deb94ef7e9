"""Runs this node's audits (see audit.py), and answers the audits of other nodes.

An audited node still counts in another node's audit, though not for evictions. Operators often ask every node in turn
without destroying any, and the later ones would all get a no. `spore safe --with` names the nodes that end together.
"""

from collections.abc import Iterable
from dataclasses import dataclass

from protocol.effects import Answer, CheckHeld, SetTimer
from protocol.errors import Code, Reason
from protocol.events import Audit, CheckHolders, HeldChecked
from protocol.messages import Confirm, Confirmed
from protocol.replication.copy_questions import differing_among
from protocol.replication.policy import Policy
from protocol.retention.versions.rules import Retention
from protocol.shutdown.audit import AuditRun
from protocol.shutdown.holder_check import HolderCheck
from protocol.transfers.inbound import Inbound
from protocol.transfers.outbound import Outbound
from protocol.values import NodeId, Record

AUDIT = "audit"  # the token of the timer
REVIEW_MS = 50  # between reviews of what is not confirmed yet
AUDITS_MAX = 32  # at a time; each holds a few hundred bytes per artifact on this node


def audit_of_run(records: Iterable[Record], deadline_ms: int = 0) -> Audit:
    """Return the audit that a run's last snapshot must pass before the run is called safe.

    One copy must be confirmed. The caller has counted the recorded ones, and repair replaces any other.
    """
    digests = tuple(record.digest for record in records)
    return Audit(0, deadline_ms, copies=1, represented=digests, brief=True, only_represented=True)


@dataclass(slots=True)
class _Running:
    run: AuditRun
    after_commit: int | None  # the listing starts once this commit is on disk; None when it has started


class Audits:
    def __init__(self, policy: Policy, retention: Retention, outbound: Outbound, inbound: Inbound) -> None:
        self.ctx, self.members, self.backlog = policy.ctx, policy.members, policy.backlog
        self.policy, self.retention, self.outbound, self.inbound = policy, retention, outbound, inbound
        self._running: dict[int, _Running] = {}  # by request
        self._checks: dict[int, HolderCheck] = {}  # by request
        self._count = 0
        self._timer_set = False
        outbound.when_refused(self._on_refused)

    def start(self, event: Audit) -> None:
        # Runs that end together must not crowd out the audit of the final flush.
        alike = sum(each.run.event.only_represented == event.only_represented for each in self._running.values())
        if alike >= AUDITS_MAX and event.request not in self._running:
            why = Reason(Code.AGENT_BUSY, f"{AUDITS_MAX} shutdown safety checks are already running; retry later")
            self.ctx.answer(event.request, why)
            return
        run = AuditRun(event, self._next_number(), self.policy, self.retention, self.outbound)
        self._running[event.request] = _Running(run, self.ctx.last_commit)
        self.members.mark_audited(run.ending, run.event.brief)
        self.outbound.replan_all()

    def check_holders(self, event: CheckHolders) -> None:
        self._checks[event.request] = HolderCheck(event, self._next_number(), self.backlog)

    def _next_number(self) -> int:
        self._count += 1
        return self.ctx.now_ms + self._count  # differs from the numbers of an earlier process

    @property
    def is_running(self) -> bool:
        return bool(self._running)

    @property
    def is_asking_holders(self) -> bool:
        return bool(self._checks)

    def cancel(self, request: int) -> None:
        self._running.pop(request, None)
        self._checks.pop(request, None)

    def on_confirmed(self, peer: NodeId, message: Confirmed) -> None:
        for running in self._running.values():
            running.run.on_confirmed(peer, message)
        for check in self._checks.values():
            check.on_confirmed(peer, message)

    def session_down(self, peer: NodeId) -> None:
        for running in self._running.values():
            running.run.questions.session_down(peer)
        for check in self._checks.values():
            check.questions.session_down(peer)

    def _on_refused(self, peer: NodeId, record: Record, why: str, final: bool) -> None:
        for running in self._running.values():
            running.run.on_refused(peer, record, why)

    def on_timer(self) -> None:
        self._timer_set = False
        for request, running in list(self._running.items()):
            run = running.run
            if running.after_commit is None and not run.listed:
                run.list_page()
            else:
                run.review()
            alone = run.listed and not (self.members.alive or self.members.has_contact())
            if (alone or self.ctx.now_ms >= run.event.deadline_ms) and not run.is_finished():
                self._answer(request, finished=False)

    def step(self) -> None:
        """After each event, send the audits' queued questions, answer finished audits and restart invalid ones."""
        for check in list(self._checks.values()):
            if answer := check.step():
                del self._checks[answer.request]
                self.ctx.emit(answer)
        if not self._running:
            return
        for request, running in list(self._running.items()):
            run = running.run
            if running.after_commit is not None and not self.ctx.is_committing(running.after_commit):
                running.after_commit = None
                run.begin_listing()
            if run.is_finished():
                self._answer(request, finished=True)
            elif run.void:
                self.start(run.event)
            else:
                run.questions.send()
        if self._running and not self._timer_set:
            listing = any(each.after_commit is None and not each.run.listed for each in self._running.values())
            due_ms = self.ctx.now_ms + (1 if listing else REVIEW_MS)
            self._timer_set = True
            self.ctx.emit(SetTimer(AUDIT, due_ms))

    def _answer(self, request: int, *, finished: bool) -> None:
        run = self._running.pop(request).run
        report = run.report(finished)
        self.members.mark_audited(run.ending, run.event.brief)
        self.ctx.emit(Answer(request, durable=report.complete and not report.shortfalls, audit=report))

    def on_confirm(self, peer: NodeId, message: Confirm) -> None:
        """Check our files for a peer's audit, or ask for its records first."""
        held = self.ctx.held_among(message.digests) if self._is_reliable() else ()
        if differing := differing_among(self.ctx, held, message):
            self.ctx.send(peer, Confirmed(message.digests, (), audit=message.audit, differing=differing))
        else:
            self.ctx.emit(CheckHeld(peer, message.digests, held, message.audit))

    def on_held_checked(self, event: HeldChecked) -> None:
        if self.members.is_connected(event.peer):
            held = event.held if self._is_reliable() else ()
            self.ctx.send(event.peer, Confirmed(event.asked, held, audit=event.audit))

    def _is_reliable(self) -> bool:
        """False while this node is stopping, draining or under a preemption notice, or while its disk fails."""
        return self.inbound.recording and not (self.inbound.stopping or self.members.own.failed)
