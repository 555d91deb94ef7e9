"""Checks whether this node can be destroyed without data loss: its disk, files, remote copies and backups."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from node.agent.safety.backups import back_up
from node.agent.safety.files import FileCheck
from protocol.events import Audit
from protocol.verdict import CopyReport, Evidence, FileGroup, FileReport, Shortfall, Verdict, decide

if TYPE_CHECKING:
    from node.agent.agent import Agent

INGEST_SHARE = 0.5  # the largest share of the time for ingestion; replication runs meanwhile
STEP_SECONDS_MIN = 0.5  # for a probe, a survey or an audit, even if earlier steps have used up the time
PROBE_SECONDS_MAX = 3.0
FLEET_FIRST_SECONDS = 1.0  # on a node with buckets, the fleet is asked alone for this long
OVERTIME_SECONDS = 2.0  # after the deadline, a check that is still running is abandoned


class Inspection:
    """Checks whether this node can be destroyed; it is unsafe until every step has passed. Times are monotonic."""

    def __init__(
        self, agent: Agent, ignore: Sequence[str] = (), ending: Sequence[str] = (), brief: bool = False
    ) -> None:
        self._agent = agent
        self._ending = tuple(ending)  # patterns of the nodes that will be destroyed too, whose copies do not count
        self._brief = brief  # the check is automatic, so it does not suspend evictions for minutes
        self.files = FileCheck(agent)
        self.evidence = Evidence(ignore=tuple(ignore))

    def verdict(self, **more: Any) -> Verdict:
        """Decide from the results so far whether this node can be destroyed. `more` overrides fields. Never blocks."""
        files = self.files
        groups = [FileGroup(group.folder, group.example, group.files, group.why.code) for group in files.groups]
        trouble = self._agent.store_trouble() or self.evidence.store_trouble
        report = FileReport(files.complete, files.pending, groups)
        return decide(replace(self.evidence, files=report, store_trouble=trouble, **more))

    async def run(self, until: float) -> None:
        """Run all checks for a machine that will be destroyed. Returns in time even if the storage mount hangs."""
        await within(self._agent, until + OVERTIME_SECONDS, lambda: self._run(until))

    async def _run(self, until: float) -> None:
        """Record the new files, and then look for unprotected files while the copies are confirmed.

        A disk that is not healthy ends the check, which leaves the node unsafe.
        """
        self.files.recount(until)
        now = time.monotonic()
        is_disk_healthy = await self.ingest(now + (until - now) * INGEST_SHARE)
        if is_disk_healthy:
            self.files.represented += await self._agent.watches.digests_of_ended_runs()
            seconds = _step_seconds(until)
            await asyncio.gather(self.files.survey(seconds), self.audit(time.monotonic() + seconds))

    async def ingest(self, until: float, *, unfinished: bool = True) -> bool:
        """Check the disk, then hash and record newly written files. Returns whether the disk is healthy.

        The disk's state enters the evidence last, so that the node stays unsafe if the ingestion is abandoned.
        """
        probe_seconds = min(PROBE_SECONDS_MAX, max(2 * STEP_SECONDS_MIN, _step_seconds(until)))
        trouble = await self._agent.probe_store(probe_seconds)
        if not trouble:
            await self.files.ingest(until, unfinished=unfinished)
        self.evidence = replace(self.evidence, store_trouble=trouble)
        return not trouble

    async def audit(self, until: float) -> None:
        """Ask other nodes and backup buckets to confirm their copies of this node's data; either is enough.

        The nodes are asked alone at first, because that needs no upload. Then the buckets are asked for what the nodes
        lack, while the nodes are asked again. If that is not enough, the buckets get the nodes' final shortfalls.
        """
        if not self._agent.external.buckets.each:
            await self.ask_fleet(until)
            return
        report = await self.ask_fleet(min(until, time.monotonic() + FLEET_FIRST_SECONDS))
        if report.complete and not report.shortfalls:
            return
        asking_fleet = asyncio.create_task(self.ask_fleet(until))
        try:
            await self._ask_buckets(report, until, unless=asking_fleet)
            if not report.complete or self._not_backed_up(report):
                report = await asking_fleet
                await self._ask_buckets(report, until)
            self.evidence = replace(self.evidence, copies=report)  # the one that the buckets have answered
        finally:
            asking_fleet.cancel()

    async def ask_fleet(self, until: float, *, drain: bool = False, copies: int = 0) -> CopyReport:
        """Have the other nodes confirm their copies of this node's data, and add the report to the evidence.

        An audit without a report counts as incomplete. See `protocol.events.Audit` for `drain` and `copies`.
        """
        agent = self._agent
        deadline_ms = agent.now_ms() + int(max(0.0, until - time.monotonic()) * 1000)
        answer = await agent.ask(lambda number: self._request(number, deadline_ms, drain, copies))
        report = answer.audit or CopyReport()
        self.evidence = replace(self.evidence, copies=report)
        return report

    def _request(self, number: int, deadline_ms: int, drain: bool, copies: int) -> Audit:
        return Audit(number, deadline_ms, self._ending, drain, copies, tuple(self.files.represented), self._brief)

    def _not_backed_up(self, report: CopyReport) -> list[Shortfall]:
        """Return the report's under-replicated versions that no bucket has confirmed so far."""
        return [shortfall for shortfall in report.shortfalls if shortfall.record.key not in self.evidence.backed_up]

    async def _ask_buckets(
        self, report: CopyReport, until: float, unless: asyncio.Task[CopyReport] | None = None
    ) -> None:
        """Have backup buckets confirm the report's under-replicated versions. Stops if the task `unless` ends first."""
        asking = asyncio.create_task(back_up(self._agent.external.buckets, self._not_backed_up(report), until))
        tasks: list[asyncio.Task[Any]] = [asking] if unless is None else [asking, unless]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if asking.done():
                backup = asking.result()
                backed_up = {*self.evidence.backed_up, *backup.confirmed}
                self.evidence = replace(self.evidence, backed_up=backed_up, backup_troubles=backup.troubles)
        finally:
            asking.cancel()


async def within(agent: Agent, until: float, work: Callable[[], Awaitable[object]]) -> None:
    """Run `work`, but abandon it at monotonic time `until`, or as soon as the storage mount is found to hang."""
    with suppress(TimeoutError):
        async with asyncio.timeout(until - time.monotonic()):
            await agent.store_monitor.unless_hanging(work, None)


def _step_seconds(until: float) -> float:
    """Return the time that is left for a step. It gets a minimum even after the deadline, so that it can pass."""
    return max(STEP_SECONDS_MIN, until - time.monotonic())
