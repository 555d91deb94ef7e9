"""Finds the files below the root that match a kind and are no longer being written.

inotify gives low latency, but it has limits and misses mmap writes and other hosts' writes to NFS, so the root is also
scanned periodically. Both feed one queue. A file is reported when the kernel proves that it has no writer or, failing
that, when its stat is unchanged for `settle_seconds`. An SQLite database is reported whenever it has changed,
but at most once in that time.

The watcher keeps little state. It asks `is_known` before each report, and the caller must tolerate repeated reports.
"""

import asyncio
import logging
import math
import os
import time
from collections.abc import Callable, Collection, Coroutine, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any

from node.base.files.budget import FREE_ROWS
from node.base.files.stability import FileIdentity
from node.base.host.tasks import cancel_and_wait
from node.ingest.root.candidates import Candidate, Candidates
from node.ingest.root.checkpoints.matcher import CheckpointMatcher
from node.ingest.root.found import FolderFound, Found, WatcherFacts, found_at
from node.ingest.root.gathering import FILE_LAG_SECONDS
from node.ingest.root.inotify import LEAVING, Change, FileEvent, Watches
from node.ingest.root.overwrites import Overwrites
from node.ingest.root.patterns import KindPatterns
from node.ingest.root.provenance import Provenance
from node.ingest.root.renames import Renames
from node.ingest.root.scan import (
    BATCH_ENTRIES,
    CheckpointSeen,
    Entry,
    Examined,
    FileSeen,
    FolderSeen,
    FolderUnread,
    Gone,
    InCheckpoint,
    Refused,
    State,
    examine_all,
    folder_seen,
    next_batch,
    read_folder,
    revalidated,
    subfolders,
)
from node.ingest.root.symlinks import KindFiles
from node.ingest.root.unprotected import Unprotected
from node.ingest.root.watcher_setup import KnownFiles, WatcherCallbacks, WatcherSettings
from node.saves.growth import GrowingLogs, stays_empty
from node.sqlite.snapshot import open_in_root
from protocol.effects import INLINE_BYTES_MAX
from protocol.errors import Code, Reason, reason_of
from protocol.names import OWN_FOLDER, InvalidNameError, check_path
from storage.blobstore.leases import OpenState
from storage.blobstore.mappings import folder_hides_writes, protect_pages
from storage.errors import StoreError
from storage.mounts import may_be_remote
from storage.portable.sqlite_files import database_of

log = logging.getLogger(__name__)

FOLDERS_MAX = 200_000  # directories queued in one scan, about 40 MB of paths; further ones are skipped
REFUSALS_MAX = 10_000  # refused paths that are each logged once
LOG_MARKS_MAX = 10_000  # open databases that are tracked; only scans detect changes to further ones
CHECKPOINT_FOLDERS_MAX = 1_000  # subdirectories watched per checkpoint; scans cover the rest
OPEN_MAX = 10_000  # files tracked as being written
LIMITED_RESCAN_SECONDS_MAX = 10.0  # between scans when the kernel's watch limit is reached
SCAN_SHARE_MAX = 0.2  # the share of time spent scanning; a slow tree is scanned less often
ENTRIES_PER_SECOND = 200  # on average, in a large tree whose changes inotify reports
STOP_SECONDS_MAX = 2.0  # to wait for a batch in a thread, which takes milliseconds on a healthy disk
RETRY_SECONDS = 1.0  # after an unexpected failure, to avoid a busy loop


def _globs_of(kinds: Collection[str], patterns: Mapping[str, Sequence[str]]) -> dict[str, Sequence[str]]:
    return {kind: globs for kind, globs in patterns.items() if kind in kinds}


