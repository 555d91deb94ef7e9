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
from protocol.verdict import CopyReport, Evidence, FileGroup, FileReport, Verdict, decide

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
        self._agent, self._ending, self._brief = agent, tuple(ending), brief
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
        self.files.recount(until)
        if await self.ingest(time.monotonic() + (until - time.monotonic()) * INGEST_SHARE):
            await asyncio.gather(self.files.survey(_left(until)), self.audit(time.monotonic() + _left(until)))

    async def ingest(self, until: float, *, unfinished: bool = True) -> bool:
        """Check the disk, then hash and record newly written files. Returns whether the disk is healthy."""
        trouble = await self._agent.probe_store(min(PROBE_SECONDS_MAX, max(2 * STEP_SECONDS_MIN, _left(until))))
        if not trouble:
            await self.files.ingest(until, unfinished=unfinished)
        self.evidence = replace(self.evidence, store_trouble=trouble)  # only now: an abandoned ingestion is a no
        return not trouble

    async def audit(self, until: float) -> None:
        """Ask other nodes and backup buckets to confirm their copies of this node's data; either is enough."""
        buckets = self._agent.external.buckets
        report = await self.ask_fleet(min(until, time.monotonic() + FLEET_FIRST_SECONDS) if buckets.each else until)
        if not buckets.each or (report.complete and not report.shortfalls):
            return
        fleet = asyncio.create_task(self.ask_fleet(until))
        try:
            await self._ask_buckets(report, until, unless=fleet)
            if not (report.complete and all(s.record.key in self.evidence.backed_up for s in report.shortfalls)):
                report = await fleet
                await self._ask_buckets(report, until)
            self.evidence = replace(self.evidence, copies=report)
        finally:
            fleet.cancel()

    async def ask_fleet(self, until: float, *, drain: bool = False, copies: int = 0) -> CopyReport:
        agent = self._agent
        deadline_ms = agent.now_ms() + int(max(0.0, until - time.monotonic()) * 1000)
        scope = (self._ending, drain, copies, tuple(self.files.represented), self._brief)
        answer = await agent.ask(lambda number: Audit(number, deadline_ms, *scope))
        self.evidence = replace(self.evidence, copies=answer.audit or CopyReport())
        return self.evidence.copies

    async def _ask_buckets(
        self, report: CopyReport, until: float, unless: asyncio.Task[CopyReport] | None = None
    ) -> None:
        """Have backup buckets confirm the report's under-replicated versions. Stops if the task `unless` ends first."""
        lacking = [each for each in report.shortfalls if each.record.key not in self.evidence.backed_up]
        asking = asyncio.create_task(back_up(self._agent.external.buckets, lacking, until))
        try:
            await asyncio.wait([asking, *([unless] if unless else [])], return_when=asyncio.FIRST_COMPLETED)
            if asking.done():
                confirmed, troubles = asking.result()
                backed_up = {*self.evidence.backed_up, *confirmed}
                self.evidence = replace(self.evidence, backed_up=backed_up, backup_troubles=troubles)
        finally:
            asking.cancel()


async def within(agent: Agent, until: float, work: Callable[[], Awaitable[object]]) -> None:
    """Run `work`, but abandon it at monotonic time `until`, or as soon as the storage mount is found to hang."""
    with suppress(TimeoutError):
        async with asyncio.timeout(until - time.monotonic()):
            await agent.store_monitor.unless_hanging(work, None)


def _left(until: float) -> float:
    return max(STEP_SECONDS_MIN, until - time.monotonic())
