"""Deletes the protected copies of directories and databases once their time is over. Runs on the event loop."""

import asyncio
import random
from functools import partial

from node.context.context import AgentContext
from protocol.effects import Report
from protocol.events import Remove
from protocol.names import called
from protocol.retention.versions import protected_copies

CHECK_SECONDS = 3600.0  # on average; the jitter lets one node's tombstone reach the others before they repeat it


async def delete_periodically(context: AgentContext) -> None:
    while True:
        await asyncio.sleep(CHECK_SECONDS * random.uniform(0.5, 1.5))
        await delete_ended(context)


async def delete_ended(context: AgentContext) -> None:
    """Move the protected copies whose time is over to the trash. The core refuses that on a node that may not do so.

    A node that has not caught up with the cluster deletes nothing, because its records may be outdated.
    """
    if not context.core.streams.is_up_to_date():
        return
    async for page in context.manifest.queries.all_artifacts(f"*~{protected_copies.LABEL}/*"):
        for listed in page:
            copy = listed.record
            if not protected_copies.has_ended(copy, context.now_ms()):
                continue
            answer = await context.ask(partial(Remove, name=copy.name))
            if not answer.error:
                context.report(Report("info", "expired", f"{called(copy.name)}: its seven days of protection are over"))
