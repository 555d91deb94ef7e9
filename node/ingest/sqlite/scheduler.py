"""Schedules snapshots of the watched SQLite databases and ingests them. A locked database does not delay the others.

On a shared root, a live database is opened only on the host where its program runs (`openers`) or on the configured
`snapshot_host`. Otherwise its files are copied once they stop changing, by the host that copied them last or else by
the first host of the group.

A database that changes also gets a stream of its changed pages (`IngestContext.live`), which for a large one replaces
the whole snapshots. The questions that the scheduler answers cover those streams, and the streams of logs.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from node.ingest.context import IngestContext, Ingested
from node.ingest.found import Found
from node.ingest.sqlite.header import used_meta
from node.ingest.sqlite.offline_copy import copy_in_use, copy_quiet
from node.ingest.sqlite.openers import opened_here
from node.ingest.sqlite.reset_detection import ResetCheck, ResetDetector
from node.ingest.sqlite.snapshot import (
    BUSY_SECONDS,
    HEADER_BYTES,
    OUTPACED_SECONDS_MAX,
    OutpacedError,
    SnapshotError,
    SnapshotFacts,
    SourceBusyError,
)
from node.ingest.stability import log_identity
from protocol.clock import SCANNED_MAX, stamp_ms
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, code_of
from protocol.events import Withdrawn
from protocol.names import InvalidNameError, is_composite, name_of
from protocol.values import SNAPSHOT_MARK as MARK
from protocol.values import Digest, NodeId, Record, State
from storage.blobstore.access import umask_meta
from storage.errors import StoreError
from storage.mounts import network_file_system

AT_ONCE = 2  # concurrent snapshots, in dedicated threads so that a locked database blocks no other work
SLOW_SECONDS = 1.0  # a database whose copy takes longer must not delay the quick ones
SHARE_MAX = 0.1  # the share of time spent on snapshots of one database; the interval is stretched to keep it
POLL_SECONDS = 0.1  # between checks for a database that is due
LOCKED_BUSY_SECONDS = 1.0  # how long to wait for a database that was locked at the last attempt
LOCKED_AGAIN_SECONDS = 5.0
LEFT_SECONDS = 600.0  # a host that has not copied a change for this long may be dead


@dataclass(slots=True)
class Database:
    """The snapshot state of one watched database."""

    kind: str
    path: str
    live: bool
    facts: SnapshotFacts | None = None
    taken_at: float = 0.0  # the wall-clock time of the last snapshot
    digest: Digest = b""  # of the last snapshot
    due_seconds: float = 0.0
    asked_seconds: float = 0.0  # when a caller last asked for all earlier commits to be saved
    looked_seconds: float = -1.0  # when the last finished attempt began
    cost_seconds: float = 0.0  # the duration of the last attempt, without the time spent waiting for writers
    wanted: bool = True
    running: bool = False
    elsewhere: bool = False  # another host must copy it; this node keeps checking that it does
    locked: bool = False  # its writers had it locked at the last attempt
    trouble: Reason = NO_REASON  # why the changes since the last snapshot are not saved
    changed_at: float | None = None  # the loop time of the first report of a change since the last snapshot
    outpaced_at: float | None = None  # when the first of the attempts began that its writer has outpaced since then
    unoffered: Found | None = None  # the last report, if some member was not yet known to support streams then
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)  # held from reading a state until it has its timestamp

    @property
    def taken(self) -> str:
        """The time of the last snapshot, for messages."""
        return time.strftime("%H:%M:%S", time.localtime(self.taken_at))

    @property
    def changed(self) -> Reason:
        return Reason(Code.FILE_CHANGING, f"it has changed since its snapshot of {self.taken}")

    @property
    def is_asked(self) -> bool:
        return self.looked_seconds < self.asked_seconds

    def is_due(self, now_seconds: float) -> bool:
        return self.is_asked or ((self.wanted or self.elsewhere) and self.due_seconds <= now_seconds)

    @property
    def is_slow(self) -> bool:
        """Whether the next attempt is expected to occupy a thread for long."""
        return self.locked or (self.facts is not None and self.facts.seconds > SLOW_SECONDS)


class SnapshotScheduler:
    """Schedules all databases of one root. Runs on the event loop, except `_take` and `judge`."""

    def __init__(self, ingestor: IngestContext) -> None:
        self._ingestor = ingestor
        self._known: dict[str, Database] = {}
        self._found = asyncio.Event()  # lets `run` sleep while there is no database
        self._detectors: dict[str, ResetDetector] = {}  # by path; kept when a database is deleted
        self.until_seconds = math.inf  # the loop time by which every snapshot must have ended
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="snapshot")

    def __contains__(self, path: str) -> bool:
        return path in self._known

    def takes(self, found: Found) -> bool:
        """Return whether to snapshot a database. A closed one is ingested as a plain file, unless its kind requires
        snapshots or its last version was a snapshot: the file's bytes differ from it, and would be uploaded again.
        """
        kind = self._ingestor.fleet().kind(found.kind)
        if not found.at_rest or found.path in self._known or (kind is not None and kind.snapshot is not None):
            return True
        name, node = self.name_of(found.kind, found.path), self._ingestor.node
        versions = self._ingestor.manifest.versions(name)
        is_streamed = any(index.origin in self._group() for index in self._ingestor.live.newest(name))
        return is_streamed or (bool(versions) and versions[0].origin == node and MARK in versions[0].meta)

    def found(self, found: Found) -> None:
        database = self._known.setdefault(found.path, Database(found.kind, found.path, found.live))
        self._found.set()
        database.wanted = True
        database.live = database.live or found.live
        if found.live and database.changed_at is None:
            database.changed_at = asyncio.get_running_loop().time()
        self._ingestor.live.offer(found)
        database.unoffered = None if self._ingestor.live.is_enabled() else found

    def want(self, path: str) -> None:
        """Take a whole snapshot soon, even if the database has not changed since the last one."""
        for database in self._at(path):
            database.wanted, database.facts = True, None

    def turn(self, path: str) -> asyncio.Lock:
        return self._known[path].turn

    async def is_streamed(self, path: str, has_stream: bool) -> bool:
        """Return whether this node should follow a database. A pre-existing one must not outrank any version."""
        database = self._known.get(path)
        if database is None:
            return False
        is_ours = has_stream and self.is_ours(path)

        def decide() -> bool:
            if not (is_ours or self.may_open((self._ingestor.root / path).resolve())):
                return False
            return has_stream or (self.has_changed(path) and (database.live or not self._is_preexisting(path)))

        return await asyncio.to_thread(decide)

    def is_ours(self, path: str) -> bool:
        """Return whether this host copies a database that no process on it has open."""
        return any(self._responsible_host(self._history(d)) == self._ingestor.node for d in self._at(path))

    def lags(self) -> dict[str, float]:
        """Return, by artifact name, how long ago a change was reported that is in no whole snapshot yet."""
        now, live = asyncio.get_running_loop().time(), (d for d in self._known.values() if d.live and not d.elsewhere)
        return {self.name_of(d.kind, d.path): now - d.changed_at for d in live if d.changed_at is not None}

    def gone(self, path: str) -> None:
        self._known.pop(path, None)

    def ask(self, path: str = "") -> float:
        """Request an immediate snapshot of all databases, or the one at `path`. Return the time of the request."""
        now = asyncio.get_running_loop().time()
        for database in self._at(path):
            database.asked_seconds = now
        self._ingestor.live.ask(path)
        return now

    def unanswered(self, asked_seconds: float, path: str = "") -> list[str]:
        """Return the databases with no snapshot attempt, successful or not, begun and ended since `asked_seconds`."""
        whole = [database.path for database in self._copied_whole(path) if database.looked_seconds < asked_seconds]
        return whole + self._ingestor.live.unanswered(asked_seconds, path)

    async def unsaved(self) -> dict[str, Reason]:
        """Return, by artifact name, why a database's latest changes are not saved. Costs two stats per database."""
        unfollowed = [database for database in self._known.values() if not self._ingestor.live.follows(database.path)]
        known = [database for database in unfollowed if database.facts is not None]
        changed = await asyncio.to_thread(lambda: [database for database in known if self.has_changed(database.path)])
        since = {self.name_of(d.kind, d.path): d.changed for d in changed}
        new = [d for d in unfollowed if d.looked_seconds < 0 and not self.versions(d.kind, d.path)]
        first = {self.name_of(d.kind, d.path): Reason(Code.QUEUED, "it has had no snapshot yet") for d in new}
        return since | first | self._ingestor.live.overdue() | self.troubles()

    def has_changed(self, path: str) -> bool:
        """Return whether a database may have changed since its last snapshot."""
        facts = self._known[path].facts if path in self._known else None
        return facts is None or not facts.unchanged_since(self._ingestor.root / path)

    def snapshots(self) -> list[Digest]:
        """Return the digest of each database's latest snapshot."""
        return [database.digest for database in self._copied_whole() if database.digest] + self._ingestor.live.digests()

    def troubles(self, path: str = "") -> dict[str, Reason]:
        """Return the snapshot failures by artifact name."""
        whole = {self.name_of(d.kind, d.path): d.trouble for d in self._copied_whole(path) if d.trouble}
        return whole | self._ingestor.live.troubles(path)

    def _copied_whole(self, path: str = "") -> list[Database]:
        return [database for database in self._at(path) if not self._ingestor.live.replaces(database.path)]

    def _at(self, path: str) -> list[Database]:
        return [self._known[path]] if path in self._known else [] if path else list(self._known.values())

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def run(self) -> None:
        """Take snapshots as they become due, until cancelled."""
        async with asyncio.TaskGroup() as under_way:
            while True:
                for database in self._due():
                    database.wanted, database.running = False, True
                    under_way.create_task(self._snapshot(database))
                if not self._known:
                    self._found.clear()
                    await self._found.wait()
                await asyncio.sleep(POLL_SECONDS)

    def _due(self) -> list[Database]:
        """Return the databases to snapshot now. One thread is reserved for quick ones."""
        now = asyncio.get_running_loop().time()
        running = [database for database in self._known.values() if database.running]
        due = [d for d in self._copied_whole() if not d.running and d.is_due(now) and not self._is_too_late(d, now)]
        slow = [database for database in due if database.is_slow]
        quick = [database for database in due if not database.is_slow]
        free = AT_ONCE - len(running)
        begun = quick[:free]
        return begun + slow[: min(free - len(begun), AT_ONCE - 1 - sum(d.is_slow for d in running))]

    def _is_too_late(self, database: Database, now: float) -> bool:
        """Return whether a snapshot would not end before the agent stops, and if so record it as missing."""
        expected = database.facts.seconds if database.facts is not None else 0.0
        if now + expected <= self.until_seconds:
            return False
        database.looked_seconds = now
        why = f"commits since {database.taken} are not saved: a copy takes {expected:.0f} s, and this node stops sooner"
        database.trouble = Reason(Code.TIMEOUT, why)
        return True

    async def _snapshot(self, database: Database) -> None:
        live = self._ingestor.live
        if database.unoffered is not None and live.is_enabled() and self._known.get(database.path) is database:
            live.offer(database.unoffered)
            database.unoffered = None
        async with database.turn:
            if live.replaces(database.path):
                database.wanted, database.running = True, False
            else:
                await self._snapshot_whole(database)

    async def _snapshot_whole(self, database: Database) -> None:
        loop = asyncio.get_running_loop()
        started, locked, before = loop.time(), False, database.digest
        try:
            await self._ingestor.wait_for_space()
            history = self._history(database)
            asked = (database, history, self._is_recorded(database), self._responsible_host(history))
            taken = await loop.run_in_executor(self._threads, self._take, *asked, self._may_lock(database, started))
            database.trouble, database.changed_at, database.outpaced_at = NO_REASON, None, None
            if taken is not None:
                old = not database.live and await loop.run_in_executor(
                    self._threads, self._is_preexisting, database.path
                )
                self._put(database, taken, known=not old)
        except Exception as error:  # one database's failure must not stop the snapshots of the others
            locked = isinstance(error, SourceBusyError)
            if isinstance(error, OutpacedError) and database.outpaced_at is None:
                database.outpaced_at = started
            database.wanted = True
            database.cost_seconds = 0 if locked else loop.time() - started
            self._failed(database, error)
        finally:
            # An unchanged snapshot may mean an open transaction that will commit soon, so retry early.
            brief = locked or (not database.trouble and database.digest == before)
            pause = LOCKED_AGAIN_SECONDS if brief else self._interval()
            database.due_seconds = loop.time() + max(pause, database.cost_seconds * (1 / SHARE_MAX - 1))
            database.running, database.locked, database.looked_seconds = False, locked, started

    def _may_lock(self, database: Database, now: float) -> bool:
        """Return whether to copy through SQLite: in a fleet without streams, and as the last resort."""
        if database.outpaced_at is None:
            return not self._ingestor.live.is_enabled()
        return self.until_seconds < math.inf or now - database.outpaced_at > OUTPACED_SECONDS_MAX

    def _put(self, database: Database, taken: Ingested, known: bool) -> None:
        self._ingestor.put(self.name_of(database.kind, database.path), taken, known)
        before = self._ingestor.manifest.place(database.path)
        if before is not None:  # it was ingested as a plain file while it was at rest
            self._ingestor.post(Withdrawn(before, f"the database {database.path} was opened and changed"))

    def _failed(self, database: Database, problem: Exception) -> None:
        expected = isinstance(problem, SnapshotError | StoreError | InvalidNameError)
        why = f"{problem}" if expected else f"{type(problem).__name__}: {problem}"
        if database.trouble != why and not (database.locked and isinstance(problem, SourceBusyError)):
            self._ingestor.report(Report("warning", "snapshot_failed", f"{database.path}: {why}"))
            database.trouble = Reason(code_of(problem), why)

    def _interval(self) -> float:
        routing = self._ingestor.fleet().routing_for(self._ingestor.node)
        return max(routing.auto_sync_interval_seconds, routing.snapshot_seconds_min)

    def name_of(self, kind: str, path: str, node: NodeId | None = None) -> str:
        known = self._ingestor.fleet().kind(kind)
        return name_of(kind, path, node or self._ingestor.node, known is not None and known.namespace == "node")

    def _is_preexisting(self, path: str) -> bool:
        """Return whether a database is unchanged since before watching began. Checks the WAL too, which gets
        commits.
        """
        late, now_ns = self._ingestor.preexisting, time.time_ns()
        with contextlib.suppress(OSError):
            log = log_identity(str(self._ingestor.root / path))
            if log is not None and late.since_ns <= log.mtime_ns <= now_ns:
                return False
            status = os.stat(self._ingestor.root / path)
            return late.include(path, status.st_size, status.st_mtime_ns, now_ns)
        return True

    def _is_recorded(self, database: Database) -> bool:
        """Return whether the last snapshot became a version (a disk failure may have lost it) or was deleted since."""
        versions = self._ingestor.manifest.versions(self.name_of(database.kind, database.path))
        deleted = bool(versions) and versions[0].state is not State.LIVE
        return deleted or any(version.digest == database.digest for version in versions)

    def versions(self, kind: str, path: str) -> list[Record]:
        """Return the versions of a database from all hosts that share this root, newest first."""
        group = self._group()
        names = dict.fromkeys(self.name_of(kind, path, member) for member in group)
        versions = [version for name in names for version in self._ingestor.manifest.versions(name)]
        return sorted((v for v in versions if v.origin in group), key=lambda version: version.hlc, reverse=True)

    def _history(self, database: Database) -> list[Record]:
        """Return a database's versions and the newest snapshot of each host's stream, newest first."""
        names = dict.fromkeys(self.name_of(database.kind, database.path, member) for member in self._group())
        heads = [index for name in names for index in self._ingestor.live.newest(name) if index.origin in self._group()]
        return sorted([*self.versions(database.kind, database.path), *heads], key=lambda each: each.hlc, reverse=True)

    def _group(self) -> tuple[NodeId, ...]:
        return self._ingestor.fleet().nfs_members(self._ingestor.node) or (self._ingestor.node,)

    def _named(self) -> NodeId | None:
        """Return the configured `snapshot_host`, unless it does not share this root and so could not copy anything."""
        named = self._ingestor.fleet().routing_for(self._ingestor.node).snapshot_host
        return named if named in self._group() else None

    def _responsible_host(self, versions: Sequence[Record]) -> NodeId:
        """Return the host that copies a database on a shared root if no local process has it open."""
        return self._named() or (versions[0].origin if versions else self._group()[0])

    def judge(self, path: str, copy: Path, versions: Sequence[Record]) -> ResetCheck:
        """Check whether the database was reset since its earlier versions. Runs in a thread."""
        whole = [version for version in versions if not is_composite(version.name)]
        return self.detector(path).judge(copy, whole, self._stopping)

    def detector(self, path: str) -> ResetDetector:
        store = self._ingestor.blobstore.store
        return self._detectors.setdefault(path, ResetDetector(lambda digest: store.root / store.private_path(digest)))

    def _take(
        self, database: Database, versions: Sequence[Record], recorded: bool, responsible: NodeId, may_lock: bool
    ) -> Ingested | None:
        """Take a snapshot and store it. Return None if nothing changed or another host copies it. Runs in a thread."""
        source = (self._ingestor.root / database.path).resolve()  # the WAL is next to the file, not its symlink
        database.cost_seconds = 0.0
        if recorded and database.facts is not None and database.facts.unchanged_since(source):
            return None
        opened = self.may_open(source)
        database.elsewhere = not opened and responsible != self._ingestor.node
        if database.elsewhere:
            _require_copied(source, responsible, versions)
            return None
        begun_at = time.time()
        mode, umask = source.stat().st_mode, umask_meta(self._ingestor.root, source)
        blobstore = self._ingestor.blobstore
        aside, temp_file = blobstore.temp_file(), blobstore.temp_file(source.stat().st_size)
        if opened and not may_lock:
            from node.ingest.sqlite.unlocked_copy import copy_unlocked  # imports numpy

            facts = copy_unlocked(source, aside, temp_file, stop=self._stopping)
        elif opened:
            timeout_seconds = LOCKED_BUSY_SECONDS if database.locked else BUSY_SECONDS
            facts = copy_in_use(source, aside, temp_file, busy_seconds=timeout_seconds, stop=self._stopping)
        else:
            facts = copy_quiet(source, aside, temp_file, stop=self._stopping)
        copied_seconds = time.monotonic()
        reset = self.judge(database.path, temp_file, versions)
        with temp_file.open("rb") as copy:
            used = used_meta(copy.read(HEADER_BYTES), os.fstat(copy.fileno()).st_size)
        accepted = blobstore.accept_temp_file(temp_file, mode)
        database.facts, database.digest, database.taken_at = facts, accepted.digest, begun_at
        database.cost_seconds = facts.seconds + time.monotonic() - copied_seconds
        return Ingested(accepted, reset, (MARK, *used, *umask))

    def _stopping(self) -> bool:
        return self._ingestor.stopping

    def may_open(self, source: Path) -> bool:
        """Return whether SQLite may open the database: the root is local, or this is `snapshot_host` or the writer."""
        fleet, node = self._ingestor.fleet(), self._ingestor.node
        if not (self._ingestor.blobstore.store.shared or fleet.nfs_members(node) or network_file_system(source)):
            return True
        named = self._named()
        return named == node if named is not None else opened_here(source)


def _require_copied(source: Path, responsible: NodeId, versions: Sequence[Record]) -> None:
    """Raise SnapshotError if the WAL has old changes that the responsible host has not copied; nothing else would
    report this. The main file's mtime proves nothing, because closing a database changes it.
    """
    log = log_identity(str(source))
    if log is None or time.time() - log.mtime_ns / 1e9 < LEFT_SECONDS:
        return
    newest = versions[0].hlc if versions else SCANNED_MAX
    # a pre-existing version has no timestamp
    if newest >= SCANNED_MAX and stamp_ms(newest) < log.mtime_ns // 1_000_000:
        raise SnapshotError(
            f"{source} has changes that the responsible host {responsible} has not copied; start the agent there, "
            "or, if that host is lost, set snapshot_host to another one in the hosts file"
        )
