"""Has the holders or a bucket confirm the parts of one snapshot, before its run is called safe."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

from node.agent.safety.inspection import Inspection
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Audit
from protocol.values import Digest, Record
from protocol.verdict import FileReport, decide

if TYPE_CHECKING:
    from node.agent.agent import Agent

SECONDS_MIN = 2.0  # even if the upload has used up the time; a confirmation usually takes one round trip
POLL_SECONDS = 0.2  # for a retraction, after which the time is needed to send the part again
RETRACTED = Reason(Code.UNDER_REPLICATED, "a holder has lost a part of its last snapshot")
RETIRED = Reason(Code.SUPERSEDED, "its last snapshot was deleted during the check; retry")


class _SnapshotAudit(Inspection):
    def _request(self, number: int, deadline_ms: int, drain: bool, copies: int) -> Audit:
        """One copy must be confirmed. The caller has counted the recorded ones, and repair replaces any other."""
        return replace(super()._request(number, deadline_ms, drain, copies), copies=1, only_represented=True)


async def confirm_snapshot(agent: Agent, index: Record, seconds: float, shares: Sequence[Digest] = ()) -> Reason:
    """Return why a part of a durable snapshot, or of its `shares`, has no confirmed copy, or NO_REASON.

    A holder that lacks its copy retracts it, so the watch's next full scan stores that content again.
    """
    records = agent.core.streams.whole(index)
    if records is None:
        return RETIRED
    check = _SnapshotAudit(agent, brief=True)
    check.files.represented = [*shares, *(record.digest for record in records)]
    audit = asyncio.create_task(check.audit(time.monotonic() + max(SECONDS_MIN, seconds)))
    try:
        while not audit.done():
            await asyncio.wait([audit], timeout=POLL_SECONDS)
            if agent.core.streams.whole(index) is None:
                return RETIRED
            if not agent.is_snapshot_durable(index):
                return RETRACTED
        audit.result()
    finally:
        audit.cancel()
    return decide(replace(check.evidence, files=FileReport(complete=True), store_trouble=NO_REASON)).why
