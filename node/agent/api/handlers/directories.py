"""Stores a directory of many small files as a snapshot, and converts one to an archive for requests that need it."""

import asyncio
import json
import os
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote_to_bytes

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.artifacts import blocks_of
from node.agent.api.directory_reader import DirectoryCopy
from node.agent.api.handlers.put import PutHandler, apply_back_pressure
from node.agent.api.lookup import deadline_ms, newest_of
from node.agent.api.put_source import is_other_file, source_meta
from node.agent.api.snapshots import described
from node.agent.api.waiting import wait_for_holders, wait_for_version
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import PutRequest
from node.base.ipc.routes import Copies, Seconds, command
from node.capture.directories.choice import Request, why_archive
from node.replicas.directories import marks
from protocol.chunks import Hasher
from protocol.composites import INHERITED_MARK
from protocol.errors import Code, SporeError, code_of, reason_of
from protocol.names import InvalidNameError, folder_name, name_of
from protocol.values import Digest
from storage.blobstore.access import owner_meta
from storage.errors import FileChangingError
from storage.portable.sources import changed_error

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import Empty


@dataclass(frozen=True)
class DirectoryHandler:
    """Handles `put_directory`."""

    agent: Agent
    puts: PutHandler

    # Reads a directory of many files and stores it as a snapshot. After an empty response, the client must `put` an
    # archive.
    @command
    async def put_directory(
        self,
        kind: str,  # a kind of the hosts file
        artifact: str,  # the name below the kind
        source: str,  # the directory's real path, percent-encoded
        # The XOR, over it and its subdirectories, of the 6-byte big-endian BLAKE2b of the text `DEVICE INODE`.
        mark: int,
        user: int,
        explain: bool = False,  # respond with `why_archive` instead of an empty object
        wait_copies: Copies = 0,  # as for `put`
        domains: Copies = 0,  # as for `put`
        timeout_seconds: Seconds = 0.0,  # as for `put`
    ) -> r.Put | r.Archive | Empty:
        """Store a directory that the agent reads itself. An empty response asks the client to send an archive."""
        from node.capture.directories.source import NeedsArchive

        agent = self.agent
        path = Path(os.fsdecode(unquote_to_bytes(source)))
        known = agent.fleet.kind(kind)
        if known is None or not path.is_absolute() or "\0" in str(path):
            return {}  # the put of the archive reports the mistake
        try:
            name = name_of(kind, artifact, agent.node, known.namespace == "node")
        except InvalidNameError:
            return {}
        meta = source_meta(path) + owner_meta(user)
        request = Request(known, name, path, mark, user, max(wait_copies, domains), meta)
        try:
            if artifact == path.name and is_other_file(self.puts.newest(folder_name(name)), path):
                raise NeedsArchive("its name was put from another path")  # only `put` knows who chose the name
            if why := await why_archive(agent, request, agent.directories.is_free(name)):
                raise NeedsArchive(why)
            if wait_copies:
                await apply_back_pressure(agent, timeout_seconds)
            previous = next(iter(agent.directories.snapshots(name)), None)
            index = await agent.directories.put(request)
        except NeedsArchive as reason:
            return r.Archive(why_archive=str(reason)) if explain else {}
        except (FileChangingError, FileNotFoundError, NotADirectoryError) as error:
            raise ApiError(str(changed_error(path)), code=Code.FILE_CHANGING) from error
        except SporeError as error:
            raise ApiError(reason_of(error)) from error
        except OSError as error:
            raise ApiError(f"{path} cannot be read ({error.strerror})", code=code_of(error)) from error
        until_ms = deadline_ms(agent, timeout_seconds)
        warning = ""
        if wait_copies and previous:  # only a first put has no old receipts
            waited = await wait_for_holders(agent, index, wait_copies, domains, until_ms)
            warning = waited.get("warning", "")
        elif wait_copies:
            await wait_for_version(agent, index, wait_copies, domains, until_ms)
        inherited = (each for each in agent.core.streams.whole(index) or () if INHERITED_MARK in each.meta)
        is_here = not agent.core.ctx.excluded and all(agent.core.backlog.has_bytes(each.digest) for each in inherited)
        copies = max(agent.core.streams.remote_copies(index), wait_copies) + is_here
        size = described(agent, index)["size"]
        response = r.Put(name=name, digest=index.digest.hex(), size=size, kind=kind, copies=copies)
        if warning:
            response["warning"] = warning
        return response

    async def as_archive(self, name: str) -> str:
        """Store a name's newest version as an archive if it is a directory's snapshot. Return its record name."""
        if not marks.is_directory(index := newest_of(self.agent, name)) or marks.original_of(index):
            return name
        if self.agent.core.ctx.scope is not None:  # no member would accept the archive, which keeps its origin
            why = f"{self.agent.node} is a guest and cannot store the snapshots of {name} as an archive"
            raise ApiError(f"{why}; use `spore get -o PATH`", EXIT_USAGE, code=Code.PERMISSION_DENIED)
        with closing(await DirectoryCopy.open(self.agent, index)) as copy:
            request = PutRequest(
                index.kind,
                marks.archive_name(index),
                copy.layout.size,
                copy.layout.listing.mode,
                origin=index.origin,
                hlc=index.hlc + 1,  # all nodes that convert it create the same record
                digest=(await _digest_of(copy)).hex(),
                meta=json.dumps(sorted([*marks.archive_meta(index), marks.CONVERTED_MARK])),
                folder=True,
            )
            await self.puts.put(request, (bytes(block) async for block in blocks_of(copy, (0, copy.size))))
        return request.name


async def _digest_of(copy: DirectoryCopy) -> Digest:
    """Return the digest of a snapshot's archive. No record has it, because no put reads all files."""
    hasher = Hasher()
    async for block in blocks_of(copy, (0, copy.size)):
        await asyncio.to_thread(hasher.update, bytes(block))
    digest, _, _ = hasher.finish()
    return digest
