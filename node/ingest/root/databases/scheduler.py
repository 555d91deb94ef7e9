"""Schedules snapshots of the watched SQLite databases and ingests them. A locked database does not delay the others.

In an NFS group, one member at a time copies a database (`turns`).

A database that changes gets a stream of its changed pages (`IngestContext.live`), which replaces the whole
snapshots. The questions that the scheduler answers cover those streams, and the streams of logs.
"""

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

from node.base.files.paths import is_within
from node.base.files.stability import last_commit_ns, log_identity
from node.ingest.root.context import IngestContext, Ingested
from node.ingest.root.databases.database_state import Database, LastSnapshot
from node.ingest.root.databases.shared_root import LocalWriters
from node.ingest.root.found import Found
from node.ingest.root.power_cut import has_crashed_since
from node.sqlite.header import HEADER_BYTES, used_meta
from node.sqlite.offline_copy import copy_from_other_host, copy_in_use
from node.sqlite.reset_detection import AFTER_CRASH, AFTER_REPLACEMENT, ResetCheck, ResetDetector
from node.sqlite.revalidation import revalidate_database
from node.sqlite.snapshot import (
    BUSY_SECONDS,
    OUTPACED_SECONDS_MAX,
    OutpacedError,
    SnapshotError,
    SnapshotFacts,
    SourceBusyError,
)
from node.sqlite.succession import FILE, file_id, file_mark, is_other_file
from protocol.clock import modified_ns, stamp_ms
from protocol.effects import PrivateCopy, Report
from protocol.errors import Code, Reason, code_of
from protocol.events import Withdrawn
from protocol.names import InvalidNameError
from protocol.retention.versions import found_files
from protocol.values import MODIFIED, SNAPSHOT_MARK, STREAMED_MARK, Digest, Record, State
from storage.blobstore.access import umask_meta
from storage.errors import StoreError

DELETED_DETECTORS_MAX = 1_000  # without its detector, a recreated database only keeps more copies
AT_ONCE = 2  # concurrent snapshots, in dedicated threads so that a locked database blocks no other work
POLL_SECONDS = 0.1  # between checks for a database that is due
LOCKED_BUSY_SECONDS = 1.0  # how long to wait for a database that was locked at the last attempt
LOCKED_AGAIN_SECONDS = 5.0


@dataclass(frozen=True, slots=True)
class EarlierVersions:
    """The whole versions with which a check for a reset compares a database."""

    versions: Sequence[Record]  # newest first
    newest: Record | None  # unless it is deleted
    has_crashed: bool  # since that version was written


@dataclass(frozen=True, slots=True)
class _Attempt:
    """The facts that a snapshot's thread needs from the event loop."""

    to_compare: EarlierVersions
    is_last_recorded: bool  # the last snapshot need not be repeated if the database is unchanged
    may_lock: bool


