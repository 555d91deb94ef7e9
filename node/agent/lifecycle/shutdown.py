"""The final flush: ingests the last writes, uploads the data at risk in the planned order, and leaves the cluster.

Trainers that are signalled at the same time need a while to save a last checkpoint. If the machine will be destroyed,
the agent therefore waits for the whole grace period, minus the time needed to upload its backlog. Otherwise it exits
once writes pause. Data in a bucket is not at risk, and data that no peer can accept is uploaded to a bucket.
"""

import asyncio
import time
from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING

from node.agent.safety.inspection import Inspection, within
from node.backup.shutdown import FinalUploads
from node.context.polling import wait_at_most
from node.ingest.root.barrier import last_written
from protocol import effects as f
from protocol import events as e
from protocol.composites import artifact_name
from protocol.errors import Code, Reason
from protocol.values import Record, size_of_all
from protocol.verdict import CopyReport, Shortfall, Verdict

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.agent.lifecycle.worker_notice import WorkerNotice

EXIT_SHARE, EXIT_SECONDS_MIN, EXIT_SECONDS_MAX = 0.1, 0.3, 3.0  # reserved to sync, report and exit
AMPLE_EXIT_SECONDS, OVERTIME_SECONDS = 2.25, 0.5  # unfinished uploads may use this much of an ample reserve
SCAN_SHARE = 0.2  # the largest share of the grace period for the first scan of the root
LAST_SCAN_SHARE, LAST_SCAN_SECONDS_MAX = 0.25, 4.0  # for the last scan and the upload of its files
SEND_SHARE = 0.3  # the upload's share of that time
REPORT_SECONDS = 0.1  # an audit that fails ends this early, so that its reasons are logged
REASONS_MAX = 1_000  # lines in the log
NOT_DURABLE = Reason(Code.UNDER_REPLICATED, "is not durable")
LINGER_SECONDS = 0.05  # between checks for new writes


