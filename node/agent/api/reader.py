"""Reads an artifact for a request: fetches it if necessary, verifies it, and falls back to other copies."""

import asyncio
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import suppress

from node.agent.agent import Agent
from node.agent.api.snapshots import nodes_holding
from node.agent.api.verified_chunks import VerifiedChunks
from node.base.ipc.errors import ApiError, as_api_error
from node.peers.content.range_reader import SourceFailedError
from node.peers.content.remote_ranges import RemoteReader
from protocol.chunks import CHUNK_BYTES, chunk_count
from protocol.errors import Code, Reason, reason_of
from protocol.names import called
from protocol.values import Record
from storage.blobstore.blobs import Blob, FileBlob, PartialBlob
from storage.blobstore.folder_blob import FolderBlob
from storage.blobstore.partials import MARK_CHUNKS
from storage.errors import BlobChangedError, StoreError

PUBLISH_POLLS, PUBLISH_POLL_SECONDS = 100, 0.1  # publishing a directory of many files takes seconds
OTHER_COPIES_MAX = 4  # each copy may be evicted while it is read
AHEAD_CHUNKS = 3  # one is sent while two threads read and verify the next ones
EARLY_BYTES_MIN = 32 << 20  # a smaller download ends too soon to gain from being read while it runs
DROPPED_CHUNKS = MARK_CHUNKS // 2
KEPT_CHUNKS = MARK_CHUNKS + DROPPED_CHUNKS  # older ones are synced; a second reader may follow this far behind
ARRIVAL_POLL_SECONDS = (0.005, 0.1)  # the first and the longest pause while a reader waits for the download


async def open_copy(agent: Agent, record: Record, early: bool = False) -> Copy:
    """Open an artifact for reading, fetching it if necessary. Raises ApiError.

    With `early`, this returns as soon as the first chunk has arrived. A download that fails later then fails a read.
    """
    if early and record.size >= EARLY_BYTES_MIN and (copy := await _open_arriving(agent, record)):
        return copy
    return Copy(agent, record, *await open_blob(agent, record))


async def _want(agent: Agent, record: Record) -> Reason:
    with agent.blobstore.space.requested(record.digest):
        return await agent.want(record)


async def _open_arriving(agent: Agent, record: Record) -> Copy | None:
    """Open a stored copy, or start a download and open its staging files. None if the download ended first."""
    with as_api_error(StoreError):
        if (stored := await asyncio.to_thread(agent.blobstore.open_blob, record.digest)) is not None:
            return Copy(agent, record, stored, staged=False)
    download, pause, copy = asyncio.ensure_future(_want(agent, record)), ARRIVAL_POLL_SECONDS[0], None
    try:
        while not download.done():
            if blob := await _open_begun(agent, record):
                copy = Copy(agent, record, blob, staged=True, download=download)
                return copy
            pause = await _pause(download, pause)
    finally:
        if copy is None:
            download.cancel()
    if why := download.result():
        raise ApiError(why)
    return None


async def _open_begun(agent: Agent, record: Record) -> PartialBlob | None:
    """Open the staging files if they have the first chunk. Left open, they would count as a running download."""

    def opened() -> PartialBlob | None:
        blob = agent.blobstore.open_partial(record.digest)
        if blob is None or blob.covers(0, CHUNK_BYTES):
            return blob
        blob.close()
        return None

    def close(done: asyncio.Future[PartialBlob | None]) -> None:
        if not done.cancelled() and (blob := done.result()):
            agent.close_later(blob.close)

    opening = asyncio.get_running_loop().run_in_executor(None, opened)
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        opening.add_done_callback(close)
        raise


async def _pause(download: asyncio.Future[Reason], seconds: float) -> float:
    """Wait this long or until the download ends, and return the length of the next pause."""
    await asyncio.wait([download], timeout=seconds)
    return min(2 * seconds, ARRIVAL_POLL_SECONDS[1])


