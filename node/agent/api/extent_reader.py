"""Streams extents of artifacts in order, from this node's copy or from several holders at once.

An *extent* is a byte range of one artifact. `protocol.links.ranges` divides the extents into *steps*, each of which is
one read or download. Several steps run ahead of the reader.

If no holder can be dialled, the artifact is fetched whole, which also tries relays, uploads and backups.
"""

import asyncio
import mmap
import time
from bisect import bisect_right
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice, pairwise

from node.agent.agent import Agent
from node.agent.api.reader import Copy, open_copy
from node.peers.content.holder_reads import ChunkLists, HolderReads
from node.peers.content.range_reader import SourceFailedError
from node.peers.content.workers import Workers
from protocol.chunks import CHUNK_BYTES
from protocol.links.parallelism import NEAR_CONNECTIONS, WIDE_REQUESTS_MAX, Widening
from protocol.links.ranges import STEP_BYTES, Extent, Span, Step, steps
from protocol.transfers.holders import holders
from protocol.values import Digest, NodeId, Record, StoreId

STEPS_MAX = 12  # in flight for one request: 48 MiB, which `Widening` may double for downloads on long links
ALL_STEPS_MAX = 48  # shared by all requests, each of which gets at least one; also the number of threads
WATCH_SECONDS = 0.5  # between checks whether the holders are still alive
IDLE_SECONDS, IDLE_MAX = 20.0, 4  # an idle copy stays open, because closing deletes a temporary download

FAST_SECONDS, SLOW_SECONDS = 4.0, 8.0  # after such a step, the steps in flight are doubled or halved
NEAR_STEPS = 4  # on short links, where more threads would only compete for the GIL
STEPS_MIN = 2  # at first, and on a slow link, where more would only delay the first bytes

Block = bytes | memoryview
Download = tuple[Future[Block], Callable[[], Block]]
Ahead = deque[tuple[asyncio.Task[Block], memoryview]]
Fill = Callable[[int, memoryview], Awaitable[None]]  # reads an artifact's bytes at an offset into a buffer


@dataclass(slots=True)
class _Shared:
    """A copy that requests read in turns."""

    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    copy: Copy | None = None
    users: int = 0
    timer: asyncio.TimerHandle | None = None


