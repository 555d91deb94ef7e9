"""Finds the version and the path that a `read` or `files` request means, and checks the request against them."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import dataclass
from functools import partial
from glob import escape
from typing import TYPE_CHECKING, Any, cast

from node.agent.agent import Agent
from node.agent.api.extent_reader import Block, ExtentReader
from node.agent.api.live_reader import is_reachable, is_skipped, skipped_warning
from node.agent.api.lookup import newest_matching, newest_of, not_found, version_by_digest
from node.agent.api.permissions import require_access, require_readable
from node.agent.api.saves import all_files, meant_save
from node.agent.api.snapshots import enclosing_names, newest_record
from node.agent.api.trees import Item, Tree, archive_tree, children, file_tree, save_tree, snapshot_tree
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.folder_names import record_name
from node.base.ipc.interface import JsonObject
from node.replicas.directories.marks import is_directory
from node.replicas.live import marks
from protocol import shell
from protocol.errors import Code
from protocol.fleet import WATCH_KIND
from protocol.links.ranges import Extent, within
from protocol.links.tables import forget_oldest
from protocol.names import NAME_BYTES_MAX, called, folder_name, is_composite, is_folder
from protocol.shares.saves import Save
from protocol.streams.order import snapshots_of
from protocol.streams.summary import Summary
from protocol.values import Record, RecordKey
from storage.snapshots.listing import joined

if TYPE_CHECKING:
    from node.base.ipc.json_types.artifacts import ChildRow, RangeHeader

TREES_MAX, TREE_SECONDS = 4, 60.0  # cached listings; one of a million files takes about 400 MB
EXTENTS_MAX = 100_000  # per request; a line has at most 6,000 ranges, but a sparse file has many extents


@dataclass(frozen=True, slots=True)
class Target:
    """A file or directory at `path` in one version of an artifact."""

    name: str  # of the artifact
    record: Record
    tree: Tree
    path: str
    facts: JsonObject  # the version's digest, and whatever else the response says about it

    def item(self, path: str) -> Item:
        """Return the item at a path of the tree. Raises ApiError."""
        if (item := self.tree.find(path)) is None:
            raise ApiError(f"{self.name} has no file {path}", code=Code.NOT_FOUND)
        return item

    def described(self) -> RangeHeader:
        item = self.item(self.path)
        header = {"name": self.name, "path": self.path, "type": item.type, "size": item.size, **self.facts}
        return cast("RangeHeader", header)


class RangeRequests:
    """Serves `read` and `files` for one agent. Methods raise ApiError."""

    def __init__(self, agent: Agent) -> None:
        self._agent, self._reader = agent, ExtentReader(agent)
        self._trees: dict[tuple[RecordKey, ...], asyncio.Task[Tree]] = {}

    async def read(
        self, name: str, version: str, ranges: list[Any], user: int
    ) -> tuple[RangeHeader, AsyncIterator[Block]]:
        if not all(map(_is_range, ranges)):
            raise _invalid("each range must be [path, offset, length], with integers that are not negative")
        target = await self._locate(name, version, user)
        facts, extents = target.described(), list[Extent]()
        files: dict[str, Item] = {}
        for inside, offset, length in ranges:
            path = joined(target.path, inside) if inside else target.path
            item = files[path] = files.get(path) or await self._file(target, path, user)
            if offset + length > item.size:
                raise _invalid(f"{_shown(target, path)} has {item.size} bytes, but a range ends at {offset + length}")
            extents += within(item.extents, offset, length)
            if len(extents) > EXTENTS_MAX:
                raise _invalid("these ranges have too many pieces; split the request")
        return facts, self._reader.stream(extents)

    async def files(self, name: str, version: str, user: int) -> AsyncIterator[RangeHeader | ChildRow]:
        target = await self._locate(name, version, user)
        yield target.described()
        for child, item in children(target.tree, target.path):
            yield {"path": child, "type": item.type, "size": item.size}

    async def _file(self, target: Target, path: str, user: int) -> Item:
        item = target.item(path)
        if item.type != "file":
            raise _invalid(f"{_shown(target, path)} is a {'symlink' if item.type == 'link' else 'directory'}")
        await require_readable(self._agent, target.record, user, path)
        return item

    async def _locate(self, name: str, version: str, user: int) -> Target:
        agent = self._agent
        if name.endswith("/latest") and not any(newest_record(agent, each) for each, _ in self._candidates(name)):
            name = record_name(agent.manifest, await newest_matching(agent, f"{escape(name.rpartition('/')[0])}/*"))
        for stored, path in self._candidates(name):
            if (record := newest_record(agent, stored)) is None or (path and not _is_tree(record)):
                continue
            if (save := meant_save(agent, stored, version)) is not None:
                return await self._in_save(save, path, user, is_pinned=bool(version))
            newest = newest_of(agent, stored)
            record = await version_by_digest(agent, stored, version) if version else self._in_reach(newest)
            facts: JsonObject = {"digest": record.digest.hex()}
            if not version and is_skipped(agent, newest, record):
                facts["warning"] = skipped_warning(newest, record)
            return Target(called(stored), record, await self._tree(record, user), path, facts)
        raise not_found(name)

    async def _in_save(self, save: Save, path: str, user: int, is_pinned: bool) -> Target:
        assert save.head is not None, "a whole save has every host's index"
        files = await all_files(self._agent, save, user)
        facts: JsonObject = {"digest": save.digest.hex(), "world": save.terms.world}
        if not is_pinned and self._agent.core.streams.saves(save.name)[0].epoch != save.epoch:
            facts["warning"] = "its last save cannot be assembled; this is an earlier one"
        key = tuple(index.key for index in save.indexes.values())
        tree = await self._cached(key, lambda: asyncio.to_thread(save_tree, files))
        return Target(save.name, save.head, tree, path, facts)

    @staticmethod
    def _candidates(name: str) -> Iterator[tuple[str, str]]:
        """Yield the record names that could contain a name, longest first, each with the path inside."""
        name = name.rstrip("/")
        if len(name) <= NAME_BYTES_MAX:
            yield name, ""
        for above, path in enclosing_names(name):
            yield folder_name(above), path
            yield above, path

    def _in_reach(self, newest: Record) -> Record:
        """Return the newest snapshot that can be assembled. A writer that is lost leaves its last ones unfinished."""
        stream = called(newest.name)
        if is_directory(newest):
            snapshots = self._agent.directories.snapshots(stream)
        elif is_composite(newest.name) and newest.kind == WATCH_KIND:
            snapshots = snapshots_of(self._agent.core.streams, stream)
        else:
            return newest
        return next((index for index in snapshots if is_reachable(self._agent, index)), newest)

    async def _tree(self, record: Record, user: int) -> Tree:
        name = called(record.name)
        if marks.is_paged(record) or self._agent.ingestor.live.newest(name):
            get = shell.command("spore", "get", name)
            message = f"{name} is a live database or log, which has no byte ranges; `{get}` downloads it"
            raise ApiError(message, EXIT_USAGE, code=Code.UNSUPPORTED_FILE)
        if not _is_tree(record):
            return file_tree(record)
        if is_composite(record.name):
            require_access(Summary.of(record).allows(user), name, "read it")
        return await self._cached((record.key,), partial(self._load, record))

    async def _cached(self, key: tuple[RecordKey, ...], load: Callable[[], Coroutine[Any, Any, Tree]]) -> Tree:
        """Return a tree, which is loaded only once although all ranks of a host ask at the same time."""

        def ended(loaded: asyncio.Task[Tree]) -> None:
            if loaded.cancelled() or loaded.exception():
                self._trees.pop(key, None)

        if (task := self._trees.get(key)) is None:
            task = self._trees[key] = asyncio.create_task(load())
            task.add_done_callback(ended)
            self._agent.loop.call_later(TREE_SECONDS, self._trees.pop, key, None)
            forget_oldest(self._trees, TREES_MAX)
        return await asyncio.shield(task)

    async def _load(self, record: Record) -> Tree:
        if not is_composite(record.name):
            return await archive_tree(record, self._reader.read)
        if (records := self._agent.core.streams.whole(record)) is None:
            raise ApiError(f"a part of {called(record.name)} is unknown here or no longer kept", code=Code.UNAVAILABLE)
        return await snapshot_tree(records, self._reader.read)


def _is_tree(record: Record) -> bool:
    return is_folder(record.name) or (is_composite(record.name) and not marks.is_paged(record))


def _is_range(given: Any) -> bool:
    return type(given) is list and list(map(type, given)) == [str, int, int] and min(given[1:]) >= 0


def _shown(target: Target, path: str) -> str:
    return f"{target.name}/{path}".rstrip("/")


def _invalid(message: str) -> ApiError:
    return ApiError(f"read: {message}", EXIT_USAGE, code=Code.INVALID_REQUEST)
