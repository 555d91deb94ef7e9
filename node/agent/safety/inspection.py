"""Checks whether this node can be destroyed without data loss: its disk, files, remote copies and backups."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from node.agent.safety.files import FileCheck
from node.agent.safety.nodes import other_nodes, stands_for_machine
from node.agent.safety.repair import Resender, lost_among
from node.agent.verifier.copies import CopyCheck
from node.capture.watch.threads import in_thread
from node.ingest.root.unprotected import Group
from protocol.errors import Code, Reason
from protocol.events import Audit
from protocol.names import called
from protocol.values import Record
from protocol.verdict import STORE_UNCHECKED, Evidence, FileGroup, FileReport, Verdict, decide

if TYPE_CHECKING:
    from node.agent.agent import Agent

INGEST_SHARE = 0.5  # the largest share of the time for ingestion; replication runs meanwhile
STEP_SECONDS_MIN = 0.5  # for a probe, a survey or an audit, even if earlier steps have used up the time
RECOVERY_SECONDS = 1.5  # during a flush, the core probes a failing disk every second
PROBE_SECONDS_MAX = 3.0
VERIFY_SECONDS_MIN = 1.0  # likewise for the comparison, which may need another snapshot
OVERTIME_SECONDS = 2.0  # after the deadline, a check that is still running is abandoned
OTHER_NODE = Reason(Code.UNCONFIRMED, "is another node of this machine; the command `spore safe` checks all of them")
LAST_COPY = Reason(
    Code.UNCONFIRMED,
    "may have the last copy of a run's files, which their holders have lost; move it to another machine",
)
SUPERSEDED = Reason(Code.UNCONFIRMED, "another member replaced its snapshot before the copies were confirmed")


class Inspection:
    """Checks whether this node can be destroyed; it is unsafe until every step has passed. Times are monotonic."""

    def __init__(
        self, agent: Agent, ignore: Sequence[str] = (), ending: Sequence[str] = (), brief: bool = False
    ) -> None:
        """See `protocol.events.Audit` for `ending` and `brief`."""
        self._agent = agent
        self._ignore = tuple(ignore)
        self._question = Audit(0, 0, tuple(ending), brief=brief)
        self._copies = CopyCheck(agent, self._question)
        self._store_trouble = STORE_UNCHECKED
        self.files = FileCheck(agent, ignore)

    @property
    def evidence(self) -> Evidence:
        """The confirmations so far."""
        return self._copies.evidence

    def verdict(self, **more: Any) -> Verdict:
        """Decide from the results so far whether this node can be destroyed. `more` overrides fields. Never blocks."""
        files = self.files
        groups = [FileGroup(group.folder, group.example, group.files, group.why.code) for group in files.groups]
        trouble = self._agent.store_trouble() or self._store_trouble
        report = FileReport(files.complete, files.pending | files.volumes, groups, files.awaits_verifier)
        return decide(replace(self.evidence, files=report, store_trouble=trouble, ignore=self._ignore, **more))

    async def run(self, until: float, elsewhere: Sequence[str] | None = None, destinations: bool = False) -> None:
        """Run all checks for a machine that will be destroyed. Returns in time even if the storage mount hangs.

        A caller that asks the machine's other nodes too passes the directories that are verified `elsewhere`, and has
        one node walk the `destinations` of SSH mirrors. For any other caller, those nodes are unprotected.
        """
        self.files.elsewhere = elsewhere or ()
        self.files.covers_machine = destinations
        await within(self._agent, until + OVERTIME_SECONDS, lambda: self._run(until, is_alone=elsewhere is None))

    def _note_other_nodes(self) -> None:
        """Runs in a thread."""
        directory = self._agent.directory
        self.files.covers_machine = stands_for_machine(directory)
        for node in other_nodes(directory):
            self.files.outside.append(Group(str(node), "refused", OTHER_NODE, f"{node}/", files=1))

    async def _run(self, until: float, is_alone: bool) -> None:
        """Record and verify the files, and then look for unprotected files while the copies are confirmed.

        A disk that is not healthy ends the check, which leaves the node unsafe.
        """
        volumes = [each.url for each in self._agent.external.buckets.each if each.url.startswith("file:")]
        self.files.volumes = dict.fromkeys(volumes, STORE_UNCHECKED)
        if is_alone:
            await in_thread(self._note_other_nodes)
        self.files.recount(until)
        now = time.monotonic()
        is_disk_healthy = await self.ingest(now + (until - now) * INGEST_SHARE)
        if is_disk_healthy:
            await self.verify(until)
            seconds = _step_seconds(until)
            await asyncio.gather(self.files.survey(seconds), self.audit(time.monotonic() + seconds))
        for url in volumes:  # after the audit, which may write to them
            from node.agent.safety.volumes import check_volume

            await check_volume(self.files, url, until)

    async def ingest(self, until: float, *, unfinished: bool = True) -> bool:
        """Check the disk, then hash and record newly written files. Returns whether the disk is healthy.

        The disk's state enters the evidence last, so that the node stays unsafe if the ingestion is abandoned.
        """
        if await asyncio.to_thread(self._agent.spare_space.release_if_full):
            await self._agent.committer.settle()  # a write that began before may still fail
        await self._await_recovery(min(until, time.monotonic() + RECOVERY_SECONDS))
        probe_seconds = min(PROBE_SECONDS_MAX, max(2 * STEP_SECONDS_MIN, _step_seconds(until)))
        trouble = await self._agent.probe_store(probe_seconds)
        if not trouble:
            await self.files.ingest(until, unfinished=unfinished)
        self._store_trouble = trouble
        return not trouble

    async def _await_recovery(self, until: float) -> None:
        """After a failed write, wait for the core's next probe, because it accepts no file before that succeeds."""
        while not self._agent.core.acceptance.healthy and time.monotonic() < until:  # noqa: ASYNC110 - rarely waits
            await asyncio.sleep(RECOVERY_SECONDS / 100)

    async def verify(self, until: float, *, everywhere: bool = True) -> None:
        """Compare the files with what is stored, and repair it. `everywhere` includes the content held for others."""
        await self.files.verify(time.monotonic() + max(VERIFY_SECONDS_MIN, until - time.monotonic()), everywhere)

    async def audit(self, until: float, *, drain: bool = False, copies: int = 0, hurried: bool = False) -> None:
        """Have all copies confirmed, and send the lost ones again. See `Audit` and `CopyCheck` for the options."""
        agent = self._agent
        resender = Resender(agent, ())
        while True:
            resender.directories = [*agent.watches.stored(), *self.files.stored]
            parts = (record.digest for each in resender.directories for record in each.records)
            by_others = list(filter(self._is_kept, agent.ingestor.databases.records_by_others()))
            represented = (*self.files.represented, *self.files.inputs, *parts)
            represented += tuple(each.digest for each in by_others)
            question = replace(self._question, drain=drain, copies=copies, represented=represented)
            self._copies = CopyCheck(agent, question, hurried)
            if await resender.audit(self._copies, until):
                # The audit skips a snapshot that another member has retired meanwhile, and knows no successor.
                retired = [each for each in by_others if not self._is_kept(each)]
                if retired and time.monotonic() < until:
                    continue
                self.files.pending |= {called(each.name): SUPERSEDED for each in retired}
                break
            self._copies = CopyCheck(agent, question)  # its answers were about the snapshots before the repair
            await self.verify(until, everywhere=False)
        unconfirmed = {shortfall.record.digest for shortfall in self.evidence.copies.shortfalls}
        for path, records, watch in resender.directories:
            if path and not watch and lost_among(agent, [each for each in records if each.digest in unconfirmed]):
                self.files.pending[path] = LAST_COPY

    def _is_kept(self, record: Record) -> bool:
        core = self._agent.core
        return core.ctx.knows_record(record) and not core.retention.beyond(record)


async def within(agent: Agent, until: float, work: Callable[[], Awaitable[object]]) -> None:
    """Run `work`, but abandon it at monotonic time `until`, or as soon as the storage mount is found to hang."""
    with suppress(TimeoutError):
        async with asyncio.timeout(until - time.monotonic()):
            await agent.store_monitor.unless_hanging(work, None)


def _step_seconds(until: float) -> float:
    """Return the time that is left for a step. It gets a minimum even after the deadline, so that it can pass."""
    return max(STEP_SECONDS_MIN, until - time.monotonic())