async def open_blob(agent: Agent, record: Record) -> tuple[Blob, bool]:
    """Open an artifact's content, fetching it if necessary. Also returns whether it is a temporary download."""
    blobstore = agent.blobstore
    with as_api_error(StoreError):
        for _ in range(PUBLISH_POLLS):
            if (blob := await asyncio.to_thread(blobstore.open_blob, record.digest)) is not None:
                return blob, False
            if why := await _want(agent, record):
                raise ApiError(why)
            if (blob := await asyncio.to_thread(blobstore.open_staged, record)) is not None:
                return blob, True
            await asyncio.sleep(PUBLISH_POLL_SECONDS)  # this node is a holder, and is still publishing it
    raise ApiError(
        f"{called(record.name)} was fetched but removed before it was read; try again", code=Code.UNAVAILABLE
    )


def release_blob(agent: Agent, record: Record, blob: Blob, staged: bool) -> None:
    """Close an artifact and delete its temporary download, if any. Never blocks, so a cancelled request can call it."""
    agent.close_later(blob.close)
    if staged:
        agent.spawn(_forget_staged(agent, record))


async def _forget_staged(agent: Agent, record: Record) -> None:
    with suppress(StoreError):  # the staging cleanup removes it within a week
        await asyncio.to_thread(agent.blobstore.forget_staged, record)


def other_holders(agent: Agent, record: Record) -> RemoteReader:
    """Return a reader that downloads and verifies byte ranges of an artifact from other live nodes that store it."""
    holders = nodes_holding(agent, record.digest)
    sources = sorted(filter(agent.core.members.is_alive, holders - {agent.node}))
    return agent.transfers.elsewhere(record, sources)


