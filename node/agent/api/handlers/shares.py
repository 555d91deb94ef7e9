"""The requests with which the hosts of a job store their shares of a checkpoint, and find the saves again."""

import asyncio
import io
import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from node.agent.agent import Agent
from node.agent.api.content import Content
from node.agent.api.lookup import not_found
from node.agent.api.saves import all_files, file_rows, find_save
from node.agent.api.stream_rows import StreamRows
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.interface import JsonObject, PutRequest
from node.base.ipc.requests import are_strings
from node.base.ipc.routes import command
from node.capture.watch.shares.registry import Shared
from node.streams.eligibility import needs_one_piece
from protocol.errors import Code, SporeError, reason_of
from protocol.names import called
from protocol.retention.watch_retention import KEEP_LAST_MAX
from protocol.shares.records import NO_PROOF, InvalidShareError, Job, Share
from protocol.shares.saves import Save

if TYPE_CHECKING:
    from node.base.ipc.json_types.runs import RunSaveRow, SaveFile, SaveRow, ShareHost
    from node.capture.watch.shares.writing import ShareUpload


@dataclass(frozen=True)
class ShareHandler:
    """Handles `share_host`, `share`, `saves`, `save_files`, and a `put` that has `share`."""

    agent: Agent

    @command  # Says whether every member can store shares, and whether the policy for `name` needs one artifact.
    async def share_host(
        self,
        name: str = "",  # the checkpoint that the caller is about to store
    ) -> ShareHost:
        core = self.agent.core
        in_one_piece = bool(name) and needs_one_piece(core.ctx.kind(name), core.streams.is_declared(name))
        store = self.agent.store
        free_bytes = await self._free_bytes() if name else None
        probe = self.agent.file_layer.may_hide_quota
        may_hide_quota = free_bytes is not None and await asyncio.to_thread(probe, store.root, store.device)
        return {
            "node": self.agent.node,
            "usable": True,  # clients of 0.9.0 read it
            "in_one_piece": in_one_piece,
            "free_bytes": free_bytes,
            "device": store.device if may_hide_quota else None,
        }

    async def _free_bytes(self) -> int | None:
        """Return the space that the root has for the copy that a put makes, or None if that is unknown."""
        if self.agent.store_monitor.health().trouble:
            return None
        try:
            usage = await asyncio.to_thread(shutil.disk_usage, self.agent.store.root)
        except OSError:
            return None
        return max(0, usage.free - self.agent.core.ctx.routing.min_free_bytes)

    # Commits this host's share from a directory. Fails with `not_found` if the agent cannot read it; then use `put`.
    @command
    async def share(
        self,
        name: str,
        path: str,  # an absolute path
        inode: int,  # the directory's inode as the client sees it
        # An object with `id` (the same on all hosts, and new for each attempt), `host`, `hosts`, `ranks` (of this
        # host), `world` and `nodes` (of all hosts).
        job: dict[str, Any],
        save: str,  # the same on all hosts, and new for each save
        user: int,
        # The relative paths to store; none: all, if the framework's rules find them finished.
        files: list[Any] | None = None,
        # The saves of the series to keep; 0: the kind's `versions` of each name, until the holders are full.
        keep_last: Annotated[int, 1_000] = 0,
        as_is: bool = False,  # without `files`: store all, whatever the framework's rules find
    ) -> SaveRow:
        """Store this host's share from a directory that the agent reads itself.

        With `as_is`, the share is the whole directory, whatever its framework would require.
        """
        from node.capture.watch.threads import in_thread

        if not path.startswith("/") or "\0" in path or not are_strings(files or ()):
            raise ApiError("share: 'path' must be absolute, and 'files' a list of relative paths", EXIT_USAGE)
        name = called(name)
        with _as_api_error(path):
            parsed = Job.parse(job)
            terms = (name, path, inode, parsed, save, files, keep_last, user, as_is)
            real, mark = await in_thread(self._from_directory, *terms)
        return self._rows.save(await self._added(real, Shared(name, parsed.epoch(save), mark), parsed))

    def _from_directory(
        self,
        name: str,
        path: str,
        inode: int,
        job: Job,
        save: str,
        files: list[str] | None,
        keep_last: int,
        user: int,
        as_is: bool,
    ) -> tuple[str, int]:
        """Return the directory's real path and its mark. Runs in a thread."""
        from node.capture.watch.access import Access
        from node.capture.watch.shares.writing import ShareUpload
        from node.saves.checkpoints import subset
        from node.saves.frameworks import Checkpoint
        from node.saves.proofs import proof_of
        from protocol.streams.summary import owners_text
        from storage.archive.tree import read_tree, with_link_targets

        access = Access(os.path.realpath(path), user)
        with access.opened() as status:
            everything, wanted = with_link_targets(access.root, read_tree(access.root)), set(files or ())
            tree = everything if files is None else subset(everything, lambda path, _: path in wanted)
            if as_is:
                wanted = {*everything.left_out, *everything.linked}
            absent = wanted.difference(entry.path for entry in tree.listing.entries)
            if status.st_ino != inode or absent or (user and wanted & tree.linked.keys()):
                raise ApiError(f"the agent does not see the same files in {path}; send them", code=Code.NOT_FOUND)
            proof = proof_of(Checkpoint(Path(access.root), tree), job) if files is None and not as_is else NO_PROOF
            with ShareUpload.opened(self.agent, name, job, save) as upload:
                upload.add_directory(access, "", tree)
                _commit(upload, keep_last=keep_last, private_to=owners_text("", access.private_to), **proof._asdict())
        return access.root, everything.mark

    async def put_share(self, request: PutRequest, content: bytes | Content) -> JsonObject:
        """Store this host's share from a tar archive."""
        from node.capture.watch.shares.writing import ShareUpload
        from node.capture.watch.threads import in_thread

        name = f"{request.kind}/{request.name}"
        stream = io.BytesIO(content) if isinstance(content, bytes) else io.BufferedReader(_Blocks(content))

        def store() -> None:
            with ShareUpload.opened(self.agent, name, job, save) as upload:
                upload.add_archive(stream)
                while stream.read(1 << 20):  # raises if the client leaves before the end
                    pass
                _commit(upload, keep_last=keep_last, private_to="")

        with _as_api_error(name):
            job, save, keep_last = _terms(request.share)
            await in_thread(store)
        added = await self._added("", Shared(name, job.epoch(save)), job)
        return {"name": name, "digest": added.digest.hex(), "size": added.size, "kind": request.kind, "copies": 1}

    async def _added(self, path: str, shared: Shared, job: Job) -> Save:
        await self.agent.watches.shares.add(path, shared, not job.host)
        if (save := self.agent.core.streams.save(shared.name, shared.epoch)) is None:
            raise ApiError(f"this save of {shared.name} was deleted meanwhile", code=Code.DELETED)
        return save

    @command  # Lists up to 1,000 saves, newest first.
    async def saves(
        self,
        name: str,  # the full name, or a prefix that ends in `/`
    ) -> list[SaveRow | RunSaveRow]:
        """List the saves of a checkpoint, or of all checkpoints below a prefix that ends in "/"."""
        return await self._rows.saves(name)

    @property
    def _rows(self) -> StreamRows:
        return StreamRows(self.agent.core.streams, self.agent.is_snapshot_durable)

    @command  # Lists each host's files in a whole save.
    async def save_files(
        self,
        name: str,
        user: int,
        version: str = "",  # a digest prefix; none: the newest whole save
    ) -> list[SaveFile]:
        """List every host's entries of a whole save."""
        if (save := find_save(self.agent, name, version)) is None:
            raise not_found(name)
        return file_rows(save, await all_files(self.agent, save, user))


