"""Decides which databases and logs of this node get a stream, and runs their followers. Runs on the event loop."""

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from node.base.files.paths import is_within
from node.capture.live.row_comparison import loss_since
from node.context.context import AgentContext
from node.ingest.root.found import Found
from node.ingest.root.live import LiveStreams
from node.replicas.live import marks
from node.replicas.live.noted_files import NoUpdate
from node.replicas.live.queries import open_snapshot
from node.replicas.live.replicas import Replicas
from node.saves.names import is_log
from node.sqlite import locks
from node.sqlite.copies import Opener
from node.sqlite.reset_detection import Comparison, Loss
from node.streams.registry import Streams
from protocol.errors import Code, Reason
from protocol.fleet import Kind
from protocol.names import InvalidNameError, called, is_composite, is_folder
from protocol.replication.withholding import may_publish
from protocol.retention.versions import found_files
from protocol.retention.versions.conflicts import are_kept, awaits_next_state
from protocol.streams.marks import original_of
from protocol.values import OPEN_MARK, SNAPSHOT_MARK, Digest, Record, State, text_in
from storage.segments.format import LOG

if TYPE_CHECKING:
    from node.capture.live.follower import Follower, Shared

# a smaller log is copied whole, which is cheap and gives its holders an ordinary replica
WHOLE_BYTES_MAX = 8 << 20
OVERDUE_SECONDS = 2.0  # a change to a database in WAL mode is in a snapshot well before this
DELETIONS_SECONDS = 5.0  # after a start, a found database waits at most this long for the peers' rows
DELETIONS_POLL_SECONDS = 0.1
QUICK_THREADS = 2
SLOW_THREADS = 2


