"""Streams extents of artifacts in order, from this node's copy or from several holders at once.

If no holder can be dialled, the artifact is fetched whole, which also tries relays, uploads and backups.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice

from node.agent.agent import Agent
from node.api.reader import Copy, open_copy
from node.bulk.holder_reads import ChunkLists, HolderReads
from node.bulk.range_reader import SourceFailedError
from node.bulk.workers import Workers
from protocol.links.ranges import Extent, Step, steps
from protocol.transfers.holders import holders
from protocol.values import Digest, NodeId, Record, StoreId

STEPS_MAX = 12  # in flight for one request: 48 MiB, enough for a few holders on long links
ALL_STEPS_MAX = 48  # shared by all requests, each of which gets at least one; also the number of threads
WATCH_SECONDS = 0.5  # between checks whether the holders are still alive
IDLE_SECONDS, IDLE_MAX = 20.0, 4  # an idle copy stays open, because closing deletes a temporary download

Download = tuple[Future[bytes], Callable[[], bytes]]


@dataclass(slots=True)
class _Shared:
    """A copy that requests read in turns."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    copy: Copy | None = None
    users: int = 0
    timer: asyncio.TimerHandle | None = None


class ExtentReader:
    """Reads extents for all requests of one agent. It never returns wrong bytes. Methods raise ApiError."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._lists = ChunkLists()
        self._threads: Workers[Download] = Workers("bulk-ranges", ALL_STEPS_MAX, _perform)
        self._shared: dict[Digest, _Shared] = {}
        self._streams = 0

    async def read(self, extents: Sequence[Extent]) -> bytes:
        async with aclosing(self.stream(extents)) as blocks:
            return b"".join([block async for block in blocks])

    async def stream(self, extents: Sequence[Extent]) -> AsyncGenerator[bytes, None]:
        """Yield the content of the extents in blocks, and download the following ones meanwhile."""
        reads, coming = self._agent.transfers.holder_reads(self._lists), steps(extents)
        ahead: deque[asyncio.Task[bytes]] = deque()
        self._streams += 1
        try:
            while True:
                wanted = max(1, min(STEPS_MAX, ALL_STEPS_MAX // self._streams)) - len(ahead)
                ahead.extend(asyncio.create_task(self._step(reads, step)) for step in islice(coming, max(0, wanted)))
                if not ahead:
                    return
                while not (await asyncio.wait([ahead[0]], timeout=WATCH_SECONDS))[0]:
                    reads.drop_dead(self._agent.core.members.is_alive)
                yield ahead.popleft().result()
        finally:
            self._streams -= 1
            for task in ahead:
                task.cancel()
            reads.close()
            await asyncio.gather(*ahead, return_exceptions=True)

    async def _step(self, reads: HolderReads, step: Step) -> bytes:
        record = step.record
        if record is None:
            return bytes(step.size)
        shared = self._shared.get(record.digest)
        if not (shared and shared.copy) and not self._agent.core.backlog.has_bytes(record.digest):
            done: Future[bytes] = Future()
            self._threads.add((done, partial(_download, reads, record, self._stores(record), step)))
            with suppress(SourceFailedError):
                return await asyncio.wrap_future(done)
        content, at = memoryview(bytearray(step.size)), 0
        async with self._copy(record) as copy:
            for start, end in step.pieces:
                at += await copy.read_into(content[at : at + end - start], start)
        return bytes(content)

    def _stores(self, record: Record) -> dict[NodeId, StoreId]:
        """Return the live nodes that hold some content, with their stores, in this node's order of preference."""
        core = self._agent.core
        stores = {held.node: held.store for held in self._agent.manifest.holdings(record.digest) if held.present}
        nodes = holders(core.ctx, core.members, record.digest)
        return {node: stores[node] for node in nodes if node in stores and node != self._agent.node}

    @asynccontextmanager
    async def _copy(self, record: Record) -> AsyncIterator[Copy]:
        """Yield this node's copy, fetched if necessary, to one user at a time."""
        shared = self._shared[record.digest] = self._shared.pop(record.digest, _Shared())  # now the last used
        shared.users += 1
        if shared.timer:
            shared.timer.cancel()
        try:
            async with shared.turn:
                copy = shared.copy or await open_copy(self._agent, record)
                try:
                    shared.copy = copy
                    yield copy
                except Exception:
                    shared.copy = None
                    copy.close()
                    raise
        finally:
            shared.users -= 1
            if not shared.users:
                shared.timer = self._agent.loop.call_later(IDLE_SECONDS, self._close, record.digest)
                for digest in [digest for digest, each in self._shared.items() if not each.users][:-IDLE_MAX]:
                    self._close(digest)

    def _close(self, digest: Digest) -> None:
        shared = self._shared.pop(digest)
        if shared.timer:
            shared.timer.cancel()
        if shared.copy:
            shared.copy.close()


def _perform(download: Download) -> None:
    done, work = download
    if done.set_running_or_notify_cancel():
        try:
            done.set_result(work())
        except Exception as error:  # raised in the request
            done.set_exception(error)


def _download(reads: HolderReads, record: Record, stores: Mapping[NodeId, StoreId], step: Step) -> bytes:
    """Return a step's pieces. If a span is not confirmed, the whole chunk is downloaded, which shows who is wrong."""
    spans, contents = step.spans, []
    for span in spans:
        if (content := reads.confirmed(record, stores, span)) is None:
            break
        contents.append(memoryview(content))
    if not spans or len(contents) < len(spans):
        spans, contents = [step.chunks], [memoryview(reads.chunks(record, stores, step.chunks))]
    starts, pieces = [start for start, _ in spans], []
    for start, end in step.pieces:
        index = bisect_right(starts, start) - 1
        pieces.append(contents[index][start - starts[index] : end - starts[index]])
    return b"".join(pieces)
