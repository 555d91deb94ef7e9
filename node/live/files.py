"""Decides which databases and logs of this node get a stream, and runs their followers. Runs on the event loop."""

from __future__ import annotations

import asyncio
import os
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from node.dbsearch.copies import Opener
from node.ingest.checkpoints.names import is_log
from node.ingest.found import Found
from node.ingest.live import LiveStreams
from node.ingest.sqlite import locks
from node.live import marks
from node.live.queries import open_snapshot
from node.live.replicas import Replicas
from node.runtime.context import AgentContext
from node.streams.registry import Streams
from protocol.errors import Code, Reason
from protocol.gossip.capabilities import STREAMS
from protocol.names import InvalidNameError, called
from protocol.values import Digest, Record, State, text_in
from storage.segments.format import LOG

if TYPE_CHECKING:
    from node.live.follower import Follower, Shared

# a smaller file is also copied whole, which is cheap and gives its holders an ordinary replica
WHOLE_BYTES_MAX = 8 << 20
OVERDUE_SECONDS = 2.0  # a change to a database in WAL mode is in a snapshot well before this
MEETING_SECONDS = 15.0  # after a start; a session with every member that is up takes about one
QUICK_THREADS, SLOW_THREADS = 2, 2


class LiveFiles(LiveStreams):
    """The live files of one agent, and the replicas that it assembles from the streams of others."""

    def __init__(self, context: AgentContext, streams: Streams) -> None:
        self._context, self._streams = context, streams
        self.replicas = Replicas(context)
        self._followers: dict[str, Follower] = {}
        self._tasks: dict[str, asyncio.Future[None]] = {}  # resolved when the path's follower has ended
        self._deciding: set[str] = set()
        self._shared: Shared | None = None

    async def start(self) -> None:
        """Call this before the ingestor starts, whose first scan must recognize the assembled replicas."""
        await self._context.in_thread(self.replicas.files.load)
        self._context.ingestor.live = self
        self.replicas.start("replicas")

    def close(self) -> None:
        self.replicas.close()
        for threads in (self._shared.quick, self._shared.slow) if self._shared else ():
            threads.shutdown(wait=False, cancel_futures=True)

    def is_enabled(self) -> bool:
        return locks.AVAILABLE and not self._context.core.capabilities.lacking(STREAMS)

    def _may_continue(self, found: Found) -> bool:
        """Whether the agent has just started and has a stream of this file, so the members may just not have met."""
        is_early = locks.AVAILABLE and time.monotonic() - self._context.started < MEETING_SECONDS
        with suppress(InvalidNameError):
            return is_early and self._is_current(self._context.ingestor.databases.name_of(found.kind, found.path))
        return False

    # --- starting and ending ---

    def offer(self, found: Found) -> bool:
        if not (found.snapshot or found.is_open or is_log(found.path) or self._follows_log(found.path)):
            return False
        follower, kind = self._followers.get(found.path), self._context.fleet.kind(found.kind)
        # A delivery to a target is of a whole version.
        if kind is None or kind.send_to or not (self.is_enabled() or self._may_continue(found)):
            self._end(found.path)
            return False
        if follower is None or follower.is_log == found.snapshot:
            follower = None
            self._end(found.path)
            whole_bytes_max = min(WHOLE_BYTES_MAX, self._context.fleet.copy_max_bytes(kind, self._context.node))
            with suppress(InvalidNameError):  # the ingestor reports it
                name = self._context.ingestor.databases.name_of(found.kind, found.path)
                if self._may_need_stream(found, name, whole_bytes_max):
                    follower = self._start(found, name, whole_bytes_max)
        if follower is not None and follower.is_log:
            follower.closed = not found.is_open
            if follower.closed or found.final:
                follower.final, follower.looked_at = found.final, -1.0
                follower.ask()
        if follower is not None:
            follower.notice()
        return follower is not None

    def _follows_log(self, path: str) -> bool:
        return path in self._followers and self._followers[path].is_log

    def _is_current(self, name: str) -> bool:
        """Whether this node has a stream of this name that no whole version has replaced."""
        ctx, head = self._context.core.ctx, self.newest(name)
        ours, whole = bool(head) and ctx.writer(head[0].origin) == ctx.writer(ctx.node), ctx.current(name)
        return ours and (whole is None or whole.state is not State.LIVE or whole.order < head[0].order)

    def _may_need_stream(self, found: Found, name: str, whole_bytes_max: int) -> bool:
        if self._is_current(name):
            return found.snapshot or text_in(self.newest(name)[0].meta, marks.CONTENT) == LOG
        if not found.snapshot:
            return found.is_open and found.size_bytes > whole_bytes_max and not self._context.store.shared
        # A database that arrives closed is copied once. It gets a stream when it changes.
        return not found.at_rest or (found.live and bool(self._context.manifest.versions(name)))

    def _start(self, found: Found, name: str, whole_bytes_max: int) -> Follower:
        from node.live.follower import Follower, Shared  # numpy is not needed before the first live file

        if self._shared is None:
            quick, slow = (ThreadPoolExecutor(count, "live") for count in (QUICK_THREADS, SLOW_THREADS))
            self._shared = Shared(self._context, self._streams, quick, slow, self._followers)
        turn = self._context.ingestor.databases.turn(found.path) if found.snapshot else None
        follower = self._followers[found.path] = Follower(self._shared, name, found.path, turn, whole_bytes_max)
        before, self._tasks[found.path] = self._tasks.get(found.path), self._context.loop.create_future()
        self._context.spawn(self._follow(follower, found, before, self._tasks[found.path]))
        return follower

    async def _follow(
        self, follower: Follower, found: Found, before: asyncio.Future[None] | None, done: asyncio.Future[None]
    ) -> None:
        try:
            if before is not None:
                await before
            databases = self._context.ingestor.databases
            if follower.is_log or await databases.is_streamed(found.path, self._is_current(follower.name)):
                await follower.run()
        finally:
            follower.end()
            follower.answered.set()
            if self._followers.get(found.path) is follower:
                del self._followers[found.path]
            if self._tasks.get(found.path) is done:
                del self._tasks[found.path]
            if not done.done():
                done.set_result(None)

    def gone(self, path: str) -> None:
        for each in [known for known in self._followers if known == path or known.startswith(f"{path}/")]:
            self._end(each)

    def _end(self, path: str) -> None:
        if path in self._followers:
            self._followers.pop(path).end()

    # --- questions ---

    def follows(self, path: str) -> bool:
        return path in self._followers

    def replaces(self, path: str) -> bool:
        follower = self._followers.get(path)
        if follower is None or not follower.is_large:
            return False
        whole = self._context.core.ctx.current(follower.name) if follower.whole_wanted_after else None
        return whole is None or whole.key != follower.whole_wanted_after

    def knows(self, path: str, status: os.stat_result) -> bool:
        follower = self._followers.get(path)
        if follower is not None and follower.saved_stat == (status.st_ino, status.st_size, status.st_mtime_ns):
            return True
        return self.replicas.owns(path, status)

    def newest(self, name: str) -> list[Record]:
        return [index for index in self._context.core.streams.snapshots(name)[:1] if marks.is_paged(index)]

    def written_here(self, newest: Record) -> Record:
        """Return this node's own snapshot in place of a name's newest record, if another node writes that name too."""
        name, view = called(newest.name), self._context.core.streams
        followers = self._followers.values() if newest.origin != self._context.node else ()
        heads = (each.head for each in followers if each.name == name and each.head is not None)
        return next(filter(view.whole, heads), newest)

    def _at(self, path: str) -> list[Follower]:
        return list(self._followers.values()) if not path else [self._followers[path]] if self.follows(path) else []

    def ask(self, path: str) -> None:
        for follower in self._at(path):
            follower.wants_comparison = True
            follower.ask()

    def unanswered(self, asked_seconds: float, path: str) -> list[str]:
        return [follower.path for follower in self._at(path) if follower.looked_at < asked_seconds]

    async def sync(self, path: str, until_seconds: float) -> bool:
        follower = self._followers.get(path)
        if follower is None or follower.is_log or not self.replaces(path):
            return False
        follower.ask()
        asked_at = follower.asked_at
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_seconds):
                while follower.looked_at < asked_at and self._followers.get(path) is follower:
                    follower.answered.clear()
                    await follower.answered.wait()
        return follower.looked_at >= asked_at and not follower.has_ended and self.replaces(path)

    def troubles(self, path: str) -> dict[str, Reason]:
        return {follower.name: follower.trouble for follower in self._at(path) if follower.trouble}

    def overdue(self) -> dict[str, Reason]:
        now, found = self._context.loop.time(), {}
        for follower in self._followers.values():
            seconds = follower.lag.unread_seconds(now)
            if follower.head is None and follower.is_large:
                found[follower.name] = Reason(Code.QUEUED, "it has had no snapshot yet")
            elif seconds > OVERDUE_SECONDS and not follower.is_log:
                found[follower.name] = Reason(Code.FILE_CHANGING, f"its last {seconds:.0f} s are in no snapshot yet")
        return found

    def digests(self) -> list[Digest]:
        view = self._context.core.streams
        heads = (follower.head for follower in self._followers.values() if follower.head is not None)
        return [record.digest for head in heads for record in view.whole(head) or ()]

    async def opener_of(self, digest: Digest) -> Opener | None:
        """Return a way to query the snapshot whose index has this digest, or None if it is no such index."""
        index = next(filter(marks.is_paged, self._context.manifest.sharers(digest)), None)
        if index is None:
            return None
        records = self.replicas.held(index)
        update = self.replicas.updater(records) if records else lambda: None
        return partial(open_snapshot, self._context.blobstore, records or [], update)

    def lags(self) -> dict[str, float]:
        now, is_durable = self._context.loop.time(), self._context.core.streams.is_durable
        followed = {each.name: each.lag.seconds(now, is_durable) for each in self._followers.values()}
        lags = self._context.ingestor.databases.lags() | followed
        return {name: round(seconds, 1) for name, seconds in sorted(lags.items())}