class LiveFiles(LiveStreams):
    """The live files of one agent, and the replicas that it assembles from the streams of others."""

    def __init__(self, context: AgentContext, streams: Streams) -> None:
        self._context = context
        self._streams = streams
        self.replicas = Replicas(context)
        self._followers: dict[str, Follower] = {}  # by path
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()  # by path
        self._shared: Shared | None = None

    async def start(self) -> None:
        """Load the replicas and begin to update them. The ingestor starts later, or it would ingest them as new."""
        await self._context.in_thread(self.replicas.files.load)
        self.replicas.start("replicas")
        self._context.spawn(self._context.persist(self.replicas.watch_files), permanent="periodic: replica checks")

    def close(self) -> None:
        """Shut down all threads without waiting for them."""
        self.replicas.close()
        if self._shared is not None:
            self._shared.quick.shutdown(wait=False, cancel_futures=True)
            self._shared.slow.shutdown(wait=False, cancel_futures=True)

    def is_enabled(self) -> bool:
        """Whether files may get streams: this system can test SQLite's locks."""
        return locks.AVAILABLE

    # --- starting and ending ---

    def offer(self, found: Found) -> bool:
        """Start, wake or end the follower of a file that has changed. Return whether the file is followed now.

        A follower keeps the file's stream up to date. Only databases and logs can have one, and any open file may be a
        log.
        """
        follower = self._followers.get(found.path)
        is_followed_log = follower is not None and follower.is_log
        could_be_live = found.snapshot or found.is_open or is_log(found.path) or is_followed_log
        if not could_be_live:
            return False
        kind = self._context.fleet.kind(found.kind)
        if kind is None or not self._allows_stream(kind):
            self._end(found.path)
            return False
        is_database = found.snapshot
        if follower is None or follower.is_log == is_database:  # the file is new, or has changed its type
            self._end(found.path)
            follower = self._start_if_needed(found, kind)
        if follower is None:
            return False
        if follower.is_log:
            follower.note_log_state(is_open=found.is_open, final=found.final)
        follower.note_change()
        return True

    def _allows_stream(self, kind: Kind) -> bool:
        """Whether a file's kind and this system permit a stream. A kind with `send_to` delivers whole versions."""
        if kind.send_to or not may_publish(self._context.core.ctx, kind):  # only a whole version can be withheld
            return False
        return self.is_enabled()

    def _has_current_stream(self, name: str) -> bool:
        """Whether this node's store wrote the newest snapshot of a name, and no whole version has replaced it since.

        Such a stream continues when the file is seen again, which saves a whole copy.
        """
        ctx = self._context.core.ctx
        heads = self.newest(name)
        if not heads or ctx.writer(heads[0].origin) != ctx.writer(ctx.node):
            return False
        whole = ctx.current(name)
        return whole is None or whole.state is not State.LIVE or whole.order < heads[0].order

    def _start_if_needed(self, found: Found, kind: Kind) -> Follower | None:
        """Start a follower if the file needs a stream and has a valid name. Return it, or None.

        A stream sends only changed pages. It is needed where whole copies would resend the file at every change: for a
        database that is in use, and for an open log above `whole_bytes_max`. An existing stream continues too.
        """
        whole_bytes_max = min(WHOLE_BYTES_MAX, self._context.fleet.copy_max_bytes(kind, self._context.node))
        with suppress(InvalidNameError):  # the ingestor reports it
            name = self._context.ingestor.databases.name_of(found.kind, found.path)
            if self._may_need_stream(found, name, whole_bytes_max):
                return self._start(found, name)
        return None

    def _may_need_stream(self, found: Found, name: str, whole_bytes_max: int) -> bool:
        """Whether a file changes in a way that whole copies would handle badly.

        - An existing stream continues, unless it is a database's and the file is no longer one.
        - A log needs a stream if it is open, too large for whole copies, and not on a shared root.
        - A database needs one if it is in use. One that arrives closed is copied once, and needs one when it changes.
        """
        is_database = found.snapshot
        if self._has_current_stream(name):
            return is_database or text_in(self.newest(name)[0].meta, marks.CONTENT) == LOG
        if not is_database:
            is_large = found.is_open and found.size_bytes > whole_bytes_max and not self._context.store.shared
            return is_large and not self.was_deleted(name, found.mtime_ns)
        if not found.at_rest:
            return True
        return found.live and bool(self._context.manifest.versions(name))

    def _start(self, found: Found, name: str) -> Follower:
        """Register a new follower for a file, and spawn its task. The first follower also creates the threads."""
        from node.capture.live.follower import Follower, Shared  # numpy is not needed before the first live file

        if self._shared is None:
            quick = ThreadPoolExecutor(QUICK_THREADS, "live")
            slow = ThreadPoolExecutor(SLOW_THREADS, "live")
            self._shared = Shared(self._context, self._streams, quick, slow, self._followers)
        snapshot_lock = self._context.ingestor.databases.snapshot_lock(found.path) if found.snapshot else None
        follower = Follower(self._shared, name, found.path, snapshot_lock)
        self._followers[found.path] = follower
        self._context.spawn(self._follow(follower, found.live or follower.is_log))
        return follower

    async def _follow(self, follower: Follower, is_live: bool) -> None:
        """Run a follower, unless the scheduler decides against a stream for its database, and then unregister it.

        It first waits for the previous follower of its path, so that a stream never has two writers.
        """
        path = follower.path
        try:
            async with self._turns.setdefault(path, asyncio.Lock()):
                databases = self._context.ingestor.databases
                if not is_live:
                    await self.learn_deletions()
                if follower.is_log or await databases.should_stream(path, self._has_current_stream(follower.name)):
                    await follower.run()
        finally:
            follower.end()
            follower.requests.attempt_ended.set()
            if self._followers.get(path) is follower:  # a successor may already have the path
                del self._followers[path]

    def gone(self, path: str) -> None:
        """Stop following a deleted file, or all files below a deleted directory. Their streams stay."""
        for followed in list(self._followers):
            if is_within(followed, path):
                self._end(followed)
        if note := self.replicas.files.note_at(path):  # the periodic check would record this deletion later than others
            self.replicas.refresh_soon(note.stream)

    async def restore_original(self, records: list[Record]) -> None:
        """Return an undeleted database or log to the root that wrote it, which gets no replica. Raises StoreError."""
        context = self._context
        newest = records[-1]
        is_live = marks.is_paged(newest) or SNAPSHOT_MARK in newest.meta or OPEN_MARK in newest.meta
        if not is_live or is_folder(newest.name) or not context.core.policy.was_written_here(newest):
            return
        path = context.core.policy.plain_path(newest)
        if context.fleet.kind_of_path(path) is not None and not original_of(newest):
            await asyncio.to_thread(self.replicas.files.write_original, records, path)

    def _end(self, path: str) -> None:
        """Unregister the follower of a path, if there is one, and tell it to end."""
        if path in self._followers:
            self._followers.pop(path).end()

    # --- questions ---

    def follows(self, path: str) -> bool:
        return path in self._followers

    def logs(self) -> list[str]:
        """Return the paths of the followed logs, which may have been closed since."""
        return [path for path, follower in self._followers.items() if follower.is_log]

    def replaces(self, path: str) -> bool:
        """Whether a file's stream makes whole versions unnecessary.

        The exception is a file whose current whole version may have rows that the stream lacks. It needs one more.
        """
        follower = self._followers.get(path)
        if follower is None:
            return False
        if follower.needs_successor is None:
            return True
        current = self._context.core.ctx.current(follower.name)
        return current is None or current.key != follower.needs_successor

    def knows(self, path: str, status: os.stat_result) -> bool:
        """Whether a file needs no ingestion: its stream has this state of the log in full, or it is our own replica."""
        follower = self._followers.get(path)
        if follower is not None and follower.log.saved_stat == (status.st_ino, status.st_size, status.st_mtime_ns):
            return True
        return self.has_assembled(path, status)

    def has_assembled(self, path: str, status: os.stat_result) -> bool:
        return self.replicas.files.owns(path, status)

    def is_replica(self, path: str) -> bool:
        return self.replicas.files.recognizes(path)

    def is_assembled_in_root(self, path: str) -> bool:
        return self.replicas.files.has_note(path) if self._context.store.shared else self.is_replica(path)

    def newest(self, name: str) -> list[Record]:
        """Return the index of a name's newest snapshot if it is one of a database or a log, and otherwise nothing."""
        return list(filter(marks.is_paged, self._context.core.streams.snapshots(name)[:1]))

    def records_of(self, state: Record) -> list[Record]:
        if not is_composite(state.name):
            return [state]
        return self._context.core.streams.whole(state) or []

    def loss_since(self, comparison: Comparison, version: Record, copy: Path) -> Loss | None:
        return loss_since(self._context, comparison, [version], copy)

    def saved(self, path: str) -> tuple[float, Record | None]:
        follower = self._followers[path]
        return follower.saved_at, follower.head

    def is_predecessors(self, version: Record) -> bool:
        core = self._context.core
        return are_kept(core.ctx, version.name) and not core.acceptance.lineages.knows(version)

    async def learn_deletions(self) -> None:
        context = self._context
        members = context.core.members
        while time.monotonic() < context.started + DELETIONS_SECONDS and members.has_contact():
            if context.ingestor.databases.is_final_flush or (members.sessions and self.replicas.catch_up()):
                return
            await asyncio.sleep(DELETIONS_POLL_SECONDS)

    def was_deleted(self, name: str, mtime_ns: int) -> bool:
        return self._context.core.acceptance.was_deleted(name, mtime_ns)

    def has_expired(self, name: str, mtime_ns: int, is_copied: bool = False) -> bool:
        core = self._context.core
        watched_until_ms = core.ctx.now_ms if is_copied else core.acceptance.lineages.earlier_run_ms
        return found_files.has_expired(core.ctx, name, mtime_ns, watched_until_ms)

    def is_outranked(self, version: Record) -> bool:
        return awaits_next_state(self._context.core.members, version)

    def written_here(self, newest: Record) -> Record:
        """Return this node's own snapshot in place of a name's newest record, if another node writes that name too.

        A caller that waits for its own changes to be safe must not be answered with those of the other node.
        """
        if newest.origin == self._context.node:
            return newest
        name = called(newest.name)
        for follower in self._followers.values():
            # `whole` is None if the snapshot was retired.
            if follower.name == name and follower.head is not None and self._context.core.streams.whole(follower.head):
                return follower.head
        return newest

    def _select(self, path: str) -> list[Follower]:
        """Return the follower of a path, nothing if there is none, or all followers for the path ""."""
        if not path:
            return list(self._followers.values())
        return [self._followers[path]] if path in self._followers else []

    def ask(self, path: str) -> None:
        """Request snapshots for a safety check. That must be certain, so a log is also searched for earlier edits."""
        for follower in self._select(path):
            follower.log.wants_comparison = True
            follower.request_snapshot()

    def unanswered(self, asked_seconds: float, path: str) -> list[str]:
        """Return the files for which no attempt at a snapshot has begun and ended since `asked_seconds`."""
        return [follower.path for follower in self._select(path) if follower.requests.attempted_at < asked_seconds]

    async def sync(self, path: str, until_seconds: float) -> bool:
        """Request a snapshot of a database that has only a stream, and wait until it was attempted or time is up.

        True means that `troubles` has the result. After False, the caller must save the file in the ordinary way. A
        request to save one path tries this first, because it needs no scan and no polling.
        """
        follower = self._followers.get(path)
        if follower is None or follower.is_log or not self.replaces(path):
            return False
        follower.request_snapshot()
        requests = follower.requests
        requested_at = requests.requested_at
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_seconds):
                while requests.attempted_at < requested_at and self._followers.get(path) is follower:
                    requests.attempt_ended.clear()
                    await requests.attempt_ended.wait()
        was_attempted = requests.attempted_at >= requested_at
        return was_attempted and not follower.has_ended and self.replaces(path)

    def troubles(self, path: str) -> dict[str, Reason]:
        """Return, by artifact name, why the last attempt at a snapshot failed."""
        return {follower.name: follower.trouble for follower in self._select(path) if follower.trouble}

    def overdue(self) -> dict[str, Reason]:
        """Return, by name, the files without any snapshot, and the databases whose changes have waited too long.

        A brief delay is not listed, because a busy database always has some commits that are in no snapshot yet.
        """
        now = self._context.loop.time()
        reasons = {}
        for follower in self._followers.values():
            seconds = follower.lag.unread_seconds(now)
            if follower.head is None:
                reasons[follower.name] = Reason(Code.QUEUED, "it has had no snapshot yet")
            elif seconds > OVERDUE_SECONDS and not follower.is_log:
                reasons[follower.name] = Reason(Code.FILE_CHANGING, f"its last {seconds:.0f} s are in no snapshot yet")
        return reasons

    def digests(self) -> list[Digest]:
        """Return the digests of the index and the parts of each file's newest snapshot, which must all be safe."""
        digests: list[Digest] = []
        for follower in self._followers.values():
            if follower.head is not None:
                digests += [record.digest for record in self.records_of(follower.head)]
        return digests

    async def opener_of(self, digest: Digest) -> Opener | None:
        """Return a way to query the snapshot whose index has this digest, or None if it is no such index.

        If this node lacks a part of the snapshot, the opener raises an error that says so.
        """
        index = next(filter(marks.is_paged, self._context.manifest.sharers(digest)), None)
        if index is None:
            return None
        records = self.replicas.held(index)
        # An older release's database may have an ordinary replica, beside which a search must not create a file.
        may_update = marks.LARGE_MARK in index.meta or called(index.name) in self.replicas.files.notes
        update = self.replicas.updater(records) if records and may_update else lambda: NoUpdate.NOT_KEPT
        return partial(open_snapshot, self._context.blobstore, records, update)

    def lags(self) -> dict[str, float]:
        """Return, by name, the age in seconds of each live file's oldest unsaved change.

        For a followed file, a change is saved once it is in a durable snapshot. For another, once it is copied whole.
        """
        now = self._context.loop.time()
        lags = self._context.ingestor.databases.lags()
        for follower in self._followers.values():
            lags[follower.name] = follower.lag.seconds(now, self._context.core.streams.is_durable)
        return {name: round(seconds, 1) for name, seconds in sorted(lags.items())}
