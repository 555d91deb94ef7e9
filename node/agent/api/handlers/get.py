"""Streams an artifact, lists a directory artifact, and extracts one file from a directory artifact."""

import asyncio
import json
import math
import os
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import cached_property, partial
from glob import escape
from typing import TYPE_CHECKING, Annotated, BinaryIO, cast

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.artifacts import ArtifactReader, hash_or_close, open_directory, open_hashed, stream_and_close
from node.agent.api.directory_reader import DirectoryCopy
from node.agent.api.downloads import Downloads
from node.agent.api.live_reader import is_skipped, skipped_warning, versions_to_try, versions_until
from node.agent.api.lookup import newest_of, newest_version, require_plain, version_by_digest
from node.agent.api.permissions import require_readable
from node.agent.api.reader import open_copy, other_holders
from node.agent.api.saves import meant_save, members_of, read_shared
from node.agent.api.skipping import skipped_spans, spans_without
from node.agent.api.snapshots import enclosing_names, is_directory_artifact, newest_record
from node.agent.api.step_directories import digest_of, files_of_step, newest_artifact_or_step, read_step
from node.base.ipc.errors import ApiError
from node.base.ipc.routes import SIZE_MAX, Selector, command
from node.peers.content.range_reader import SourceFailedError
from node.peers.content.remote_ranges import RemoteReader
from node.replicas.directories.marks import is_directory
from node.replicas.live import marks
from protocol import shell
from protocol.chunks import CHUNK_BYTES
from protocol.composites import position_of
from protocol.errors import Code, code_of
from protocol.links.ranges import Span
from protocol.names import called, folder_name, is_folder
from protocol.values import Record
from storage.archive.layout import Layout, read_listing
from storage.errors import StoreError
from storage.portable.headers import Entry
from storage.snapshots.listing import Subset

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import ContentRow

Blocks = AsyncIterator[bytes | memoryview]  # a block is valid only until the next one is requested
GONE = (Code.UNAVAILABLE, Code.HOLDERS_DOWN, Code.NOT_FOUND)  # the errors of a version that no holder delivers
DAMAGED = (Code.CHECKSUM_MISMATCH, Code.DATA_DAMAGED)
RESTARTS_MAX = 3  # a writer may replace versions faster than they can be downloaded
STAGED_BYTES_MAX = 8 << 20  # a smaller snapshot is staged, which takes fewer requests


@dataclass(frozen=True, slots=True)
class _Caller:
    """The user of a `get`, and how their client stores the content."""

    user: int
    is_direct: bool  # it writes to a disk and resumes by itself, so staging would only double the space
    resume: str  # the digest of which it has the ranges `skip`
    skip: list[Span]
    by_parts: bool  # it can assemble a snapshot from its parts


async def read_chosen[Read](choose: Callable[[], Awaitable[str]], read: Callable[[str], Awaitable[Read]]) -> Read:
    """Read the artifact that `choose` names. Choose once more if its last holder was declared down meanwhile."""
    name = await choose()
    try:
        return await read(name)
    except ApiError as error:
        other = await choose() if error.code is Code.HOLDERS_DOWN else name
        if other == name:
            raise
    return await read(other)


