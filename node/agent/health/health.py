"""The cluster's list of problems. Every command, page, metric and alert that reports health shows this list.

`local_problems` finds this node's own problems. `protocol.alerts.cluster` adds those that the replicated rows show.
"""

import math
import time
from collections import defaultdict
from dataclasses import replace
from heapq import nsmallest
from itertools import chain, islice
from typing import TYPE_CHECKING

from node.agent.health.local_problems import FINDERS, Examined, Readings
from node.agent.health.own_play import OwnPlay
from node.agent.health.players import Players
from node.agent.health.run_fit import fit_problems
from node.agent.health.space_advice import shortage_of
from node.agent.runs.messages import problem_of
from node.base.render.players import urgency
from protocol.alerts import cluster, reports
from protocol.alerts.players import PlayerReport
from protocol.alerts.values import Event, Problem, printable, shortened
from protocol.verdict import Verdict

if TYPE_CHECKING:
    from node.agent.runs.monitor import RunMonitor
    from node.base.ipc.json_types.nodes import PlayerRow, ProblemRow

FOUND_MAX = 5  # per finder; `status` and `risk` list all files
REPORT_SECONDS, REPORT_BURST = 30.0, 8  # the rate limit of reports, because each costs every node a record
ADVICE_SECONDS, ADVICE_SHARE = 4.0, 200  # the advice for a full disk reads many rows, in at most 1/200 of the time
PATHS_PER_SECOND = 100  # blocked files that are verified again
GRACE_MS = {Event.FILE_NOT_CAPTURED: 4_000, Event.BACKUP_FAILING: 4_000}  # the next attempt often succeeds


