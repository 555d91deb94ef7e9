"""The stream writers of one agent, and the periodic removal of parts whose snapshot never came."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

from node.runtime.context import AgentContext
from node.streams.writer import StreamError, StreamWriter, ask_all
from protocol.errors import Code, Reason
from protocol.names import PART_KIND, called, is_composite
from protocol.streams import pruning, save_retention
from protocol.streams.writer import KeepPolicy
from protocol.values import Record

COLLECT_SECONDS = 3600.0  # on average; the jitter lets one node's retirement reach the others before they repeat it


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

    async def delete(self, stream: str) -> None:
        """Retire every snapshot of a stream on all nodes. The data does not go to the trash. Raises StreamError."""
        await ask_all(self._context, pruning.delete_stream(self._context.core.streams, stream))

    async def collect_abandoned(self) -> None:
        """Retire, about once an hour, what a dead writer left incomplete, and the old saves of dead jobs."""
        while True:
            await asyncio.sleep(COLLECT_SECONDS * random.uniform(0.5, 1.5))
            streams = set(self._context.core.streams.names())
            async for page in self._context.manifest.queries.all_artifacts(f"{PART_KIND}/*"):
                streams |= {called(each.record.name) for each in page if is_composite(each.record.name)}
            for stream in sorted(streams):
                writing = self.writers[stream].state.epoch if stream in self.writers else ""
                with suppress(StreamError):  # the disk takes no writes; the next round tries again
                    await ask_all(self._context, pruning.collect_abandoned(self._context.core.streams, stream, writing))
                await asyncio.sleep(0)
            for folder in sorted({stream.rpartition("/")[0] for stream in streams}):
                with suppress(StreamError):
                    if not self._context.core.anti_entropy.is_catching_up():
                        await ask_all(self._context, save_retention.prune(self._context.core.streams, folder))
                await asyncio.sleep(0)
