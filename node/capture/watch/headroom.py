"""Measures the disks that have unreplicated saves, so that the core can keep space free for a trainer's next save."""

import asyncio
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from node.capture.watch.threads import in_thread
from node.context.context import AgentContext
from node.context.polling import next_poll
from protocol.streams.summary import stream_of
from storage.blobstore.trash import Trainer

if TYPE_CHECKING:
    from node.capture.watch.watch import Watch

POLL_SECONDS = 0.2  # a trainer needs far longer for an eighth of a save, which is the margin
IDLE_SECONDS = 1.0  # while nothing large awaits replication
LOOP_FACTOR = 50  # with a long backlog, the work on the event loop takes at most a fiftieth of the time
TIDY_SECONDS = 30.0


async def keep_headroom(context: AgentContext, watches: Mapping[str, Watch]) -> None:
    """Keep telling the core how much space is free beside the unreplicated saves, and how large the next ones are.

    The core then decides whether to skip a save, so that the agent's links never fill a trainer's disk.
    """
    may_hide_quota = context.file_layer.may_hide_quota
    noted: list[Trainer] = []
    while True:
        trainers = [_trainer_of(watch) for watch in watches.values() if watch.expects_save()]
        if trainers != noted:
            await in_thread(context.blobstore.trash.note_trainers, trainers, may_hide_quota)
            noted = trainers
        began = time.monotonic()
        places = context.core.held_saves.files()
        listing_seconds = time.monotonic() - began
        if places and not context.store_monitor.health().trouble:
            saves = {watch.registration.path: watch.next_save_bytes() for watch in watches.values()}
            min_free_bytes = context.core.ctx.routing.own_min_free_bytes
            measure = partial(context.blobstore.held_space.measure, places, saves, min_free_bytes, may_hide_quota)
            await in_thread(context.space.trim_trash)  # the trash gives way before an unsent save does
            for event in await in_thread(measure):
                backing_up = frozenset(digest for upload in context.backup_uploads for digest in upload)
                context.post(replace(event, backing_up=backing_up))
        pause_seconds = POLL_SECONDS if places else IDLE_SECONDS
        await next_poll(max(pause_seconds, LOOP_FACTOR * listing_seconds))


def _trainer_of(watch: Watch) -> Trainer:
    terms = watch.registration
    return Trainer(terms.path, stream_of(terms.series or terms.name), terms.is_attempt, watch.next_save_bytes())


async def tidy_volumes(context: AgentContext, watches: Mapping[str, Watch]) -> None:
    """Delete the leftovers in `.spore-held`, and show that this node's files there are in use.

    That directory has the agent's links to unreplicated saves. A leftover wastes the trainer's disk space, and other
    nodes delete the files of a node that seems to be absent.
    """
    while True:
        await asyncio.sleep(TIDY_SECONDS)
        if watches or context.core.backlog.bytes:
            tops = [Path(watch.registration.path) for watch in watches.values()]
            parents = [parent for top in tops for parent in top.parents]  # `.spore-held` may be in any of them
            await in_thread(context.blobstore.tidy_volumes, {*tops, *parents})
