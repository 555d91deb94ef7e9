"""Applies the erasures of `spore rm --purge` to this node's trash and buckets, also those from while it was down."""

import asyncio
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from node.context.polling import next_poll
from node.streams.writer import StreamError, ask_all
from protocol.composites import EPOCH_RECORDS_MAX
from protocol.retention import deleting, erasure
from protocol.values import Hlc, Record

if TYPE_CHECKING:
    from node.backup.buckets import Buckets
    from node.context.context import AgentContext

POLL_SECONDS = 5.0
BUCKET_POLL_SECONDS = 60.0  # the node that runs the command erases the name from its own buckets at once
REST_FACTOR = 100  # with many erasures, reading them takes at most a hundredth of the time


async def erase_trash(context: AgentContext) -> None:
    """Also ends the trash of a run that was deleted more than a day ago."""
    view = context.core.streams
    applied: set[tuple[str, Hlc]] = set()
    while True:
        began = time.monotonic()
        erased = {(erasure.name_in(record), record.hlc) for record in _erasures(context)}
        events = deleting.purge_erased(view) if erased else []
        due = erased | deleting.final_deletions(view)
        rest_seconds = REST_FACTOR * (time.monotonic() - began)
        for name, until in due - applied:
            await context.in_thread(context.blobstore.trash.erase, name, until)
        applied = due
        with suppress(StreamError):  # the disk takes no writes; the next round tries again
            await ask_all(context, events)
        await next_poll(POLL_SECONDS + rest_seconds)


async def erase_buckets(context: AgentContext, buckets: Buckets) -> None:
    """An ephemeral node leaves this to the others, or every new machine would repeat all erasures."""
    while True:
        await asyncio.sleep(BUCKET_POLL_SECONDS)
        if not context.core.members.own.ephemeral:
            await buckets.erase(_erasures(context))


def _erasures(context: AgentContext) -> list[Record]:
    return list(context.core.ctx.catalog.below(erasure.ERASED, EPOCH_RECORDS_MAX))
