"""Finds deleted replicas in directories that the watcher skips, such as `peers/`, when their space is needed."""

import asyncio
import time
from collections.abc import Iterable
from typing import TYPE_CHECKING

from node.context.polling import next_poll
from protocol.values import Place

if TYPE_CHECKING:
    from node.context.context import AgentContext
    from node.replicas.directories.replicas import DirectoryReplicas

POLL_SECONDS = 2.0
PLACES_PAGE = 500
REST_FACTOR = 20  # a search costs one stat per file, and is followed by a rest of this many times its duration
REST_SECONDS_MAX = 600.0


async def withdraw_deleted(context: AgentContext, places: Iterable[Place]) -> None:
    """Tell the core which of these files were replicas in the root, and are missing."""
    replicas = [place for place in places if place.is_visible_replica]
    await context.ingestor.missing.check(replicas)


async def find_deleted(context: AgentContext, directories: DirectoryReplicas) -> None:
    """Report deleted replicas to the core while space is short, until cancelled."""
    previous_seconds = 0.0
    while True:
        await next_poll(POLL_SECONDS)
        if context.core.eviction.is_short():
            began = time.monotonic()
            after = ""
            while page := await context.manifest.queries.places(after, PLACES_PAGE):
                await withdraw_deleted(context, page)
                after = page[-1].path
            await directories.report_deleted(list(directories.trees.notes))
            search_seconds = time.monotonic() - began
            usual_seconds = min(search_seconds, previous_seconds)  # a single slow search may have waited for a sync
            previous_seconds = search_seconds
            await asyncio.sleep(min(REST_FACTOR * usual_seconds, REST_SECONDS_MAX))