@dataclass(frozen=True)
class GetHandler:
    """Handles the requests that download an artifact (`get`) and list a directory artifact (`contents`)."""

    agent: Agent

    @cached_property
    def _downloads(self) -> Downloads:
        return Downloads(self.agent)

    # Fetches an artifact. A directory is sent as tar. For a multi-host checkpoint, `blake3` is empty and the agent
    # verifies each chunk.
    @command
    async def get(
        self,
        name: Selector,
        user: int,
        version: str = "",  # a digest prefix; none: the newest
        newest: bool = False,  # treat `name` as a glob, and fetch the match that was saved last
        check: bool = False,  # hash the bytes while sending, and end with an error on a mismatch
        at: Annotated[float, SIZE_MAX] = 0.0,  # a Unix time: the last version or snapshot from before it
        host: int = -1,  # For a multi-host checkpoint: the host whose file is meant where the hosts' files differ.
        only: list[object] | None = None,  # for a multi-host checkpoint: the paths to fetch
        # Send the bytes straight from the holders, without staging them; a file in a directory then has an empty
        # `blake3`. The row has `verified` if the agent checks each chunk that it sends.
        direct: bool = False,
        by_parts: bool = False,  # the row may name the `snapshot` of a live file or of a directory of many files
        resume: str = "",  # the digest of an interrupted download
        # Its `[start, end]` byte ranges that you have, ascending; they are left out if the row has `resumed`.
        skip: list[object] | None = None,
    ) -> tuple[r.Get, Blocks]:
        caller = _Caller(user, direct, resume, skipped_spans("get", skip or []), by_parts)
        reader = self._downloads.reader
        selects_by_glob = newest or (
            name.endswith("/latest") and not (self.agent.manifest.versions(name) or newest_record(self.agent, name))
        )

        async def read(name: str) -> tuple[r.Get, Blocks]:
            shared = None if at else await read_shared(self.agent, reader, name, version, user, host, only)
            if shared is not None:
                return shared
            files = await files_of_step(self.agent, name)
            if files and not at and digest_of(files).startswith(version):
                return await read_step(self.agent, reader.stream, called(name), files, user)
            if version:
                return await self._read(await version_by_digest(self.agent, name, version), caller)
            if at:
                return await self._read_first(await versions_until(self.agent, name, at), caller)
            # After a failure, a glob selects the next match. That is possible only if no byte has been sent.
            return await self._read_current(name, caller, early=not selects_by_glob)

        if selects_by_glob:
            glob = name if newest else f"{escape(name.rpartition('/')[0])}/*"
            return await read_chosen(partial(newest_artifact_or_step, self.agent, glob), read)
        try:
            return await read(name)
        except ApiError as error:
            if at or not by_parts or error.code not in (*GONE, *DAMAGED):
                raise
            record = await version_by_digest(self.agent, name, version) if version else newest_record(self.agent, name)
            if record is None or not is_directory(record):
                raise
            return _respond_with_parts(record, [])  # the client takes the intact files, and names the others

    async def _read_current(self, name: str, caller: _Caller, early: bool) -> tuple[r.Get, Blocks]:
        """Read the newest version. If its holders delete it for a newer one before its first byte, read that one.

        With `early`, the response begins before the download is complete.
        """
        restarts = 0
        while True:
            began = self._newest(name)
            try:
                facts, blocks = await self._read_newest(name, caller, early)
            except ApiError as error:
                restarts += 1
                if restarts > RESTARTS_MAX or not self._is_superseded(name, began, error):
                    raise
            else:
                return facts, self._until_superseded(name, began, blocks)

    async def _until_superseded(self, name: str, began: Record | None, blocks: Blocks) -> Blocks:
        """Pass the blocks on. If a newer version ends the download, tell the client, which can start again."""
        try:
            async with aclosing(cast("AsyncGenerator[bytes | memoryview]", blocks)):
                async for block in blocks:
                    yield block
        except ApiError as error:
            if not self._is_superseded(name, began, error):
                raise
            message = f"{error.message}; a newer version replaced it during the download, so get it again"
            raise ApiError(message, code=Code.SUPERSEDED) from error

    def _is_superseded(self, name: str, began: Record | None, error: ApiError) -> bool:
        now = self._newest(name) if error.code in GONE else None
        return now is not None and began is not None and now.digest != began.digest

    def _newest(self, name: str) -> Record | None:
        """Return the newest version of a name, or of the directory artifact that would contain it."""
        if (record := newest_record(self.agent, name)) is not None:
            return record
        around = self._folder_around(name)
        return around[0] if around else None

    async def _read_newest(self, name: str, caller: _Caller, early: bool) -> tuple[r.Get, Blocks]:
        try:
            record = newest_of(self.agent, name)
        except ApiError:
            if (around := self._folder_around(name)) is None:
                raise
            await require_readable(self.agent, around[0], caller.user, around[1])
            return await self._get_from_folder(*around, caller)
        if not (is_directory(record) or self.agent.ingestor.live.newest(called(record.name))):
            return await self._read(record, caller, early)
        kept = await versions_until(self.agent, name, math.inf)
        return await self._read_first([each for each in kept if not each.conflict_of] or [record], caller)

    async def _read_first(self, records: list[Record], caller: _Caller) -> tuple[r.Get, Blocks]:
        """Read the first version that can be fetched whole. A writer that is lost leaves its last ones unfinished."""
        failure = None
        for record in versions_to_try(self.agent, records):
            try:
                facts, content = await self._read(record, caller)
            except ApiError as error:
                if error.code not in GONE:
                    raise
                failure = failure or error
                continue
            if is_skipped(self.agent, records[0], record):
                facts["warning"] = skipped_warning(records[0], record)
            return facts, content
        assert failure is not None, "there is at least one version"
        raise failure

    async def _read(self, record: Record, caller: _Caller, early: bool = False) -> tuple[r.Get, Blocks]:
        await require_readable(self.agent, record, caller.user)
        if marks.is_paged(record) or is_directory(record):
            parts = self._parts_for_client(record) if caller.by_parts else []
            return _respond_with_parts(record, parts) if parts else await self._read_snapshot(record)
        require_plain(record)
        facts: r.Get = {
            "name": record.name,
            "digest": record.digest.hex(),
            "size": record.size,
            "blake3": record.blake3.hex(),
            "mode": record.mode,
            "folder": is_folder(record.name),
        }
        is_resumed = caller.resume == facts["digest"] and bool(caller.skip) and caller.skip[-1][1] <= record.size
        if not is_resumed and not await self._bypasses_staging(record, caller):
            return facts, (await open_copy(self.agent, record, early)).chunks()
        spans = spans_without(record.size, caller.skip if is_resumed else ())
        download = await self._downloads.open(record, spans)
        facts["resumed"], facts["verified"] = is_resumed, download.is_verified
        return facts, download.blocks

    async def _read_snapshot(self, index: Record) -> tuple[r.Get, Blocks]:
        reader, plain_hash = await open_hashed(self.agent, index)
        facts: r.Get = {
            "name": called(index.name),
            "digest": index.digest.hex(),
            "size": reader.size,
            "blake3": plain_hash,
            "mode": reader.layout.listing.mode if isinstance(reader, DirectoryCopy) else marks.mode_of(index),
            "folder": is_directory(index),
        }
        return facts, stream_and_close(reader, [(0, reader.size)])

    def _parts_for_client(self, index: Record) -> list[Record]:
        """Return a snapshot's records if all are in reach, and staging them would take much space. Otherwise none."""
        view = self.agent.core.streams
        records = (view.whole(index) or []) if view.is_available(index) else []
        remote_bytes = sum(record.size for record in records if self._downloads.is_direct(record))
        return records if remote_bytes > STAGED_BYTES_MAX else []

    async def _bypasses_staging(self, record: Record, caller: _Caller) -> bool:
        """Staging lets any client resume, and saves bandwidth if an older version is here. It needs the space."""
        downloads = self._downloads
        if record.size <= CHUNK_BYTES or not downloads.is_direct(record):
            return False
        if not caller.is_direct:
            return not await downloads.can_stage(record.size)
        if downloads.has_delta_base(record):
            return not await downloads.can_stage(2 * record.size)  # the destination may be on the same disk
        return True

    @command  # Lists the files of a directory artifact.
    async def contents(self, name: Selector) -> AsyncIterator[ContentRow]:
        """List the entries of a directory artifact, sorted by path."""
        for entry in await self._entries(name):
            yield {
                "path": entry.path,
                "size": entry.size,
                "mode": entry.mode,
                "type": entry.type,
                "target": entry.target,
            }

    async def _entries(self, name: str) -> Sequence[Entry]:
        if (save := meant_save(self.agent, name)) is not None:
            return await members_of(self.agent, save)
        record = newest_of(self.agent, name)
        record = record if is_directory(record) else newest_version(self.agent, name)
        if not is_directory_artifact(record):
            raise ApiError(f"{name} is a file, not a directory; see `spore where`", code=Code.INVALID_REQUEST)
        if (away := await self._remote_listing(record)) is not None:
            layout, _ = away
        else:
            reader, layout = await open_directory(self.agent, record)
            reader.close()
        return layout.listing.entries

    def _folder_around(self, name: str) -> tuple[Record, str] | None:
        """Return the directory artifact that would contain this name, and the path inside it."""
        for above, path in enclosing_names(name):
            known = newest_record(self.agent, folder_name(above))
            if known is not None and is_directory_artifact(known):
                return known, path
        return None

    async def _get_from_folder(self, record: Record, path: str, caller: _Caller) -> tuple[r.Get, Blocks]:
        """Return the metadata and the content of one file in a directory artifact."""
        if (away := await self._remote_listing(record)) is not None:
            entry, offset = _file_in(away[0], record, path)
            if caller.is_direct or not await self._downloads.can_stage(entry.size):
                download = await self._downloads.open(record, [(offset, offset + entry.size)])
                return _facts_of_file(record, entry, ""), download.blocks  # no record has the hash of one file
            downloaded = await asyncio.to_thread(self._download, away[1], entry.size, offset)
            return await _respond_with_file(record, entry, downloaded, 0)
        reader, layout = await open_directory(self.agent, record, Subset([path]))
        try:
            entry, offset = _file_in(layout, record, path)
        except BaseException:
            reader.close()
            raise
        content = reader.content_of(path) if isinstance(reader, DirectoryCopy) else None
        if content and content.record and entry.size > CHUNK_BYTES and self._downloads.is_direct(content.record):
            reader.close()
            download = await self._downloads.open(content.record, [(content.offset, content.offset + entry.size)])
            return _facts_of_file(record, entry, content.entry.text), download.blocks
        return await _respond_with_file(record, entry, reader, offset)

    async def _remote_listing(self, record: Record) -> tuple[Layout, RemoteReader] | None:
        """Return the listing of a directory that only other nodes hold, and a reader for its ranges.

        Returns None if the directory is small or its holders cannot be dialled. The caller then fetches all of it.
        """
        if record.size <= CHUNK_BYTES or is_directory(record) or self.agent.core.backlog.has_bytes(record.digest):
            return None
        elsewhere = other_holders(self.agent, record)
        try:
            return await asyncio.to_thread(lambda: Layout(read_listing(record.size, elsewhere.read))), elsewhere
        except SourceFailedError, StoreError:
            return None

    def _download(self, elsewhere: RemoteReader, size: int, offset: int) -> Downloaded:
        """Download one file of a directory into an unlinked temp file. Runs in a thread. Raises ApiError."""
        try:
            temp_file = self.agent.blobstore.temp_file(size)
            downloaded = Downloaded(temp_file.open("x+b"), size)
            try:
                temp_file.unlink()
                for block in elsewhere.blocks(size, offset):
                    downloaded.file.write(block)
                downloaded.file.flush()
            except BaseException:
                downloaded.close()
                raise
        except (SourceFailedError, StoreError, OSError) as error:
            raise ApiError(f"the file cannot be fetched: {error}", code=code_of(error)) from error
        return downloaded