class SnapshotScheduler:
    """Schedules all databases of one root. Runs on the event loop, except where a docstring says otherwise.

    In a method with an optional `path`, "" means all databases.
    """

    def __init__(self, ingestor: IngestContext) -> None:
        self._ingestor = ingestor
        self.writers = LocalWriters(ingestor)
        self._asked_at = 0.0  # the time of the last request for all databases, whose scan may find more
        self._awaited: list[str] = []  # one path for each caller in `awaiting`
        self._databases: dict[str, Database] = {}  # by path
        self._database_added = asyncio.Event()  # lets `run` sleep while there is no database
        self._detectors: dict[str, ResetDetector] = {}  # by path; a deleted database may be recreated
        self.until_seconds = math.inf  # the loop time by which every snapshot must have ended
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="snapshot")

    def __contains__(self, path: str) -> bool:
        return path in self._databases

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    @property
    def is_final_flush(self) -> bool:
        """Whether the agent is shutting down, so that a snapshot that fails now may never be repeated."""
        return self.until_seconds < math.inf

    # --- reports of the watcher ---

    def needs_snapshots(self, found: Found) -> bool:
        """Return whether to snapshot a database, instead of ingesting it as a plain file.

        Only a closed one can be a plain file, and only if its kind does not require snapshots. It also stays with
        snapshots once it has had one: the file's bytes differ from the snapshot's, and would all be uploaded again.
        """
        kind = self._ingestor.fleet().kind(found.kind)
        if not found.at_rest or found.path in self._databases:
            return True
        if kind is not None and kind.snapshot is not None:
            return True
        name = self.name_of(found.kind, found.path)
        versions = self._recorded(name)
        if self._stream_heads(name) or self._was_dropped(name, found.mtime_ns):
            return True
        return (
            bool(versions)
            and versions[0].origin in self._ingestor.group.members()
            and SNAPSHOT_MARK in versions[0].meta
        )

    def found(self, found: Found) -> None:
        """Note that a database is new or has changed: schedule a whole snapshot, and offer it to the streams.

        This only marks the database. `run` takes the snapshot after the pause, so that many changes cost one copy.
        """
        database = self._databases.get(found.path) or self._add(found)
        if found.live and found.mtime_ns != database.first_mtime_ns:
            found = replace(found, at_rest=False)  # its program closes it between commits
        self._database_added.set()
        database.schedule.is_wanted = True
        database.live = database.live or found.live
        if found.live and database.changed_at is None:
            database.changed_at = _loop_time()
        database.report = found
        database.sharing.due_at = 0.0
        if not database.is_copied_elsewhere:
            self._ingestor.live.offer(found)
            database.unoffered = found

    def _add(self, found: Found) -> Database:
        database = Database(found.kind, found.path, found.live, found.mtime_ns)
        database.is_copied_elsewhere = self._ingestor.group.exists  # until this member has the turn
        database.schedule.requested_at = self._asked_at
        self._databases[found.path] = database
        return database

    def resume(self, database: Database, at_once: bool = False) -> None:
        """Copy a database of which this member has the turn. The watcher may not see another host's writes for long."""
        assert database.report is not None, "the watcher has reported the database"
        database.schedule.is_wanted = True
        if at_once:
            database.schedule.due_at = 0.0
        self._ingestor.live.offer(database.report)

    def gone(self, path: str) -> None:
        """Stop taking snapshots of a deleted database, or of all below a deleted directory. Their versions stay."""
        for watched in list(self._databases):
            if is_within(watched, path):
                del self._databases[watched]
        if len(self._detectors) > len(self._databases) + DELETED_DETECTORS_MAX:
            for deleted in self._detectors.keys() - self._databases.keys():
                del self._detectors[deleted]

    # --- requests of the streams ---

    def force_whole_snapshot(self, path: str) -> None:
        """Take a whole snapshot soon, even if the database has not changed since the last one."""
        for database in self.select(path):
            database.schedule.is_wanted = True
            database.last.facts = None

    def cancel_whole_snapshot(self, path: str) -> None:
        """End a running whole snapshot that a stream has replaced, so that the database is not sent twice."""
        if path in self._databases and self._ingestor.live.replaces(path):
            self._databases[path].schedule.is_cancelled = True

    def snapshot_lock(self, path: str) -> asyncio.Lock:
        """Return the lock that keeps a database's whole snapshots and those of its stream in the order of reading."""
        return self._databases[path].snapshot_lock

    async def should_stream(self, path: str, has_stream: bool) -> bool:
        """Return whether this node should follow a database with a stream.

        An existing stream always continues. A new one begins only on the host that is meant to read the database, with
        a change that was made while the agent was watching: a pre-existing file must not outrank any version.
        """
        database = self._databases.get(path)
        if database is None or (not has_stream and await self._stays_deleted(database)):
            return False
        is_deleted = self._is_deleted_content(database)

        def decide_from_disk() -> bool:
            """Make the checks that read the disk, and so must not run on the event loop."""
            if has_stream:
                return True
            if not (self._ingestor.group.exists or self.may_open(path, (self._ingestor.root / path).resolve())):
                return False
            if is_deleted and (self._last_commit_ns(path) or 0) <= database.last.taken_at * 1e9:
                return False  # the next whole snapshot compares the content, whereas a stream would undo the deletion
            return self.has_changed(path) and (database.live or not self._is_preexisting(path))

        return await asyncio.to_thread(decide_from_disk)

    def may_open(self, path: str, source: Path) -> bool:
        """Whether this host may read a database while it is in use. `source` is its resolved path. Blocks."""
        database = self._databases.get(path)
        seen = database.sharing.last if database else None
        return self.writers.may_open(source, seen.writer if seen else "")

    def is_writer_down(self, path: str) -> bool:
        """Whether the member of the group that last wrote a database is down. Thread-safe."""
        return any(database.sharing.is_writer_down for database in self.select(path))

    # --- safety checks and status ---

    def ask(self, path: str = "") -> float:
        """Request an immediate snapshot of all databases, or the one at `path`. Return the time, for `unanswered`."""
        now = _loop_time()
        for database in self.select(path):
            database.schedule.requested_at = now
        if not path:
            self._asked_at = now
        self._ingestor.live.ask(path)
        return now

    @contextlib.contextmanager
    def awaiting(self, path: str) -> Iterator[None]:
        """Keep requests open while another member is late with its copy. The caller must have its own deadline."""
        self._awaited.append(path)
        try:
            yield
        finally:
            self._awaited.remove(path)

    def is_awaited(self, path: str) -> bool:
        """Whether a caller is in `awaiting` for a database. The final flush needs its time for the uploads."""
        return not self.is_final_flush and ("" in self._awaited or path in self._awaited)

    def unanswered(self, asked_seconds: float, path: str = "") -> list[str]:
        """Return the databases with no snapshot attempt, successful or not, begun and ended since `asked_seconds`.

        An attempt that began before the request may lack commits from before it, so it does not count.
        """
        waiting = [each.path for each in self._copied_whole(path) if each.schedule.attempted_at < asked_seconds]
        return waiting + self._ingestor.live.unanswered(asked_seconds, path)

    async def unsaved(self) -> dict[str, Reason]:
        """Return, by artifact name, why a database's latest changes are not saved. Costs two stats per database.

        If several reasons apply to one database, the most specific one, a failure, replaces the others. `spore status`
        and `spore risk` show these, because such changes have no record that could lack copies.
        """
        without_stream = [each for each in self._databases.values() if not self._ingestor.live.follows(each.path)]
        with_snapshot = [each for each in without_stream if each.last.facts is not None]
        changed = await asyncio.to_thread(lambda: [each for each in with_snapshot if self.has_changed(each.path)])
        reasons: dict[str, Reason] = {}
        for database in changed:
            why = f"it has changed since its snapshot of {database.last.time_of_day}"
            reasons[self._name(database)] = Reason(Code.FILE_CHANGING, why)
        for database in without_stream:
            if database.schedule.attempted_at >= 0 or (database.is_copied_elsewhere and self.live_history(database)):
                continue
            if not self.versions(database.kind, database.path):
                reasons[self._name(database)] = Reason(Code.QUEUED, "it has had no snapshot yet")
        return reasons | self._ingestor.live.overdue() | self.troubles()

    def has_changed(self, path: str) -> bool:
        """Return whether a database may have changed since its last whole snapshot. True if it has had none."""
        database = self._databases.get(path)
        facts = database.last.facts if database is not None else None
        return facts is None or not facts.unchanged_since(self._ingestor.root / path)

    def snapshots(self) -> list[Digest]:
        """Return the digests that make up each database's latest snapshot, whole or streamed."""
        whole = [database.last.digest for database in self._copied_whole() if database.last.digest]
        return whole + [record.digest for record in self.records_by_others()] + self._ingestor.live.digests()

    def records_by_others(self) -> list[Record]:
        """Return the records that make up the newest state of each database that another member copies."""
        elsewhere = [database for database in self._databases.values() if database.is_copied_elsewhere]
        newest = [state for database in elsewhere for state in self.live_history(database)[:1]]
        return [record for state in newest for record in self._ingestor.live.records_of(state)]

    async def current_records(self) -> dict[str, list[Record]]:
        """Return, by path, the records of a database's last snapshot, and its newest state, such as a `put`."""
        current = {}
        for database in list(self._databases.values()):
            states = self.live_history(database)
            if not database.is_copied_elsewhere:
                states = [state for state in states if not self._ingestor.live.is_predecessors(state)]
            is_whole = bool(database.last.digest) and not self._ingestor.live.replaces(database.path)
            same_content = self._ingestor.manifest.sharers(database.last.digest) if is_whole else ()
            current[database.path] = [*same_content, *states[:1]]
            await asyncio.sleep(0)
        return current

    def troubles(self, path: str = "") -> dict[str, Reason]:
        """Return, by artifact name, why the last attempt at a whole or streamed snapshot failed."""
        reasons: dict[str, Reason] = {}
        for database in self._copied_whole(path):
            if database.failures.reason:
                reasons[self._name(database)] = database.failures.reason
        return reasons | self._ingestor.live.troubles(path)

    def paths(self) -> dict[str, str]:
        """Return the path of each known database, by artifact name."""
        return {self._name(database): database.path for database in self._databases.values()}

    def lags(self) -> dict[str, float]:
        """Return, by artifact name, how long ago a change was reported that this host has yet to copy whole.

        `LiveFiles.lags` reports this for the databases without a stream, as the changes that would be lost with this
        node.
        """
        now = _loop_time()
        lags = {}
        for database in self._databases.values():
            if database.live and not database.is_copied_elsewhere and database.changed_at is not None:
                lags[self._name(database)] = now - database.changed_at
        return lags

    def _copied_whole(self, path: str = "") -> list[Database]:
        """Return the selected databases that need whole snapshots, because no stream has replaced those."""
        return [database for database in self.select(path) if not self._ingestor.live.replaces(database.path)]

    def select(self, path: str) -> list[Database]:
        """Return the database at a path, nothing if there is none, or all databases for the path ""."""
        if not path:
            return list(self._databases.values())
        return [self._databases[path]] if path in self._databases else []

    # --- scheduling ---

    async def run(self) -> None:
        """Take snapshots as they become due, until cancelled.

        Each runs in its own task, so that a locked database does not delay the others.
        """
        async with asyncio.TaskGroup() as under_way:
            while True:
                for database in self._choose_next():
                    database.schedule.begin_attempt()
                    under_way.create_task(self._snapshot(database))
                if not self._databases:
                    self._database_added.clear()
                    await self._database_added.wait()
                await asyncio.sleep(POLL_SECONDS)

    def _choose_next(self) -> list[Database]:
        """Return the databases to snapshot now. A due one that cannot finish before a shutdown is marked as unsaved.

        A database whose stream has replaced its whole snapshots is never due.
        """
        now = _loop_time()
        running = [database for database in self._databases.values() if database.schedule.is_running]
        due = []
        for database in self._copied_whole():
            if database.schedule.is_running or not database.is_due(now):
                continue
            if now + database.last.copy_seconds <= self.until_seconds:
                due.append(database)
            else:
                _mark_too_late(database, now)
        return fill_threads(due, running)

    async def _snapshot(self, database: Database) -> None:
        """Take a whole snapshot of a due database, unless a stream has replaced its whole snapshots meanwhile.

        The database would otherwise be sent again in full although its stream has the changes.
        """
        live = self._ingestor.live
        is_still_watched = self._databases.get(database.path) is database
        if database.is_copied_elsewhere:
            database.schedule.cancel_attempt()
            return
        if database.unoffered is not None and live.is_enabled() and is_still_watched:
            live.offer(database.unoffered)  # a follower has ended, or the kind now permits a stream
            database.unoffered = None
        # The stream takes this lock too, so that an older state never becomes the newer version.
        async with database.snapshot_lock:
            if live.replaces(database.path):
                database.schedule.cancel_attempt()
            else:
                await self._snapshot_whole(database)

    async def _snapshot_whole(self, database: Database) -> None:
        """Make one attempt at a whole snapshot, record its failure if it fails, and schedule the next attempt."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        digest_before = database.last.digest
        is_locked = False
        try:
            await self._copy_and_record(database, began)
            database.schedule.saved_at = began
        except Exception as error:  # one database's failure must not stop the snapshots of the others
            is_locked = isinstance(error, SourceBusyError)
            if isinstance(error, OutpacedError) and database.failures.outpaced_since is None:
                # If this lasts too long, a later attempt may lock the database.
                database.failures.outpaced_since = began
            database.schedule.is_wanted = True
            # The cost stretches the next pause, and waiting for a lock is no work.
            database.schedule.cost_seconds = 0 if is_locked else loop.time() - began
            self.report_failure(database, error)
        finally:
            # An unchanged snapshot may mean an open transaction that will commit soon, so retry early.
            found_nothing_new = not database.failures.reason and database.last.digest == digest_before
            pause_seconds = LOCKED_AGAIN_SECONDS if is_locked or found_nothing_new else self._interval()
            database.schedule.end_attempt(began, loop.time(), pause_seconds)
            database.failures.was_locked = is_locked
            if database.schedule.is_cancelled:
                database.schedule.attempted_at = -1.0  # it answers no request

    async def _copy_and_record(self, database: Database, began: float) -> None:
        """Copy a database in a thread, and record the copy, if there is one, as a new version.

        A database that is unchanged since before watching began is recorded as pre-existing, so that it cannot outrank
        the cluster's versions.
        """
        loop = asyncio.get_running_loop()
        if not database.live:
            await self._ingestor.live.learn_deletions()
        if await self._stays_deleted(database):
            database.failures.clear()
            database.changed_at = None
            return
        await self._ingestor.wait_for_space()  # in the agent's own WAL, for the version's record
        attempt = _Attempt(
            to_compare=self.versions_to_compare(database.kind, database.path),
            is_last_recorded=self._is_last_recorded(database),
            may_lock=self._may_lock(database, began),
        )
        digest_before = database.last.digest
        copy = await loop.run_in_executor(self._threads, self._copy_if_changed, database, attempt)
        database.failures.clear()
        database.changed_at = None
        if copy is None:
            return
        is_new_content = database.live and database.last.digest != digest_before
        is_deleted = not is_new_content and self._is_deleted_content(database)  # closing it changes only its time
        if database.is_copied_elsewhere:  # the next reader may have recorded a later state
            database.last = LastSnapshot()
        if is_deleted or database.is_copied_elsewhere:
            if isinstance(copy.accepted.source, PrivateCopy):
                self._ingestor.blobstore.unpin(copy.accepted.source.place)
            return
        is_preexisting = False
        if not database.live:
            is_preexisting = await loop.run_in_executor(self._threads, self._is_preexisting, database.path)
        self._record_version(database, copy, is_preexisting)

    async def _stays_deleted(self, database: Database) -> bool:
        """Return whether a snapshot would only undo a deletion or an expiry, because the database has not changed."""
        versions = self._recorded(self._name(database))
        if database.last.digest and versions and versions[0].state is State.LIVE:
            return False
        is_copied = not await asyncio.to_thread(self.has_changed, database.path)
        mtime_ns = await asyncio.to_thread(self._last_commit_ns, database.path)
        if mtime_ns is None or (database.live and not is_copied):
            return False
        return self._was_dropped(self._name(database), mtime_ns, is_copied)

    def _is_deleted_content(self, database: Database) -> bool:
        return found_files.is_deleted_content(self._recorded(self._name(database)), database.last.digest)

    def _was_dropped(self, name: str, mtime_ns: int, is_copied: bool = False) -> bool:
        live = self._ingestor.live
        return live.was_deleted(name, mtime_ns) or live.has_expired(name, mtime_ns, is_copied)

    def _may_lock(self, database: Database, now: float) -> bool:
        """Return whether to copy through SQLite, whose locks can block the database's writer.

        A system without streams begins with that. Otherwise it is the last resort for a writer that has outpaced the
        copies without a lock: for a minute, or when the agent is shutting down.
        """
        outpaced_since = database.failures.outpaced_since
        if outpaced_since is None:
            return not self._ingestor.live.is_enabled()
        return self.is_final_flush or now - outpaced_since > OUTPACED_SECONDS_MAX

    def _record_version(self, database: Database, copy: Ingested, is_preexisting: bool) -> None:
        """Record a snapshot as a version. The database's own file changes, so it no longer counts as a replica."""
        self._ingestor.put(self._name(database), copy, not is_preexisting)
        plain_file = self._ingestor.manifest.place(database.path)
        if plain_file is not None:  # it was ingested as a plain file while it was at rest
            self._ingestor.post(
                Withdrawn(plain_file, f"the database {database.path} was opened and changed", is_live=True)
            )

    def report_failure(self, database: Database, error: Exception) -> None:
        """Log a failure and keep it as the reason for unsaved changes, unless it only repeats the last failure.

        A failed attempt is retried, so the same failure would otherwise fill the log.
        """
        is_expected = isinstance(error, SnapshotError | StoreError | InvalidNameError)
        why = f"{error}" if is_expected else f"{type(error).__name__}: {error}"
        is_still_locked = database.failures.was_locked and isinstance(error, SourceBusyError)
        if why == database.failures.reason or is_still_locked or database.schedule.is_cancelled:
            return
        self._ingestor.report(Report("warning", "snapshot_failed", f"{database.path}: {why}"))
        database.failures.reason = Reason(code_of(error), why)

    def _interval(self) -> float:
        """Return the configured seconds between two whole snapshots of one database."""
        routing = self._ingestor.fleet().routing_for(self._ingestor.node)
        return max(routing.auto_sync_interval_seconds, routing.snapshot_seconds_min)

    # --- names and versions ---

    def name_of(self, kind: str, path: str) -> str:
        return self._ingestor.group.name_of(kind, path)

    def _name(self, database: Database) -> str:
        """Return the artifact name under which this node records a database."""
        return self.name_of(database.kind, database.path)

    def _names_on_root(self, kind: str, path: str) -> list[str]:
        """Return a file's name, and those that the members may have given to it under an older release."""
        return list(dict.fromkeys([self.name_of(kind, path), *self._ingestor.group.possible_names(kind, path)]))

    def versions(self, kind: str, path: str) -> list[Record]:
        """Return the whole versions of a database from all hosts that share this root, newest first."""
        members = self._ingestor.group.members()
        versions: list[Record] = []
        for name in self._names_on_root(kind, path):
            versions += [version for version in self._recorded(name) if version.origin in members]
        return sorted(versions, key=lambda version: version.hlc, reverse=True)

    def live_states(self, kind: str, path: str) -> list[Record]:
        """Return a file's live versions and its newest snapshots, by any writer."""
        states: list[Record] = []
        for name in self._names_on_root(kind, path):
            states += [*self._recorded(name), *self._ingestor.live.newest(name)]
        return [state for state in states if state.state is State.LIVE]

    def versions_to_compare(self, kind: str, path: str) -> EarlierVersions:
        """Return the versions that a reset check judges. No sample and no count of resets applies to a predecessor."""
        versions = [each for each in self.versions(kind, path) if not self._ingestor.live.is_predecessors(each)]
        if not versions or versions[0].state is not State.LIVE:
            return EarlierVersions(versions, None, False)
        has_crashed = has_crashed_since(self._ingestor.manifest, modified_ns(versions[0]))
        return EarlierVersions(versions, versions[0], has_crashed)

    def _recorded(self, name: str) -> Sequence[Record]:
        return self._ingestor.manifest.versions(self._ingestor.recorded_as(name))

    def _stream_heads(self, name: str) -> list[Record]:
        """Return the newest snapshot of a name's stream if a host on this root wrote it, or else nothing."""
        return [index for index in self._ingestor.live.newest(name) if index.origin in self._ingestor.group.members()]

    def live_history(self, database: Database) -> list[Record]:
        """Return the `live_states` that the hosts on this root have written, newest first."""
        members = self._ingestor.group.members()
        states = [state for state in self.live_states(database.kind, database.path) if state.origin in members]
        return sorted(states, key=lambda state: state.hlc, reverse=True)

    def _is_last_recorded(self, database: Database) -> bool:
        """Return whether the last snapshot became a version. If a disk failure lost it, it must be taken again.

        A deleted name counts as recorded, so that an unchanged database does not undo its deletion. A version
        that a predecessor outranks does not count, so that this machine's database gets the name. Nor does one that a
        stream has since replaced, because a database whose kind no longer permits a stream needs a whole version.
        """
        name = self._name(database)
        versions = self._recorded(name)
        if versions and STREAMED_MARK in versions[0].meta and self._stream_heads(name):
            return stamp_ms(versions[0].hlc) < int(database.last.taken_at * 1000)
        if versions and versions[0].state is not State.LIVE:
            return True
        last = next((version for version in versions if version.digest == database.last.digest), None)
        return last is not None and (last == versions[0] or not self._ingestor.live.is_outranked(last))

    # --- in a thread ---

    def _last_commit_ns(self, path: str) -> int | None:
        with contextlib.suppress(OSError):
            return last_commit_ns((self._ingestor.root / path).resolve())
        return None

    def _is_preexisting(self, path: str) -> bool:
        """Return whether a database is unchanged since before watching began, and so must not outrank any version.

        A commit in WAL mode changes only the WAL, so its time counts too. A file without a stat counts as pre-existing.
        """
        preexisting = self._ingestor.preexisting
        now_ns = time.time_ns()
        with contextlib.suppress(OSError):
            wal = log_identity(os.path.realpath(self._ingestor.root / path))
            if wal is not None and preexisting.since_ns <= wal.mtime_ns <= now_ns:
                return False
            status = os.stat(self._ingestor.root / path)
            return preexisting.include(path, status.st_size, status.st_mtime_ns, now_ns)
        return True

    def check_reset(self, path: str, copy: Path, earlier: EarlierVersions, id_before: str, header: bytes) -> ResetCheck:
        """Check whether a database was recreated since its earlier whole versions. Its stream makes its own check.

        The file may have been replaced while it was copied. This check therefore judges the file that has the path now,
        and the new version records `id_before`, from before the copy, so that the next check doubts it too.
        """
        detector = self.reset_detector(path)
        newest = earlier.newest
        mark = file_mark(file_id(self._ingestor.root / path), header)
        is_replaced = newest is not None and is_other_file(newest, mark)
        check = detector.check(copy, earlier.versions, self._is_stopping, is_replaced=is_replaced)
        check = replace(check, note=(*check.note, (FILE, file_mark(id_before, header))))
        if newest is None:
            return check
        loss_since = self._ingestor.live.loss_since
        if check.is_undecided:
            check = detector.conclude(check, newest, loss_since(AFTER_REPLACEMENT, newest, copy))
        if newest in dict(check.apart):
            return check
        needs_comparison = earlier.has_crashed and detector.needs_crash_comparison(newest)
        if needs_comparison and (loss := loss_since(AFTER_CRASH, newest, copy)):
            detector.note_crash_loss(newest)
            return check.keeping([newest], loss)
        detector.note_no_crash_loss()
        return check

    def reset_detector(self, path: str) -> ResetDetector:
        """Return the one detector for a path, which counts the resets of whole snapshots and of the stream together."""
        store = self._ingestor.blobstore.store
        return self._detectors.setdefault(path, ResetDetector(lambda digest: store.root / store.private_path(digest)))

    def _copy_if_changed(self, database: Database, attempt: _Attempt) -> Ingested | None:
        """Take a snapshot and store it. Return None if nothing has changed.

        Each copy is compared with the earlier versions before it is recorded, so that a recreated database cannot
        displace them.
        """
        source = (self._ingestor.root / database.path).resolve()  # the WAL is next to the file, not its symlink
        database.schedule.cost_seconds = 0.0
        if self.writers.is_shared(source):
            revalidate_database(source)
        last_facts = database.last.facts
        if attempt.is_last_recorded and last_facts is not None and last_facts.unchanged_since(source):
            return None
        may_open = self.may_open(database.path, source)

        began_at = time.time()
        mode = source.stat().st_mode
        modified = (MODIFIED, last_commit_ns(source))
        umask = umask_meta(self._ingestor.root, source)
        id_before = file_id(source)
        copy, facts = self._copy(database, source, may_open=may_open, may_lock=attempt.may_lock)
        copied_at = time.monotonic()
        self._ingestor.sources.sync_resolved(self._ingestor.root, [database.path])
        # Retention needs both facts to keep older data: whether the database was recreated, and how much is in use.
        reset = self.check_reset(database.path, copy, attempt.to_compare, id_before, header=b"")
        with copy.open("rb") as file:
            used = used_meta(file.read(HEADER_BYTES), os.fstat(file.fileno()).st_size)
        accepted = self._ingestor.blobstore.accept_temp_file(copy, mode)
        database.last = LastSnapshot(facts, accepted.digest, began_at)
        database.schedule.cost_seconds = facts.seconds + time.monotonic() - copied_at
        return Ingested(accepted, reset, (SNAPSHOT_MARK, modified, *used, *umask))

    def _copy(self, database: Database, source: Path, *, may_open: bool, may_lock: bool) -> tuple[Path, SnapshotFacts]:
        """Copy a database to a new temp file, and return that file. The method depends on what this host may do:

        - If another host may be writing the database, its files are copied as bytes once they are idle.
        - With `may_lock`, SQLite's backup API copies it.
        - Otherwise its pages are read without a lock.
        """

        def stop() -> bool:
            return self._ingestor.stopping or database.schedule.is_cancelled

        blobstore = self._ingestor.blobstore
        scratch = blobstore.temp_file()
        copy = blobstore.temp_file(source.stat().st_size)
        if not may_open:
            facts = copy_from_other_host(
                source, scratch, copy, is_writer_down=database.sharing.is_writer_down, stop=stop
            )
        elif may_lock:
            busy_seconds = LOCKED_BUSY_SECONDS if database.failures.was_locked else BUSY_SECONDS
            facts = copy_in_use(source, scratch, copy, busy_seconds=busy_seconds, stop=stop)
        else:
            from node.sqlite.unlocked_copy import copy_unlocked  # imports numpy

            facts = copy_unlocked(source, scratch, copy, stop=stop)
        return copy, facts

    def _is_stopping(self) -> bool:
        return self._ingestor.stopping


def fill_threads(due: list[Database], running: list[Database]) -> list[Database]:
    """Return the due databases for which a thread is free. Quick ones go first, and one thread is reserved for them.

    A large or locked database therefore cannot delay the snapshots of the others.
    """
    quick = [database for database in due if not database.is_slow]
    slow = [database for database in due if database.is_slow]
    free_threads = max(0, AT_ONCE - len(running))
    chosen = quick[:free_threads]
    slow_running = sum(database.is_slow for database in running)
    free_slow_threads = max(0, AT_ONCE - 1 - slow_running)  # a running database may have turned slow
    slow_allowed = min(free_threads - len(chosen), free_slow_threads)
    return chosen + slow[:slow_allowed]


def _mark_too_late(database: Database, now: float) -> None:
    """Count an attempt as failed without making it, because the copy would not end before the agent stops."""
    last = database.last
    why = f"a copy takes {last.copy_seconds:.0f} s, and this node stops sooner"
    database.schedule.attempted_at = now
    database.failures.reason = Reason(Code.TIMEOUT, f"commits since {last.time_of_day} are not saved: {why}")


def _loop_time() -> float:
    """Return the time of the event loop, which all times in a schedule use."""
    return asyncio.get_running_loop().time()
