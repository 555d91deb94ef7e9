"""The stream writers of one agent, and the periodic retirement of what no writer prunes."""

import asyncio
import random
import time
from collections.abc import Sequence
from contextlib import suppress

from node.context.context import AgentContext
from node.streams import retiring
from node.streams.saves import prune_saves
from node.streams.writer import StreamError, StreamWriter, ask_all
from protocol.clock import age_ms
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.fleet import WATCH_KIND
from protocol.holds import held_snapshot
from protocol.names import kind_in
from protocol.retention import deleting, predecessors, upkeep
from protocol.retention.live_retention import LivePolicy
from protocol.runs import input_holds
from protocol.streams import pruning
from protocol.streams.writer import KeepPolicy
from protocol.values import Record

COLLECT_SECONDS = 3600.0  # on average; the jitter lets one node's retirement reach the others before they repeat it
IDLE_MS = 2 * pruning.GRACE_MS  # by then, a round has retired what a dead writer left
IDLE_STREAMS_MAX = 250  # per round; each of 3,000 runs is then visited about once a day
SPACE_SECONDS = 8.0  # between deleted runs that are retired for space; a holder reports its free space within 6 s


class Streams:
    """Opens, closes and deletes streams. `context.core.streams` reads them."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self.writers: dict[str, StreamWriter] = {}

    def open(self, stream: str, parent: Record | None = None) -> StreamWriter:
        """Start writing a stream, continuing the snapshot `parent`. Raises StreamError and InvalidNameError."""
        if stream in self.writers:
            raise StreamError(Reason(Code.CONFLICT, f"this node is already writing {stream}; use another name"))
        writer = self.writers[stream] = StreamWriter(self._context, stream, parent)
        return writer

    async def close(self, writer: StreamWriter, policy: KeepPolicy) -> None:
        """Stop writing a stream, so that a writer on another node may prune what it continues from this one."""
        if self.writers.get(writer.stream) is writer:
            del self.writers[writer.stream]
        await writer.prune(policy, ended=True)

    async def delete(self, stream: str, below: Sequence[str] = (), before_ms: int = 0) -> None:
        """Delete a stream, and the streams `below` it that belong to it, on all nodes. Raises StreamError.

        Only the deletion of a run or a watched directory can be undone.
        """
        view = self._context.core.streams
        if deleting.is_undoable(view, stream):
            await ask_all(self._context, deleting.delete(view, stream, below))
            return
        for each in (*below, stream):
            await ask_all(self._context, pruning.delete_stream(view, each, before_ms))

    async def collect_abandoned(self) -> None:
        """Retire, about once an hour, what a dead writer left incomplete, and the old saves of dead jobs."""
        while True:
            await self._free_space_until(time.monotonic() + COLLECT_SECONDS * random.uniform(0.5, 1.5))
            for run in deleting.expired(self._context.core.streams):
                await self._purge(run, "it was deleted more than 24 hours ago")
            with suppress(StreamError):
                await ask_all(self._context, input_holds.review(self._context.core.streams))
            streams = await self._due_streams()
            for stream in sorted(streams):
                writing = self.writers[stream].state.epoch if stream in self.writers else ""
                with suppress(StreamError):  # the disk takes no writes; the next round tries again
                    await ask_all(self._context, pruning.collect_abandoned(self._context.core.streams, stream, writing))
                    await self._tidy(stream)
                await asyncio.sleep(0)
            for folder in sorted({stream.rpartition("/")[0] for stream in streams}):
                with suppress(StreamError):
                    if not self._context.core.anti_entropy.is_catching_up():
                        await prune_saves(self._context, folder)
                await asyncio.sleep(0)

    async def _due_streams(self) -> list[str]:
        """Return the streams that were written recently, and a sample of the others. A late visit only keeps more."""
        recent: list[str] = []
        idle: list[str] = []
        for stream, stamp in await self._context.manifest.queries.stream_stamps():
            (recent if age_ms(stamp, self._context.now_ms()) < IDLE_MS else idle).append(stream)
        random.shuffle(idle)
        return recent + idle[:IDLE_STREAMS_MAX]

    async def _tidy(self, stream: str) -> None:
        """Apply the retention policy to a stream that has no writer here. Raises StreamError."""
        context, view = self._context, self._context.core.streams
        if stream in self.writers:
            return
        if kind_in(stream) != WATCH_KIND:
            await ask_all(context, predecessors.retire_history(view, stream, LivePolicy()))
            await ask_all(context, predecessors.thin_departed(view, stream))
            return
        events = upkeep.tidy(view, stream)
        if any(held_snapshot(event.name) for event in events):
            await retiring.decide(context, stream, events)
        else:
            await retiring.retire(context, stream, events, retiring.NO_RULE)

    async def _free_space_until(self, until: float) -> None:
        """Retire deleted runs, the oldest first, while they take space that other data needs."""
        core = self._context.core
        while (left := until - time.monotonic()) > 0:
            await asyncio.sleep(min(left, SPACE_SECONDS))
            for run in deleting.in_the_way(core.streams, core.rotation):
                if await self._purge(run, "it was deleted, and a disk is full"):
                    break

    async def _purge(self, run: deleting.DeletedRun, why: str) -> bool:
        """Retire a deleted run. Returns whether anything was left to retire."""
        events = deleting.purge(self._context.core.streams, run)
        with suppress(StreamError):  # the disk takes no writes; the next round tries again
            await ask_all(self._context, events)
            if events:
                self._context.report(Report("info", "snapshot_retired", f"retired {run.stream}: {why}"))
        return bool(events)
