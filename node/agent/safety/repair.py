"""Calls the verifier, repairs what it finds, and calls it again. Times are monotonic."""

import asyncio
import math
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from node.agent.verifier.copies import CopyCheck
from node.base.files.paths import with_parents
from node.capture.watch.leftovers import is_left_over, without_incomplete
from node.capture.watch.threads import in_thread
from node.context.context import DISK_ERRORS
from protocol.errors import NO_REASON, Code, Reason, SporeError
from protocol.names import called
from protocol.shutdown.audits import audit_of_run
from protocol.streams.summary import short_name, taken_at
from protocol.values import Digest, Record
from protocol.verdict import FileReport, decide

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from node.agent.verifier.directory import Written
    from node.capture.watch.sources import StoredDirectory
    from node.capture.watch.watch import Watch

REPAIRS_MAX = 3  # one is enough, unless a file is rewritten within one tick of its clock
REPAIR_SECONDS_MAX = 3600.0
SETTLE_SECONDS = 5.0  # that a repair waits for a file which is still changing
SECONDS_MIN = 2.0  # for a run, even if the upload has used up the time; a confirmation usually takes one round trip
POLL_SECONDS = 0.2  # for a retraction, after which the time is needed to send the part again
DIFFERS = Reason(Code.FILE_CHANGING, "differs from its stored copy, although it was read again; ask again")
UNVERIFIED = Reason(Code.TIMEOUT, "was not compared with its snapshot in time; ask again with a longer deadline")
RETRACTED = Reason(Code.UNDER_REPLICATED, "a holder has lost a part of its last snapshot")
RETIRED = Reason(Code.SUPERSEDED, "its last snapshot was deleted during the check; retry")


async def verify_watch(
    agent: Agent, watch: Watch, until: float, ended: bool = False, succeeded: bool = False, is_last: bool = False
) -> dict[str, Reason]:
    """Return the files that a watch's snapshot lacks, unless a new snapshot has them by `until`.

    If this check `is_last` for their writer or their machine, the pending files are stored as `NAME~incomplete`.
    That begins only once the snapshot with the last whole save is durable.
    """
    head = watch.writer.head
    is_over = is_last or is_left_over(agent, watch.registration)
    stores_rest = is_last if ended else (is_over and head is not None and agent.is_snapshot_durable(head))
    lacking: dict[str, Reason] = {}
    try:
        differing = await _compare(agent, watch, {}, until)
        for _ in range(REPAIRS_MAX):
            if not differing:
                break
            watch.read_again(differing)
            now = time.monotonic()
            patience = {Code.QUEUED: until, Code.FILE_CHANGING: now + SETTLE_SECONDS}
            unstored = list(differing) if stores_rest else []
            repair_until = min(until, now + REPAIR_SECONDS_MAX)
            pending = await watch.snapshot_now(repair_until, patience, ended, succeeded, unstored)
            if stores_rest:
                pending = without_incomplete(pending)
            for path in list(differing):
                for top in pending.keys() & {"", *with_parents(path)}:
                    lacking[top] = pending[top]
                    differing.pop(path, None)
            differing = differing and await _compare(agent, watch, differing, until)
    except TimeoutError:
        return {"": UNVERIFIED}
    return lacking | dict.fromkeys(differing, DIFFERS)


async def _compare(agent: Agent, watch: Watch, earlier: Mapping[str, Written], until: float) -> dict[str, Written]:
    """Compare a directory with its newest snapshot, or only the `earlier` differences. "" means all of it."""
    from node.agent.safety.shares import not_in_shares
    from node.agent.verifier.directory import Comparison, Written
    from node.capture.watch.stored_listing import read_listing

    head = watch.writer.head
    records = agent.core.streams.whole(head) if head else None
    if records is None or watch.trouble:
        return {"": Written()}
    top = watch.registration
    taken_ns = int(taken_at(records[-1]) * 1e9)

    def compare() -> dict[str, Written]:
        try:
            listing = read_listing(agent, records)
        except (SporeError, *DISK_ERRORS):
            watch.has_lost_listing = watch.writer.head is head
            return {"": Written()}
        own = watch.own_folders
        check = Comparison(top.path, listing, taken_ns, top.restored_ns, own, watch.hashed, until)
        differing = check.differences() if not earlier or "" in earlier else check.unrepaired(earlier)
        return differing if top.job is None else not_in_shares(agent, check, differing, top.job_ns)

    return await asyncio.wait_for(in_thread(compare), min(REPAIR_SECONDS_MAX, until - time.monotonic()))


