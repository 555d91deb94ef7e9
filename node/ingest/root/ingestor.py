"""Turns the files that the watcher finds into artifacts: stores and hashes them in threads, and posts them to the core.

A file that changes while it is read is retried. A file claimed by another node on a shared root is left to that node.
No file is skipped for its size, and a file that cannot be ingested delays neither the first scan nor other files.
"""

import asyncio
import contextlib
import os
import re
import sqlite3
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from concurrent.futures import Executor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from node.base.files.stability import FileIdentity, has_log
from node.base.host.tasks import cancel_and_wait, run_in
from node.ingest.files.inodes import Inodes
from node.ingest.files.pacing import CopyPacing
from node.ingest.root import open_logs, overwrites
from node.ingest.root.checkpoints.ingest import CheckpointIngestor
from node.ingest.root.context import Ingested
from node.ingest.root.cut_files import cut_meta
from node.ingest.root.cut_replicas import cut_file_meta
from node.ingest.root.databases.scheduler import EarlierVersions, SnapshotScheduler
from node.ingest.root.databases.turns import Turns
from node.ingest.root.failures import Failures
from node.ingest.root.found import Found
from node.ingest.root.gathering import FILE_LAG_SECONDS, TOGETHER_MAX
from node.ingest.root.group import Group
from node.ingest.root.inotify import FileEvent
from node.ingest.root.inventory import InventoryTask
from node.ingest.root.live import LiveStreams
from node.ingest.root.missing_files import PLACES_PAGE, MissingFiles
from node.ingest.root.overwrites import Overwrites
from node.ingest.root.preexisting import FACT, PreexistingFiles
from node.ingest.root.rechecks import read_events, reveal_reported_writes, reveal_writes
from node.ingest.root.scan import FileSeen, State
from node.ingest.root.source_sync import SourceSync
from node.ingest.root.torn_files import FAILURES_MIN, TornFiles
from node.ingest.root.unprotected import WAITING
from node.ingest.root.wall_clock import SteadyClock
from node.ingest.root.watcher import Watcher
from node.ingest.root.watcher_setup import KnownFiles, WatcherCallbacks, WatcherSettings
from node.saves.names import is_log
from node.sqlite.header import HEADER_BYTES
from node.sqlite.succession import file_id
from protocol.clock import modified_ns
from protocol.effects import INLINE_BYTES_MAX, Answer, PrivateCopy, Referenced, Report
from protocol.errors import NO_REASON, Code, Reason, SporeError, code_of
from protocol.events import Event, Put, PutsAhead, Renamed, ReplicaFoldersKnown, RootKnown
from protocol.fleet import Fleet, Kind
from protocol.links.tables import forget_oldest
from protocol.log_events import LogEvent
from protocol.names import InvalidNameError, is_folder_path, is_held
from protocol.replication.user_files import is_written_again
from protocol.replication.withholding import CUT_MARK
from protocol.retention.versions.links import target_field
from protocol.shared_roots.group import name_under
from protocol.values import APPENDED_MARK, LINK_MARK, OPEN_MARK, TORN_MARK, Batch, Digest, NodeId, Place, Record
from storage.archive.tree import TIME_NS_MAX
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.claims import CLAIM_TIMEOUT_SECONDS, RECORD_WAIT_SECONDS
from storage.blobstore.ingest import Accepted
from storage.blobstore.leases import OpenState
from storage.blobstore.safe_paths import StatSignature, signature_of
from storage.blobstore.small_files import accept_small_files
from storage.errors import ClaimedElsewhereError, FileChangingError, FileGoneError, StoreError, storage_errors
from storage.files import FileLayer
from storage.manifest.manifest import Manifest

WORKERS = 2  # files hashed concurrently: one per core of the smallest machines in use
TOGETHER_BYTES = 512 << 10  # per batch; a file too large to inline in the WAL is a batch by itself
CHECKSUM_ENDING = ".sha256"  # such a file is recorded together with the file whose name it extends
RETRY_SECONDS = 1.0  # before retrying a file that changed while it was read
REPLICAS_FACT = "replica_folders"
ROOT_POLL_SECONDS = 0.5  # between checks whether the pre-existing files are known; each stats one page of them
NUMBER = re.compile(r"\d+")  # ignored when deduplicating messages, because the free space differs at each attempt
TROUBLES_MAX = 10_000  # files whose failure is logged only once; further ones are logged at each attempt
LINKS_MAX = 10_000  # remembered targets of symlinks; the periodic scan finds changes behind the others
WAL_WAIT_SECONDS = 0.2  # polling interval while the WAL is full


@dataclass(frozen=True, slots=True)
class FileRequest:
    """One file to ingest. Built on the event loop and read in a thread."""

    name: str
    path: str
    stamp: StatSignature
    take_over: bool  # ingest it even if a root peer has claimed it, once that claim has timed out
    unheard: bool  # another node on the shared root recorded it, but its record never arrived
    copy_max_bytes: int
    versions: EarlierVersions | None  # for a database, the versions to compare its rows with
    is_open: bool = False
    final: bool = False
    has_grown: bool = False
    is_outranked: bool = False  # it needs a new version, although a root peer has recorded it


