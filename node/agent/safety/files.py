"""Finds local files that are not recorded as artifact versions, and would be lost with this machine.

It covers the storage root, watched directories and all other places. A file is reported as pending if its ingestion
has not finished or has failed, and as unprotected if it cannot become an artifact under the current configuration.
"""

import asyncio
import sqlite3
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from stat import S_ISREG
from typing import TYPE_CHECKING

from node.agent.safety.checkouts import unpushed_work
from node.agent.safety.repair import DIFFERS, verify_watch
from node.agent.safety.unknown_content import unadopted
from node.agent.verifier import root
from node.base.files.stability import last_commit_ns
from node.capture.watch.sources import StoredDirectory
from node.capture.watch.threads import in_thread
from node.ingest.root.barrier import ingest_barrier
from node.ingest.root.unprotected import IN_PROGRESS, Group, without_ignored
from node.saves.names import stays_open
from protocol import shell
from protocol.clock import stamp_ms
from protocol.composites import RETIRED
from protocol.errors import Code, Reason
from protocol.fleet import BUILT_IN_KINDS, FILE_KIND
from protocol.names import InvalidNameError
from protocol.values import NO_DIGEST, Digest, Place, Record, State
from protocol.verdict import EVERYTHING

if TYPE_CHECKING:
    from node.agent.agent import Agent

SHARED_ROOT_SECONDS = 0.2  # between checks for files that a shared-root peer is ingesting
NOT_COMMITTED = Reason(
    Code.IO_ERROR, "this file's record could not be written to disk; free space or repair the disk, then retry"
)
UNRECORDED = Reason(Code.NOT_FOUND, "has no recorded version; `spore put` it, or delete it")
AMONG_REPLICAS = Reason(
    Code.NO_MATCHING_KIND,
    "was added or changed in a `replicas` directory, from which spore replicates nothing; move it out or delete it",
)
UNKNOWN_CONTENT = Reason(
    Code.NOT_FOUND,
    "is content that the manifest does not know, and may be the last copy; `spore adopt ROOT` stores it",
)
UNCHECKED = Reason(
    Code.TIMEOUT, "was not read in time; ask again with a longer deadline, or dismiss it with `spore unwatch --forget`"
)
UNKNOWN_MAX = 20  # are named; they all have the same remedy
RECHECK_SECONDS = 1.0
FAULTS = ("refused", "unreadable")  # the categories of files that spore should protect and cannot


