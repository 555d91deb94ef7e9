"""Reads an artifact for a request: fetches it if necessary, verifies it, and falls back to other copies."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from node.agent.agent import Agent
from node.api.verified_chunks import VerifiedChunks
from node.bulk.range_reader import SourceFailedError
from node.bulk.remote_ranges import RemoteReader
from node.ipc.errors import ApiError
from protocol.chunks import CHUNK_BYTES
from protocol.errors import Code, Reason, reason_of
from protocol.names import called
from protocol.values import Record
from storage.blobstore.blobs import Blob, FileBlob
from storage.blobstore.folder_blob import FolderBlob
from storage.errors import BlobChangedError, StoreError

PUBLISH_POLLS, PUBLISH_POLL_SECONDS = 100, 0.1  # publishing a directory of many files takes seconds
OTHER_COPIES_MAX = 4  # each copy may be evicted while it is read


async def open_copy(agent: Agent, record: Record) -> Copy:
    """Open an artifact for reading, fetching it if necessary. Raises ApiError."""
    return Copy(agent, record, *await open_blob(agent, record))


async def open_blob(agent: Agent, record: Record) -> tuple[Blob, bool]:
    """Open an artifact's content, fetching it if necessary. Also returns whether it is a temporary download."""
    blobstore = agent.blobstore
    try:
        for _ in range(PUBLISH_POLLS):
            if (blob := await asyncio.to_thread(blobstore.open_blob, record.digest)) is not None:
                return blob, False
            if why := await agent.want(record):
                raise ApiError(why)
            if (blob := await asyncio.to_thread(blobstore.open_staged, record)) is not None:
                return blob, True
            await asyncio.sleep(PUBLISH_POLL_SECONDS)  # this node is a holder, and is still publishing it
    except StoreError as error:
        raise ApiError(reason_of(error)) from error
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
    holders = {held.node for held in agent.manifest.holdings(record.digest) if held.present}
    sources = sorted(filter(agent.core.members.is_alive, holders - {agent.node}))
    return agent.transfers.elsewhere(record, sources)


class Copy:
    """This node's copy of an artifact, opened for one request. Reading never returns wrong bytes.

    If the copy is deleted or changed meanwhile, another one replaces it. Chunks that are damaged or unreadable come
    from other holders, and the agent then verifies the copy, which retracts it and starts a repair.
    """

    def __init__(self, agent: Agent, record: Record, blob: Blob, staged: bool) -> None:
        self._agent, self._record = agent, record
        self._use(blob, staged)
        self._others = OTHER_COPIES_MAX
        self._elsewhere: RemoteReader | None = None
        self._last: tuple[int, bytes | bytearray] = (-1, b"")  # files in a directory do not start at chunk borders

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

    async def _chunk(self, index: int) -> bytes | bytearray:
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

    def close(self) -> None:
        if self._is_suspect:
            self._agent.spawn(self._verify(self.blob))
        release_blob(self._agent, self._record, self.blob, self._staged)
