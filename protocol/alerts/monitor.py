"""Collects the conditions that one node observes, and applies their thresholds on that node's own clock."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from protocol.alerts import cluster, hosts, runs
from protocol.alerts.records import NodeReport, Role, Sent
from protocol.alerts.values import Alert, Event, Inputs, Key, Observation, Problem, new_alert, short_hash
from protocol.clock import stamp_ms
from protocol.run_states import INTERRUPTED, RUNNING
from protocol.runs.health import RECENT_MS, RunHealth
from protocol.streams.view import StreamView
from protocol.values import NodeId


class RunSource(Protocol):
    def recent(self) -> Sequence[RunHealth]:
        """Describe the runs that are live, or were within a day."""


class Monitor:
    """After `refresh`, the attributes describe that moment."""

    def __init__(self, view: StreamView, inputs: Inputs, source: RunSource) -> None:
        self._view, self._inputs, self._source = view, inputs, source
        self._first_seen_ms: dict[tuple[Key, str], int] = {}
        self._pending: set[Key] = set()
        self.seen = Observation()  # an alert that has not reached its threshold is undecided
        self.sent: dict[Key, Sent] = {}
        self.reports: dict[NodeId, NodeReport] = {}

    def refresh(self) -> None:
        ctx = self._view.ctx
        survey = cluster.Survey(self._view, self._inputs)
        self.sent, self.reports = survey.sent, survey.reports
        found = self._observe()
        found.undecided |= survey.undecided
        for first, *_ in survey.problems.values():
            is_stray_file_of_rental = first.code is Event.FILES_UNPROTECTED and survey.is_rented(first.node)
            if not is_stray_file_of_rental:
                found.alerts.append(self._alert_of(first))
        self.seen = Observation([], found.undecided, found.past)
        before, self._first_seen_ms = self._first_seen_ms, {}
        self._pending = set()
        for alert in found.alerts:
            identity = alert.key, alert.occurrence
            first_ms = self._first_seen_ms[identity] = before.get(identity, ctx.now_ms)
            if ctx.now_ms - first_ms >= alert.wait_ms:
                self.seen.alerts.append(alert)
            else:
                self._pending.add(alert.key)
        self.seen.undecided |= self._pending

    def restart_thresholds(self) -> None:
        """Forget for how long each condition has held, because this node has not observed that time."""
        self._first_seen_ms = {}

    def _observe(self) -> Observation:
        view, inputs, found = self._view, self._inputs, Observation()
        still_open = {key for key, last in self.sent.items() if last.is_open}
        began = [report.since_ms for report in self.reports.values() if report.role is not Role.OFF]
        since_ms = max(view.ctx.now_ms - RECENT_MS, min(began, default=0))
        recent = [run for run in self._source.recent() if not self._is_adopted(run)]
        for run in recent:
            runs.observe(self._with_doubts(run), inputs.thresholds, since_ms, view.ctx.now_ms, found)
        names = {runs.subject_of(run) for run in recent}
        found.undecided |= {key for key in still_open if self.sent[key].alert.run and key[1] not in names}
        if inputs.suspects is None:
            found.undecided |= {key for key in still_open if key[0] is Event.NO_LIVE_COPY}
        return found

    def _alert_of(self, problem: Problem) -> Alert:
        wait_ms = self._inputs.thresholds.wait_ms(problem.code)
        message = f"{problem.message}; run `{problem.remedy}` on {problem.remedy_node or problem.node or 'any node'}"
        return replace(new_alert(*problem.key, message, wait_ms=wait_ms), problem=problem)

    def _is_adopted(self, run: RunHealth) -> bool:
        """Whether a run came from a bucket, so that its last writer has sent its alerts."""
        view = self._view
        return view.backlog.is_alone and run.node != view.ctx.node and run.node not in view.members.guests

    def _with_doubts(self, run: RunHealth) -> RunHealth:
        """Count a run as interrupted while a host is missing, and after an alert until it gives a sign of life.

        The lease of a machine that has rebooted says that the run is live, until its agent has corrected that.
        """
        if run.state != RUNNING:
            return run
        lost = self.sent.get((Event.RUN_MACHINE_LOST, runs.subject_of(run)))
        is_silent = False
        if lost is not None and lost.is_open and run.attempts and lost.alert.occurrence == short_hash(run.token):
            is_silent = run.seen_ms < stamp_ms(lost.stamp) - self._inputs.thresholds.machine_lost_ms // 2
        is_answering = cluster.is_answering(self._view.members, run.node)
        if is_answering and (other := hosts.lost_host(self._view, run.name, run.node)):
            return replace(run, state=INTERRUPTED, node=other)
        return run if is_answering and not is_silent else replace(run, state=INTERRUPTED)

    def problems(self) -> list[Alert]:
        """List the problems that have reached their threshold here, or at a sender that has observed them longer."""
        listed = {alert.key: alert for alert in self.seen.alerts if alert.severity != "info"}
        for key, last in self.sent.items():
            is_unscanned = key[0] is Event.NO_LIVE_COPY and self._inputs.suspects is None
            if last.is_open and (key in self._pending or is_unscanned):
                listed.setdefault(key, last.alert)
        return sorted(listed.values(), key=lambda alert: (alert.severity, alert.key))