class Copy:
    """This node's copy of an artifact, opened for one request. Reading never returns wrong bytes.

    If the copy is deleted or changed meanwhile, another one replaces it. Chunks that are damaged or unreadable come
    from other holders, and the agent then verifies the copy, which retracts it and starts a repair.
    """

    def __init__(
        self, agent: Agent, record: Record, blob: Blob, staged: bool, download: asyncio.Future[Reason] | None = None
    ) -> None:
        """`download` is the running fetch that fills `blob`. Closing the copy cancels it."""
        self._agent, self._record, self._download = agent, record, download
        self.size = record.size
        self._ahead: deque[asyncio.Future[memoryview | None]] = deque()
        self._use(blob, staged)
        self._others = OTHER_COPIES_MAX
        self._elsewhere: RemoteReader | None = None
        self._last: tuple[int, bytes | memoryview] = (-1, b"")  # files in a directory do not start at chunk borders

    def _use(self, blob: Blob, staged: bool) -> None:
        self.blob, self._staged, self._is_suspect = blob, staged, False
        self._chunks = VerifiedChunks(self._agent.blobstore, self._record, blob, staged)

    async def read_into(self, view: memoryview, offset: int) -> int:
        """Fill the view, up to the end of the artifact, and return the byte count. Raises ApiError."""
        wanted, done = min(len(view), self._record.size - offset), 0
        while done < wanted:
            index, start = divmod(offset + done, CHUNK_BYTES)
            if self._last[0] != index:
                self._last = index, await self._chunk(index)
            piece = memoryview(self._last[1])[start : start + wanted - done]
            view[done : done + len(piece)] = piece
            done += len(piece)
        return done

    async def chunks(self) -> AsyncGenerator[bytes | memoryview]:
        """Yield the whole artifact, then close the copy. A chunk is valid only until the next one is requested."""
        total, loop = chunk_count(self._record.size), asyncio.get_running_loop()
        try:
            buffers = [memoryview(bytearray(CHUNK_BYTES)) for _ in range(AHEAD_CHUNKS if total > 1 else 0)]
            for index in range(total):
                await self._drop_behind(index)
                if index:  # the first chunk loads the chunk list, which one thread should do alone
                    for at in range(index + len(self._ahead), min(total, index + AHEAD_CHUNKS)):
                        self._ahead.append(loop.run_in_executor(None, self._try, at, buffers[at % AHEAD_CHUNKS]))
                    chunk = await asyncio.shield(self._ahead[0])
                    self._ahead.popleft()
                    if chunk is not None:
                        yield chunk
                        continue
                    await self._settle()
                yield await self._chunk(index)
        finally:
            self.close()

    async def _drop_behind(self, index: int) -> None:
        """Free the cached pages of a new download that the client has, so that it is not cached twice."""
        if (
            self._download
            and isinstance(self.blob, PartialBlob)
            and index >= KEPT_CHUNKS
            and not index % DROPPED_CHUNKS
        ):
            await asyncio.to_thread(self.blob.drop_cached, index - KEPT_CHUNKS, DROPPED_CHUNKS)

    def _try(self, index: int, buffer: memoryview) -> memoryview | None:
        """Read a chunk ahead, in a thread. On None, the caller uses `_chunk`, which waits and handles errors."""
        with suppress(StoreError):
            return self._chunks.read(index, buffer) if self._has(index, index) else None
        return None

    def _has(self, first: int, last: int) -> bool:
        return not isinstance(self.blob, PartialBlob) or self.blob.covers(first * CHUNK_BYTES, last * CHUNK_BYTES + 1)

    async def _settle(self) -> None:
        """Wait until no thread reads ahead, so that the blob may be closed."""
        if self._ahead:
            await asyncio.wait(self._ahead)
        self._ahead.clear()

    async def _await_chunk(self, index: int) -> None:
        """Wait until the download has stored a chunk, and a few more so that the next reads do not wait again."""
        pause, later = ARRIVAL_POLL_SECONDS[0], min(index + 4 * AHEAD_CHUNKS, chunk_count(self._record.size) - 1)
        while self._download is not None and not self._download.done():
            if await asyncio.to_thread(self._has, index, later):
                return
            pause, later = await _pause(self._download, pause), later if pause < ARRIVAL_POLL_SECONDS[1] else index
        if self._download is not None and not await asyncio.to_thread(self._has, index, index):
            if why := self._download.result():
                raise ApiError(why)
            self._download = None
            await self._replace(Reason(Code.UNAVAILABLE, "the download was removed before it was read; try again"))

    async def _chunk(self, index: int) -> bytes | memoryview:
        await self._await_chunk(index)
        while True:
            try:
                return await asyncio.to_thread(self._chunks.read, index)
            except BlobChangedError as error:
                await self._replace(reason_of(error))
            except StoreError as error:
                self._is_suspect = True
                self._elsewhere = self._elsewhere or other_holders(self._agent, self._record)
                with suppress(SourceFailedError, StoreError):
                    return await asyncio.to_thread(self._elsewhere.read, CHUNK_BYTES, index * CHUNK_BYTES)
                await self._verify(self.blob)  # once it is retracted, holders that cannot be dialled upload theirs
                name = called(self._record.name)
                text = f"the bytes of {name} came wrong ({error}), and no other holder sent them; see `spore where`"
                why = Reason(Code.CHECKSUM_MISMATCH, text)
                try:
                    await self._replace(why)
                except ApiError as failure:
                    raise ApiError(why) from failure

    async def _replace(self, why: Reason) -> None:
        """Continue with another copy, fetched if necessary. Raises ApiError, with `why` after too many attempts."""
        if not self._others:
            raise ApiError(why)
        another = await open_blob(self._agent, self._record)
        release_blob(self._agent, self._record, self.blob, self._staged)
        self._use(*another)
        self._others -= 1

    async def _verify(self, blob: Blob) -> None:
        self._is_suspect = False
        if isinstance(blob, FileBlob | FolderBlob) and not self._staged:
            await asyncio.to_thread(self._agent.blobstore.verify, blob.place)

    async def _close_settled(self) -> None:
        await self._settle()
        self.close()

    def close(self) -> None:
        if self._download is not None:
            self._download.cancel()
        if self._ahead:
            self._agent.spawn(self._close_settled())
            return
        if self._is_suspect:
            self._agent.spawn(self._verify(self.blob))
        release_blob(self._agent, self._record, self.blob, self._staged)