@dataclass(frozen=True, slots=True)
class Downloaded:
    """An unlinked temp file with one file that `get` downloaded from a directory artifact."""

    file: BinaryIO
    size: int

    async def read_into(self, view: memoryview, offset: int) -> int:
        return await asyncio.to_thread(os.preadv, self.file.fileno(), [view], offset)

    def close(self) -> None:
        self.file.close()


async def _respond_with_file(record: Record, entry: Entry, reader: ArtifactReader, offset: int) -> tuple[r.Get, Blocks]:
    span = (offset, offset + entry.size)
    plain_hash = await hash_or_close(reader, span)
    return _facts_of_file(record, entry, plain_hash), stream_and_close(reader, [span])


def _respond_with_parts(index: Record, parts: list[Record]) -> tuple[r.Get, Blocks]:
    """Describe a snapshot to a client that fetches its parts itself. A directory's index lists them already."""
    segments = [] if is_directory(index) else [(part.digest.hex(), part.size) for part in parts]

    async def content() -> Blocks:
        yield json.dumps(segments).encode()

    facts: r.Get = {
        "name": called(index.name),
        "digest": index.digest.hex(),
        "size": 0,  # the client computes this and the hash
        "blake3": "",
        "mode": marks.mode_of(index),
        "folder": is_directory(index),
        "snapshot": str(position_of(index.name)),
    }
    return facts, content()


def _facts_of_file(record: Record, entry: Entry, plain_hash: str) -> r.Get:
    return {
        "name": f"{called(record.name)}/{entry.path}",
        "digest": record.digest.hex(),
        "blake3": plain_hash,
        "size": entry.size,
        "mode": entry.mode,
        "folder": False,
    }


def _file_in(layout: Layout, record: Record, path: str) -> tuple[Entry, int]:
    """Return a file's entry and its offset in the archive. Raises ApiError."""
    for index, entry in enumerate(layout.listing.entries):
        if entry.path == path and entry.type == "file":
            return entry, layout.contents[index]
    folder = called(record.name)
    listing = shell.command("spore", "ls", f"{folder}/")
    raise ApiError(f"{folder} has no file {path}; `{listing}` lists it", code=Code.NOT_FOUND)