class FileCheck:
    """Finds local files that are not recorded as artifacts. Call `ingest`, and then `verify` and `survey`."""

    def __init__(self, agent: Agent, ignore: Sequence[str] = ()) -> None:
        self._agent = agent
        self._ignore = ignore
        self.elsewhere: Sequence[str] = ()  # the directories that other nodes of this machine have verified
        self.covers_machine = False  # also check what no node owns: the user's SSH mirrors and earlier runs
        self.projects: list[str] = []  # further directories around which earlier runs may be recorded
        self._asked_ns = time.time_ns()
        self.pending: dict[str, Reason] = {}  # files whose ingestion has not finished
        self._surveyed: list[Group] = []  # files that will not become artifacts
        self.outside: list[Group] = []  # unprotected files outside the root and the watched directories
        self.stored: list[StoredDirectory] = []  # the snapshots that have the other files there
        self.volumes: dict[str, Reason] = {}  # by URL: why a backup directory may not have uploaded its files
        self.commands: dict[str, str] = {}  # by pending path: the command that protects it
        self.sizes: dict[str, int] = {}  # the sizes of pending files, where known
        self.represented: list[Digest] = []  # the recorded contents of local files; may be stored only remotely
        self.inputs: list[Digest] = []  # the artifacts that runs have got as inputs
        self.complete = False  # the survey has covered every directory
        self.awaits_verifier = True
        self._owes_full_check = False  # a later, narrower verification does not replace one that ran out of time
        self.directories: list[str] = []  # the directories that the check covers
        self.compared: list[str] = []  # those of them that are compared with snapshots
        self._databases: dict[str, Record | None] = {}  # by path: a live record with the content
        self._checkouts: dict[str, list[str]] = {}  # by place outside the root
        self._failed: dict[str, Reason] = {}  # files whose ingestion failed during this check
        self._watched: list[Group] = []  # what cannot be read in watched directories

    @property
    def groups(self) -> list[Group]:
        """All unprotected files."""
        return [*self._surveyed, *self.outside]

    def recount(self, until: float) -> None:
        """Make file scans reread every directory instead of using their cache, until monotonic time `until`."""
        if (watcher := self._agent.ingestor.watcher) is not None:
            watcher.unprotected.recount(until, self._ignore)

    async def ingest(self, until: float, *, unfinished: bool) -> None:
        """Record the files in the storage root and snapshot the watched directories, by loop time `until`.

        This covers all that was written before the check began. With `unfinished`, it also waits for open files.
        """
        watches = self._agent.watches
        self.compared = watches.directories()
        self.directories = [str(self._agent.store.root), *self.compared]
        _, lacking = await asyncio.gather(self._ingest_root(until, unfinished), watches.snapshot_all(until, unfinished))
        self.pending |= {group.example: group.why for group in lacking if group.reason in IN_PROGRESS}
        self._watched = [group for group in lacking if group.reason not in IN_PROGRESS]

    async def verify(self, until: float, everywhere: bool) -> None:
        """Have the verifier check what `ingest` has recorded. Whatever cannot be repaired by `until` is pending."""
        agent = self._agent
        self.awaits_verifier = True
        self._owes_full_check |= everywhere
        watches = list(agent.watches.active.values())
        is_last = everywhere and agent.runs.is_leaving
        lacking = await asyncio.gather(*(verify_watch(agent, watch, until, is_last=is_last) for watch in watches))
        reported = {*self.pending, *(group.example for group in self._watched)}
        groups = agent.watches.groups(list(zip(watches, lacking, strict=True)))
        self.pending |= {group.example: group.why for group in groups if group.example not in reported}
        with suppress(OSError, sqlite3.Error):  # also the timeout
            async with asyncio.timeout_at(until):
                await self._verify_root(until)
                if self._owes_full_check:
                    await self._find_unknown_content()
                    await self._walk_places(until)
            self.awaits_verifier = self._owes_full_check = False

    async def _verify_root(self, until: float) -> None:
        """Ingest the files that were rewritten without a change of their times."""
        agent = self._agent
        find = partial(root.rewritten_files, agent, agent.compared_places)
        if rewritten := await in_thread(find):
            for path in rewritten:
                agent.ingestor.overwrites.note_write(path)
            await asyncio.sleep(RECHECK_SECONDS)  # a file can get a new time only in another second
            earlier = self.pending
            await self._ingest_root(until, unfinished=False)
            self.pending |= earlier | dict.fromkeys(await in_thread(find), DIFFERS)

    async def _find_unknown_content(self) -> None:
        store = self._agent.store
        for path in self._agent.survivors.paths()[:UNKNOWN_MAX]:
            self.pending[path] = Reason(Code.LOST, "it has outlived a deleted store, and may be the only copy")
            self.commands[path] = self._agent.absent_content.remedy
        for content in (await unadopted(self._agent))[:UNKNOWN_MAX]:
            path = content["path"]
            self.pending[path] = AMONG_REPLICAS if path.startswith(store.replica_folders) else UNKNOWN_CONTENT
            self.sizes[path] = content["size"]
            self.commands[path] = shell.command("spore", "adopt", str(store.root.absolute()))

    async def _walk_places(self, until: float) -> None:
        from node.agent.safety.earlier_runs import earlier_runs
        from node.agent.safety.places import Places

        found = {}
        if self.covers_machine or self.projects:
            found = await earlier_runs(self._agent, self.projects, self._ignore, self.pending)
        places = Places(self._agent, self._ignore, self.elsewhere, until, found)
        try:
            await in_thread(places.walk, self.covers_machine)
        except BaseException:  # also the cancellation at the deadline
            self.pending[places.current] = UNCHECKED
            raise
        self.outside += places.groups
        self.stored = places.stored
        self._checkouts = places.checkouts
        self.inputs = places.inputs
        self.compared += places.compared
        self.directories += dict.fromkeys([*places.compared, *places.mirrors])

    async def _ingest_root(self, until: float, unfinished: bool) -> None:
        """Record the new files in the storage root, and note which are still pending and which contents represent them.

        On a shared root, a file without a record may be one that a peer is ingesting, so the step is repeated while
        there is time. If this node cannot write records, that is given as the reason for such files.
        """
        agent = self._agent
        ingestor = agent.ingestor
        while True:
            await self._await_ingestion(until, unfinished)
            unrecorded = await self._without_record(unfinished)
            has_time = agent.loop.time() + SHARED_ROOT_SECONDS < until
            if not (unrecorded and agent.store.shared and has_time):
                break
            await asyncio.sleep(SHARED_ROOT_SECONDS)
        if not agent.core.acceptance.healthy:
            unrecorded = dict.fromkeys(unrecorded, NOT_COMMITTED)
        self.pending |= unrecorded
        current = await ingestor.databases.current_records()
        self._databases = {path: next(filter(self._is_kept, records), None) for path, records in current.items()}
        self.represented = [
            *(record.digest for record in self._databases.values() if record),
            *ingestor.databases.snapshots(),
            *ingestor.folders.remainders.values(),
            *await self._digests_of_copies(),
        ]

    def _is_kept(self, record: Record) -> bool:
        """Whether a record is neither deleted nor expired. Retention drops such a record only a little later."""
        core = self._agent.core
        return not (core.ctx.deleted(record) or core.retention.beyond(record))

    async def _await_ingestion(self, until: float, unfinished: bool) -> None:
        """Wait until the files written so far are hashed and their records are committed. Note those that are not."""
        ingestor = self._agent.ingestor
        with ingestor.failures.recording() as failures:
            self.pending = await ingest_barrier(ingestor, until, unfinished=unfinished)
            await ingestor.committed()
            await asyncio.sleep(0)  # the callbacks of the answers run first
        self.pending |= failures.puts
        self._failed = failures.files

    async def _without_record(self, unfinished: bool) -> dict[str, Reason]:
        """Return the files from before this check that the watcher still finds unrecorded, and that are not pending."""
        watcher = self._agent.ingestor.watcher
        if watcher is None:
            return {}
        behind = await watcher.unprotected.behind(self._asked_ns, unfinished)
        return {path: why for path, why in behind.items() if path not in self.pending}

    async def _digests_of_copies(self) -> list[Digest]:
        """Return the digests of this node's latest snapshots of open log files and of checkpoints with symlinks.

        The manifest has no digest for such a path, because its version is a copy. A version that a deletion has
        followed does not count.
        """
        digests = []
        for place in await self._agent.manifest.queries.places_of(NO_DIGEST):
            for version in self._versions_at(place):
                if version.state is not State.LIVE:
                    break
                if version.origin in self._agent.ingestor.group.members():
                    digests.append(version.digest)
                    break
        return digests

    async def survey(self, seconds: float, *, everywhere: bool = True) -> None:
        """Find the files that will not become artifacts. Unless `everywhere`, report only refused or unreadable ones.

        The survey is `complete` only if it has covered every directory in time. Otherwise the node is not safe.
        """
        watcher = self._agent.ingestor.watcher
        if watcher is None:
            return
        until = time.monotonic() + seconds
        is_fresh = await watcher.unprotected.read_all(seconds, everywhere=everywhere)
        found = [*watcher.unprotected.groups]
        if everywhere and EVERYTHING not in self._ignore:
            try:
                found += await in_thread(watcher.unprotected.among_exempt, self._ignore, until)
                found += await in_thread(unpushed_work, self._checkouts, until)
            except TimeoutError:
                is_fresh = False
        if everywhere:
            unrecorded = await self._agent.manifest.queries.unrecorded_places()
            found += await self._forgotten_files(unrecorded)
            open_logs = [path for path in watcher.being_written if path in watcher.logs]
            found += await self._deleted_live_files(unrecorded, open_logs)
        self.sizes |= {group.example: group.size_bytes for group in found if group.whole or group.files == 1}
        found = [group for group in found if group.reason not in IN_PROGRESS]  # `pending` has those that matter
        if self._ignore:
            found = await in_thread(without_ignored, found, self._ignore)
        found += self._failed_files(found)
        found += self._watched
        self._surveyed = [group for group in found if everywhere or group.reason in FAULTS]
        has_covered_root = watcher.unprotected.complete or not everywhere
        self.complete = is_fresh and has_covered_root

    def _failed_files(self, found: list[Group]) -> list[Group]:
        """List the files whose ingestion failed during this check, unless `found` has a fault in their directory."""
        reported_folders = {group.folder for group in found if group.reason in FAULTS}
        groups = []
        for path, why in self._failed.items():
            if path.rpartition("/")[0] not in reported_folders:
                groups.append(_refused_file(path, why, 0))
        return groups

    async def _forgotten_files(self, unrecorded: list[Place]) -> list[Group]:
        """List users' files that are on disk and in the manifest but have no version, as after a node has rejoined."""
        agent = self._agent
        forgotten = [place for place in unrecorded if self._was_forgotten(place)]
        if not forgotten:
            return []
        missing = set(await agent.in_thread(agent.blobstore.missing, forgotten))
        return [_refused_file(place.path, UNRECORDED, place.size) for place in forgotten if place not in missing]

    async def _deleted_live_files(self, unrecorded: list[Place], open_logs: list[str]) -> list[Group]:
        """List the databases and logs without a live record. Their deletion leaves them on their writer.

        They may have data that the deleter never saw. Like any other file, one that has expired unchanged is excused.
        """
        copied = await self._agent.manifest.queries.places_of(NO_DIGEST)
        files = dict.fromkeys(self._deleted_logs(copied, open_logs), "a log")
        files |= dict.fromkeys(await self._deleted_databases(unrecorded, copied), "a database")
        groups = []
        for path, what in files.items():
            with suppress(OSError, InvalidNameError):  # a scan reports these
                status = await in_thread((self._agent.store.root / path).lstat)
                if status.st_size and S_ISREG(status.st_mode) and not await self._has_expired(path):
                    groups.append(_refused_file(path, self._lacks_version(path, what), status.st_size))
        return groups

    async def _deleted_databases(self, unrecorded: list[Place], copied: list[Place]) -> list[str]:
        """List the databases without a live record. A closed one may have been ingested as a plain file."""
        agent = self._agent
        names = agent.ingestor.databases.paths()
        failed = {names.get(name, name) for name in self.pending}  # these are reported with their own reasons
        paths = [path for path, record in self._databases.items() if record is None and path not in failed]
        explained = [place for place in unrecorded if not self._was_forgotten(place)]
        for place in (*explained, *copied):
            is_live = any(version.state is State.LIVE for version in self._versions_at(place)[:1])
            if not is_live and place.path not in self._databases:
                paths.append(place.path)
        return await in_thread(root.databases_among, agent, paths)

    def _deleted_logs(self, copied: list[Place], open_logs: list[str]) -> list[str]:
        """List the logs without a live record that were open or had a stream.

        After a restart, the watcher does not examine an unchanged log, so its name or its retirements must tell.
        """
        agent = self._agent
        certain = {*agent.live.logs(), *(place.path for place in copied if stays_open(place.path))}
        paths = {*certain, *(place.path for place in copied)}
        certain.update(open_logs)
        deleted = []
        for path in sorted(paths.difference(self.pending, self._databases)):
            kind = agent.fleet.kind_of_path(path)
            with suppress(InvalidNameError):  # a scan reports it
                if kind is None or any(map(self._is_kept, agent.ingestor.databases.live_states(kind.name, path))):
                    continue
                name = agent.ingestor.databases.name_of(kind.name, path)
                if path in certain or agent.core.ctx.catalog.below(f"{RETIRED}/{name}", 1):
                    deleted.append(path)
        return deleted

    async def _has_expired(self, path: str) -> bool:
        """Whether a file's data has not changed within `expire_after`. Closing a database changes only its time."""
        agent = self._agent
        kind = agent.fleet.kind_of_path(path)
        if kind is None:
            return False
        mtime_ns = await in_thread(last_commit_ns, agent.store.root / path)
        name = agent.ingestor.databases.name_of(kind.name, path)
        if agent.live.follows(path) and name not in self.pending and (head := agent.live.saved(path)[1]):
            mtime_ns = stamp_ms(head.hlc) * 1_000_000
        return agent.live.has_expired(name, mtime_ns, is_copied=True)

    def _lacks_version(self, path: str, what: str) -> Reason:
        kind = self._agent.fleet.kind_of_path(path)
        file = str(self._agent.store.root.absolute() / path)
        command = shell.command("spore", "put", file, "--kind", kind.name if kind else "file", "--name", path)
        why = f"is {what} without a version, as after `spore rm`"
        return Reason(Code.DELETED, f"{why}; delete it, or run `{command}`")

    def _was_forgotten(self, place: Place) -> bool:
        """Whether a file's version record is missing although no deletion, replacement or expiry rule explains it."""
        kind = self._agent.fleet.kind_of_artifact(place.path)
        may_have_expired = kind is not None and kind.expire_after_seconds is not None
        return not self._versions_at(place) and not may_have_expired

    def _versions_at(self, place: Place) -> list[Record]:
        """Return the versions of the artifact that is stored at this path, newest first."""
        agent = self._agent
        for kind in (*agent.fleet.kinds, BUILT_IN_KINDS[FILE_KIND]):
            with suppress(InvalidNameError):
                if versions := agent.core.ctx.versions(agent.ingestor.group.name_of(kind.name, place.path)):
                    return versions
        return []


def _refused_file(path: str, why: Reason, size_bytes: int) -> Group:
    """Return the group that reports one file or directory as refused."""
    folder = path.removesuffix("/").rpartition("/")[0]
    return Group(folder, "refused", why, example=path, files=1, size_bytes=size_bytes)
