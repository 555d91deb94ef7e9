"""Resolves a path to an artifact name for the Python client, and ingests the path without a copy if it is watched."""

import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.handlers.safety import INGEST_SECONDS_MAX, late_reason
from node.agent.api.responses import version_of
from node.agent.api.snapshots import described, newest_snapshot
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.requests import are_strings
from node.base.ipc.routes import Seconds, command
from node.ingest.root.barrier import POLL_SECONDS, ingest_barrier
from node.ingest.root.patterns import reserved
from protocol.fleet import FILE_KIND, Kind
from protocol.names import InvalidNameError, is_folder
from protocol.values import OPEN_MARK, Record, State
from storage import presence
from storage.archive.tree import read_tree

INSIDE_MAX = 100  # files of a directory that are matched against the kinds' globs
COMMIT_POLLS = 500  # polls for the commit; after that, the client falls back to a normal put


@dataclass(frozen=True)
class TakeHandler:
    """Handles the `take` request, which names a client's file and, if possible, ingests it without a copy."""

    agent: Agent

    @command  # Returns the name for a path, and ingests the path in place if a kind matches it under that name.
    async def take(
        self,
        path: str,  # an absolute path, with no symlink before its last component
        inode: int = 0,  # the inode that the client sees; if the agent sees another, it ingests nothing
        inside: list[Any] | None = None,  # for a directory: some of its files, which determine the kind
        kind: str = "",  # none: the first kind whose globs match, or else `file`
        name: str = "",  # the name below the kind; none: the path below the root, or else the file name
        timeout_seconds: Seconds = 0.0,  # the time for ingestion; 0: ten minutes
    ) -> r.Take:
        """Return the artifact kind and name for a path. If the agent watches it under that name, ingest it in place.

        A checkpoint then needs neither a second copy on the disk nor a transfer through the socket.
        """
        inside = inside or []
        if not path.startswith("/") or "\0" in path or not are_strings(inside):
            raise ApiError("take: 'path' must be absolute, and 'inside' a list of paths", EXIT_USAGE)
        fleet = self.agent.fleet
        below, is_dir = await asyncio.to_thread(self._below_root, Path(path), inode)
        watched = await self._watched_as(below, is_dir) if below else None
        found = watched or self._kind_of(path, below, inside[:INSIDE_MAX])
        kind, name = kind or (found.name if found else FILE_KIND), name or below or Path(path).name
        taken = None
        if watched is not None and (kind, name) == (watched.name, below):
            with suppress(InvalidNameError):  # the client's put reports the error
                taken = await self._in_place(watched, below, is_dir, timeout_seconds)
        kinds = [each.name for each in fleet.kinds]
        return {"kind": kind, "name": name, "kinds": kinds, "taken": taken}

    def _below_root(self, path: Path, inode: int) -> tuple[str, bool]:
        """Return the path relative to the root, and whether it is a directory.

        The path is "" if it is outside the root, or if the client sees another inode there, as in a container.
        """
        root = self.agent.ingestor.root.resolve()
        if path == root or not path.is_relative_to(root) or ".." in path.parts:
            return "", False
        below = path.relative_to(root).as_posix()
        with suppress(OSError, UnicodeError):
            direct = os.path.realpath(path.parent) == str(path.parent)  # a symlink must not expose other files
            if direct and not reserved(below, self.agent.store.replica_folders) and path.lstat().st_ino == inode:
                return below, presence.is_dir(path)
        return "", False

    async def _watched_as(self, below: str, is_dir: bool) -> Kind | None:
        fleet, watcher = self.agent.fleet, self.agent.ingestor.watcher
        if watcher is None or await asyncio.to_thread(watcher.matcher.find, below) is not None:
            return None
        if is_dir:
            is_unit = await asyncio.to_thread(watcher.matcher.at, below)
            return fleet.kind(watcher.matcher.found.get(below, "")) if is_unit else None
        kind = fleet.kind_of_path(below)
        return kind if kind is not None and watcher.watches(below, kind.name) else None

    def _kind_of(self, path: str, below: str, inside: list[str]) -> Kind | None:
        """Infer the kind as `spore put` does: from the path, its suffix, or the files in a directory."""
        fleet = self.agent.fleet
        kind = (fleet.kind_that_names(below) if below else None) or fleet.kind_of_end(path)
        of_files = {found.name: found for each in inside if (found := fleet.kind_of_end(f"{path}/{each}"))}
        return kind or (of_files.popitem()[1] if len(of_files) == 1 else None)

    async def _in_place(self, kind: Kind, below: str, is_dir: bool, seconds: float) -> r.Taken | None:
        agent = self.agent
        name = agent.ingestor.group.name_of(kind.name, below + "/" * is_dir)
        name = agent.ingestor.recorded_as(name)
        until = agent.loop.time() + (seconds or INGEST_SECONDS_MAX)
        late = await ingest_barrier(agent.ingestor, until, below, has_deadline=bool(seconds))
        database = below in agent.ingestor.databases
        if late and database:  # a put would bypass the watcher, which alone detects a reset database
            raise ApiError(late_reason(late))
        if database and agent.ingestor.live.replaces(below) and (index := newest_snapshot(agent, name)) is not None:
            index = agent.live.written_here(index)
            copies, needed = agent.core.streams.remote_copies(index) + 1, agent.core.ctx.min_copies(index)
            return r.Taken(
                **described(agent, index), kind=kind.name, copies=copies, held=1, needed=needed, database=True
            )
        record = agent.core.ctx.current(name)
        if late or record is None or record.state is not State.LIVE or OPEN_MARK in record.meta:
            return None
        if not (database or await self._is_stored_at(record, below)):
            return None
        for _ in range(COMMIT_POLLS):
            if any(known.key == record.key for known in agent.manifest.versions(name)):
                held = int(not agent.core.ctx.excluded)
                copies, needed = len(agent.core.backlog.receipts(record)) + held, agent.core.ctx.min_copies(record)
                return r.Taken(
                    **version_of(record), kind=record.kind, copies=copies, held=held, needed=needed, database=database
                )
            await asyncio.sleep(POLL_SECONDS)
        return None

    async def _is_stored_at(self, record: Record, below: str) -> bool:
        """Whether the file or directory at the root-relative path `below` is unchanged since it became this version."""
        is_dir, path = is_folder(record.name), self.agent.ingestor.root / below
        place = self.agent.core.ctx.place(below + "/" * is_dir)
        if place is None or place.digest != record.digest:
            return False
        with suppress(OSError):
            if is_dir:
                return await asyncio.to_thread(lambda: read_tree(path).mark) == place.inode
            status = await asyncio.to_thread(path.stat)
            return (status.st_ino, status.st_size, status.st_mtime_ns) == (place.inode, place.size, place.mtime_ns)
        return False
