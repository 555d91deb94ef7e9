"""Watched SQLite databases: when each gets its next snapshot, and what becomes of it.

A snapshot is accepted like any artifact. Databases wait for nobody but themselves: one that its writers keep locked is
tried again after the others.

On a root that other hosts use as well, a live database is opened only where one of its own processes runs, or where the
hosts file says so (`openers`). What nobody here has open is copied without opening it, once it is quiet, by the host
that copied it last, else by the first of the group.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from node.ingest.context import IngestContext, Taken
from node.ingest.found import Found
from node.ingest.sqlite.offline_copy import copy_in_use, copy_quiet
from node.ingest.sqlite.openers import opened_here
from node.ingest.sqlite.reset_detection import Judged, Lineage
from node.ingest.sqlite.snapshot import BUSY_SECONDS, SnapshotError, SnapshotFacts, SourceBusyError
from node.ingest.stability import log_identity
from protocol.clock import SCANNED_MAX, stamp_ms
from protocol.effects import Report
from protocol.errors import NO_REASON, Code, Reason, code_of
from protocol.events import Withdrawn
from protocol.names import InvalidNameError, name_of
from protocol.values import SNAPSHOT_MARK as MARK
from protocol.values import Digest, NodeId, Record, State
from storage.blobstore.access import umask_meta
from storage.errors import StoreError
from storage.mounts import network_file_system

AT_ONCE = 2  # snapshots under way, in threads of their own: a locked one holds up neither the disk's nor the others
SLOW_SECONDS = 1.0  # a copy that takes longer keeps no quick one waiting
SHARE_MAX = 0.1  # of the time goes into snapshots of one database: then they are stretched
LOOK_SECONDS = 0.1  # between looks for a database that is due
LOCKED_BUSY_SECONDS = 1.0  # how long one that was locked last time may hold up a thread
LOCKED_AGAIN_SECONDS = 5.0
LEFT_SECONDS = 600.0  # a host that has not copied a change for so long may be dead


@dataclass(slots=True)
class Database:
    """One watched database: when it last had a snapshot, and whether it changed since."""

    kind: str
    path: str
    live: bool
    facts: SnapshotFacts | None = None
    taken_at: float = 0.0  # the last snapshot, as people read the time
    digest: Digest = b""  # of the last snapshot
    due_seconds: float = 0.0
    asked_seconds: float = 0.0  # somebody wants to know that all committed before is safe
    looked_seconds: float = -1.0  # when the last look that has ended began
    cost_seconds: float = 0.0  # of the last look at it: waiting for its writers costs nothing
    wanted: bool = True
    running: bool = False
    elsewhere: bool = False  # another host's to copy: whether it does is looked at again, though nothing changes here
    locked: bool = False  # by its writers, at the last try
    trouble: Reason = NO_REASON  # why what changed since the last snapshot is not safe

    @property
    def taken(self) -> str:
        """When it had its last snapshot, for people."""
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
        """Whether its next look is expected to hold up a thread."""
        return self.locked or (self.facts is not None and self.facts.seconds > SLOW_SECONDS)


class Databases:
    """All of one root. On the event loop, except for `_take`."""

    def __init__(self, ingestor: IngestContext) -> None:
        self._ingestor = ingestor
        self._known: dict[str, Database] = {}
        self._found = asyncio.Event()  # while none is known nothing is due, and nobody wakes to look
        self._lineages: dict[str, Lineage] = {}  # by path: they outlive a database that is deleted and made anew
        self.until_seconds = math.inf  # by then a snapshot must have ended
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="snapshot")

    def __contains__(self, path: str) -> bool:
        return path in self._known

    def takes(self, found: Found) -> bool:
        """Whether a database goes by snapshots. One at rest is accepted as the file that it is, unless its kind says
        otherwise, or its last version was a snapshot: then the file would be sent once more with other bytes."""
        kind = self._ingestor.fleet().kind(found.kind)
        if not found.at_rest or found.path in self._known or (kind is not None and kind.snapshot is not None):
            return True
        versions = self._ingestor.manifest.versions(self.name_of(found.kind, found.path))
        return bool(versions) and versions[0].origin == self._ingestor.node and MARK in versions[0].meta

    def found(self, found: Found) -> None:
        database = self._known.setdefault(found.path, Database(found.kind, found.path, found.live))
        self._found.set()
        database.wanted = True
        database.live = database.live or found.live

    def gone(self, path: str) -> None:
        self._known.pop(path, None)

    def ask(self, path: str = "") -> float:
        """Look at all of them (or one) at once: a look that begins from now on answers everybody who asked before."""
        now = asyncio.get_running_loop().time()
        for database in self._at(path):
            database.asked_seconds = now
        return now

    def unanswered(self, asked_seconds: float, path: str = "") -> list[str]:
        """Which of them have not been looked at since; one that failed has been."""
        return [database.path for database in self._at(path) if database.looked_seconds < asked_seconds]

    async def unsaved(self) -> dict[str, Reason]:
        """By the name of the artifact: why the latest changes of a database are not safe. Two stats each tell that it
        has changed since its last snapshot; nothing is opened."""
        known = [database for database in self._known.values() if database.facts is not None]
        changed = await asyncio.to_thread(lambda: [database for database in known if self.has_changed(database.path)])
        since = {self.name_of(d.kind, d.path): d.changed for d in changed}
        new = [d for d in self._known.values() if d.looked_seconds < 0 and not self.versions(d.kind, d.path)]
        first = {self.name_of(d.kind, d.path): Reason(Code.QUEUED, "it has had no snapshot yet") for d in new}
        return since | first | self.troubles()

    def has_changed(self, path: str) -> bool:
        """Whether a database may hold more than its last snapshot."""
        facts = self._known[path].facts if path in self._known else None
        return facts is None or not facts.unchanged_since(self._ingestor.root / path)

    def snapshots(self) -> list[Digest]:
        """The digest of each database's latest snapshot."""
        return [database.digest for database in self._known.values() if database.digest]

    def troubles(self, path: str = "") -> dict[str, Reason]:
        """Why changes are not safe, by the name of the artifact."""
        return {self.name_of(d.kind, d.path): d.trouble for d in self._at(path) if d.trouble}

    def _at(self, path: str) -> list[Database]:
        """All of them, or the one at a path."""
        return [database for database in self._known.values() if path in ("", database.path)]

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    async def run(self) -> None:
        """Take the snapshots that are due, for ever."""
        async with asyncio.TaskGroup() as under_way:
            while True:
                for database in self._due():
                    database.wanted, database.running = False, True
                    under_way.create_task(self._snapshot(database))
                if not self._known:
                    self._found.clear()
                    await self._found.wait()
                await asyncio.sleep(LOOK_SECONDS)

    def _due(self) -> list[Database]:
        """As many as may begin now. One thread is kept for those that are quick: they wait for no large one."""
        now = asyncio.get_running_loop().time()
        running = [database for database in self._known.values() if database.running]
        due = [d for d in self._known.values() if not d.running and d.is_due(now) and not self._is_too_late(d, now)]
        slow = [database for database in due if database.is_slow]
        quick = [database for database in due if not database.is_slow]
        free = AT_ONCE - len(running)
        begun = quick[:free]
        return begun + slow[: min(free - len(begun), AT_ONCE - 1 - sum(d.is_slow for d in running))]

    def _is_too_late(self, database: Database, now: float) -> bool:
        """Whether a copy would not end before this agent does: then it is not begun, and said to be missing."""
        expected = database.facts.seconds if database.facts is not None else 0.0
        if now + expected <= self.until_seconds:
            return False
        database.looked_seconds = now
        why = f"commits since {database.taken} are not saved: a copy takes {expected:.0f} s, and this node stops sooner"
        database.trouble = Reason(Code.TIMEOUT, why)
        return True

    async def _snapshot(self, database: Database) -> None:
        loop = asyncio.get_running_loop()
        started, locked, before = loop.time(), False, database.digest
        try:
            await self._ingestor.wait_for_space()
            versions = self.versions(database.kind, database.path)
            asked = (database, versions, self._stands(database), self._turn(versions))
            taken = await loop.run_in_executor(self._threads, self._take, *asked)
            database.trouble = NO_REASON
            if taken is not None:
                old = not database.live and await loop.run_in_executor(self._threads, self._lay_here, database.path)
                self._put(database, taken, known=not old)
        except Exception as error:  # a database that cannot be copied must not end the snapshots of the others
            locked = isinstance(error, SourceBusyError)
            database.wanted = True
            database.cost_seconds = 0 if locked else loop.time() - started
            self._failed(database, error)
        finally:
            # Nothing new came of a transaction that is under way: what it commits is still to come.
            brief = locked or (not database.trouble and database.digest == before)
            pause = LOCKED_AGAIN_SECONDS if brief else self._interval()
            database.due_seconds = loop.time() + max(pause, database.cost_seconds * (1 / SHARE_MAX - 1))
            database.running, database.locked, database.looked_seconds = False, locked, started

    def _put(self, database: Database, taken: Taken, known: bool) -> None:
        self._ingestor.put(self.name_of(database.kind, database.path), taken, known)
        before = self._ingestor.manifest.place(database.path)
        if before is not None:  # from when it was at rest, and accepted as the file that it was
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

    def _lay_here(self, path: str) -> bool:
        """Whether a database is as the first scan found it. With a write-ahead log its own file does not tell."""
        late, now_ns = self._ingestor.preexisting, time.time_ns()
        with contextlib.suppress(OSError):
            log = log_identity(str(self._ingestor.root / path))
            if log is not None and late.since_ns <= log.mtime_ns <= now_ns:
                return False
            status = os.stat(self._ingestor.root / path)
            return late.include(path, status.st_size, status.st_mtime_ns, now_ns)
        return True

    def _stands(self, database: Database) -> bool:
        """Whether the last snapshot became a version (a disk that failed may have lost it), or was deleted since."""
        versions = self._ingestor.manifest.versions(self.name_of(database.kind, database.path))
        deleted = bool(versions) and versions[0].state is not State.LIVE
        return deleted or any(version.digest == database.digest for version in versions)

    def versions(self, kind: str, path: str) -> list[Record]:
        """What the hosts of this root have made of a database, the newest first."""
        group = self._group()
        names = dict.fromkeys(self.name_of(kind, path, member) for member in group)
        versions = [version for name in names for version in self._ingestor.manifest.versions(name)]
        return sorted((v for v in versions if v.origin in group), key=lambda version: version.hlc, reverse=True)

    def _group(self) -> tuple[NodeId, ...]:
        return self._ingestor.fleet().nfs_members(self._ingestor.node) or (self._ingestor.node,)

    def _named(self) -> NodeId | None:
        """The host that is to copy the databases of this root. A name that is stated for all roots may be no host of
        this one: then nobody would."""
        named = self._ingestor.fleet().routing_for(self._ingestor.node).snapshot_host
        return named if named in self._group() else None

    def _turn(self, versions: Sequence[Record]) -> NodeId:
        """Who copies a database of a shared root that no process of its own host has open."""
        return self._named() or (versions[0].origin if versions else self._group()[0])

    def judge(self, path: str, copy: Path, versions: Sequence[Record]) -> Judged:
        """In a thread: whether a copy at rest of this database goes on with its earlier versions."""
        store = self._ingestor.blobstore.store
        lineage = self._lineages.setdefault(path, Lineage(lambda digest: store.root / store.private_path(digest)))
        return lineage.judge(copy, versions, self._stopping)

    def _take(self, database: Database, versions: Sequence[Record], stands: bool, turn: NodeId) -> Taken | None:
        """In a thread: a snapshot into a draft, accepted like any artifact; None when nothing changed, or where another
        host copies it."""
        source = (self._ingestor.root / database.path).resolve()  # the WAL is next to the file, not its symlink
        database.cost_seconds = 0.0
        if stands and database.facts is not None and database.facts.unchanged_since(source):
            return None
        opened = self._may_open(source)
        database.elsewhere = not opened and turn != self._ingestor.node
        if database.elsewhere:
            _require_copied(source, turn, versions)
            return None
        begun_at = time.time()
        mode, umask = source.stat().st_mode, umask_meta(self._ingestor.root, source)
        blobstore = self._ingestor.blobstore
        aside, temp_file = blobstore.temp_file(), blobstore.temp_file(source.stat().st_size)
        if opened:
            patience = LOCKED_BUSY_SECONDS if database.locked else BUSY_SECONDS
            facts = copy_in_use(source, aside, temp_file, busy_seconds=patience, stop=self._stopping)
        else:
            facts = copy_quiet(source, aside, temp_file, stop=self._stopping)
        copied_seconds = time.monotonic()
        judged = self.judge(database.path, temp_file, versions)
        accepted = blobstore.accept_temp_file(temp_file, mode)
        database.facts, database.digest, database.taken_at = facts, accepted.digest, begun_at
        database.cost_seconds = facts.seconds + time.monotonic() - copied_seconds
        return Taken(accepted, judged, (MARK, *umask))

    def _stopping(self) -> bool:
        return self._ingestor.stopping

    def _may_open(self, source: Path) -> bool:
        """Whether SQLite may open it here: no process on another host has it open, or that is the user's word."""
        fleet, node = self._ingestor.fleet(), self._ingestor.node
        if not (self._ingestor.blobstore.store.shared or fleet.nfs_members(node) or network_file_system(source)):
            return True
        named = self._named()
        return named == node if named is not None else opened_here(source)


def _require_copied(source: Path, turn: NodeId, versions: Sequence[Record]) -> None:
    """Raises SnapshotError when the log has long held what no version has: who is alive is not known here, and nobody
    else would tell. Closing a database changes its own file as well, which therefore proves nothing."""
    log = log_identity(str(source))
    if log is None or time.time() - log.mtime_ns / 1e9 < LEFT_SECONDS:
        return
    newest = versions[0].hlc if versions else SCANNED_MAX
    if newest >= SCANNED_MAX and stamp_ms(newest) < log.mtime_ns // 1_000_000:  # a scanned one does not tell its time
        raise SnapshotError(
            f"{source} has changes that {turn}, whose turn it is, has not copied; start the agent there, or, if that "
            "host is gone for good, name another with snapshot_host in the hosts file"
        )
