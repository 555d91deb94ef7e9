"""Decides which snapshots of directories this node assembles, and when. Runs on the event loop."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Collection, Iterable
from contextlib import closing, suppress
from enum import Enum, auto
from functools import cached_property, partial
from weakref import WeakValueDictionary

from node.context.context import AgentContext
from node.replicas.assembler import HELD_SECONDS, SNAPSHOTS_TRIED, TICK_SECONDS, Assembler
from node.replicas.directories import marks
from node.replicas.directories.replica_notes import Note
from node.replicas.directories.replica_trees import ReplicaTrees
from node.streams.writer import ask_all
from protocol.clock import age_ms
from protocol.errors import SporeError
from protocol.events import Declare, ReplicaDeleted
from protocol.names import InvalidNameError, called, folder_name
from protocol.replication.control_records import pin_name
from protocol.retention.versions.removals import standing
from protocol.scope import is_guest
from protocol.values import Batch, Digest, Record
from storage import presence

REPLICATING_MS = 10_000  # for this long, a snapshot's remote copies take precedence over its plain directory
ARRIVING_MS = 60_000  # an older snapshot is polled less often for its parts, and only by the sweeps for its copies
PINNED = ("pinned", 1)


class _Outcome(Enum):
    """The result of updating one stream's replica."""

    SETTLED = auto()  # only a new record, a new part or a sweep calls for another update
    WAITING = auto()  # something is on its way to this node, so the update is repeated soon