def _commit(upload: ShareUpload, **facts: Any) -> None:
    now_ms = time.time_ns() // 10**6  # the caller has just finished the save
    upload.commit(Share(began_ms=now_ms, saved_ms=now_ms, **facts))


def _terms(text: str) -> tuple[Job, str, int]:
    try:
        terms = json.loads(text)
        job, save, keep_last = terms["job"], terms["save"], terms.get("keep_last", 0)
    except ValueError, TypeError, KeyError, RecursionError:
        raise InvalidShareError("put: 'share' must be a JSON object with job and save") from None
    if type(keep_last) is not int or not 0 <= keep_last <= KEEP_LAST_MAX:
        raise InvalidShareError(f"put: keep_last must be between 0 and {KEEP_LAST_MAX}")
    return Job.parse(job), save, keep_last


@contextmanager
def _as_api_error(what: str) -> Iterator[None]:
    try:
        yield
    except ApiError:
        raise
    except (PermissionError, FileNotFoundError, NotADirectoryError) as error:
        message = f"the agent cannot read {what} ({error.strerror}); send its files"
        raise ApiError(message, code=Code.NOT_FOUND) from error
    except SporeError as error:
        if error.code in (Code.INVALID_REQUEST, Code.INVALID_NAME):
            raise ApiError(reason_of(error), EXIT_USAGE) from error
        prefix = f"{what} is incomplete: " * (error.code is Code.CHECKPOINT_INCOMPLETE)
        raise ApiError(f"{prefix}{error}", code=error.code) from error


class _Blocks(io.RawIOBase):
    """Lets a thread read the content of a put."""

    def __init__(self, content: Content) -> None:
        self._content = content

    def readable(self) -> bool:
        return True

    def readinto(self, view: Any) -> int:
        return self._content.read_into(memoryview(view))
