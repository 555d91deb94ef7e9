"""The work for which the agent delays the system's shutdown: the runs' last saves, and first copies of new data.

The final flush still begins at SIGTERM. Programs without `spore run` get their signal only after the delay, and may
save then, so the agent must not exit before, and must not spend their time on second copies.
"""

import asyncio
import time
from typing import TYPE_CHECKING

from node.agent.safety.inspection import Inspection
from node.backup.shutdown import FinalUploads

if TYPE_CHECKING:
    from node.agent.agent import Agent
    from protocol.values import RecordKey

POLL_SECONDS = 0.1
RUN_END_SECONDS = 1.0  # for the end of a run's lease to reach the peers, and for `spore run` to exit
SCAN_SECONDS_MAX = 3.0  # a file that stays open must not use up the delay
SCANS_MAX = 3  # each finds the writes during the previous upload; a worker may never pause
IDLE_SECONDS_MAX = 3.0  # without an upload, no peer is reachable or has room


async def send_last_writes(agent: Agent, until: float) -> None:
    """Return once the shutdown may proceed. `until` is its monotonic deadline."""
    uploads = FinalUploads(agent, agent.external.buckets)
    machine_goes = agent.host.ephemeral
    with uploads.expediting(machine_goes):
        if agent.runs.delays_exit():
            while agent.runs.delays_exit():  # noqa: ASYNC110 - a timer can end a lease
                await asyncio.sleep(POLL_SECONDS)
            await asyncio.sleep(RUN_END_SECONDS)
        for _ in range(SCANS_MAX):
            await Inspection(agent).ingest(time.monotonic() + SCAN_SECONDS_MAX, unfinished=False)
            unsent = [pending.record.key for pending in agent.core.backlog.at_risk() if not pending.receipts]
            if agent.core.ctx.only_copy or not await _await_first_copies(agent, unsent):
                await uploads.finish(until, machine_goes)  # only a bucket can take the first copies
                return
            if not unsent:
                return


async def _await_first_copies(agent: Agent, unsent: list[RecordKey]) -> bool:
    """Wait until a peer has each of these versions. Returns False if nobody accepts one."""
    backlog = agent.core.backlog
    active_at = time.monotonic()
    for key in unsent:
        while key in backlog.open and not backlog.open[key].receipts:
            if agent.core.outbound.open_offers():
                active_at = time.monotonic()
            elif time.monotonic() - active_at > IDLE_SECONDS_MAX:
                return False
            await asyncio.sleep(POLL_SECONDS)
    return True
