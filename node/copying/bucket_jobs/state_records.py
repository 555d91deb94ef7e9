"""Reads and writes the records that hold each worker's state."""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from node.copying.bucket_jobs import job_records
from node.copying.bucket_jobs.jobs import EVERYTHING, State, TransferJob, failure_summary

if TYPE_CHECKING:
    from node.context.context import AgentContext


def states_of(context: AgentContext, place: str, order: TransferJob) -> dict[str, State]:
    found = {}
    for node in order.nodes:
        with suppress(ValueError):
            state = State.read(job_records.read(context, f"{job_records.STATES}/{place}/{node}"))
            if state.run == order.run:
                found[node] = state
    return found


async def publish_state(context: AgentContext, place: str, state: State) -> None:
    """Publish this node's state. Failures that do not fit into the record's pages are summarized as one."""
    failures = sorted(state.failures, key=lambda failure: failure.name != EVERYTHING)
    count = len(failures)
    while len(pages := await asyncio.to_thread(job_records.pages_of, state.plain())) > job_records.PAGES_MAX and count:
        count = min(count - 1, count * job_records.PAGES_MAX * 9 // (10 * len(pages)))
        state.failures = [*failures[:count], failure_summary(len(failures) - count, context.node)]
    await job_records.write(context, f"{job_records.STATES}/{place}/{context.node}", pages)