async def verify_ended(
    agent: Agent, watch: Watch, seconds: float, succeeded: bool, is_last: bool = True
) -> dict[str, Reason]:
    """Verify the directory of a command that has ended. If the time runs out, the next call continues the work."""
    task = watch.verification or asyncio.create_task(verify_watch(agent, watch, math.inf, True, succeeded, is_last))
    watch.verification = task
    await asyncio.wait([task], timeout=max(SECONDS_MIN, seconds))
    if not task.done():
        return {"": UNVERIFIED}
    watch.verification = None
    return task.result()


def lost_among(agent: Agent, records: Sequence[Record]) -> list[Record]:
    """Return the parts that no node and no bucket is known to have."""
    core = agent.core
    unheld = (
        each for each in records if not (core.streams.stores_of(each.digest) or core.backlog.has_bytes(each.digest))
    )
    return [record for record in unheld if not agent.external.buckets.having(record)]


class Resender:
    """Stores the parts again that turn out to be lost during one check. It tries each part once."""

    def __init__(self, agent: Agent, directories: Sequence[StoredDirectory]) -> None:
        self._agent = agent
        self.directories = directories
        self._tried: set[Digest] = set()

    async def audit(self, check: CopyCheck, until: float) -> bool:
        """Have the copies confirmed. Return False if lost parts were stored again instead; then repeat it."""
        audit = asyncio.create_task(check.audit(until))
        try:
            while not audit.done():
                await asyncio.wait([audit], timeout=POLL_SECONDS)
                if await self._store_lost_parts(until):
                    return False
            audit.result()
        finally:
            audit.cancel()
        return True

    async def _store_lost_parts(self, until: float) -> bool:
        tried_before = len(self._tried)
        for path, records, name in self.directories:
            watch = self._agent.watches.active.get(name)
            lost = [record for record in lost_among(self._agent, records) if record.digest not in self._tried]
            self._tried.update(record.digest for record in lost)
            if lost and watch is not None:
                await watch.snapshot_now(until, {Code.QUEUED: until})
            elif lost:
                from node.agent.safety.resending import rebuild_parts

                rebuilding = in_thread(rebuild_parts, self._agent, path, records, lost)
                with suppress(TimeoutError):
                    await asyncio.wait_for(rebuilding, until - time.monotonic())
                await self._agent.ingestor.committed()
        return len(self._tried) > tried_before


async def confirm_snapshot(
    agent: Agent, index: Record, seconds: float, shares: Sequence[StoredDirectory] = ()
) -> Reason:
    """Return why a part of a run's durable snapshot, or of its `shares`, has no confirmed copy, or NO_REASON."""
    records = agent.core.streams.whole(index)
    if records is None:
        return RETIRED
    of_shares = [record for share in shares for record in share.records]
    check = CopyCheck(agent, audit_of_run([*of_shares, *records]))
    until = time.monotonic() + max(SECONDS_MIN, seconds)

    async def confirm() -> None:
        resender = Resender(agent, shares)
        while not await resender.audit(check, until):
            continue  # the next audit sends the rebuilt parts

    audit = asyncio.create_task(confirm())
    try:
        while not audit.done():
            await asyncio.wait([audit], timeout=POLL_SECONDS)
            if agent.core.streams.whole(index) is None:
                return RETIRED
            if not agent.is_snapshot_durable(index):
                return RETRACTED  # the watch's next full scan stores that content again
        audit.result()
    finally:
        audit.cancel()
    return decide(replace(check.evidence, files=FileReport(complete=True), store_trouble=NO_REASON)).why


async def confirm_late(agent: Agent, index: Record, seconds: float) -> Reason:
    """Verify a run whose last snapshot became durable only after `spore run` had ended."""
    watch = agent.watches.active.get(short_name(called(index.name)))
    if watch is not None and await verify_ended(agent, watch, seconds, succeeded=True):
        return DIFFERS
    return await confirm_snapshot(agent, index, seconds)