@dataclass(slots=True)
class _Stream:
    """The state of one request."""

    reads: HolderReads
    fill: Fill | None
    window: int  # steps in flight
    has_progress: bool = False  # since `reads` was created
    buffers: list[memoryview] = field(default_factory=list)  # kept for reuse, because new pages are slow to touch

    def buffer_for(self, step: Step) -> memoryview:
        """A large buffer is mapped, so that its memory returns to the system afterwards."""
        size = max(step.size, step.chunks[1] - step.chunks[0])
        if size <= CHUNK_BYTES:
            return memoryview(bytearray(size))
        return self.buffers.pop() if self.buffers else memoryview(mmap.mmap(-1, STEP_BYTES, mmap.MAP_PRIVATE))

    def adapt(self, step_seconds: float, steps_max: int) -> None:
        if step_seconds < FAST_SECONDS:
            self.window = min(steps_max, 2 * self.window)
        elif step_seconds > SLOW_SECONDS:
            self.window = max(STEPS_MIN, self.window // 2)


class ExtentReader:
    """Reads extents for several requests. It never returns wrong bytes. Methods raise ApiError.

    A reader `for_downloads` serves requests that read everything once: they share one request's memory, and a
    temporary download ends with its request.
    """

    def __init__(self, agent: Agent, for_downloads: bool = False) -> None:
        self._agent, self._for_downloads = agent, for_downloads
        self._lists = ChunkLists()
        self._threads: Workers[Download] = Workers("bulk-ranges", ALL_STEPS_MAX, _perform)
        self._shared: dict[Digest, _Shared] = {}
        self._streams: list[Ahead] = []  # the steps of each request that have a buffer
        self._widening = Widening(STEPS_MAX, WIDE_REQUESTS_MAX)  # of all downloads together

    async def read(self, extents: Sequence[Extent]) -> bytes:
        async with aclosing(self.stream(extents)) as blocks:
            return b"".join([bytes(block) async for block in blocks])

    async def stream(self, extents: Sequence[Extent], fill: Fill | None = None) -> AsyncGenerator[Block]:
        """Yield the content of the extents, and download ahead. A block is valid only until the next is requested.

        With `fill`, the bytes come from there, and the caller must verify them.
        """
        stream = _Stream(self._holder_reads(), fill, STEPS_MIN if self._for_downloads else STEPS_MAX)
        coming = steps(extents)
        ahead: Ahead = deque()
        self._streams.append(ahead)
        try:
            while True:
                for step in islice(coming, self._steps_to_add(stream, ahead)):
                    buffer = stream.buffer_for(step)
                    ahead.append((asyncio.create_task(self._timed_step(stream, step, buffer)), buffer))
                if not ahead:
                    return
                stream.buffers.clear()
                task, buffer = ahead[0]
                while not (await asyncio.wait([task], timeout=WATCH_SECONDS))[0]:
                    stream.reads.drop_dead(self._agent.core.members.is_alive)
                content = memoryview(task.result())
                for at in range(0, len(content), CHUNK_BYTES):  # a larger block would not fit into the socket's buffer
                    yield content[at : at + CHUNK_BYTES]
                ahead.popleft()
                if len(buffer) == STEP_BYTES:
                    stream.buffers.append(buffer)
        finally:
            self._streams = [each for each in self._streams if each is not ahead]
            if not self._streams:
                self._widening.reset()
            for task, _ in ahead:
                task.cancel()
            stream.reads.close()
            await asyncio.gather(*(task for task, _ in ahead), return_exceptions=True)
            if self._for_downloads:
                self._close_idle(len(self._streams))

    def is_remote(self, record: Record) -> bool:
        """Whether this node lacks some content, and a live node holds it."""
        return not self._agent.core.backlog.has_bytes(record.digest) and bool(self._stores(record))

    def _steps_to_add(self, stream: _Stream, ahead: Ahead) -> int:
        """A request grows to its share only as the earlier ones shrink to theirs, so that memory stays bounded."""
        all_max = self._all_steps_max(stream)
        share = min(stream.window, all_max // len(self._streams))
        unused = all_max - sum(map(len, self._streams))
        return max(0 if ahead else 1, min(share - len(ahead), unused))

    def _all_steps_max(self, stream: _Stream) -> int:
        if not self._for_downloads:
            return ALL_STEPS_MAX
        is_near = stream.fill is None and stream.reads.streams_wanted() <= NEAR_CONNECTIONS
        return NEAR_STEPS if is_near else self._widening.limit

    def _holder_reads(self) -> HolderReads:
        reads = self._agent.transfers.holder_reads(self._lists)
        reads.keeps_connections = True
        return reads

    async def _timed_step(self, stream: _Stream, step: Step, buffer: memoryview) -> Block:
        began = time.monotonic()
        content = await self._step(stream, step, buffer)
        stream.adapt(time.monotonic() - began, self._widening.limit)
        return content

    async def _step(self, stream: _Stream, step: Step, buffer: memoryview) -> Block:
        record = step.record
        if record is None:
            return bytes(step.size)
        if stream.fill is not None:
            await stream.fill(step.chunks[0], buffer[: step.chunks[1] - step.chunks[0]])
            return _pieces_of(step, [step.chunks], [buffer])
        shared = self._shared.get(record.digest)
        if not (shared and shared.copy) and not self._agent.core.backlog.has_bytes(record.digest):
            with suppress(SourceFailedError):
                return await self._from_holders(stream, record, step, buffer)
        at = 0
        async with self._copy(record) as copy:
            for start, end in step.pieces:
                at += await copy.read_into(buffer[at : at + end - start], start)
        return buffer[:at]

    async def _from_holders(self, stream: _Stream, record: Record, step: Step, buffer: memoryview) -> Block:
        """Download a step. Once every holder has failed, all are asked again if any step has succeeded meanwhile."""
        while True:
            reads, done = stream.reads, Future[Block]()
            self._threads.add((done, partial(_download, reads, record, self._stores(record), step, buffer)))
            try:
                content = await asyncio.wrap_future(done)
            except SourceFailedError:
                if reads is stream.reads:
                    if not stream.has_progress:
                        raise
                    stream.reads, stream.has_progress = self._holder_reads(), False
                    reads.close()
                continue
            stream.has_progress = True
            self._measure(reads, len(content))
            return content

    def _measure(self, reads: HolderReads, count_bytes: int) -> None:
        if reads.is_crowded:
            self._widening.crowded(time.monotonic())
        elif self._for_downloads and reads.is_far():
            self._widening.moved(count_bytes, time.monotonic())

    def _stores(self, record: Record) -> dict[NodeId, StoreId]:
        """Return the live nodes that hold some content, with their stores, in this node's order of preference."""
        core = self._agent.core
        stores = {held.node: held.store for held in self._agent.manifest.holdings(record.digest)}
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
                self._close_idle(IDLE_MAX)

    def _close_idle(self, kept: int) -> None:
        """Close the copies that nobody uses, except the `kept` that were used last."""
        idle = [digest for digest, each in self._shared.items() if not each.users]
        for digest in idle[: max(0, len(idle) - kept)]:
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


def _download(
    reads: HolderReads, record: Record, stores: Mapping[NodeId, StoreId], step: Step, buffer: memoryview
) -> Block:
    """Return a step's pieces. If a span is not confirmed, the whole chunk is downloaded, which shows who is wrong."""
    contents = []
    for span in step.spans:
        if (content := reads.confirmed(record, stores, span)) is None:
            break
        contents.append(memoryview(content))
    if step.spans and len(contents) == len(step.spans):
        return _pieces_of(step, step.spans, contents)
    start, end = step.chunks
    reads.chunks_into(record, stores, start, buffer[: end - start])
    return _pieces_of(step, [step.chunks], [buffer])


def _pieces_of(step: Step, spans: Sequence[Span], contents: Sequence[memoryview]) -> Block:
    """Cut a step's pieces out of the contents of some spans. Consecutive pieces of one span are not copied."""
    wanted = step.pieces
    if len(spans) == 1 and all(before[1] == after[0] for before, after in pairwise(wanted)):
        wanted = [(wanted[0][0], wanted[-1][1])]
    starts, pieces = [start for start, _ in spans], []
    for start, end in wanted:
        index = bisect_right(starts, start) - 1
        pieces.append(contents[index][start - starts[index] : end - starts[index]])
    return pieces[0] if len(pieces) == 1 else b"".join(pieces)
