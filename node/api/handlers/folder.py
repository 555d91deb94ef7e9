"""What is in a folder: its listing, and one file of it, as if that were an artifact of its own."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from heapq import nlargest
from typing import BinaryIO

from blake3 import blake3

from node.api.handlers.version import VersionAnswers
from node.api.verified_chunks import VerifiedChunks
from node.bulk.range_reader import SourceFailed
from node.bulk.remote_ranges import Elsewhere
from node.ipc.errors import EXIT_USAGE, ApiError
from node.ipc.folder_names import record_name
from node.ipc.interface import JsonObject
from protocol import events as e
from protocol.chunks import CHUNK_BYTES
from protocol.errors import Code
from protocol.fleet import RESERVED_KIND
from protocol.names import called, folder_name, is_folder, is_incomplete
from protocol.replication.save_times import save_order
from protocol.values import Record, State
from storage.archive.headers import Entry
from storage.archive.layout import Layout, read_listing
from storage.blobstore.blobs import Blob, FileBlob
from storage.blobstore.folder_blob import FolderBlob
from storage.errors import BlobChangedError, StoreError
from storage.manifest.queries import InvalidQueryError

PUBLISHED_LOOKS, PUBLISHED_LOOK_SECONDS = 100, 0.1  # a folder of many files takes seconds
OTHER_COPIES_MAX = 4  # each may be given up while it is read
NEWEST_TRIED = 100  # artifacts that match, until one is found whose bytes are left


class FolderAnswers(VersionAnswers):
    """The part of `node.ipc.interface.AgentApi` that looks into folders, for one running agent."""

    def record_name(self, name: str) -> str:
        return record_name(self.agent.manifest, name)

    async def contents(self, name: str) -> AsyncIterator[JsonObject]:
        """Each entry of a folder, by path."""
        record = self.newest(name)
        if not is_folder(record.name):
            raise ApiError(f"{name} is a file; `spore where` tells of it")
        away = await self._away(record)
        if away is not None:
            layout, _ = away
        else:
            copy = await self.copy_of(record)
            try:
                layout = await asyncio.to_thread(_layout, copy.blob)
            finally:
                copy.close()
        for entry in layout.listing.entries:
            yield {
                "path": entry.path,
                "size": entry.size,
                "mode": entry.mode,
                "type": entry.type,
                "target": entry.target,
            }

    async def _away(self, record: Record) -> tuple[Layout, Elsewhere] | None:
        """Of a folder that lies on other nodes only: its listing, and what reads parts of it there. None where it is
        small, or those nodes cannot be dialled: then all of it is fetched."""
        if record.size <= CHUNK_BYTES or self.agent.core.ctx.holds(record.digest):
            return None
        elsewhere = self.other_holders(record)
        try:
            return await asyncio.to_thread(lambda: Layout(read_listing(record.size, elsewhere.read))), elsewhere
        except (SourceFailed, StoreError):
            return None

    def other_holders(self, record: Record) -> Elsewhere:
        """Return a reader of verified ranges of an artifact from the other live nodes that hold it."""
        holders = {held.node for held in self.agent.manifest.holdings(record.digest) if held.present}
        sources = sorted(filter(self.agent.core.members.is_alive, holders - {self.agent.node}))
        return self.agent.transfers.elsewhere(record, sources)

    def _bring(self, elsewhere: Elsewhere, size: int, offset: int) -> Brought:
        """In a thread: one file of a folder, into one that has no name here. Raises ApiError."""
        try:
            temp_file = self.agent.blobstore.temp_file(size)
            brought = Brought(temp_file.open("x+b"))
            try:
                temp_file.unlink()
                for block in elsewhere.blocks(size, offset):
                    brought.file.write(block)
                brought.file.flush()
            except BaseException:
                brought.close()
                raise
        except (SourceFailed, StoreError, OSError) as error:
            raise ApiError(f"the file cannot be fetched: {error}") from error
        return brought

    async def copy_of(self, record: Record) -> Copy:
        """The bytes of an artifact, fetched if need be."""
        return Copy(self, record, *await self.blob_of(record))

    async def blob_of(self, record: Record) -> tuple[Blob, bool]:
        """For a `Copy`: the bytes, and whether they stand in staging for this alone."""
        blobstore = self.agent.blobstore
        try:
            for _ in range(PUBLISHED_LOOKS):
                if (blob := await asyncio.to_thread(blobstore.open_blob, record.digest)) is not None:
                    return blob, False
                await self.asked(partial(e.Want, record=record))
                if (blob := await asyncio.to_thread(blobstore.open_staged, record)) is not None:
                    return blob, True
                await asyncio.sleep(PUBLISHED_LOOK_SECONDS)  # we are to hold it as well, and it is being published
        except StoreError as error:
            raise ApiError(str(error)) from error
        raise ApiError(f"the bytes of {called(record.name)} came and went again; try once more")

    async def newest_of(self, glob: str) -> str:
        """The name of the folder that was written last among those that match, else of the file; with a "/" at the end
        of the glob no file counts. What was set apart, or was never completed, is none of them, nor is what died with
        its machine, unless there is nothing else. Raises ApiError."""
        newest: list[Record] = []
        try:
            async for page in self.agent.manifest.queries.all_artifacts(glob.rstrip("/")):
                fit = (listed.record for listed in page if _is_whole(listed.record))
                among = (record for record in fit if is_folder(record.name) or not glob.endswith("/"))
                newest = nlargest(NEWEST_TRIED, [*newest, *among], key=_rank)
        except InvalidQueryError as refused:
            raise ApiError(str(refused), EXIT_USAGE) from refused
        if not newest:
            raise ApiError(f"no artifact matches {glob}; `spore ls` shows what there is", code=Code.NOT_FOUND)
        return next(filter(self._is_within_reach, newest), newest[0]).name

    def _is_within_reach(self, record: Record) -> bool:
        """Whether a node that is alive has its bytes, or wrote them."""
        holders = (held.node for held in self.agent.manifest.holdings(record.digest) if held.present)
        return any(map(self.agent.core.members.is_alive, (record.origin, *holders)))

    def let_go(self, record: Record, blob: Blob, staged: bool) -> None:
        """What `blob_of` gave is read, or an answer was broken off, which can wait for nothing."""
        self.agent.close_later(blob.close)
        if staged:
            self.agent.spawn(self._forget_staged(record))

    async def _forget_staged(self, record: Record) -> None:
        with suppress(StoreError):  # what cannot be removed now is swept within a week
            await asyncio.to_thread(self.agent.blobstore.forget_staged, record)

    def folder_around(self, name: str) -> tuple[Record, str] | None:
        """The folder that has a file of this name in it, and the file's path there."""
        parts = name.split("/")
        for count in range(len(parts) - 1, 1, -1):
            known = self.agent.manifest.versions(folder_name("/".join(parts[:count])))
            if known and known[0].state is State.LIVE:
                return known[0], "/".join(parts[count:])
        return None

    async def get_from_folder(self, record: Record, path: str) -> tuple[JsonObject, AsyncIterator[bytes]]:
        """One file of a folder: its facts, and its bytes."""
        if (away := await self._away(record)) is not None:
            entry, offset = _file_in(away[0], record, path)
            brought = await asyncio.to_thread(self._bring, away[1], entry.size, offset)
            return await self._file_facts(record, entry, brought, 0)
        copy = await self.copy_of(record)
        try:
            entry, offset = _file_in(await asyncio.to_thread(_layout, copy.blob), record, path)
        except BaseException:
            copy.close()
            raise
        return await self._file_facts(record, entry, copy, offset)

    async def _file_facts(
        self, record: Record, entry: Entry, source: Copy | Brought, offset: int
    ) -> tuple[JsonObject, AsyncIterator[bytes]]:
        hasher = blake3()
        try:
            async for piece in _blocks(source, entry.size, offset):
                await asyncio.to_thread(hasher.update, piece)
        except BaseException:
            source.close()
            raise
        facts = {
            "name": f"{called(record.name)}/{entry.path}",
            "digest": record.digest.hex(),
            "blake3": hasher.hexdigest(),
            "size": entry.size,
            "mode": entry.mode,
            "folder": False,
        }
        return facts, pieces(source, entry.size, offset)