class Health(Readings):
    """Runs on the event loop. `Alerts` calls `refresh` every few seconds, and publishes `report`."""

    def __init__(self, agent: Examined, runs: RunMonitor) -> None:
        super().__init__()
        self._agent = agent
        self._runs = runs
        self.players = Players(agent)
        self._play = OwnPlay(agent, self.players)
        self._has_concluded = False
        self._advice_due = 0.0
        self._fit_due = 0.0
        self._verification_due = 0.0
        self._since_ms: dict[Event, int] = {}
        self._lost_since_ms: dict[str, int] = {}
        self._reported: list[Problem] = []
        self._reported_play = PlayerReport()
        self._report_due = -math.inf

    async def problems(self) -> list[ProblemRow]:
        """Return the list, with the errors first."""
        agent = self._agent
        await self.refresh()
        runs = await self._runs.recent_in_turns()
        problems = self._surveyed()
        problems += filter(None, (problem_of(run, agent.now_ms()) for run in runs))
        return [_row(problem) for problem in sorted(problems, key=Problem.rank)]

    async def player_rows(self) -> list[PlayerRow]:
        """Describe each player, the worst first. One that has gone keeps its last problems."""
        survey = cluster.Survey(self._agent.core.streams, self.inputs)
        problems: dict[str, dict[Event, Problem]] = defaultdict(dict)
        for problem in chain(self._surveyed(), *survey.last_problems.values()):
            problems[problem.node].setdefault(problem.code, problem)
        rows = []
        for node in survey.shown:
            if await self.players.is_player(node):
                ranked = sorted(problems[node].values(), key=Problem.rank)
                rows.append(self.players.row(node, [_row(problem) for problem in ranked]))
        return sorted(rows, key=urgency)

    def _surveyed(self) -> list[Problem]:
        """Return the nodes' problems. A live node's data may seem gone briefly, so that counts only once it lasts."""
        agent = self._agent
        now_ms = agent.now_ms()
        earlier = self._lost_since_ms
        self._lost_since_ms = {}
        problems = []
        for problem in cluster.Survey(agent.core.streams, self.inputs).listed():
            if problem.code is Event.NO_LIVE_COPY and self.inputs.suspects:
                since_ms = self._lost_since_ms[problem.node] = earlier.get(problem.node, now_ms)
                is_recent = now_ms - since_ms < self.inputs.thresholds.no_live_copy_ms
                if is_recent and agent.core.members.is_alive(problem.node):
                    continue
            problems.append(problem)
        return problems

    def missing(self) -> set[str]:
        """Return the absent nodes that matter: the persistent ones, and the rentals whose data is missed."""
        return cluster.Survey(self._agent.core.streams, self.inputs).missing()

    async def refresh(self) -> None:
        """Find this node's own problems again."""
        agent = self._agent
        await self._read_files()
        await self._read_space()
        self._read_fit()
        await self._play.refresh()
        self.players.keep_only((agent.node, *agent.core.members.current()))
        if self._has_concluded:
            return
        found = [problem for finder in FINDERS for problem in nsmallest(FOUND_MAX, finder(agent), Problem.rank)]
        found += islice(self._play.problems(), FOUND_MAX)
        now_ms = agent.now_ms()
        self._since_ms = {problem.code: self._since_ms.get(problem.code, now_ms) for problem in found}
        lasting = [each for each in found if abs(now_ms - self._since_ms[each.code]) >= GRACE_MS.get(each.code, 0)]
        self.inputs.own = sorted(map(_with_node, lasting), key=Problem.rank)

    def conclude(self, verdict: Verdict) -> None:
        """Make the last report due. If this node leaves nothing behind, its problems end with it."""
        if self._play.is_player or verdict.safe:
            unsent = self._play.conclude(verdict)
            self.inputs.own = [_with_node(unsent), *(self.inputs.own or ())] if unsent else []
            self._has_concluded = True
            self._report_due = -math.inf

    async def _read_files(self) -> None:
        watcher = self._agent.ingestor.watcher
        if watcher is not None and time.monotonic() >= self._verification_due:
            blocked = len(watcher.unprotected.paths())
            self._verification_due = time.monotonic() + blocked / PATHS_PER_SECOND
            if blocked or any(group.reason != "no kind" for group in watcher.unprotected.groups):
                await watcher.unprotected.now()
        self.unreadable = await self._agent.unreadable.current()

    async def _read_space(self) -> None:
        agent = self._agent
        own = agent.core.members.own
        began = time.monotonic()
        if (own.accepting or own.excluded) and not agent.delivery_monitor.without_space():
            self.shortage = None
        elif began >= self._advice_due:
            cpu_began = time.process_time()
            self._advice_due = began + ADVICE_SECONDS
            self.shortage = await shortage_of(agent, agent.delivery_monitor.without_space())
            self._advice_due += ADVICE_SHARE * (time.process_time() - cpu_began)

    def _read_fit(self) -> None:
        """Check the saves of the runs on this node. That reads the holders of all their parts, so it is paced."""
        if time.monotonic() >= self._fit_due:
            began = time.thread_time()
            self.misfits = [problem for run in self._runs.running_here() for problem in fit_problems(self._agent, run)]
            self._fit_due = time.monotonic() + ADVICE_SHARE * (time.thread_time() - began)

    def report(self) -> dict[str, str | int]:
        """Return the meta fields that tell the other nodes of one problem per code. They rarely change."""
        own = [problem for problem in self.inputs.own or () if problem.node == self._agent.node]
        if self.inputs.suspects or self._lost_since_ms:
            own += [replace(each, subject=each.node) for each in self._surveyed() if each.code is Event.NO_LIVE_COPY]
        first: dict[Event, Problem] = {}
        for problem in own:
            first.setdefault(problem.code, problem)
        has_same_codes = [*map(Problem.rank, first.values())] == [*map(Problem.rank, self._reported)]
        is_accurate = {*map(_identity, self._reported)} <= {*map(_identity, own)}
        now = time.monotonic()
        play = self._play.report(bool(own))
        if not (has_same_codes and is_accurate and play == self._reported_play) and now >= self._report_due:
            self._reported = [*first.values()]
            self._reported_play = play
            self._report_due = max(self._report_due, now - REPORT_BURST * REPORT_SECONDS) + REPORT_SECONDS
        return {**reports.encode(self._reported), **self._reported_play.fields()}


def _identity(problem: Problem) -> tuple[Event, str, str]:
    return problem.code, problem.subject, problem.remedy


def _with_node(problem: Problem) -> Problem:
    message = f"on {problem.node}, {problem.message}" if problem.node else problem.message
    return replace(problem, message=shortened(message), subject=printable(problem.subject))


def _row(problem: Problem) -> ProblemRow:
    return {
        "code": str(problem.code),
        "severity": problem.severity,
        "node": problem.node,
        "subject": problem.subject,
        "message": problem.message,
        "remedy": problem.remedy,
        "remedy_node": problem.remedy_node or problem.node,
    }
