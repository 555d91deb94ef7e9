"""Decides which large databases and logs this node assembles from its parts, and when. Runs on the event loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial
from pathlib import Path

from node.live import marks
from node.live.arrivals import Arrival, arriving, is_new_part
from node.live.replica_files import NoUpdate, ReplicaFiles
from node.runtime.context import AgentContext
from node.streams.assembler import HELD_SECONDS, SNAPSHOTS_TRIED, TICK_SECONDS, Assembler
from node.streams.writer import ask_all
from protocol.clock import age_ms
from protocol.effects import Report
from protocol.errors import Code, Reason
from protocol.names import PEERS_FOLDER, InvalidNameError, beside_path, called, is_hidden, publication_path
from protocol.retention import live_expiry
from protocol.streams import pruning
from protocol.values import SNAPSHOT_MARK, Place, Record, State
from storage.errors import StoreError

WANTED_SECONDS = 1.0  # between updates on a node whose role or pin wants the file
STALLED_SECONDS = 3600.0  # without a new segment, a first file is given up; a part takes 9 minutes at 1 Mbit/s
RECENT_SECONDS = 60  # a stream that has changed this recently is checked often while it has no file here
EARLY_BYTES_MIN = 1 << 20  # smaller segments wait for the complete snapshot, because they are soon replaced
VACATED_MS = 60_000  # a first file waits this long for the replica of a whole version to leave its path
PLACE_SECONDS_MAX = 600.0  # for `get --here`, whose parts are already in staging


class Replicas(Assembler):
    """Keeps a plain file of each large database and log whose parts this node holds."""

    def __init__(self, context: AgentContext) -> None:
        super().__init__(context)
        self._arrivals: dict[str, Arrival] = {}  # the streams whose first file is being built, or was given up

    @cached_property
    def files(self) -> ReplicaFiles:
        """The replicas on disk, which all threads share."""
        return ReplicaFiles(self._context.blobstore, lambda: self._context.ingestor.stopping)

    def owns(self, path: str, status: os.stat_result) -> bool:
        """Whether a file is a replica that this node has assembled, and no user has changed. Thread-safe."""
        return self.files.owns(path, status)

    def _built(self) -> Collection[str]:
        """Return the streams that have a replica here."""
        return self.files.notes

    def _begun(self) -> Collection[str]:
        """Return the streams whose first file is being built or was given up, which a sweep must visit too."""
        return self._arrivals

    def _concerns(self, record: Record) -> bool:
        """Whether a new record may call for a first replica: it is a part or a snapshot of a large live file."""
        return is_new_part(record) or (marks.LARGE_MARK in record.meta and marks.is_paged(record))

    async def _refresh(self, stream: str) -> float:
        """Create, update or remove a stream's replica. Return the seconds until the next attempt.

        A replica that is no longer needed goes to the trash if its name has no snapshot and no whole version left,
        because it may then be the last copy. Otherwise it is deleted.
        """
        core = self._context.core
        snapshots = [index for index in core.streams.snapshots(stream) if marks.is_paged(index)]
        whole = core.ctx.current(stream)
        if whole is not None and whole.state is not State.LIVE:
            whole = None
        if snapshots and await self._delete_if_expired(snapshots[0]):
            snapshots = []
        if self._needs_replica(snapshots, whole):
            return await self._update(stream, snapshots, whole)
        # On a shared root, only the node that fetches for the store changes the replica.
        if stream in self.files.notes and core.policy.receives_for_store():
            may_be_last_copy = not snapshots and whole is None
            await self._remove(stream, to_trash=may_be_last_copy)
        return await self._build_first_file(stream, whole)

    def _needs_replica(self, snapshots: list[Record], whole: Record | None) -> bool:
        """Whether this node should have a stream's plain file: it holds the stream, and no whole version serves.

        A small file has whole versions, and a whole version that is newer than all snapshots has replaced the stream.
        """
        if not snapshots:
            return False
        newest = snapshots[0]
        if whole is not None and whole.order >= newest.order:
            return False
        return marks.LARGE_MARK in newest.meta and self._is_holder(snapshots)

    async def _update(self, stream: str, snapshots: list[Record], whole: Record | None) -> float:
        """Bring a replica to the newest snapshot whose parts are all here. Return the seconds to the next attempt.

        On a busy stream the very newest may still be arriving, so waiting for it would leave the replica stale.
        """
        newest = snapshots[0]
        note = self.files.notes.get(stream)
        if note is not None and note.hlc > newest.hlc:  # a user has deleted the snapshot that the file has
            await self._remove(stream, to_trash=True)
        records = self._newest_held(snapshots)
        was_updated = False
        if records is not None:
            result = await self._in_thread(self.updater(records))
            was_updated = isinstance(result, Path)
        is_up_to_date = was_updated and records is not None and records[-1] == newest
        if not is_up_to_date:
            self._stale.add(stream)  # so that the attempt is repeated even without a new record
        first_file_seconds = await self._build_first_file(stream, whole)
        if not was_updated and stream not in self.files.notes:
            is_recent = age_ms(newest.hlc, self._context.now_ms()) < RECENT_SECONDS * 1000
            return min(first_file_seconds, WANTED_SECONDS if is_recent else HELD_SECONDS)
        return self._update_interval(newest)

    def _update_interval(self, newest: Record) -> float:
        """Return the seconds between updates of a replica: few if this node wants the file, more on a mere holder."""
        context = self._context
        if context.core.policy.wants(newest):
            return WANTED_SECONDS
        return min(HELD_SECONDS, context.fleet.routing_for(context.node).auto_sync_interval_seconds)

    def _newest_held(self, snapshots: list[Record]) -> list[Record] | None:
        """Return the records of the newest snapshot whose parts are all here. Only the first few are tried."""
        for index in snapshots[:SNAPSHOTS_TRIED]:
            if records := self.held(index):
                return records
        return None

    async def _remove(self, stream: str, *, to_trash: bool) -> None:
        """Delete a stream's replica or move it to the trash, in a thread. A file that a user has changed stays."""
        await self._in_thread(partial(self.files.remove, stream, to_trash=to_trash))

    async def _delete_if_expired(self, newest: Record) -> bool:
        """Delete a stream on all nodes if it has been unchanged for its kind's `expire_after`. Return whether it was.

        `live_expiry` has the rule, which needs a second node's clock. This node also waits until it has scanned its
        root and its own file has no unsaved change, because the stream would otherwise only look unchanged.
        """
        context = self._context
        view = context.core.streams
        stream = called(newest.name)
        await ask_all(context, live_expiry.state_time(view, newest))  # publishes this node's clock, if needed
        if not live_expiry.has_expired(view, newest):
            return False
        if not context.core.retention.has_started() or context.ingestor.live.lags().get(stream):
            return False
        await ask_all(context, pruning.delete_stream(view, stream))
        why = f"has not changed within expire_after of the kind {newest.kind}"
        context.report(Report("info", "expired", f"{stream} {why}; all nodes delete its snapshots"))
        return True

    # --- first files ---

    def continued(self, dropped: Sequence[Record], places: Sequence[Place]) -> dict[Place, Record]:
        """Return the replicas of these dropped versions at whose paths a stream's replica will follow.

        Such a path must never be vacant: a program that opened it would fail, and would create an empty database there.
        """
        core = self._context.core
        continued = {}
        for version in dropped:
            if SNAPSHOT_MARK not in version.meta:
                continue
            snapshots = core.streams.snapshots(version.name)
            if not self._needs_replica(snapshots, version):
                continue
            place = core.ctx.place(self.normal_path(snapshots[0]) or "")
            if place is not None and place in places and place.published and place.digest == version.digest:
                continued[place] = version
        return continued

    async def _build_first_file(self, stream: str, whole: Record | None) -> float:
        """Write the segments that have arrived into a temp file, so that the first replica is ready sooner.

        The temp file is deleted if the stream has a replica, or if the remaining segments will not come or have
        stalled. Returns the seconds until the next attempt.
        """
        core = self._context.core
        now = self._context.loop.time()
        records = [] if stream in self.files.notes else arriving(core.streams, stream, whole)
        if not records or not self._will_receive(records):
            if self._arrivals.pop(stream, None):
                await self._in_thread(partial(self.files.discard_first_file, stream))
            return HELD_SECONDS
        arrival = self._arrivals.setdefault(stream, Arrival(now))
        if arrival.is_given_up:
            return HELD_SECONDS
        large = [record for record in reversed(records) if record.size >= EARLY_BYTES_MIN]
        segments = [record.digest for record in large if core.backlog.has_bytes(record.digest)]
        idle_seconds = arrival.idle_seconds(segments, now)
        if idle_seconds > STALLED_SECONDS:
            arrival.is_given_up = True
            await self._in_thread(partial(self.files.discard_first_file, stream))
            return HELD_SECONDS
        stated_size = max(map(marks.size_of, records))  # only an index states one
        size = stated_size or sum(record.size for record in records)
        paths = [path for path in (self.normal_path(records[0]), beside_path(stream)) if path]
        can_continue = await self._in_thread(partial(self.files.extend_first_file, stream, segments, size, paths))
        arrival.is_given_up = not can_continue
        self._stale.add(stream)  # so that the attempt is repeated even without a new record
        return _arrival_poll_seconds(idle_seconds)

    def _will_receive(self, records: list[Record]) -> bool:
        """Whether this node will have the content of all these records, which are newest first.

        A node that wants the file fetches them all. A mere target fetches no part that has enough copies elsewhere. If
        not, the file could never be completed here, so building it early would only waste disk space.
        """
        core = self._context.core
        policy = core.policy
        newest = records[0]
        if not (self._is_holder([newest]) and policy.receives_for_store()):
            return False
        if policy.wants(newest):
            return True
        if not policy.is_target(newest):
            return False
        lacking = (record for record in records if not core.backlog.has_bytes(record.digest))
        return not any(map(policy.enough, lacking))

    # --- paths ---

    def updater(self, records: list[Record]) -> Callable[[], Path | NoUpdate]:
        """Return a blocking call that updates this node's replica to a snapshot, and returns the replica's path.

        If this node keeps no replica of the file, the call does nothing and returns NOT_KEPT. The decision needs the
        event loop, whereas the update runs in a thread, for a refresh or before a query.
        """
        index = records[-1]
        is_large = marks.LARGE_MARK in index.meta
        if not (is_large and self._is_holder([index]) and self._context.core.policy.receives_for_store()):
            return lambda: NoUpdate.NOT_KEPT
        return partial(self.files.update, records, self._candidate_paths(index))

    def normal_path(self, index: Record) -> str | None:
        """Return the path that a stream's name maps to, or None if this node must not assemble the file there.

        This is where a user expects the replica. Without such a path, it is assembled below `peers/`.
        """
        context = self._context
        kind = context.fleet.kind(index.kind)
        is_per_node = kind is not None and kind.namespace == "node"
        try:
            path = publication_path(called(index.name), index.origin, context.node, is_per_node)
        except InvalidNameError:
            return None
        if context.core.ctx.writer(index.origin) == context.core.ctx.writer(context.node):
            return None  # that is the path of the live file itself
        if is_hidden(path):
            return None  # programs may read a dotfile without being asked
        is_watched = not path.startswith(f"{PEERS_FOLDER}/")
        if is_watched and context.store.shared:
            return None  # the other nodes of a shared root would ingest it
        return path

    async def place_at(self, stream: str, path: str) -> None:
        """Assemble a pinned stream's replica at its normal path, which must be free, once its parts have arrived.

        A replica at another path is deleted first, because a stream has only one. Raises StoreError after a timeout.
        """
        until = self._context.loop.time() + PLACE_SECONDS_MAX
        while True:
            note = self.files.notes.get(stream)
            if note is not None and note.path != path:
                await self._remove(stream, to_trash=False)
            records = self._newest_held(self._context.core.streams.snapshots(stream))
            if records:
                placed = await self._in_thread(partial(self.files.update, records, [path]))
                if placed == self._context.store.root / path:
                    return
            if self._context.loop.time() > until:
                raise StoreError(Reason(Code.TIMEOUT, f"{stream} is pinned here, but is not at {path} yet"))
            await asyncio.sleep(TICK_SECONDS)

    def _candidate_paths(self, index: Record) -> list[str]:
        """Return the paths for a new replica, best first: the normal one, and one below `peers/` if that is taken.

        If the normal path will soon be free, it is the only candidate, because a replica stays where it was created.
        """
        normal = self.normal_path(index)
        if normal and self._is_being_vacated(normal, index):
            return [normal]
        return [path for path in (normal, beside_path(called(index.name))) if path]

    def _is_being_vacated(self, path: str, index: Record) -> bool:
        """Whether the replica of a whole version may be at a path, and will soon be deleted in favor of the stream.

        The writer deletes that version soon after its first durable snapshot, so this is assumed only for a minute.
        """
        ctx = self._context.core.ctx
        whole = ctx.current(called(index.name))
        occupant = ctx.place(path)
        if whole is None or ctx.writer(whole.origin) != ctx.writer(index.origin):
            return False
        if occupant is not None and not occupant.published:
            return False  # a user's own file
        now_ms = self._context.now_ms()
        if whole.state is State.LIVE:
            return occupant is not None and age_ms(index.hlc, now_ms) < VACATED_MS
        return age_ms(whole.hlc, now_ms) < VACATED_MS  # the file leaves the disk some time after its tombstone arrives


def _arrival_poll_seconds(idle_seconds: float) -> float:
    """Return the pause until the next check for new segments, which grows with the time since the last one arrived."""
    if idle_seconds < HELD_SECONDS:
        return TICK_SECONDS
    if idle_seconds < RECENT_SECONDS:
        return WANTED_SECONDS
    return HELD_SECONDS