class DirectoryReplicas(Assembler):
    """Keeps a plain directory of each artifact whose packs this node holds.

    `tidy` does the retention of a name, and `written` has the names that this node has put recently.
    """

    retries_max = 3  # an attempt loads the whole listing, and a full disk or a malformed listing makes each one fail

    def __init__(self, context: AgentContext, tidy: Callable[[str], Awaitable[None]], written: Collection[str]) -> None:
        super().__init__(context)
        self._tidy = tidy
        self._written = written
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._awaited: dict[Digest, set[str]] = {}  # the streams that lack a part; each sweep collects them again

    @cached_property
    def trees(self) -> ReplicaTrees:
        return ReplicaTrees(self._context.blobstore, lambda: self._context.ingestor.stopping)

    def _built(self) -> Collection[str]:
        return self.trees.notes

    async def _swept(self) -> Collection[str]:
        """Return the directory artifacts that a sweep visits. The sweep also collects the awaited parts again."""
        indexes = await self._context.manifest.queries.directory_indexes() if self._kinds() else []
        streams = {*self._built(), *self._written, *(called(index.name) for index in indexes)}
        streams.update(*self._awaited.values())  # their snapshots may be newer than the query
        self._awaited.clear()
        return streams

    def _concerns(self, record: Record) -> bool:
        """Whether a new record is a directory's snapshot, or belongs to a name that this node has put recently."""
        return marks.is_directory(record) or called(record.name) in self._written

    def on_committed(self, batches: Iterable[Batch]) -> None:
        """Refresh the streams that have a new record, and those for which an awaited part has arrived here.

        A part may arrive long after its record, because of a pin, a `sync` or a repair.
        """
        batches = list(batches)
        super().on_committed(batches)
        if not self._awaited:
            return
        for batch in batches:
            for holding in batch.rows.holdings:
                if holding.node == self._context.node and holding.digest in self._awaited:
                    self._stale.update(self._awaited.pop(holding.digest))
                    self._wake.set()

    def _await_part(self, index: Record) -> None:
        """Have a stream refreshed when the last part that this snapshot lacks here arrives, if it lacks any."""
        core = self._context.core
        for record in reversed(core.streams.whole(index) or [index]):
            if not core.backlog.has_bytes(record.digest):
                self._awaited.setdefault(record.digest, set()).add(called(index.name))
                return

    async def _refresh(self, stream: str) -> float:
        """Prune a stream and update its replica. Return the seconds until the next attempt, if one is needed.

        A very new snapshot that lacks its copies is left alone, so that its replication has the disk to itself. A
        recent one is polled until it is durable, because older snapshots are pruned only then.
        """
        if self._context.store.shared:
            await self._in_thread(self.trees.reload, stream)
        view = self._context.core.streams
        snapshots = marks.snapshots_of(view, stream)
        if not (snapshots or stream in self.trees.notes or stream in self._written):
            return 0.0
        if snapshots and await self._delete_if_expired(snapshots[0]):
            snapshots = marks.snapshots_of(view, stream)
        newest_age_ms = age_ms(snapshots[0].hlc, self._context.now_ms()) if snapshots else ARRIVING_MS
        is_recent = newest_age_ms < ARRIVING_MS
        is_durable = not snapshots or view.is_durable(snapshots[0])
        is_replicating = not is_durable and 0 <= newest_age_ms < REPLICATING_MS
        outcome = _Outcome.WAITING
        if not is_replicating:
            await self._tidy(stream)
            outcome = await self._update(stream)
        if outcome is _Outcome.WAITING or (is_recent and not is_durable):
            self._stale.add(stream)
        return TICK_SECONDS if is_recent else HELD_SECONDS

    async def report_deleted(self, streams: Iterable[str]) -> None:
        """Tell the core which of these replicas a user has deleted, and then forget their notes."""
        context = self._context
        for stream in streams:
            lock = self._locks.setdefault(stream, asyncio.Lock())
            if lock.locked():
                continue  # it is being assembled
            async with lock:
                note = self.trees.notes.get(stream)
                if note is None or not await self._in_thread(self._is_vacant, note.path):
                    continue
                context.post(ReplicaDeleted(stream, note.hlc))
                await context.ingestor.committed()
                if context.core.policy.cleanups.through(stream) >= note.hlc:
                    await self._remove(stream, to_trash=False)

    def _is_vacant(self, path: str) -> bool:
        store = self._context.store
        return not presence.may_exist(store.root / path) and store.present(self._context.file_layer)

    async def complete(self, stream: str) -> None:
        """Bring a replica up to date now, because it is what the trash keeps of a directory that is deleted."""
        with suppress(SporeError):
            await self._update(stream, repair=True)

    async def _update(self, stream: str, repair: bool = False) -> _Outcome:
        """Make a stream's replica follow the newest version of its name, which is a snapshot or an archive.

        A replica whose snapshot was deleted, and that no later snapshot replaces, moves to the trash. A conflict copy
        gets no replica.
        """
        async with self._locks.setdefault(stream, asyncio.Lock()):
            core = self._context.core
            snapshots = marks.snapshots_of(core.streams, stream)
            note = self.trees.notes.get(stream)
            archive = next(iter(standing(core.ctx.versions(folder_name(stream)))), None)
            if note is not None:
                has_successor = bool(snapshots) and snapshots[0].hlc >= note.hlc
                # An unknown snapshot need not be deleted, because the manifest may be being rebuilt.
                if not has_successor and core.streams.retirements.covers(note.record):
                    self._note_deletion(stream, note.path)
                    await self._remove(stream, to_trash=True)
            self._deleted.pop(stream, None)
            if not snapshots or marks.original_of(snapshots[0]):
                return _Outcome.SETTLED
            if archive is not None and archive.order > snapshots[0].order:
                await self._copy_pin_to_archives(stream)
                return await self._remove_for_archive(stream, archive)
            return await self._follow_snapshots(stream, snapshots, repair)

    async def _follow_snapshots(self, stream: str, snapshots: list[Record], repair: bool) -> _Outcome:
        """Assemble the newest snapshot whose parts are here, or remove a replica that this node should not have.

        A replica is removed if it is unwanted and the disk is full, or if the node neither has nor expects the parts.
        It stays while the cluster cannot supply the newest snapshot, because it may then be all that is left.
        """
        context = self._context
        core = context.core
        newest = snapshots[0]
        newest_held = next(filter(self.held, snapshots[:SNAPSHOTS_TRIED]), None)
        self._await_part(newest)
        is_wanted = core.policy.wants(newest)
        needs_space = not is_wanted and not await self._in_thread(context.blobstore.space.can_spare, 0)
        # For a moment after they become durable, the origin's small parts are in neither the WAL nor a file.
        is_just_put = newest.origin == core.ctx.node and age_ms(newest.hlc, context.now_ms()) < ARRIVING_MS
        expects_parts = is_wanted or is_just_put or core.policy.is_target(newest)
        is_surplus = core.ctx.excluded or (newest_held is None and not expects_parts)
        if needs_space or (is_surplus and not context.store.shared):  # another node of a shared root may have the packs
            if core.streams.is_available(newest):
                await self._remove(stream, to_trash=False)
        elif newest_held is not None and not is_surplus and await self._should_assemble(newest_held, repair):
            await self._assemble(newest_held)
        are_parts_coming = newest_held != newest and (is_just_put or self._is_holder([newest]))
        return _Outcome.WAITING if are_parts_coming else _Outcome.SETTLED

    async def _should_assemble(self, index: Record, repair: bool) -> bool:
        """Whether to assemble a snapshot whose parts are here. Only with `repair` is a user's deletion of files undone.

        A guest's snapshot is never assembled: its `put` makes none, and a forged listing could fill the disk.
        """
        core = self._context.core
        if not core.policy.receives_for_store():  # another node of this shared root does it
            return False
        origin = core.members.row(index.origin)
        if origin is not None and is_guest(origin):
            return False
        if not self.trees.has(index):
            return repair or not core.policy.was_cleaned_up(index)
        stream = called(index.name)
        note = self.trees.notes.get(stream)
        if note is not None and await self._needs_rebuilding(note):
            return True
        return repair and not await self._in_thread(self.trees.is_whole, stream)

    async def check_paths(self) -> None:
        """Refresh the replicas that must be rebuilt because of the setting `replicas`."""
        for note in list(self.trees.notes.values()):
            if await self._needs_rebuilding(note):
                self.refresh_soon(note.stream)

    async def _needs_rebuilding(self, note: Note) -> bool:
        """Whether a replica is at a former path, or was changed in a `replicas` directory."""
        context = self._context
        has_moved = note.path not in self.paths(note.record)
        if not (has_moved or context.fleet.in_replicas_folder(note.path)):
            return False
        if not await context.in_thread(os.path.lexists, context.store.root / note.path):
            return False
        return has_moved or not await context.in_thread(self.trees.recognised, note.path)

    async def _copy_pin_to_archives(self, stream: str) -> None:
        """Repeat this node's pin of a stream for the archives that have replaced it, which have another record name.

        A later pin or unpin of the archives stays in effect.
        """
        ctx = self._context.core.ctx
        archive_pin_name = pin_name(ctx.node, folder_name(stream))
        stream_pin = ctx.current(pin_name(ctx.node, stream))
        archive_pin = ctx.current(archive_pin_name)
        if stream_pin is None or PINNED not in stream_pin.meta:
            return
        if archive_pin is None or archive_pin.hlc < stream_pin.hlc:
            await ask_all(self._context, [Declare(0, archive_pin_name, (PINNED,))])

    async def _remove_for_archive(self, stream: str, archive: Record) -> _Outcome:
        """Remove a replica that an archive has superseded, unless the archive will take its path atomically.

        That is expected if this node is going to receive the archive, or has itself converted the snapshot into it.
        """
        core = self._context.core
        blobstore = self._context.blobstore
        is_held = core.ctx.holds(archive.digest)
        is_coming = not is_held and (core.policy.wants(archive) or not core.policy.enough(archive))
        if is_coming:
            return _Outcome.WAITING if stream in self.trees.notes else _Outcome.SETTLED
        is_converted_here = marks.CONVERTED_MARK in archive.meta and archive.origin == self._context.node
        if not is_converted_here:
            note = self.trees.notes.get(stream)
            is_held_by_root_peer = blobstore.store.shared and is_held and not core.ctx.places(archive.digest)
            if note is not None and is_held_by_root_peer:
                # It may be at the replica's path already. If it has no new file, it would be removed as the replica.
                await self._in_thread(blobstore.root_peers.index, archive, note.path)
            await self._remove(stream, to_trash=False)
        return _Outcome.SETTLED

    async def _remove(self, stream: str, *, to_trash: bool) -> None:
        await self._in_thread(self.trees.remove, stream, to_trash=to_trash)

    async def _assemble(self, index: Record) -> None:
        """Build a snapshot's plain directory. Raises SporeError, unless the snapshot was retired meanwhile."""
        from node.replicas.directories.archive import SnapshotArchive, SnapshotParts

        try:
            with closing(SnapshotParts(self._context, index)) as parts:
                open_archive = partial(SnapshotArchive, parts)
                await self._in_thread(self.trees.update, index, open_archive, self.paths(index))
        except SporeError:
            if not self._context.core.streams.retirements.covers(index):  # its retirement causes another refresh
                raise

    def paths(self, index: Record) -> list[str]:
        """Return the paths at which a replica may be created, best first. They are those that an archive would take.

        On a shared root they must be in a directory for replicas, because the other nodes of that root would ingest a
        replica anywhere else.
        """
        context = self._context
        name = marks.archive_name(index)
        try:
            usual_path = context.fleet.path_of(name, index.origin, context.node)
        except InvalidNameError:
            return []
        paths = context.fleet.possible_paths(name, index.origin, context.node, usual_path)
        return [path for path in paths if not context.store.shared or context.fleet.is_for_replicas(path)]
