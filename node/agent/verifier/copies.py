"""Has the holders or a bucket confirm their copies now. A recorded copy only says whom to ask."""

import asyncio
import time
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from node.agent.verifier.backups import back_up
from protocol.events import Audit
from protocol.verdict import CopyReport, Evidence, Shortfall

if TYPE_CHECKING:
    from node.agent.agent import Agent

FLEET_FIRST_SECONDS = 1.0  # on a node with buckets, the fleet is asked alone for this long


class CopyCheck:
    """Collects the confirmations for one `question` in `evidence`. Times are monotonic."""

    def __init__(self, agent: Agent, question: Audit, hurried: bool = False) -> None:
        """If `hurried`, a bucket confirms only a sample of its files."""
        self._hurried = hurried
        self._agent = agent
        self._question = question
        self.evidence = Evidence()

    async def audit(self, until: float) -> None:
        """Ask other nodes and backup buckets to confirm their copies of this node's data; either is enough.

        The nodes are asked alone at first, because that needs no upload. Then the buckets are asked for what the nodes
        lack, while the nodes are asked again. If that is not enough, the buckets get the nodes' final shortfalls.
        """
        if self._question.drain or not self._agent.external.buckets.each:
            await self._ask_fleet(until)
            return
        report = await self._ask_fleet(min(until, time.monotonic() + FLEET_FIRST_SECONDS))
        if report.complete and not report.shortfalls:
            return
        asking_fleet = asyncio.create_task(self._ask_fleet(until))
        try:
            await self._ask_buckets(report, until, unless=asking_fleet)
            if not report.complete or self._not_backed_up(report):
                report = await asking_fleet
                await self._ask_buckets(report, until)
            self.evidence = replace(self.evidence, copies=report)  # the one that the buckets have answered
        finally:
            asking_fleet.cancel()

    async def _ask_fleet(self, until: float) -> CopyReport:
        """Have the other nodes confirm their copies of this node's data, and add the report to the evidence.

        An audit without a report counts as incomplete.
        """
        agent = self._agent
        deadline_ms = agent.now_ms() + int(max(0.0, until - time.monotonic()) * 1000)
        answer = await agent.ask(lambda number: replace(self._question, request=number, deadline_ms=deadline_ms))
        report = answer.audit or CopyReport()
        self.evidence = replace(self.evidence, copies=report)
        return report

    def _not_backed_up(self, report: CopyReport) -> list[Shortfall]:
        """Return the report's under-replicated versions that no bucket has confirmed so far."""
        return [shortfall for shortfall in report.shortfalls if shortfall.record.key not in self.evidence.backed_up]

    async def _ask_buckets(
        self, report: CopyReport, until: float, unless: asyncio.Task[CopyReport] | None = None
    ) -> None:
        """Have backup buckets confirm the report's under-replicated versions. Stops if the task `unless` ends first."""
        buckets = self._agent.external.buckets
        asking = asyncio.create_task(back_up(buckets, self._not_backed_up(report), until, self._hurried))
        tasks: list[asyncio.Task[Any]] = [asking] if unless is None else [asking, unless]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            if asking.done():
                backup = asking.result()
                backed_up = {*self.evidence.backed_up, *backup.confirmed}
                self.evidence = replace(self.evidence, backed_up=backed_up, backup_troubles=backup.troubles)
        finally:
            asking.cancel()
