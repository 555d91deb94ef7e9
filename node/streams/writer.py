"""Adds parts and snapshots to a stream, waits for their copies and prunes old ones. Runs on the event loop."""

import asyncio
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace
from itertools import batched
from random import SystemRandom

from node.context.context import AgentContext
from protocol import effects as f
from protocol import events as e
from protocol.composites import Meta, Position, index_name
from protocol.errors import Code, Reason, SporeError, code_in
from protocol.names import called, check_name
from protocol.streams.durability import CONFIGURED, Demand, is_durable, lacking
from protocol.streams.writer import EpochWriter, KeepPolicy
from protocol.values import Digest, Record
from storage.blobstore.ingest import Accepted

WAL_WAIT_SECONDS = 0.05  # between checks for WAL space, which receipts free batch by batch
RECHECK_SECONDS = 0.05  # after a part has lost a copy during a wait
EVENTS_AT_ONCE = 500  # about 30 ms of work for the event loop


class StreamError(SporeError):
    """A part or a snapshot was not accepted, or did not get its copies in time."""

    def __init__(self, why: Reason) -> None:
        super().__init__(why)
        self.code = code_in(why)


class StreamWriter:
    """This node's writer of one stream. An agent has at most one for each stream; get it from `Streams.open`.

    Calls of `add` may overlap each other. `commit` must not overlap another `commit`.
    """

    def __init__(self, context: AgentContext, stream: str, parent: Record | None) -> None:
        check_stream_name(stream)
        self._context, self.stream = context, stream
        self.state = EpochWriter(context.core.streams, stream, SystemRandom(), parent)

    @property
    def head(self) -> Record | None:
        """The newest snapshot that this writer has committed or continues."""
        return self.state.head

    def lost(self) -> list[Digest]:
        """Return the newest snapshot's parts that must be added again. Raises MissingPartsError if it was retired."""
        return self.state.lost()

    async def add(self, content: Accepted, *, disposable: bool = False) -> None:
        """Add a part and start replicating it. It is retired unless the next snapshot needs it. Raises StreamError.

        This node may evict its own copy of a `disposable` part once the part is durable.
        """
        try:
            await wal_space(self._context)
            if not self.state.reuse(content.digest):
                await ask_put(
                    self._context,
                    self.state.add(content.digest, content.blake3, content.size, content.source, disposable),
                )
        finally:
            release(self._context, content)

    async def commit(
        self, content: Accepted, needs: Collection[Digest], meta: Meta = (), *, disposable: bool = False
    ) -> Record:
        """Commit a snapshot locally and return its index. Raises StreamError, MissingPartsError or TooManyPartsError.

        `meta` is stored in the index's record, where every node can read it. It may have 780 bytes.
        """
        try:
            needs = dict.fromkeys(needs)
            await ask_all(self._context, self.state.prepare(needs))
            await wal_space(self._context)
            hashes = (content.digest, content.blake3, content.size)
            index = await ask_put(self._context, self.state.index(*hashes, content.source, needs, meta, disposable))
        finally:
            release(self._context, content)
        self.state.committed(index)
        return index

    async def prune(self, policy: KeepPolicy, *, ended: bool = False) -> None:
        """Retire the snapshots that a policy does not keep. Raises StreamError."""
        await ask_all(self._context, self.state.prune(policy, ended))

    async def commit_copy(self, parts: Sequence[Record], index: bytes, mode: int, meta: Meta) -> Record:
        """Commit a snapshot with the parts of another stream, and end the epoch. No part is copied or sent."""
        await ask_all(self._context, self.state.take_over(parts))
        content = await asyncio.to_thread(self._context.blobstore.accept_bytes, index, mode)
        copy = await self.commit(content, [part.digest for part in parts], meta)
        await self.end_epochs()
        return copy

    async def end_epochs(self) -> None:
        """End this node's epochs and keep all their snapshots, so that a later writer may prune them."""
        await self.prune(lambda snapshots: snapshots, ended=True)


def check_stream_name(stream: str) -> None:
    """Raise InvalidNameError unless a name fits into the names of a stream's records."""
    check_name(index_name(stream, Position("0" * 16, 0)))


async def wal_space(context: AgentContext) -> None:
    while not context.committer.space():  # noqa: ASYNC110 - no event signals free space
        await asyncio.sleep(WAL_WAIT_SECONDS)


async def ask_put(context: AgentContext, put: e.Put) -> Record:
    record = (await _ask(context, put)).record
    assert record is not None, "the core answers an accepted put with its record"
    return record


def release(context: AgentContext, content: Accepted) -> None:
    """Unpin spooled content, and delete it if no record came to need it."""
    if isinstance(content.source, f.Inline) or not content.source.place.private:
        return
    place = content.source.place
    context.blobstore.unpin(place)
    if context.core.ctx.place(place.path) is None:
        context.spawn(asyncio.to_thread(context.blobstore.unlink, (place,)))


async def wait_for_copies(context: AgentContext, index: Record, demand: Demand = CONFIGURED, until_ms: int = 0) -> None:
    """Wait until a snapshot is durable.

    Raises StreamError at the deadline (0: none), or if the snapshot has been retired. Pruning may retire a snapshot
    that is not the newest while this waits, and a part that was durable first may lose a copy before the last one is.
    """
    view = context.core.streams
    while not is_durable(view, index, demand):
        if (whole := view.whole(index)) is None:
            raise StreamError(Reason(Code.SUPERSEDED, f"this snapshot of {called(index.name)} is no longer kept"))
        records = lacking(view, whole, demand)
        await ask_all(context, (e.Await(0, each.name, demand.copies, demand.domains, until_ms) for each in records))
        if is_durable(view, index, demand):
            return
        if 0 < until_ms <= context.now_ms():
            raise StreamError(Reason(Code.TIMEOUT, f"{called(index.name)} has too few copies; it stays accepted here"))
        await asyncio.sleep(RECHECK_SECONDS)


async def ask_all(context: AgentContext, events: Iterable[e.Inherit | e.Declare | e.Await]) -> None:
    """Post events in batches and wait for their answers. Raises StreamError with the first refusal."""
    waiting = list(events)
    for page in batched(waiting, EVENTS_AT_ONCE, strict=False):
        batch = [_ask(context, event) for event in page]
        for result in await asyncio.gather(*batch, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result


async def _ask(context: AgentContext, event: e.Put | e.Inherit | e.Declare | e.Await) -> f.Answer:
    answer = await context.ask(lambda number: replace(event, request=number))
    if answer.error:
        raise StreamError(answer.error)
    return answer


async def discard_unused(context: AgentContext, content: Accepted) -> None:
    """Release the agent's own copy of adopted content, and delete it unless it was recorded as an artifact."""
    if not isinstance(content.source, f.PrivateCopy):
        return
    place = content.source.place
    context.blobstore.unpin(place)
    if context.core.ctx.place(place.path) is None:
        await asyncio.to_thread(context.blobstore.unlink, (place,))
