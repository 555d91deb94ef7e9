"""Finds local files that are not recorded as artifact versions, and would be lost with this machine.

It covers the storage root, watched directories and the mirror workspace. A file is reported as pending if its ingestion
has not finished or has failed, and as unprotected if it cannot become an artifact under the current configuration.
"""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING

from node.ingest.barrier import ingest_barrier
from node.ingest.unprotected import IN_PROGRESS, Group
from protocol.errors import Code, Reason
from protocol.names import InvalidNameError, folder_name, is_folder_path, name_of
from protocol.values import NO_DIGEST, Digest, Place, Record, State

if TYPE_CHECKING:
    from node.agent.agent import Agent

SHARED_ROOT_SECONDS = 0.2  # between checks for files that a shared-root peer is ingesting
NOT_COMMITTED = Reason(
    Code.IO_ERROR, "this file's record could not be written to disk; free space or repair the disk, then retry"
)
UNRECORDED = Reason(Code.NOT_FOUND, "has no recorded version; `spore put` it, or delete it")


class FileCheck:
    """Finds local files that are not recorded as artifacts. Call `ingest`, then `survey`, then read the attributes."""

    def __init__(self, agent: Agent) -> None:
        self._agent = agent
        self._asked_ns = time.time_ns()
        self.pending: dict[str, Reason] = {}
        self.groups: list[Group] = []
        self.sizes: dict[str, int] = {}  # the sizes of pending files, where known
        self.represented: list[Digest] = []  # the recorded contents of local files; may be stored only remotely
        self.complete = False
        self.directories: list[str] = []  # the directories that the check covers
        self._failed: dict[str, Reason] = {}
        self._watched: list[Group] = []  # what cannot be read in watched directories

    def recount(self, until: float) -> None:
        """Make file scans reread every directory instead of using their cache, until monotonic time `until`."""
        if (watcher := self._agent.ingestor.watcher) is not None:
            watcher.unprotected.recount(until)

    async def ingest(self, until: float, *, unfinished: bool) -> None:
        """Hash and record all files written before this check began, and await the commit, by loop time `until`."""
        watches = self._agent.watches
        self.directories = [str(self._agent.store.root), *watches.directories()]
        _, behind = await asyncio.gather(self._ingest_root(until, unfinished), watches.snapshot_all(until, unfinished))
        self.pending |= {group.example: group.why for group in behind if group.reason in IN_PROGRESS}
        self._watched = [group for group in behind if group.reason not in IN_PROGRESS]
        self.represented += watches.digests()

    async def _ingest_root(self, until: float, unfinished: bool) -> None:
        agent, ingestor = self._agent, self._agent.ingestor
        while True:
            with ingestor.failures.recording() as failures:
                self.pending = await ingest_barrier(ingestor, until, unfinished=unfinished)
                await ingestor.committed()
                await asyncio.sleep(0)  # the callbacks of the answers run first
            self.pending |= failures.puts
            self._failed = failures.files
            behind = await ingestor.watcher.unprotected.behind(self._asked_ns, unfinished) if ingestor.watcher else {}
            behind = {path: why for path, why in behind.items() if path not in self.pending}
            if not (behind and agent.store.shared and agent.loop.time() + SHARED_ROOT_SECONDS < until):
                break
            await asyncio.sleep(SHARED_ROOT_SECONDS)
        self.pending |= behind if agent.core.acceptance.healthy else dict.fromkeys(behind, NOT_COMMITTED)
        self.represented = [
            *ingestor.databases.snapshots(),
            *ingestor.folders.remainders.values(),
            *await self._copied(),
        ]

    async def _copied(self) -> list[Digest]:
        """Return the digests of this node's latest snapshots of open log files and of checkpoints with symlinks."""
        places = await self._agent.manifest.queries.places_of(NO_DIGEST)
        node, found = self._agent.node, []
        for place in places:
            versions = takewhile(lambda version: version.state is State.LIVE, self._versions_at(place))
            found += [version.digest for version in versions if version.origin == node][:1]
        return found

    async def survey(self, seconds: float, *, everywhere: bool = True) -> None:
        """Find the files that are not artifacts. Unless `everywhere`, report only refused or unreadable ones."""
        agent, until = self._agent, time.monotonic() + seconds
        watcher = agent.ingestor.watcher
        if watcher is None:
            return
        in_workspace = await agent.in_thread(self._in_workspace, until) if everywhere else []
        fresh = await watcher.unprotected.read_all(until - time.monotonic(), everywhere=everywhere)
        found = [*watcher.unprotected.groups, *(in_workspace or ()), *(await self._unrecorded() if everywhere else ())]
        self.sizes = {group.example: group.size_bytes for group in found if group.whole or group.files == 1}
        found = [group for group in found if group.reason not in IN_PROGRESS]  # `pending` has those that matter
        named = {group.folder for group in found if group.reason in ("refused", "unreadable")}
        found += [_alone(path, why, 0) for path, why in self._failed.items() if path.rpartition("/")[0] not in named]
        found += self._watched
        self.groups = [group for group in found if everywhere or group.reason in ("refused", "unreadable")]
        self.complete = fresh and in_workspace is not None and (watcher.unprotected.complete or not everywhere)

    def _in_workspace(self, until: float) -> list[Group] | None:
        """List the mirror workspace's unreplicated output files, or None on timeout. Runs in a thread."""
        from node.mirror.outputs import outputs
        from node.mirror.permissions import workspace_of

        agent = self._agent
        workspace = workspace_of(agent.fleet.routing_for(agent.node), agent.directory)
        if not os.path.exists(workspace):
            return []
        self.directories.append(workspace)
        try:
            return outputs(workspace, [os.path.realpath(ours) for ours in (agent.directory, agent.store.root)], until)
        except TimeoutError:
            return None

    async def _unrecorded(self) -> list[Group]:
        """List users' files that are in the manifest but have no version, as after a node has rejoined."""
        agent = self._agent
        places = [place for place in await agent.manifest.queries.unrecorded_places() if self._was_forgotten(place)]
        missing = set(await agent.in_thread(agent.blobstore.missing, places) if places else ())
        return [_alone(place.path, UNRECORDED, place.size) for place in places if place not in missing]

    def _was_forgotten(self, place: Place) -> bool:
        """Whether a file's version record is missing although no deletion, replacement or expiry rule explains it."""
        path = place.path.removesuffix("/")
        matching = self._agent.fleet.kind_of_path(path, f"{path}/file")
        return not self._versions_at(place) and (matching is None or matching.expire_after_seconds is None)

    def _versions_at(self, place: Place) -> list[Record]:
        """Return the versions of the artifact that is stored at this path, newest first."""
        agent, path = self._agent, place.path.removesuffix("/")
        for kind in agent.fleet.kinds:
            with suppress(InvalidNameError):
                name = name_of(kind.name, path, agent.node, kind.namespace == "node")
                if versions := agent.core.ctx.versions(folder_name(name) if is_folder_path(place.path) else name):
                    return versions
        return []


def _alone(path: str, why: Reason, size_bytes: int) -> Group:
    return Group(path.removesuffix("/").rpartition("/")[0], "refused", why, path, 1, size_bytes)