@dataclass(slots=True)
class Ingestor:
    """Ingests watched files and reports new and removed ones to the protocol core. Runs on the event loop.

    A plain file passes through `found` (into `queue`), `_next_files`, `_accept`, `_ingest_batch` (in a thread), `put`
    and `_finish`. `_not_accepted` schedules its retry. Databases, logs and checkpoint directories may instead go to
    `databases`, `live` and `folders`.
    """

    node: NodeId
    root: Path
    fleet: Callable[[], Fleet]
    blobstore: BlobStore
    manifest: Manifest
    threads: Executor
    post: Callable[[Event], None]
    report: Callable[[Report], None]
    space: Callable[[], bool]  # whether the WAL has space
    request: Callable[[], tuple[int, asyncio.Future[Answer]]]  # a new request's number, and its answer
    is_durable: Callable[[Digest], bool]
    committed: Callable[[], Awaitable[None]]  # waits for all posted events to commit or fail
    clock: SteadyClock
    recorded_as: Callable[[str], str]  # differs on a node that may not publish the name
    rank_alias: Callable[[str, Digest, Sequence[Digest]], open_logs.Meta]  # see the speculative uploader
    on_event: Callable[[FileEvent], None]  # for `vacancies`
    propagating_folders: Callable[[], set[str]]  # where deletions may spread; "" is the root
    live: LiveStreams
    group: Group
    watcher: Watcher | None = None
    queue: dict[str, Found] = field(default_factory=dict)  # files that await a worker, by path
    databases: SnapshotScheduler = field(init=False)
    folders: CheckpointIngestor = field(init=False)
    missing: MissingFiles = field(init=False)
    overwrites: Overwrites = field(init=False)
    sources: SourceSync = field(init=False)
    torn: TornFiles = field(init=False)
    inodes: Inodes = field(default_factory=Inodes)
    running: set[str] = field(default_factory=set)  # paths that a worker has taken, until their puts are committed
    wake: asyncio.Event = field(default_factory=asyncio.Event)  # wakes the workers
    writing: asyncio.Event = field(default_factory=asyncio.Event)  # wakes the speculative uploader
    tasks: list[asyncio.Task[None]] = field(default_factory=list)  # run until `stop`
    spawned: set[asyncio.Task[None]] = field(default_factory=set)  # end by themselves
    watching: asyncio.Lock = field(default_factory=asyncio.Lock)  # held while the watcher is restarted
    stopping: bool = False
    has_notice: bool = False  # of a preemption
    began_seconds: float = field(default_factory=time.monotonic)  # a new node has seen no records before this
    preexisting: PreexistingFiles = field(default_factory=PreexistingFiles)
    root_scanned: bool = False  # the first scan since the agent started is complete
    unheard: dict[str, int] = field(default_factory=dict)  # mtimes of files that only a dead node recorded
    troubles: dict[str, str] = field(default_factory=dict)  # the last failure logged for each path
    failures: Failures = field(default_factory=Failures)
    changing: dict[str, None] = field(default_factory=dict)  # files that changed while read, awaiting a retry
    links: dict[str, set[str]] = field(default_factory=dict)  # the ingested symlinks, by their target's path
    pacing: CopyPacing = field(default_factory=CopyPacing)
    put_at: float = 0.0  # the wall-clock time of the last ingestion

    def __post_init__(self) -> None:
        self.databases = SnapshotScheduler(self)
        self.folders = CheckpointIngestor(self, self.pacing, lambda: self.databases.is_final_flush)
        self.missing = MissingFiles(self.blobstore, self.manifest, self.threads, self.post)
        self.overwrites = Overwrites(self.root, self.blobstore.revalidator.places, self._is_watched)
        self.sources = SourceSync(FileLayer(), lambda: self.databases.is_final_flush)
        self.torn = TornFiles(self, self.pacing, lambda: self.databases.is_final_flush)

    @property
    def started_watcher(self) -> Watcher:
        """The watcher, for work that follows from its reports or needs a started ingestor."""
        assert self.watcher is not None, "the ingestor has started"
        return self.watcher

    async def start(self) -> None:
        checked = self.manifest.fact(overwrites.FACT) or ""
        if checked.isdecimal():
            self.overwrites.checked_ns = min(int(checked), self.overwrites.checked_ns)
        if self.manifest.scanned():
            note = self.manifest.fact(FACT)
            self.preexisting = PreexistingFiles.read(note)
            if note is None:  # v0.1.0 saved none, and used only the explicit globs
                self.preexisting.watched = {kind.name: list(kind.paths) for kind in self.fleet().kinds}
        else:  # the manifest is new or rebuilt
            self.preexisting = PreexistingFiles.before_first_scan(time.time_ns())
        loops = {f"ingestor {worker}": self._work() for worker in range(WORKERS)}
        loops["snapshots"] = self.databases.run()
        loops["folders"] = self.folders.run()
        if self.group.exists:  # a change of the groups needs a restart
            loops["open files"] = self.group.share_open_files()
            loops["turns"] = Turns(self, self.databases).run()
        self.tasks += [asyncio.create_task(loop, name=name) for name, loop in loops.items()]
        await self.watch()

    async def watch(self, released: str = "") -> None:
        """Start or restart the watcher with the current hosts file. Concurrent calls run in sequence.

        A former `replicas` directory is skipped, also after a restart, until it is `released`.
        """
        async with self.watching:
            saved = (self.manifest.fact(REPLICAS_FACT) or "").splitlines()
            former = {*saved, *self.blobstore.store.replica_folders} - {released}
            folders = sorted(former.union(self.fleet().replica_folders))
            self.blobstore.store.replica_folders = tuple(folders)
            if folders:
                self.post(ReplicaFoldersKnown(tuple(folders)))
            await self._watch()
            if folders != saved:
                with contextlib.suppress(SporeError):  # a full disk must not prevent a start
                    await self.manifest.set_fact(REPLICAS_FACT, "\n".join(folders))

    def _known_files(self) -> KnownFiles:
        return KnownFiles(
            is_known=self.is_known,
            take_own_link=self.blobstore.take_own_link,
            stats_at=self.manifest.thread_catalog.stats_at,
            is_assembled=self.live.has_assembled,
            is_replica=self._is_replica,
            is_open_elsewhere=self.group.is_only_open_elsewhere,
            unknown_among=self._unknown_among,
            is_queued=self._is_queued,
            needs_scans=lambda: bool(self.troubles or self.links) or self.blobstore.store.shared,
            is_urgent=lambda: self.has_notice or self.databases.is_final_flush,
        )

    def _watcher_callbacks(self) -> WatcherCallbacks:
        return WatcherCallbacks(
            on_found=self.found,
            on_folder=self.folders.found,
            on_gone=self.gone,
            on_renamed=self._renamed,
            on_open=self.writing.set,
            on_unsettled=self.torn.note_unsettled,
            on_settled=self.torn.note_settled,
            on_hidden_write=lambda path: self.spawn(self._recheck(path)),
            on_unchanged=self.preexisting.mark_ingested,
            on_scanned=self._scanned,
            on_event=self._on_event,
        )

    async def _watch(self) -> None:
        if self.watcher is not None:
            await self.watcher.stop()
            self.overwrites.note_lost_events()
        fleet = self.fleet()
        routing = fleet.routing_for(self.node)
        self._share_removals()
        globs = {kind.name: kind.paths for kind in fleet.kinds}
        usual = {kind.name: kind.usual for kind in fleet.kinds}
        self.preexisting.watch({kind: (*paths, *usual[kind]) for kind, paths in globs.items()}, time.time_ns())
        settings = WatcherSettings(
            globs=globs,
            usual_globs=usual,
            snapshot_kinds=frozenset(kind.name for kind in fleet.kinds if kind.snapshot),
            max_lag_seconds={kind.name: kind.max_lag_or(FILE_LAG_SECONDS) for kind in fleet.kinds},
            ignore_files=routing.ignore_files,
            observed_replicas=tuple(self.propagating_folders() - {""}),
            rescan_seconds=routing.auto_sync_interval_seconds,
            settle_seconds=routing.settle_seconds,
        )
        self.watcher = Watcher(
            self.root,
            settings,
            self._known_files(),
            self._watcher_callbacks(),
            matcher=self.folders.matcher(),
            overwrites=self.overwrites,
        )
        await self.watcher.start()

    def on_committed(self, batches: Iterable[Batch]) -> None:
        """On a shared root, watch each listed file's directory, so that a deletion before the next scan spreads."""
        if self.watcher is None or not self.blobstore.store.shared:
            return
        for batch in batches:
            for place in batch.places:
                if not place.private:
                    self.watcher.watch_parents(place.path)

    def end_waits(self) -> None:
        """Record the changes that are waiting for their kind's `max_lag`."""
        self.live.ask("")
        if self.watcher is not None:
            self.watcher.candidates.end_gathering()

    def _is_watched(self, folder: str) -> bool:
        return self.watcher is not None and self.watcher.is_watched(folder)

    def _on_event(self, event: FileEvent) -> None:
        self.databases.writers.on_event(event)
        self.on_event(event)

    def _renamed(self, kind: str, path: str, final: str) -> None:
        with contextlib.suppress(InvalidNameError):
            self.post(Renamed(self.group.name_of(kind, path), final and self.group.name_of(kind, final)))

    async def _recheck(self, path: str) -> None:
        if await reveal_writes(self, path):
            await self.started_watcher.look_at(path)

    async def _recheck_all(self, is_full: bool) -> None:
        with contextlib.suppress(SporeError, sqlite3.Error):  # the next check repeats it
            revealed = await (reveal_writes(self) if is_full else reveal_reported_writes(self))
            for path, was_touched in revealed.items():
                if was_touched:
                    await self.started_watcher.look_at(self.started_watcher.matcher.around(path) or path)

    async def stop(self) -> None:
        """Stop watching. The caller's final flush completes any running ingestion, or the exit abandons it."""
        self.stopping = True
        if self.watcher is not None:
            await self.watcher.stop()
        tasks = [*self.tasks, *self.spawned]
        await cancel_and_wait(*tasks)
        self.tasks.clear()
        self.databases.close()
        self.sources.close()
        self.folders.close()

    def ended(self) -> list[str]:
        """Return the names of the background tasks that have ended unexpectedly."""
        return [task.get_name() for task in self.tasks if task.done()]

    def _note_refilled(self, path: str) -> None:
        """Let a user's next deletion of a path spread, although spore has emptied that path before."""
        own_removals = self.blobstore.revalidator.places.own_removals
        if own_removals.shared_folder or own_removals.by_this_agent(path):
            self.threads.submit(own_removals.discard, path)

    def found(self, found: Found) -> None:
        self._note_refilled(found.path)
        if not found.snapshot and self.live.offer(found):
            if self.databases.is_final_flush and self.live.troubles(found.path):  # its stream may lack disk space
                self.torn.note_unsettled(found, failures=FAILURES_MIN)
            return
        if found.is_open and self.pacing.pause_seconds(found.path):
            return
        if found.snapshot and self.databases.needs_snapshots(found):
            self.databases.found(found)
        else:
            queued = self.queue.get(found.path)
            is_awaited = found.is_open and queued is not None and queued.final  # by a safety check
            self.queue[found.path] = replace(found, final=True) if is_awaited else found
        self.wake.set()

    def gone(self, path: Path) -> None:
        """Handle a deleted or moved path: stop counting its files as local copies. The artifacts are not deleted."""
        gone = path.as_posix()
        self.queue.pop(gone, None)
        self.databases.gone(gone)
        self.live.gone(gone)
        self.torn.note_settled(gone)
        self.folders.remainders.pop(gone, None)
        self.spawn(self.missing.check_below(gone))

    def is_known(self, path: str, status: os.stat_result) -> bool:
        """Return whether a file in this state, or a directory (path ending in "/"), is ingested or is a replica."""
        if is_folder_path(path):
            return self.blobstore.place_at(path) is not None
        known = self.live.knows(path, status) or self.blobstore.knows(path, signature_of(status))
        if known:
            self.preexisting.mark_ingested(path)
        return known

    def _is_replica(self, path: str, state: State) -> bool:
        """Whether an examined file is a replica, although an update in place may have changed its stat. Blocks."""
        if state.database:
            return self.live.is_assembled_in_root(path)
        if state.writer is OpenState.NONE and not self.blobstore.store.shared:
            return self.blobstore.appends.is_under_way(path) or self.live.is_assembled_in_root(path)
        return self.is_growing_replica(path)

    def is_growing_replica(self, path: str) -> bool:
        """Whether a file that looks like an open log is a replica, to which only an agent appends. Blocks."""
        return self.blobstore.is_replica(path) or self.live.is_assembled_in_root(path)

    def _unknown_among(self, files: Mapping[str, os.stat_result]) -> set[str]:
        """Return the files that have no location and no stream, so that `is_known` would return False."""
        recent = self.blobstore.revalidator.places.is_recent
        unknown = {path for path, status in files.items() if not (recent(path) or self.live.knows(path, status))}
        try:
            return unknown.difference(self.manifest.places_at(unknown))
        except sqlite3.Error:
            return set()  # `is_known` reports the error for each file

    def _is_queued(self, seen: FileSeen) -> bool:
        found = self.queue.get(seen.path)
        if found is None or found.is_open or found.snapshot:
            return False
        return found.live and found.kind == seen.kind and found.identity == FileIdentity.of(seen.status)

    def _scanned(self) -> None:
        """After a full scan, record the pre-existing files and occasionally check for deleted ones."""
        self._share_removals()
        seen = self.started_watcher.provenance
        self.preexisting.scanned(seen.old, seen.unread, seen.remembers_all, time.time_ns())
        if self.preexisting.needs_saving() or not self.manifest.scanned():
            self.spawn(self._save_preexisting())
        if not self.root_scanned:
            self.root_scanned = True
            self.spawn(InventoryTask(self).run())
            self.spawn(self._post_root_known())
        is_check_due = self.missing.is_check_due
        self.spawn(self._recheck_all(is_full=is_check_due and not self.started_watcher.hides_writes))
        if is_check_due:
            self.spawn(self.missing.check_all())

    def _share_removals(self) -> None:
        """Tell the other agents on the root what this one removes. A root can turn out to be shared at any time."""
        store = self.blobstore.store
        if store.shared and self.propagating_folders():
            self.blobstore.revalidator.places.own_removals.shared_folder = store.own / "vacated"

    async def _save_preexisting(self) -> None:
        """Save the pre-existing files before the scan counts as done, or a crash would make them look new."""
        noted = self.preexisting.to_note()
        note = self.preexisting.note()
        await self.manifest.set_fact(FACT, note)
        if not self.manifest.scanned():
            await self.manifest.set_scanned()
        self.preexisting.noted = noted

    async def _post_root_known(self) -> None:
        """Notify the core (`RootKnown`) once every file of the first scan is ingested or known to be stuck.

        Until then the core deletes no old version, because that version's file would then look like a user's new file.
        Deleted originals are withdrawn first, or the core could treat one as a write that a tombstone had not seen.
        Polling avoids a wait for the next scan.
        """
        await self.missing.originals_checked.wait()
        while waiting := self.started_watcher.provenance.undecided()[:PLACES_PAGE]:
            known: list[str] = await self._in_thread(list, filter(self.is_known_or_gone, waiting))
            for path in known:
                self.started_watcher.provenance.known(path)
            if not known:
                await asyncio.sleep(ROOT_POLL_SECONDS)
        self.post(RootKnown())

    def is_known_or_gone(self, path: str) -> bool:
        try:
            return self.is_known(path, os.stat(self.root / path))
        except (OSError, sqlite3.Error) as error:
            return isinstance(error, FileNotFoundError)

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self.spawned.add(task)
        task.add_done_callback(self.spawned.discard)

    async def _in_thread[T](self, function: Callable[..., T], *arguments: object) -> T:
        return await run_in(self.threads, function, *arguments)

    async def _work(self) -> None:
        while True:
            batch = self._next_files()
            if not batch:
                self.wake.clear()
                await self.wake.wait()
                continue
            self.running.update(found.path for found in batch)
            ingested: list[Found] = []
            try:
                ingested = await self._accept(batch)
            except Exception as error:  # for example an unreadable manifest; retry this batch and continue
                for found in batch:
                    self._not_accepted(found, error)
            finally:
                not_ingested = {found.path for found in batch} - {found.path for found in ingested}
                self.running -= not_ingested  # `_finish` removes the others
            if ingested:
                self.spawn(self._finish(ingested))

    async def _finish(self, ingested: list[Found]) -> None:
        """Keep files in `running` until their puts are committed, then discard the reports that repeat them.

        Before the commit the manifest lacks the files, so a scan or a late event reports them again.
        """
        try:
            await self.committed()
            for found in ingested:
                again = self.queue.get(found.path)
                if again is not None and again in (found, replace(found, live=False)):
                    del self.queue[found.path]
                for link in self.links.get(found.path, ()):
                    self.spawn(self.started_watcher.look_at(link))
        finally:
            self.running.difference_update(found.path for found in ingested)
            self.wake.set()

    def _next_files(self) -> list[Found]:
        """Dequeue the next batch. Small files are batched, so that they share one thread call and one fsync."""
        batch: list[Found] = []
        space = TOGETHER_BYTES
        for path, found in self.queue.items():
            model = path.removesuffix(CHECKSUM_ENDING)
            awaits_model = model != path and (model in self.queue or model in self.running)
            if awaits_model or path in self.running:
                continue
            alone = found.size_bytes > INLINE_BYTES_MAX
            if batch and (alone or found.size_bytes > space):
                break
            batch.append(found)
            space -= found.size_bytes
            if alone or len(batch) == TOGETHER_MAX:
                break
        for found in batch:
            del self.queue[found.path]
        return batch

    def _next_checksums(self, models: list[Found]) -> list[Found]:
        """Dequeue the checksums of files that have just been read, so that each pair gets adjacent timestamps.

        Another trainer's promotion could otherwise rank above the checksum and below the model, which is hashed longer.
        """
        paths = {found.path + CHECKSUM_ENDING for found in models} - self.running
        checksums = [self.queue.pop(path) for path in paths if path in self.queue]
        self.running |= {found.path for found in checksums}
        return checksums

    async def _accept(self, batch: list[Found]) -> list[Found]:
        """Ingest a batch, to which this adds its files' checksums. Return the files that were put."""
        await self.wait_for_space()
        await read_events(self)
        began = time.monotonic()
        asked: list[tuple[Found, FileRequest]] = []
        answers: list[Ingested | Exception] = []
        files = batch
        while files:
            requests = [(found, request) for found in files if (request := self._request(found)) is not None]
            answers += await self._in_thread(self._ingest_batch, [request for _, request in requests])
            asked += requests
            files = self._next_checksums(files)
            batch += files
        if len(answers) > 1:
            names = tuple(request.name for _, request in asked)
            paths = tuple(found.path for found, _ in asked)
            digests = tuple(taken.accepted.digest for taken in answers if isinstance(taken, Ingested))
            self.post(PutsAhead(names, digests, paths))
        ingested = []
        for (found, request), taken in zip(asked, answers, strict=True):
            name = request.name
            if isinstance(taken, Ingested):
                self.torn.note_settled(found.path)
                if torn_copy := self.torn.running.get(found.path):
                    await torn_copy.wait()  # only a later whole version retires it
                self.overwrites.note_read(found.path, began)
                self.troubles.pop(found.path, None)
                self.failures.file_read(found.path, NO_REASON)
                unheard = self.unheard.pop(found.path, None) == found.mtime_ns  # it may have been replaced since
                known = not unheard and (found.live or request.is_outranked or self.is_new(name, found, taken.accepted))
                cut = () if CUT_MARK in taken.meta else await cut_file_meta(self, name, found.path, taken.accepted)
                self.put(name, replace(taken, meta=taken.meta + cut), known)
                ingested.append(found)
                if taken.target:
                    self._note_link(found.path, taken.target)
            else:
                self._not_accepted(found, taken)
        return ingested

    def _note_link(self, path: str, target: str) -> None:
        """Remember a symlink, because inotify reports nothing for it when its target is saved again."""
        self.links.setdefault(target, set()).add(path)
        forget_oldest(self.links, LINKS_MAX)

    def _request(self, found: Found) -> FileRequest | None:
        """Build the request for a worker thread, or return None if the file cannot be an artifact."""
        kind = self.fleet().kind(found.kind)
        if kind is None:
            return None
        try:
            name = self.group.name_of(kind.name, found.path)
        except InvalidNameError as refused:
            self._not_accepted(found, refused)
            return None
        if abs(found.mtime_ns) > TIME_NS_MAX:  # the manifest identifies the file by its exact time
            why = Reason(Code.UNSUPPORTED_FILE, "its modification time is not between 1678 and 2262; `touch` it")
            self._not_accepted(found, StoreError(why))
            return None
        stamp = StatSignature(found.device, found.inode, found.size_bytes, found.mtime_ns)
        copy_max = self._copy_max_bytes(kind, name, found)
        versions = self.databases.versions_to_compare(found.kind, found.path) if found.snapshot else None
        unheard = self.unheard.get(found.path) == found.mtime_ns
        take_over = self._may_take_over(kind, found)
        return FileRequest(
            name,
            found.path,
            stamp,
            take_over,
            unheard,
            copy_max,
            versions,
            found.is_open,
            found.final,
            self._has_grown(name, found),
            self._is_outranked(name, found),
        )

    def _copy_max_bytes(self, kind: Kind, name: str, found: Found) -> int:
        """Return the size up to which a file is copied while it is read. An overwrite in place raises that limit."""
        fleet = self.fleet()
        usual_bytes = fleet.copy_max_bytes(kind, self.node)
        if found.size_bytes <= usual_bytes or not fleet.may_copy(kind, self.node, found.size_bytes):
            return usual_bytes
        previous_inode = self.inodes.note(found.path, found.inode)
        is_rewritten = previous_inode == found.inode and self.manifest.versions(name)
        return found.size_bytes if is_rewritten else usual_bytes

    def _is_outranked(self, name: str, found: Found) -> bool:
        """Whether a root peer's version of a closed file ranks below our slower copy from when the file was open."""
        versions = self.manifest.versions(name) if self.blobstore.store.shared else ()
        if not versions or versions[0].origin != self.node or OPEN_MARK not in versions[0].meta:
            return False
        closed = (version for version in versions if OPEN_MARK not in version.meta)
        return any(version.size == found.size_bytes and modified_ns(version) == found.mtime_ns for version in closed)

    def _has_grown(self, name: str, found: Found) -> bool:
        """Whether a closed file is the last one at its path, and no shorter. An empty one counts only as a log.

        The agent forgets a location when it finds the file changed. Only the file's name can tell then.
        """
        if found.is_open or found.snapshot:
            return False
        last = self.blobstore.place_at(found.path)
        if last is None:
            return is_log(found.path) and bool(self.manifest.versions(name))
        return last.inode == found.inode and last.size <= found.size_bytes and (last.size > 0 or is_log(found.path))

    def _ingest_batch(self, requests: list[FileRequest]) -> list[Ingested | Exception]:
        """Ingest a batch, in a thread. One file's exception does not affect the others."""
        plain = {each.path: each.stamp for each in requests if each.versions is None and not each.is_open}
        revalidator = self.blobstore.revalidator
        small = accept_small_files(revalidator.links, revalidator.places, plain) if len(plain) > 1 else {}
        answers: list[Ingested | Exception] = []
        for asked in requests:
            try:
                accepted = small.get(asked.path)
                taken = self._ingest_one(asked) if accepted is None else Ingested(accepted)
                meta = taken.meta
                if asked.versions is None:
                    meta += cut_meta(self.root, asked.path, taken.accepted)
                if asked.has_grown:
                    meta += (APPENDED_MARK,)
                answers.append(replace(taken, meta=meta))
            except Exception as error:
                answers.append(error)
        read = [asked.path for asked, taken in zip(requests, answers, strict=True) if isinstance(taken, Ingested)]
        self.sources.sync_resolved(self.root, read, regular=small)
        return answers

    def _ingest_one(self, asked: FileRequest) -> Ingested:
        if asked.is_open:
            interval_seconds = self.fleet().routing_for(self.node).auto_sync_interval_seconds
            seconds_at_rate_limit = asked.stamp.size / open_logs.BYTES_PER_SECOND
            with self.pacing.copying(asked.path, max(interval_seconds, seconds_at_rate_limit)):
                return Ingested(open_logs.copied_so_far(self.blobstore, asked.path, asked.final), meta=open_logs.META)
        if not os.path.islink(self.root / asked.path):
            return self._ingest_file(asked)
        # A symlink such as `latest.pt` becomes a second name for its target's content, and stays a symlink on disk.
        target = os.path.relpath(os.path.realpath(self.root / asked.path), os.path.realpath(self.root))
        try:
            taken = self._ingest_file(replace(asked, path=target))
        except ClaimedElsewhereError as claimed:  # the claimer ingests the symlink too
            raise FileGoneError(f"{asked.path} is a link to a file that {claimed.claimer} ingests") from claimed
        assert taken.accepted.place is not None, "a file below the root has a location"
        place = replace(taken.accepted.place, path=asked.path).left_alone()
        meta = (LINK_MARK, target_field(target))
        return replace(taken, accepted=replace(taken.accepted, place=place), meta=meta, target=target)

    def _ingest_file(self, asked: FileRequest) -> Ingested:
        if asked.unheard or asked.is_outranked:
            claims = self.blobstore.trees.claims
            with storage_errors(f"take over {asked.path}"):
                claims.release(asked.path, asked.stamp.size, asked.stamp.mtime_ns, at_once=asked.is_outranked)
        id_before = file_id(self.root / asked.path) if asked.versions else ""
        accepted = self.blobstore.accept_file(
            asked.path, asked.stamp, take_over=asked.take_over, copy_max_bytes=asked.copy_max_bytes
        )
        if asked.versions is None:
            return Ingested(accepted)
        kept = accepted.source.place.path if isinstance(accepted.source, PrivateCopy) else asked.path
        header = b""
        with contextlib.suppress(OSError), (self.root / kept).open("rb") as file:  # a held file may have been deleted
            header = file.read(HEADER_BYTES)
        reset = self.databases.check_reset(asked.path, self.root / kept, asked.versions, id_before, header)
        # The main file is complete only while there is no WAL or journal. A commit during the check looks like a reset.
        if not has_log(str(self.root / asked.path)) and (not reset.apart or self._is_as_requested(asked)):
            return Ingested(accepted, reset)
        match accepted.source:
            case PrivateCopy(place):
                self.blobstore.unpin(place)
            case Referenced(place) if is_held(place.path):  # otherwise it is the user's own file
                self.blobstore.unlink_held(place.path)
        raise FileChangingError(f"the database {asked.path} was opened while it was read; it is accepted as a snapshot")

    def _is_as_requested(self, asked: FileRequest) -> bool:
        """Whether a file has not been written since it was found. A deleted one has not."""
        with contextlib.suppress(OSError):
            return signature_of(os.stat(self.root / asked.path)) == asked.stamp
        return True

    def _not_accepted(self, found: Found, problem: Exception) -> None:
        """Retry a file that could not be ingested, unless it was deleted. Startup does not wait for it."""
        self.started_watcher.provenance.blocked(found.path)
        match problem:
            case FileGoneError():
                return
            case FileChangingError():
                self.changing[found.path] = None
                if not (found.snapshot or found.is_open):
                    self.torn.note_unsettled(found, failures=1)
                self._again(found)
            case ClaimedElsewhereError():
                # No queue has it now, and in a burst it may not be listed yet.
                self.started_watcher.unprotected.blocked(found.path, WAITING)
                waited_seconds = min(problem.age_seconds, time.monotonic() - self.began_seconds)
                if waited_seconds > RECORD_WAIT_SECONDS and self._is_unheard_of(found, problem.claimer):
                    self.unheard[found.path] = found.mtime_ns
                self._again(found, max(RETRY_SECONDS, CLAIM_TIMEOUT_SECONDS - problem.age_seconds))
            case _:
                expected = isinstance(problem, InvalidNameError | StoreError)
                cause = problem if expected else f"{type(problem).__name__}: {problem}"
                why = Reason(code_of(problem), f"{found.path} was not accepted: {cause}")
                self.report_once(found.path, "error", "not_accepted" if expected else "fault", why)
                self._again(found, 30 * RETRY_SECONDS)

    def report_once(self, path: str, level: str, event: LogEvent, why: Reason) -> None:
        """Record why a file is not protected. Log it, unless its last failure differed only in numbers."""
        self.started_watcher.unprotected.blocked(path, why)
        self.failures.file_read(path, why)
        what = NUMBER.sub("", why)
        if self.troubles.get(path) == what:
            return
        if path in self.troubles or len(self.troubles) < TROUBLES_MAX:
            self.troubles[path] = what
        self.report(Report(level, event, why))

    def is_new(self, name: str, found: Found, accepted: Accepted) -> bool:
        """Return whether a file found by a scan was newly written by a user, and so may supersede existing versions.

        It is new if it replaces a known file or postdates the first scan, unless a known version has the same digest:
        then it is a replica stored just before a crash. An unwatched file is never new: no scan would identify it as
        such a replica before its version is dropped.
        """
        if not self.started_watcher.watches(found.path, found.kind):
            return False
        if (found.is_open or is_log(found.path)) and self.live.was_deleted(name, found.mtime_ns):
            return False
        before = self.manifest.place(found.path)
        changed = before is not None and before.digest != accepted.digest
        if not changed and self.preexisting.include(found.path, found.size_bytes, found.mtime_ns, time.time_ns()):
            return False
        return all(known.digest != accepted.digest for known in self.manifest.versions(name))

    def awaits_version(self, file: Place) -> bool:
        """Whether a program has written a file's bytes again, and no agent has begun to ingest it. Runs in a thread."""
        fleet = self.fleet()
        kind = None if file.private or fleet.is_for_replicas(file.path) else fleet.kind_of_artifact(file.path)
        if kind is None or kind.delete != "propagate":  # spares the other kinds the queries below
            return False
        versions: list[Record] = []
        with contextlib.suppress(InvalidNameError):
            for name in self.group.possible_names(kind.name, file.path):
                versions += self.manifest.thread_catalog.versions(name)
        versions.sort(key=lambda version: version.order, reverse=True)
        if not is_written_again(kind, file, self.blobstore.place_at(file.path), versions):
            return False
        return not self.blobstore.trees.claims.exists(file.path, file.size, file.mtime_ns)

    def _may_take_over(self, kind: Kind, found: Found) -> bool:
        """Return whether to take over a file once the claim of another node on the shared root has timed out."""
        if not self.blobstore.store.shared:
            return False
        return kind.namespace == "node" or not self.manifest.versions(f"{kind.name}/{found.path}")

    def _is_unheard_of(self, found: Found, claimer: NodeId) -> bool:
        """Return whether no record has arrived for a file that `claimer`, a node on the same root, began to ingest."""
        kind = self.fleet().kind(found.kind) or Kind(found.kind)
        with contextlib.suppress(InvalidNameError):  # a corrupt claim has no valid node name
            names = [name_under(claimer, kind, found.path)]
            if self.group.exists:
                names.append(self.group.name_of(found.kind, found.path))
            return not any(map(self.manifest.versions, names))
        return False

    def put(self, name: str, taken: Ingested, known: bool) -> None:
        """Post an ingested file to the core. Unless its history is `known`, it outranks no existing version."""
        accepted = taken.accepted
        reset = taken.reset
        self.put_at = time.time()
        if reset.message:
            self.report(Report("warning", "begun_anew", reset.message))
        meta = taken.meta + accepted.meta + reset.note
        if TORN_MARK not in meta:  # the speculative upload of its file goes on
            meta += self.rank_alias(name, accepted.digest, accepted.leaves)
        if accepted.place is not None:
            meta += self.clock.save_time_meta(taken.saved_ns or accepted.place.mtime_ns, accepted.place.mtime_ns)
            if is_folder_path(accepted.place.path):
                self._note_refilled(accepted.place.path)
        number = 0  # no answer is needed
        if isinstance(accepted.source, PrivateCopy) or self.blobstore.store.shared or self.failures.wanted:
            number, answer = self.request()
            answer.add_done_callback(lambda answered: self._answered(answered, name, accepted))
        self.post(
            Put(
                number,
                name,
                accepted.digest,
                accepted.blake3,
                accepted.size,
                accepted.mode,
                accepted.source,
                accepted.place,
                known=known,
                meta=meta,
                apart=reset.apart,
                watched=True,
            )
        )

    def _answered(self, answered: asyncio.Future[Answer], name: str, accepted: Accepted) -> None:
        """After a put, unpin its temporary copy and log any error. On a shared root, mark the file as recorded."""
        if isinstance(accepted.source, PrivateCopy):
            self.blobstore.unpin(accepted.source.place)
        if answered.cancelled():
            return
        error = answered.result().error
        self.failures.put_answered(name, error)
        if error:
            self.report(Report("error", "not_accepted", error))
            self.started_watcher.awaits_scan = True
        elif accepted.place is not None and self.blobstore.store.shared and not self.stopping:
            self.spawn(self._record_claim(accepted.place))

    async def _record_claim(self, place: Place) -> None:
        with contextlib.suppress(StoreError):  # after a failure, only the claimer can replace this file
            await self._in_thread(self.blobstore.recorded, place)

    async def wait_for_space(self) -> None:
        """Apply backpressure: while the WAL is full, files wait where the user wrote them."""
        while not self.space() and not self.stopping:  # noqa: ASYNC110 - no event signals free WAL space
            await asyncio.sleep(WAL_WAIT_SECONDS)

    def _again(self, found: Found, seconds: float = RETRY_SECONDS) -> None:
        if not self.stopping:
            asyncio.get_running_loop().call_later(seconds, self._retry, found)

    def _retry(self, found: Found) -> None:
        self.changing.pop(found.path, None)
        if not self.stopping and found.path not in self.queue:
            self.started_watcher.recheck(found)
