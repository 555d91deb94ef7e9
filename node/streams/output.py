"""Writes one session of a command's output to its stream. Runs on the event loop."""

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from node.context.context import AgentContext
from node.streams.registry import Streams
from node.streams.writer import StreamError, ask_all
from protocol.streams import output
from protocol.streams.output import Facts, SegmentShape
from protocol.streams.writer import MODE, MissingPartsError
from protocol.values import Digest, Record
from storage.blobstore.ingest import Accepted
from storage.errors import StoreError
from storage.segments.text import TextSegment, encode

PRUNED_TOGETHER = 14  # the segments of two merges; a pruning costs every node three commits


@dataclass(frozen=True, slots=True)
class _Stored:
    segment: TextSegment
    shape: SegmentShape
    digest: Digest


class OutputSession:
    """Keeps its text in memory, so that it can merge segments and replace lost ones. Calls must not overlap."""

    def __init__(self, context: AgentContext, streams: Streams, stream: str, attempt: str, user: int) -> None:
        self._context = context
        self._streams = streams
        began_ms = output.next_began_ms(context.core.streams, stream)
        self.facts = Facts(secrets.token_hex(8), attempt, began_ms, 0, 0, str(user))
        self._writer = streams.open(stream)
        self._stored: list[_Stored] = []
        self._merged_count = 0  # the segments that were merged since the last pruning
        self._unfinished = ""

    @property
    def head(self) -> Record | None:
        return self._writer.head

    async def append(self, text: str, unfinished: str | None, is_last: bool) -> None:
        """Commit more text. `unfinished` replaces the lines that may still change. Raises SporeError."""
        unfinished = self._unfinished if unfinished is None else unfinished
        if not text and unfinished == self._unfinished and not (is_last and len(self._stored) > 1):
            return
        is_first = not self._stored
        absorbed, level = output.merge_plan([each.shape for each in self._stored], is_last)
        try:
            await self._commit(text, unfinished, absorbed, level)
        except MissingPartsError:  # another node has retired them, as after `spore rm`
            await self._commit(text, unfinished, len(self._stored), 0)
        with suppress(StreamError):  # the text is stored, and a later merge prunes again
            self._merged_count += absorbed
            if self._merged_count >= PRUNED_TOGETHER or len(text) >= output.FINAL_BYTES // output.FAN_IN:
                self._merged_count = 0
                await self._writer.prune(_newest)
            if is_first or is_last:
                view = self._context.core.streams
                await ask_all(self._context, output.retire_old_sessions(view, self._writer.stream, self.facts.session))

    async def _commit(self, text: str, unfinished: str, absorbed: int, level: int) -> None:
        staying = self._stored[: len(self._stored) - absorbed]
        merged = "".join(each.segment.text for each in self._stored[len(staying) :])
        segment = TextSegment(self.facts.end - len(merged), merged + text, unfinished)
        shape = SegmentShape(len(segment.text.encode()), level)
        sizes = [*(each.shape.size_bytes for each in staying), shape.size_bytes]
        surplus = output.surplus_count(sizes)
        facts = replace(self.facts, end=segment.end, kept_bytes=sum(sizes[surplus:]))
        content = await asyncio.to_thread(self._accept, segment)
        await self._writer.commit(content, [each.digest for each in staying[surplus:]], facts.meta())
        self._stored = [*staying[surplus:], _Stored(segment, shape, content.digest)]
        self._unfinished = unfinished
        self.facts = facts

    def _accept(self, segment: TextSegment) -> Accepted:
        """Store a segment. A file is announced with its record, whereas one from the WAL costs each node a commit."""
        context = self._context
        content = encode(segment, secrets.token_hex(8))
        if not context.core.ctx.excluded:
            with suppress(StoreError):  # the WAL may still work
                return context.blobstore.accept_as_file(content, MODE)
        return context.blobstore.accept_bytes(content)

    async def close(self) -> None:
        with suppress(StreamError):  # the disk takes no writes; the next session ends this epoch
            await self._streams.close(self._writer, _newest)


def _newest(snapshots: Sequence[Record]) -> Sequence[Record]:
    """The newest snapshot has all the text. The writer also keeps the newest durable one."""
    return snapshots[:1]