class Copy:
    """This node's bytes of an artifact, for one answer. Reading never returns wrong bytes.

    If the copy is deleted or changed meanwhile, another takes its place. Chunks that are damaged or unreadable come
    from other holders, and the agent then verifies the copy, which withdraws it and starts a repair.
    """

    def __init__(self, answers: FolderAnswers, record: Record, blob: Blob, staged: bool) -> None:
        self._answers, self._record = answers, record
        self._use(blob, staged)
        self._others = OTHER_COPIES_MAX
        self._elsewhere: Elsewhere | None = None
        self._last: tuple[int, bytes | bytearray] = (-1, b"")  # files in a directory do not start at chunk borders

    def _use(self, blob: Blob, staged: bool) -> None:
        self.blob, self._staged, self._is_suspect = blob, staged, False
        self._chunks = VerifiedChunks(self._answers.agent.blobstore, self._record, blob, staged)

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
                await self._replace(str(error))
            except StoreError as error:
                self._is_suspect = True
                self._elsewhere = self._elsewhere or self._answers.other_holders(self._record)
                with suppress(SourceFailed, StoreError):
                    return await asyncio.to_thread(self._elsewhere.read, CHUNK_BYTES, index * CHUNK_BYTES)
                await self._verify(self.blob)  # once it is withdrawn, holders that cannot be dialled upload theirs
                name = called(self._record.name)
                why = f"the bytes of {name} came wrong ({error}), and no other holder sent them; see `spore where`"
                try:
                    await self._replace(why)
                except ApiError as failure:
                    raise ApiError(why) from failure

    async def _replace(self, why: str) -> None:
        """Continue with another copy, fetched if necessary. Raises ApiError, with `why` after too many attempts."""
        if not self._others:
            raise ApiError(why)
        another = await self._answers.blob_of(self._record)
        self._answers.let_go(self._record, self.blob, self._staged)
        self._use(*another)
        self._others -= 1

    async def _verify(self, blob: Blob) -> None:
        self._is_suspect = False
        if isinstance(blob, FileBlob | FolderBlob) and not self._staged:
            await asyncio.to_thread(self._answers.agent.blobstore.verify, blob.place)

    def close(self) -> None:
        if self._is_suspect:
            self._answers.agent.spawn(self._verify(self.blob))
        self._answers.let_go(self._record, self.blob, self._staged)