class FinalFlush:
    """Uploads unreplicated data at shutdown. `leave` returns before the deadline; `verdict` sets the exit code.

    If the machine will be destroyed, the checks are those of `spore safe`. Otherwise the disk survives, so replicas
    held for other nodes and files that match no configured artifact kind are not checked.
    """

    def __init__(self, agent: Agent, workers: WorkerNotice) -> None:
        self._agent = agent
        self._workers = workers
        self._outside = FinalUploads(agent, agent.external.buckets)
        self._inspection = Inspection(agent)
        self._machine_goes = True
        self._began = 0.0

    def verdict(self) -> Verdict:
        """Decide whether exiting now loses no data. A caller on another thread must expect RuntimeError."""
        agent, evidence = self._agent, self._inspection.evidence
        copies = evidence.copies if self._machine_goes else CopyReport(complete=True)
        unreplicated = {pending.record.key: pending.record for pending in agent.core.backlog.at_risk()}
        backed_up = {*evidence.backed_up, *(key for key, r in unreplicated.items() if agent.external.buckets.having(r))}
        unconfirmed = [each for each in copies.shortfalls if each.record.key not in unreplicated]
        if self._machine_goes:  # a bucket that was just asked, and failed, does not count
            backed_up -= {each.record.key for each in copies.shortfalls} - {*evidence.backed_up}
        shortfalls = (*unconfirmed, *(Shortfall(record, NOT_DURABLE) for record in unreplicated.values()))
        return self._inspection.verdict(copies=replace(copies, shortfalls=shortfalls), backed_up=backed_up)

    def only_copy(self) -> str:
        """Return the note of the cluster's only holder, unless its disk will be destroyed."""
        return "" if self._machine_goes else self._agent.core.ctx.only_copy

    def reasons(self, verdict: Verdict, but: Iterable[Record]) -> list[str]:
        """List why exiting is unsafe, for the log. Skips the versions in `but`, which are logged separately."""
        explained, root = {artifact_name(record.name) for record in but}, self._agent.store.root
        found = [f"{each.name or root}: {each.why}" for each in verdict.obstacles if each.name not in explained]
        found += [f"{group.example}: {group.why}" for group in self._inspection.files.groups]
        return found[:REASONS_MAX] or [verdict.why] * bool(verdict.why and not explained)

    async def leave(self, seconds: float, machine_goes: bool) -> f.Exit:
        agent, self._machine_goes, self._began = self._agent, machine_goes, time.monotonic()
        margin = min(EXIT_SECONDS_MAX, max(EXIT_SECONDS_MIN, seconds * EXIT_SHARE))
        left = max(0.0, seconds - margin)
        overtime = OVERTIME_SECONDS if margin >= AMPLE_EXIT_SECONDS else 0.0
        deadline, deadline_ms = agent.loop.time() + left, agent.ms_after(left + overtime)
        agent.ingestor.databases.until_seconds = deadline
        agent.runs.is_leaving = True
        agent.runs.announce_news()
        agent.limits.lift(self)
        agent.post(e.Notice(deadline_ms, ""))
        if machine_goes:  # SIGTERM is the only notice at some providers
            self._workers.give(seconds)
        await self._ingest(seconds * SCAN_SHARE, deadline, final=False)
        last_scan = min(LAST_SCAN_SECONDS_MAX, left * LAST_SCAN_SHARE)
        with self._outside.expediting(machine_goes):
            moving = asyncio.create_task(self._confirm(Inspection(agent), deadline))  # last copies need time to move
            try:
                await within(agent, deadline, lambda: self._linger(deadline - last_scan, machine_goes))
                await within(agent, deadline - last_scan, self._workers.wait)
                await self._ingest(last_scan * (1 - SEND_SHARE), deadline, final=machine_goes)
            finally:
                moving.cancel()
            await asyncio.gather(
                self._outside.finish(deadline, machine_goes),
                self._confirm(self._inspection, deadline),
                within(agent, deadline - REPORT_SECONDS, agent.vacancies.flush),
            )
            await within(agent, deadline, self._await_runs)
        if machine_goes:
            await agent.alerts.publish_verdict(self.verdict())
        agent.post(e.Flush(0, deadline_ms, leave=True))
        await wait_at_most(agent.exited, max(0.0, deadline - agent.loop.time()) + margin / 2)
        return self._outside.without_backed_up(agent.exit_report or agent.core.shutdown.exit_report())

    async def _ingest(self, seconds: float, deadline: float, *, final: bool) -> None:
        """Start a new safety check and record newly written files. With `final`, cover all that `spore safe` does."""
        agent, until = self._agent, self._agent.loop.time() + seconds
        self._inspection = inspection = Inspection(agent)

        async def work() -> None:
            if final:
                inspection.files.recount(deadline)
            if await inspection.ingest(until, unfinished=final):
                await inspection.files.survey(max(0.0, deadline - agent.loop.time()), everywhere=final)

        await within(agent, min(deadline, until + seconds), work)

    async def _confirm(self, inspection: Inspection, deadline: float) -> None:
        """Once new data is uploaded, verify the files. If the machine will be destroyed, have all copies confirmed."""
        agent = self._agent

        async def work() -> None:
            copying = agent.ingestor.torn.running
            while self._machine_goes and (copying or self._outside.at_risk()) and self._has_takers():  # noqa: ASYNC110
                await asyncio.sleep(LINGER_SECONDS)
            if inspection is self._inspection:  # the early one only starts to move last copies
                await inspection.verify(deadline, everywhere=self._machine_goes)
            if self._machine_goes:
                await inspection.audit(deadline - REPORT_SECONDS, hurried=True)

        await within(agent, deadline, work)

    async def _linger(self, until: float, machine_goes: bool) -> None:
        """Delay the shutdown while more writes may come and there is still time to upload them."""
        agent, began = self._agent, time.time()
        linger_seconds = agent.routing.linger_seconds
        quiet_seconds = agent.fleet.flush_seconds(agent.node) if machine_goes else linger_seconds
        torn = agent.ingestor.torn
        agent.loop.call_at(until - 2 * torn.copy_seconds(), torn.hurry)  # the last scan is too late for a large file
        await within(agent, until - self._backlog_seconds(), self._await_runs)
        while self._has_takers() and not agent.runs.writers_ended:
            written = max(began, agent.watches.written_at(), await last_written(agent.ingestor))
            if time.time() - written >= quiet_seconds:
                return
            if agent.loop.time() + self._backlog_seconds() >= until:
                return
            await asyncio.sleep(LINGER_SECONDS)

    async def _await_runs(self) -> None:
        """Wait until each `spore run` that is stopping has flushed the last save of its command."""
        agent = self._agent
        while agent.runs.delays_exit(self._began) or agent.alerts.is_flushing:  # noqa: ASYNC110 - a timer can end both
            await asyncio.sleep(LINGER_SECONDS)

    def _has_takers(self) -> bool:
        buckets = self._agent.external.buckets.each.values()
        return self._agent.core.members.has_contact() or any(not uploads.availability.refuses for uploads in buckets)

    def _backlog_seconds(self) -> float:
        """Estimate how many seconds it takes to upload the under-replicated data."""
        rate = self._agent.core.outbound.uplink_rate()
        return size_of_all(self._outside.at_risk()) / rate if rate else 0.0