class Watcher:
    """Watches the globs of each kind below `root`, from `start` to `stop`.

    It asks `known` about the files that it sees, and reports to `callbacks`. `matcher` recognizes checkpoint
    directories, and `overwrites` learns of every writer that closes a file.

    Events (`_read_events`) and scans (`_scan`) add files to `candidates`. `_examine` inspects the due ones in a thread,
    and `_decide` then reports each, queues it again, or drops it. A file is `live` if it was written while the agent
    watched; see `provenance`.
    """

    def __init__(
        self,
        root: Path,
        settings: WatcherSettings,
        known: KnownFiles,
        callbacks: WatcherCallbacks,
        *,
        matcher: CheckpointMatcher,
        overwrites: Overwrites,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._root = os.path.realpath(root)
        self._settings = settings
        self._known = known
        self._callbacks = callbacks
        self._clock = clock
        replicas = matcher.replica_folders
        ignored = settings.ignore_files
        self._patterns = KindPatterns(settings.globs, settings.usual_globs, replicas, ignore_files=ignored)
        database_globs = _globs_of(settings.snapshot_kinds, settings.globs)
        usual_globs = _globs_of(settings.snapshot_kinds, settings.usual_globs)
        self._databases = KindPatterns(database_globs, usual_globs, with_others=False)
        self.matcher = matcher
        self._unknown: Collection[str] = ()  # paths that are not ingested, in the batch of `_batch_lookup`
        self._in_use: set[str] = set()  # open databases and their directories, where any write may be a commit
        self.candidates = Candidates(settings.settle_seconds, clock)
        self._small_kinds: set[str] = set()  # those whose last reported file was small
        self.provenance = Provenance(time.time_ns())
        self.renames = Renames(self._patterns.kind_of, callbacks.on_renamed)
        self.logs = GrowingLogs()
        self.hides_writes = False  # the root is in memory, where a write through a mapping changes no times
        self.revealed_at = -math.inf  # when such a write was last found, by the monotonic clock
        self._handling = asyncio.Lock()  # held while a batch of events is handled
        kinds = KindFiles(self._root, self._patterns, self.matcher)
        self.unprotected = Unprotected(kinds, known.is_known, known.stats_at, self.logs, settings.ignore_files)
        self._watches = Watches(self._root, known.take_own_link)
        self._overwrites = overwrites
        self._threads = ThreadPoolExecutor(2, "spore-watcher")  # so that a slow scan does not delay examinations
        self._running: set[Future[Any]] = set()  # the unfinished work in those threads
        self._tasks: list[asyncio.Task[None]] = []
        self._listings: set[Generator[Entry]] = set()  # each holds a directory open
        self._log_marks: dict[str, FileIdentity] = {}  # the stat of each database's log when it was last reported
        self._reported_seconds: dict[str, float] = {}  # when each database was last reported, within the settle time
        self._open: dict[str, bool] = {}  # files last seen with a writer, and whether each is a user's log
        self.empty: set[str] = set()  # those of them that stay empty, and so have nothing to lose
        self._refused: set[str] = set()  # paths whose failure has been logged; "" is the root
        self._scans = 0  # complete ones
        self._scan_seconds = 0.0  # the duration of the last one
        self._entries = 0  # the unchanged files of the last scan
        self.awaits_scan = False  # a put was refused, or there is a symlink, whose target changes without an event
        self._scan_waiters: list[asyncio.Future[None]] = []
        self._scan_wanted = asyncio.Event()

    async def start(self) -> None:
        """Start watching, and start the first scan."""
        self._watches.open()
        for step in (self._read_events, self._examine, self._scan_and_wait, self.unprotected.survey):
            self._tasks.append(asyncio.create_task(self._repeat(step), name=f"watcher {step.__name__}"))

    async def stop(self) -> None:
        """Stop all work; no callback runs afterwards. A thread that is stuck on a dead mount is abandoned."""
        self.renames.revoke_all()
        await cancel_and_wait(*self._tasks)
        self._tasks.clear()
        self._threads.shutdown(wait=False, cancel_futures=True)
        self.unprotected.close()
        if running := [*self._running, *self.unprotected.running]:
            await asyncio.wait([asyncio.wrap_future(work) for work in running], timeout=STOP_SECONDS_MAX)
        while self._listings:
            with suppress(ValueError):  # a thread is still blocked in this listing
                self._listings.pop().close()
        self._watches.close()
        for waiter in self._scan_waiters:
            waiter.cancel()

    async def rescan(self) -> None:
        """Wait for a full scan that starts after this call. Files that are not ready yet are reported later."""
        self.candidates.end_gathering()
        waiter = asyncio.get_running_loop().create_future()
        self._scan_waiters.append(waiter)
        self._scan_wanted.set()
        await waiter

    async def look_at(self, path: str) -> None:
        """Scan one file or directory now, because its event may not have arrived yet."""
        self.candidates.end_gathering()
        seen = await self._in_thread(folder_seen, self._root, path, self.matcher)
        if isinstance(seen, CheckpointSeen):
            self._enter_checkpoint(seen, live=False)
            return
        kind = self._patterns.kind_of(path)
        with suppress(OSError):
            status = await self._in_thread(os.stat, os.path.join(self._root, path))
            if kind is not None:
                self._queue_if_needed(FileSeen(path, kind, status, logged=True), live=False)

    async def caught_up(self) -> None:
        """Wait until `overwrites` knows of every writer that has closed a file so far."""
        await self._watches.caught_up()

    def is_watched(self, folder: str) -> bool:
        return folder in self._watches

    def watch_parents(self, path: str) -> None:
        """Watch the directories above a file now. Another host may have created them, which causes no event here."""
        for folder in map(str, PurePosixPath(path).parents[:-1]):
            if folder not in self._watches and (self._may_hold(folder) or self._leads_to_replicas(folder)):
                self._watches.watch(folder, modifications=self._databases.may_hold(folder))

    async def handled_events(self) -> None:
        """Wait until the files of all events so far are queued, including those in new directories."""
        await self.caught_up()
        async with self._handling:
            return

    def deciding(self) -> Iterator[str]:
        """Yield the queued files that may be ready to ingest soon. Open files count only if their next check is due."""
        return (path for path in self.candidates if path not in self._open or self.candidates.is_next(path))

    @property
    def being_written(self) -> tuple[str, ...]:
        """The files that were open for writing when they were last examined."""
        return tuple(self._open)

    def recheck(self, found: Found) -> None:
        """Queue a file that could not be ingested, to report it again once it has no writer."""
        self._queue(Candidate(found.path, found.kind, found.live), hurry=True)

    def watches(self, path: str, kind: str) -> bool:
        """Return whether a scan would assign this kind to the file or directory at `path`."""
        if path.endswith("/"):
            return self.matcher.found.get(path[:-1]) == kind
        return self._patterns.kind_of(path) == kind

    @property
    def facts(self) -> WatcherFacts:
        return WatcherFacts(
            notified=self._watches.available,
            limited=self._watches.limited,
            folders_watched=len(self._watches),
            candidates=len(self.candidates),
            scans=self._scans,
            scan_seconds=self._scan_seconds,
            refused=len(self._refused),
        )

    async def _read_events(self) -> None:
        notices = await self._watches.notices()
        for notice in notices:  # before any await, for `caught_up`
            self._note_writer(notice)
        async with self._handling:
            for notice in notices:
                self._call_safely(self.renames.on_event, notice)
                self._call_safely(self._callbacks.on_event, notice)
                if self._leads_to_replicas(notice.path):
                    await self._on_replica_event(notice)
                await self._on_event(notice)

    def _leads_to_replicas(self, path: str) -> bool:
        """Whether a path is in one of `observed_replicas`, or above one."""
        return any(path.startswith(each) or each.startswith(f"{path}/") for each in self._settings.observed_replicas)

    async def _on_replica_event(self, notice: FileEvent) -> None:
        if notice.change is Change.FOLDER_NEW:
            await self._watch_replicas(notice.path)
        elif notice.change in LEAVING:
            self._call_safely(self._callbacks.on_gone, Path(notice.path))

    async def _watch_replicas(self, top: str) -> None:
        waiting = [top]
        while waiting:
            folder = waiting.pop()
            if folder not in self._watches:
                self._watches.watch(folder, modifications=False)
            waiting += filter(self._leads_to_replicas, await self._in_thread(subfolders, self._root, folder))

    def _note_writer(self, notice: FileEvent) -> None:
        if notice.change is Change.OVERFLOW:
            self._overwrites.note_lost_events()
        elif notice.change is Change.WRITTEN and not notice.path.startswith(self._settings.observed_replicas):
            checkpoint = self.matcher.around(notice.path)
            self._overwrites.note_write(notice.path if checkpoint is None else f"{checkpoint}/")
        elif notice.change is Change.GONE:
            self._overwrites.note_read(notice.path, math.inf)

    async def _on_event(self, notice: FileEvent) -> None:
        path = notice.path
        if notice.change is not Change.OVERFLOW and (checkpoint := self.matcher.around(path)) is not None:
            self._on_checkpoint_event(notice, checkpoint)
            return
        match notice.change:
            case Change.OVERFLOW:
                log.info("the inotify queue overflowed for %s; rescanning", self._root)
                self._scan_wanted.set()
            case Change.FOLDER_NEW:
                if self._may_hold(path) and self._is_valid_name(path):
                    await self._read_tree(path, live=True)
            case Change.FOLDER_MOVED:
                self._watches.forget(path)
                if self._may_hold(path):
                    self._call_safely(self._callbacks.on_gone, Path(path))
            case change if change is not Change.FOLDER_DELETED:
                self._on_file_event(change, path)

    def _on_checkpoint_event(self, notice: FileEvent, checkpoint: str) -> None:
        """Report any event inside a checkpoint directory as a change of the whole directory."""
        if notice.change is Change.FOLDER_NEW:
            self._watches.watch(notice.path, modifications=False)
        elif notice.change is Change.FOLDER_MOVED:
            self._watches.forget(notice.path)
        self._call_safely(self._callbacks.on_folder, FolderFound(checkpoint, self.matcher.found[checkpoint], live=True))

    def _may_hold(self, folder: str) -> bool:
        return self._patterns.may_hold(folder) or self.matcher.may_hold(folder)

    def _on_file_event(self, change: Change, path: str) -> None:
        base = database_of(path)
        if base and not path.endswith("-wal"):
            return  # among the sidecars, only the WAL indicates a commit
        kind = self._patterns.kind_of(base or path)
        if kind is None or not self._is_valid_name(path):
            return
        is_open_database = base != "" or path in self._in_use
        database = is_open_database or self._databases.kind_of(path) is not None
        if change is Change.MODIFIED and not database:
            return
        created = change is Change.CREATED and not database
        is_small = kind in self._small_kinds and not is_open_database and change is not Change.GONE
        deadline = -math.inf
        if is_small and not self._known.is_urgent():
            now = self._clock()
            max_lag_seconds = self._settings.max_lag_seconds.get(kind, FILE_LAG_SECONDS)
            deadline = now + max_lag_seconds
            if change is Change.WRITTEN:
                self.candidates.gathering.note_arrival(now, max_lag_seconds)
        candidate = Candidate(base or path, kind, live=True, created=created, deadline=deadline)
        self._queue(candidate, hurry=change is not Change.MODIFIED)

    async def _scan_and_wait(self) -> None:
        waiters, self._scan_waiters = self._scan_waiters, []
        self._scan_wanted.clear()
        try:
            await self._scan(is_awaited=bool(waiters))
        except BaseException:
            self._scan_waiters[:0] = waiters  # the next scan resolves them, or `stop` cancels them
            raise
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)
        await self._until_next_scan()

    async def _scan(self, is_awaited: bool) -> None:
        begun_seconds = self._clock()
        self._entries = 0
        self.awaits_scan = False
        self.unprotected.begin_scan()
        try:
            self.provenance.begin_scan(await self._in_thread(os.stat, self._root))
        except OSError as error:
            why = f"the root {self._root!r} cannot be read ({error.strerror}); is it mounted?"
            self._log_once("", Reason(Code.STORE_UNAVAILABLE, why))
            return
        self.hides_writes = await self._in_thread(folder_hides_writes, os.path.join(self._root, OWN_FOLDER))
        if self._settings.observed_replicas:
            await self._watch_replicas("")
        distrusts_cache = is_awaited and await self._in_thread(may_be_remote, Path(self._root))
        if await self._read_tree("", live=False, distrusts_cache=distrusts_cache):
            self._refused.discard("")
            self.provenance.end_scan()
            self.unprotected.scanned()
            self._scans += 1
            self._scan_seconds = self._clock() - begun_seconds
            self._call_safely(self._callbacks.on_scanned)

    async def _until_next_scan(self) -> None:
        """Wait until a scan is requested or due. While events report all changes, a large tree is scanned rarely."""
        pause_seconds = self._scan_seconds * (1 / SCAN_SHARE_MAX - 1)  # keeps scans within their share of the time
        longest_seconds = LIMITED_RESCAN_SECONDS_MAX if self._watches.limited else math.inf
        wait_seconds = min(self._settings.rescan_seconds, longest_seconds)
        budget_due_seconds = self._clock() + (self._entries - FREE_ROWS) / ENTRIES_PER_SECOND
        while not self._scan_wanted.is_set():
            try:
                async with asyncio.timeout(max(wait_seconds, pause_seconds)):
                    await self._scan_wanted.wait()
            except TimeoutError:
                if self._clock() >= budget_due_seconds or not await self._hears_all_changes():
                    return
        if not self._scan_waiters:
            await asyncio.sleep(pause_seconds)  # triggered by lost events, which must not cause continuous scans

    async def _hears_all_changes(self) -> bool:
        """Whether scans are only a safety net, because events report all changes and no file awaits a retry."""
        awaits_retry = self._open or self._refused or self.awaits_scan
        if not self._watches.is_complete or awaits_retry or self._known.needs_scans():
            return False
        return not await self._in_thread(may_be_remote, Path(self._root))

    async def _read_tree(self, top: str, *, live: bool, distrusts_cache: bool = False) -> bool:
        """Watch and scan a directory tree. Return False if `top` itself cannot be read."""
        first = await self._in_thread(folder_seen, self._root, top, self.matcher)
        if isinstance(first, CheckpointSeen):
            self._enter_checkpoint(first, live)
            return True
        waiting = [top]
        while waiting:
            folder = waiting.pop()
            self._watches.watch(folder, modifications=self._databases.may_hold(folder) or folder in self._in_use)
            await self._read_folder(folder, waiting, live, distrusts_cache)
        return top not in self.provenance.unread

    async def _read_folder(self, folder: str, waiting: list[str], live: bool, distrusts_cache: bool) -> None:
        """Scan one directory in batches, and append its subdirectories to `waiting`."""
        entries = read_folder(self._root, folder, self._patterns, self.unprotected.count, self.matcher)
        if distrusts_cache:
            entries = revalidated(self._root, folder, entries)
        self._listings.add(entries)
        try:
            while True:
                batch, unchanged = await self._in_thread(next_batch, entries, self._known.stats_at)
                self._entries += len(unchanged)
                files = [entry for entry in batch if isinstance(entry, FileSeen)]
                self.awaits_scan |= any(file.is_link for file in files)
                changed = {file.path: file.status for file in files if file.path not in unchanged}
                with self._batch_lookup(changed):
                    for entry in batch:
                        self._known.take_own_link(entry.path)  # it may predate the watch, so its next event is a user's
                        if isinstance(entry, FileSeen) and entry.path in unchanged and self._skip_unchanged(entry):
                            continue
                        self._call_safely(self._on_scan_entry, entry, waiting, live)
                await self.candidates.space()
                if len(batch) < BATCH_ENTRIES:
                    break
        except Exception:  # after a cancellation a thread may still be reading it, so `stop` closes it then
            self._listings.discard(entries)
            entries.close()
            raise
        self._listings.discard(entries)

    @contextmanager
    def _batch_lookup(self, files: Mapping[str, os.stat_result]) -> Iterator[None]:
        """Look up a batch of files with one query. The block must not await, or the result would become stale."""
        self._unknown = self._known.unknown_among(files) if len(files) > 1 else ()
        try:
            yield
        finally:
            self._unknown = ()

    def _knows(self, path: str, status: os.stat_result) -> bool:
        return path not in self._unknown and self._known.is_known(path, status)

    def _is_named_as_database(self, file: FileSeen | Candidate) -> bool:
        return file.kind in self._settings.snapshot_kinds and self._databases.kind_of(file.path) is not None

    def _skip_unchanged(self, unchanged: FileSeen) -> bool:
        """Mark an unchanged file as ingested and return True, unless it is a database, whose WAL may be newer."""
        if unchanged.logged or self._is_named_as_database(unchanged):
            return False
        self._note_known(unchanged.path)
        self._callbacks.on_unchanged(unchanged.path)
        return True

    def _on_scan_entry(self, entry: Entry, waiting: list[str], live: bool) -> None:
        match entry:
            case FileSeen():
                self._queue_if_needed(entry, live)
            case CheckpointSeen():
                self._enter_checkpoint(entry, live)
            case FolderSeen(path) if len(waiting) < FOLDERS_MAX:
                waiting.append(path)
            case FolderSeen(path):
                self.provenance.unread.add(path)
                why = f"folder {path[:80]!r} was not scanned: over {FOLDERS_MAX} are queued; use fewer directories"
                self._log_once(path, Reason(Code.LIMIT_EXCEEDED, why))
            case FolderUnread(path, message):
                self.provenance.unread.add(path)
                self._log_once(path, message)
            case Refused(path, message):
                self._log_once(path, message)

    def _enter_checkpoint(self, seen: CheckpointSeen, live: bool) -> None:
        """Watch and report a checkpoint directory."""
        path = f"{seen.path}/"
        self._watches.watch(seen.path, modifications=False)
        known = self._known.is_known(path, seen.status)
        if known:
            self.provenance.known(path)
        live = live or self.provenance.scanned(path, seen.status, remember=not known)
        found = FolderFound(seen.path, self.matcher.found.get(seen.path, ""), live)
        self._call_safely(self._callbacks.on_folder, found)

    def watch_below(self, checkpoint: str, folders: Iterable[str]) -> None:
        """Watch the subdirectories of a checkpoint directory."""
        for folder in islice(folders, CHECKPOINT_FOLDERS_MAX):
            self._watches.watch(f"{checkpoint}/{folder}", modifications=False)

    def _queue_if_needed(self, seen: FileSeen, live: bool) -> None:
        """Queue a scanned file that is not ingested yet, or a database, whose WAL may have changed."""
        known = self._knows(seen.path, seen.status)
        if known:
            self._note_known(seen.path)
        if not known or seen.logged or self._is_named_as_database(seen):
            live = live or self.provenance.scanned(seen.path, seen.status, remember=not known)
            was_open = seen.path in self._open  # it may be closed by now
            interval = self._settings.rescan_seconds
            if was_open or seen.logged or not self._known.is_queued(seen):
                self._queue(Candidate(seen.path, seen.kind, live, unnoticed_seconds=interval), hurry=was_open)

    def _queue(self, candidate: Candidate, *, hurry: bool) -> None:
        if not self.candidates.add(candidate, hurry=hurry):
            self._scan_wanted.set()

    async def _examine(self) -> None:
        batch = await self.candidates.due()
        states = await self._in_thread(self._examine_all, batch)
        examined = list(zip(batch, states, strict=True))
        statuses = {candidate.path: state.status for candidate, state in examined if isinstance(state, State)}
        with self._batch_lookup(statuses):
            for candidate, state in examined:
                self._call_safely(self._decide, candidate, state)

    def _examine_all(self, batch: list[Candidate]) -> list[Examined]:
        """Runs in a thread."""
        paths = [candidate.path for candidate in batch]
        states = examine_all(self._root, paths, self.matcher, self._known.is_assembled)
        return list(map(self._observe_and_mark, batch, states, strict=True))

    def _observe_and_mark(self, candidate: Candidate, state: Examined) -> Examined:
        """Observe a file that may be a log, and mark one that is not this node's to copy. Runs in a thread."""
        path = candidate.path
        if not isinstance(state, State):
            self.logs.forget(path)
            return state
        if state.writer is OpenState.NONE or state.database:
            self.logs.forget(path)
        else:
            self._observe_open_file(candidate, state)
        if self._known.is_replica(path, state):  # it changes although no user edits it
            return replace(state, is_replica=True)
        if state.is_open_file:
            return replace(state, is_left_to_writer=self._known.is_open_elsewhere(path))
        return state

    def _observe_open_file(self, candidate: Candidate, state: State) -> None:
        # The next examination reports an error.
        with suppress(StoreError, OSError), open_in_root(Path(self._root), candidate.path) as (fd, status):
            self.logs.observe(fd, candidate.path, status)
            if state.writer is OpenState.UNKNOWN and candidate.identity == FileIdentity.of(status):
                protect_pages(fd)  # it is about to count as closed

    def _note_known(self, path: str) -> None:
        self.provenance.known(path)
        self.unprotected.known(path)

    def _decide(self, candidate: Candidate, state: Examined) -> None:
        """Act on the examination of a queued file."""
        was_copied_open = self._open.pop(candidate.path, False)
        self.empty.discard(candidate.path)
        if isinstance(state, InCheckpoint):
            self._note_known(candidate.path)
            self._callbacks.on_settled(candidate.path)
            self._enter_checkpoint(CheckpointSeen(state.folder, state.status), candidate.live)
            return
        if isinstance(state, State) and state.is_open_file:
            self._note_open(candidate.path, state.status, state.is_replica)
        self.unprotected.looked_at(candidate.path, state)
        match state:
            case Gone():
                self.provenance.known(candidate.path)
                self._log_marks.pop(candidate.path, None)
                self._in_use.discard(candidate.path)
                self._call_safely(self._callbacks.on_gone, Path(candidate.path))
            case Refused(path, message):
                self.provenance.blocked(path)
                self._log_once(path, message)
            case State(database=True):
                self._decide_database(candidate, state)
            case State(is_replica=True):
                self.provenance.known(candidate.path)
                if state.writer is OpenState.PRESENT:  # that may also be a user who has yet to write
                    self.candidates.again(candidate)
                else:
                    self.unprotected.known(candidate.path)
            case State():
                self._decide_file(candidate, state, was_copied_open)

    def _decide_file(self, candidate: Candidate, state: State, was_copied_open: bool) -> None:
        """Report a plain file that has no writer, and let any other wait. The first matching case applies."""
        match state:
            case State(status) if self._is_named_as_database(candidate) and not status.st_size:
                self.provenance.blocked(candidate.path)  # not yet a database; its first write is seen
            case State(status, OpenState.NONE) if self.matcher.may_join_checkpoint(candidate.path):
                self._await_checkpoint(candidate, status, was_copied_open)
            case State(status, OpenState.NONE):
                self._report(candidate, status, was_copied_open)
            case State(_, writer) if candidate.created:  # its writer may still be active, so wait for the close event
                if writer is OpenState.PRESENT:  # a new hard link to an open file gets no close event
                    self._note_unsettled(candidate, state.status)
                    self.candidates.again(candidate)
            case State(is_left_to_writer=True):
                self.provenance.blocked(candidate.path)
                self.candidates.again(candidate)
            case State(status, OpenState.PRESENT):
                self._block_on_writer(candidate, status)
                self.candidates.again(candidate)
            case State(status):  # the kernel cannot tell whether it has a writer
                self._await_settling(candidate, status)

    def _note_open(self, path: str, status: os.stat_result, is_replica: bool = False) -> None:
        if len(self._open) < OPEN_MAX:
            self._open[path] = path in self.logs and not is_replica
            if stays_empty(path, status):
                self.empty.add(path)
            self._callbacks.on_open()

    def _block_on_writer(self, candidate: Candidate, status: os.stat_result) -> None:
        """Record that a file has a writer, and report it anyway if it is a log."""
        self._note_open(candidate.path, status)
        self.provenance.blocked(candidate.path)
        self._note_unsettled(candidate, status)
        if candidate.path in self.logs and not self._known.is_known(candidate.path, status):
            found = found_at(candidate.path, candidate.kind, status, live=candidate.live, is_open=True)
            self._call_safely(self._callbacks.on_found, found)

    def _note_unsettled(self, candidate: Candidate, status: os.stat_result) -> None:
        if candidate.path in self.logs:
            self._callbacks.on_settled(candidate.path)
        else:
            self._callbacks.on_unsettled(found_at(candidate.path, candidate.kind, status), candidate.unnoticed_seconds)

    def _await_checkpoint(self, candidate: Candidate, status: os.stat_result, was_copied_open: bool) -> None:
        """Delay a new file by the settle time, in which a trainer's next file can make its directory a checkpoint."""
        now_seconds = self._clock()
        closed_at_seconds = now_seconds if candidate.closed_at_seconds is None else candidate.closed_at_seconds
        has_waited = now_seconds >= closed_at_seconds + self._settings.settle_seconds
        if has_waited or was_copied_open or self._knows(candidate.path, status):
            self._report(candidate, status, was_copied_open)
        else:
            self.candidates.again(replace(candidate, closed_at_seconds=closed_at_seconds))

    def _await_settling(self, candidate: Candidate, status: os.stat_result) -> None:
        """Report a file once its stat is unchanged for the settle time. Used if the kernel cannot detect writers."""
        identity = FileIdentity.of(status)
        now_seconds = self._clock()
        if candidate.identity != identity:
            if candidate.identity is not None:
                self._block_on_writer(candidate, status)
            candidate = replace(candidate, identity=identity, looked_at_seconds=now_seconds)
        elif now_seconds - candidate.looked_at_seconds >= self._settings.settle_seconds:
            self._report(candidate, status)
            return
        self.candidates.again(candidate)

    def _decide_database(self, candidate: Candidate, state: State) -> None:
        """Report a database whose file or log has changed."""
        path = candidate.path
        mark = state.log_identity
        self._callbacks.on_settled(path)
        self.provenance.blocked(path)  # only its snapshots become known, never the file itself
        log_changed = mark is not None and self._log_marks.get(path) != mark
        if state.is_replica or (not log_changed and self._known.is_known(path, state.status)):
            self.provenance.known(path)
            return
        now_seconds = self._clock()
        if now_seconds - self._reported_seconds.get(path, -math.inf) < self._settings.settle_seconds:
            self.candidates.again(candidate)  # report at most once per settle time
            return
        self._remember_report(path, mark, now_seconds)
        if not state.at_rest:
            self._watch_commits(path)
        live = candidate.live and (log_changed or not self.provenance.is_old(path, state.status))
        found = found_at(path, candidate.kind, state.status, live=live)
        self._call_safely(self._callbacks.on_found, replace(found, snapshot=True, at_rest=state.at_rest))

    def _watch_commits(self, path: str) -> None:
        folder = path.rpartition("/")[0]
        if path not in self._in_use and len(self._in_use) < LOG_MARKS_MAX:
            self._in_use |= {path, folder}
            self._watches.watch(folder, modifications=True)

    def _remember_report(self, path: str, mark: FileIdentity | None, now_seconds: float) -> None:
        """Record when a database was reported and the stat of its log. Forget the times older than the settle time."""
        self._reported_seconds.pop(path, None)  # the dictionary stays ordered by time
        self._reported_seconds[path] = now_seconds
        while now_seconds - next(iter(self._reported_seconds.values())) > self._settings.settle_seconds:
            oldest = next(iter(self._reported_seconds))
            del self._reported_seconds[oldest]
        self._log_marks.pop(path, None)
        if mark is not None and len(self._log_marks) < LOG_MARKS_MAX:
            self._log_marks[path] = mark

    def _report(self, candidate: Candidate, status: os.stat_result, was_copied_open: bool = False) -> None:
        """Report a closed file. The stat of a log that was copied while open does not prove that it is unchanged."""
        if not was_copied_open and self._knows(candidate.path, status):
            self.provenance.known(candidate.path)
            self._callbacks.on_settled(candidate.path)
            was_written = candidate.path in self._overwrites
            if candidate.live and (was_written or self.hides_writes):
                self._call_safely(self._callbacks.on_hidden_write, candidate.path)
        else:
            if status.st_size <= INLINE_BYTES_MAX:
                self._small_kinds.add(candidate.kind)
            else:
                self._small_kinds.discard(candidate.kind)
            self._watches.watch_next_save(candidate.path, status.st_size)
            live = candidate.live and not self.provenance.is_old(candidate.path, status)
            self._call_safely(self._callbacks.on_found, found_at(candidate.path, candidate.kind, status, live=live))

    def _is_valid_name(self, path: str) -> bool:
        try:
            check_path(path)
        except InvalidNameError as refusal:
            self._log_once(path, reason_of(refusal))
            return False
        return True

    def _log_once(self, path: str, message: Reason) -> None:
        self.unprotected.blocked(path, message)
        if path in self._refused or len(self._refused) >= REFUSALS_MAX:
            return
        self._refused.add(path)
        log.warning("%s", message)
        if len(self._refused) == REFUSALS_MAX:
            log.warning("%d paths cannot be replicated; further ones are not logged", REFUSALS_MAX)

    def _call_safely[**Arguments](
        self, callback: Callable[Arguments, None], *args: Arguments.args, **more: Arguments.kwargs
    ) -> None:
        """Run a callback and log its exceptions, so that one file cannot block the others."""
        try:
            callback(*args, **more)
        except Exception:
            log.exception("watcher callback %r failed; continuing", callback)

    async def _in_thread[**Arguments, Result](
        self, work: Callable[Arguments, Result], *args: Arguments.args, **more: Arguments.kwargs
    ) -> Result:
        future = self._threads.submit(work, *args, **more)
        self._running.add(future)
        future.add_done_callback(self._running.discard)
        return await asyncio.wrap_future(future)

    async def _repeat(self, step: Callable[[], Coroutine[None, None, None]]) -> None:
        """Repeat a step until cancelled, logging its failures."""
        while True:
            try:
                await step()
            except Exception:
                log.exception("watcher step %s failed; retrying", step.__name__)
                await asyncio.sleep(RETRY_SECONDS)
