"""Finds the data of other nodes that would be lost with the cluster's only holder."""

import math
from typing import TYPE_CHECKING

from protocol.copies import possible_copies
from protocol.names import called
from protocol.streams.output import is_output
from protocol.values import Record

if TYPE_CHECKING:
    from node.backup.buckets import Buckets
    from node.context.context import AgentContext

STATUS_PAGES_MAX = 10  # each has 1,000 names; `status` must answer at once, and `risk` reads all pages


async def only_copies(agent: AgentContext, buckets: Buckets, pages_max: float = math.inf) -> list[Record]:
    """List the versions that no bucket has. Content that a stream repeats counts once."""
    core = agent.core
    uploads_for_guests = buckets.each and core.members.guests
    if not (core.ctx.only_copy or uploads_for_guests) or possible_copies(
        agent.fleet, core.members.holders(), agent.node
    ):
        return []
    found: dict[tuple[str, bytes], Record] = {}
    async for page in agent.manifest.queries.all_artifacts():
        for record in [each.record for each in page if each.copies and each.record.origin != agent.node]:
            if not (is_output(record.name) or buckets.having(record) or core.streams.trash.hides(record)):
                found[called(record.name), record.digest] = record
        pages_max -= 1
        if not pages_max:
            break
    return [*found.values()]