@dataclass(frozen=True, slots=True)
class Brought:
    """What one `get` fetched of a folder. It goes when it is closed."""

    file: BinaryIO

    async def read_into(self, view: memoryview, offset: int) -> int:
        return await asyncio.to_thread(os.preadv, self.file.fileno(), [view], offset)

    def close(self) -> None:
        self.file.close()


def _file_in(layout: Layout, record: Record, path: str) -> tuple[Entry, int]:
    """A file of a folder, and where it begins in the archive. Raises ApiError."""
    for index, entry in enumerate(layout.listing.entries):
        if entry.path == path and entry.type == "file":
            return entry, layout.contents[index]
    raise ApiError(
        f"{called(record.name)} has no file {path}; `spore ls {called(record.name)}/` lists it", code=Code.NOT_FOUND
    )


def _rank(record: Record) -> tuple[bool, object, object]:
    """Logs that lie beside checkpoints are written after them."""
    return is_folder(record.name), save_order(record), record.order


def _is_whole(record: Record) -> bool:
    return not (record.conflict_of or is_incomplete(record.name) or record.kind == RESERVED_KIND)


def _layout(blob: Blob) -> Layout:
    def read(size: int, offset: int) -> bytes:
        content = bytearray(size)
        return bytes(content[: blob.read_into(memoryview(content), offset)])

    try:
        return Layout(read_listing(blob.size, read))
    except StoreError as error:
        raise ApiError(str(error)) from error


async def _blocks(source: Copy | Brought, size: int, offset: int) -> AsyncIterator[memoryview]:
    """So many bytes in pieces, each of which stands until the next is asked for."""
    buffer, done = memoryview(bytearray(min(CHUNK_BYTES, size))), 0
    while done < size:
        count = await source.read_into(buffer[: size - done], offset + done)
        yield buffer[:count]
        done += count


async def pieces(source: Copy | Brought, size: int, offset: int) -> AsyncIterator[bytes]:
    """What an answer streams, to the end of its source."""
    try:
        async for piece in _blocks(source, size, offset):
            yield bytes(piece)
    finally:
        source.close()
