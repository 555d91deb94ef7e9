"""Decides which databases and large logs get a plain file on this node, and when. Runs on the event loop."""

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain, takewhile
from pathlib import Path
from typing import NamedTuple

from node.context.context import AgentContext
from node.replicas.assembler import HELD_SECONDS, SNAPSHOTS_TRIED, TICK_SECONDS, Assembler
from node.replicas.live import marks
from node.replicas.live.noted_files import NoUpdate
from node.replicas.live.replica_files import ReplicaFiles
from node.replicas.live.replica_notes import Note
from protocol.clock import age_ms
from protocol.composites import retirement_name
from protocol.effects import Publication
from protocol.errors import NO_REASON, Code, Reason, SporeError
from protocol.events import ReplicaDeleted, Withdrawn
from protocol.fleet import WATCH_KIND
from protocol.names import INDEX_KIND, InvalidNameError, called, is_composite, kind_in, name_apart, plain_name
from protocol.replication.path_rule import aged_parents
from protocol.retention.versions.lineage import is_database, is_small_database, kept_label
from protocol.values import NO_DIGEST, RENAMED_MARK, Batch, Digest, NodeId, Place, Record, State
from storage.blobstore.removal import remove_empty_folders
from storage.errors import StoreError
from storage.segments.format import SQLITE

WANTED_SECONDS = 1.0  # between updates on a node whose role or pin wants the file
UPDATES_PER_SECOND = 2.0  # for all those files together: an update takes eight syncs, however few pages it has
WANTED_SECONDS_MAX = 3.0  # however many files are busy
RECENT_SECONDS = 60  # a stream that has changed this recently is checked often while it has no file here
VACATED_MS = 60_000  # a first file waits this long for the replica of a whole version to leave its path
GOSSIP_MS = 15_000  # a record that one node of a shared root has reaches the others within this time
PLACE_SECONDS_MAX = 600.0  # for `get --here`, whose parts are already in staging
CHECK_SECONDS = 2.0  # between searches for replicas that a user has changed or deleted
SWEPT_MAX = 500  # names per sweep: about a second of work
CHECKED_PER_SECOND = 50  # with more replicas the searches become rarer, so that they take about 0.3% of a core
RECEIPT_SECONDS_MAX = 2.0  # a receipt waits this long for plain files; the stored copies are already on disk
RECEIPT_BYTES_MAX = 64 << 20  # a larger file is not ready in that time
RECEIPT_FILES_MAX = 4  # with more busy files, a receipt waits only for a snapshot that a caller has asked for
TAKEN_OVER = "the file now follows the snapshots of its stream"
OBSTACLES: dict[Path | NoUpdate, Reason] = {
    NoUpdate.NO_FREE_PATH: Reason(Code.CONFLICT, "a changed or foreign file has its path; close, move or delete that"),
    NoUpdate.IN_USE: Reason(Code.FILE_IN_USE, "a program has locked the database; end its transaction or close it"),
    NoUpdate.TOO_SOON: Reason(Code.QUEUED, "it is copied for each update, because locks may not reach other hosts"),
    NoUpdate.CHANGED_BY_USER: Reason(Code.CONFLICT, "a program has changed the replica, so spore builds a new one"),
}


class ReplicaState(NamedTuple):
    """A name's plain file, the timestamp of the record that it has, and why its last update failed."""

    path: str | None
    hlc: int
    obstacle: Reason


class Replicas(Assembler):
    """Keeps one plain file of each database and large log, from the newest snapshot or version that this node holds."""

    def __init__(self, context: AgentContext) -> None:
        super().__init__(context)
        self._unrecorded: set[Digest] = set()  # stored content that the manifest is about to list
        self._swept_at: dict[str, float] = {}
        self._expiring: set[str] = set()  # streams near their `expire_after`, for the next `watch_files`
        self._late_attempt: asyncio.Task[None] | None = None  # the last update that has outlasted a receipt's wait
        self._obstacles: dict[str, Reason] = {}

    @cached_property
    def files(self) -> ReplicaFiles:
        """The replicas on disk, which all threads share."""
        context = self._context
        return ReplicaFiles(
            context.blobstore,
            lambda: context.ingestor.stopping,
            lambda: context.fleet,
            on_deleted=lambda note: context.post_from_thread(ReplicaDeleted(note.stream, note.hlc)),
        )

    def state_of(self, name: str) -> ReplicaState:
        """Return what is known about a name's plain file, without reading the disk."""
        obstacle = self.trouble_of(name) or self._obstacles.get(name, NO_REASON)
        if note := self.files.notes.get(name):
            return ReplicaState(note.path, note.hlc, obstacle)
        if ordinary := self._ordinary_replica(name):
            version, place = ordinary
            return ReplicaState(place.path, version.hlc, obstacle)
        return ReplicaState(None, 0, obstacle)

    def has_applied(self, record: Record) -> bool:
        """Whether the file at a record's normal path has that record or a later one. `watch_files` observes it."""
        note = self.files.notes.get(called(record.name))
        return note is not None and note.order >= record.order and note.path == self.normal_path(record)

    async def before_publication(self, items: Sequence[Publication]) -> list[Publication]:
        """Keep one file for a name that has both a stream and ordinary versions: the newer of the two gets the path."""
        adjusted = []
        for item in items:
            note = self.files.notes.get(item.record.name) if item.path else None
            session = (item.record.origin, kept_label(item.record))
            may_be_lost = note is not None and note.stream in self.frozen and (note.origin, note.kept_label) != session
            if may_be_lost or (note is not None and note.order >= item.record.order):
                adjusted.append(Publication(item.record, None))
                continue
            if note is not None and note.content != SQLITE:
                with suppress(SporeError):
                    await self._in_thread(self.files.hand_over, item.record)
                self.refresh_soon(note.stream)
            adjusted.append(item)
        return adjusted

    async def before_receipt(self, stored: Sequence[Record]) -> None:
        """Update the plain files of newly stored databases, so that they are current when the writer's `wait` ends."""
        small = list(filter(self._precedes_receipt, stored))
        digests = {record.digest for record in stored}
        until = self._context.loop.time() + RECEIPT_SECONDS_MAX
        self._unrecorded |= digests
        for name in {called(record.name) for record in small}:
            attempt = self._context.spawn(self._refresh_guarded(name))
            await asyncio.wait([attempt], timeout=until - self._context.loop.time())
            if not attempt.done():
                self._late_attempt = attempt
                break
        self._unrecorded -= digests

    def _precedes_receipt(self, record: Record) -> bool:
        """Whether to update a record's plain file at once. Snapshots must not queue up behind a reader's lock."""
        if not is_small_database(record):
            return record.size <= RECEIPT_BYTES_MAX and self._context.core.policy.is_assembled(record)
        if called(record.name) in self._obstacles or (self._late_attempt and not self._late_attempt.done()):
            return False
        return marks.AWAITED_MARK in record.meta or len(self._stale) <= RECEIPT_FILES_MAX

    async def files_to_unlink(self, dropped: Sequence[Record], places: Sequence[Place]) -> list[Place]:
        """Return the files of dropped versions, without an ordinary replica that a stream continues.

        A log's reader has that file open. A program that found no database would create an empty one at its path.
        """
        files = list(places)
        for version in dropped:
            replicas = (place for place in files if place.published and _is_file_of(place, version))
            place = next(replicas, None)
            if place is None or not self._is_continued(version):
                continue
            with suppress(SporeError):
                if private := await self._in_thread(self.files.take_over, version, place, is_needed=True):
                    files.append(private)
            if self.state_of(version.name).path == place.path:
                files.remove(place)
                if version.name in self.files.notes:  # another node of a shared root may have taken it over
                    self._context.post(Withdrawn(place, TAKEN_OVER))
        return files

    def _is_continued(self, version: Record) -> bool:
        """Whether this node assembles, or is about to learn of, snapshots that follow a version."""
        snapshots = list(filter(marks.is_paged, self._context.core.streams.snapshots(version.name)))
        return bool(self._sources(snapshots, [])) or self._awaits_stream(version.name)

    def _awaits_stream(self, name: str) -> bool:
        """Whether a stream has replaced a name's versions, and a node that was off may still lack its records."""
        core = self._context.core
        newest = core.ctx.current(name)
        if newest is None or not newest.has_replacement or RENAMED_MARK in newest.meta:
            return False
        return not (self._is_deleted_since(name, newest.hlc) or self.catch_up())

    def _is_deleted_since(self, name: str, hlc: int) -> bool:
        """Whether a record after this timestamp says that a name's versions, or all its snapshots, were deleted."""
        core = self._context.core
        newest = core.ctx.current(name)
        if newest and newest.state is State.DELETED and not newest.has_replacement and newest.hlc > hlc:
            return True
        if core.streams.snapshots(name):
            return False
        epochs = core.streams.epochs(name).values()
        deleted = (epoch.name for epoch in epochs if epoch.retirement and epoch.retirement.through is not None)
        retirements = (core.ctx.current(retirement_name(name, epoch)) for epoch in deleted)
        return any(record is not None and record.hlc > hlc for record in retirements)

    async def watch_files(self) -> None:
        """Find the replicas that need work although no record has arrived, until cancelled."""
        context = self._context
        config_hash = context.fleet.hash
        is_fetching = True
        absent: set[NodeId] = set()
        connected_at = context.loop.time() + GOSSIP_MS / 1000  # until then, live nodes look absent
        while True:
            names = list(self._expiring)
            self._expiring.clear()
            was_fetching = is_fetching
            is_fetching = context.core.policy.receives_for_store()
            if is_fetching and not was_fetching:
                config_hash = ""
            if config_hash != context.fleet.hash:
                config_hash = context.fleet.hash
                for kind in self._kinds():  # a new `expire_after` also applies to this node's own streams
                    names += context.core.streams.names(kind)
                names += [*self.files.notes, *await context.manifest.queries.held_databases()]
            while self.files.given_up:  # the ingestor or a query may have found the change
                names.append(self.files.given_up.pop())
            if self.files.notes or context.store.shared:
                names += await asyncio.to_thread(self.files.needing_attention)
            if context.loop.time() > connected_at:
                was_absent = absent
                absent = context.core.root_peers.takeover.absent_nodes()
                if absent - was_absent and context.store.mount.type != "nfs4":  # its locks end with their lease
                    self.files.replacements.suspect(list(self.files.notes))
            for name in names:
                self.refresh_soon(name)
            await asyncio.sleep(max(CHECK_SECONDS, len(self.files.notes) / CHECKED_PER_SECOND))

    async def _swept(self) -> Collection[str]:
        """Return the names whose last visit is the oldest. After a start, those written last come first."""
        queries = self._context.manifest.queries
        stamps = dict.fromkeys(await queries.held_databases(), math.inf)
        stamps |= {name: note.hlc for name, note in list(self.files.notes.items())}
        if self._kinds():
            stamps |= {name: hlc for name, hlc in await queries.stream_stamps() if kind_in(name) != WATCH_KIND}
        self._swept_at = {name: self._swept_at.get(name, 0.0) for name in stamps}
        names = sorted(stamps, key=lambda name: (self._swept_at[name], -stamps[name]))[:SWEPT_MAX]
        self._swept_at |= dict.fromkeys(names, self._context.loop.time())
        return names

    def _built(self) -> Collection[str]:
        """Return the streams that have a replica here."""
        return self.files.notes

    def _concerns(self, record: Record) -> bool:
        """Whether a new record may call for a first replica: it is a part or a snapshot of a live file."""
        may_be_segment = is_composite(record.name) and record.kind != WATCH_KIND
        return may_be_segment or is_database(record)

    def _has_content(self, digest: Digest) -> bool:
        """Also count the private files of a shared root's other nodes, because a store fetches each digest once."""
        is_here = digest in self._unrecorded or super()._has_content(digest)
        return is_here or (self._context.store.shared and self._context.core.ctx.holds(digest))

    def _awaits_content(self, record: Record) -> bool:
        return is_composite(record.name) and not self._has_content(record.digest)

    def on_committed(self, batches: Iterable[Batch]) -> None:
        """Also refresh the streams of which a segment has arrived."""
        batches = list(batches)
        super().on_committed(batches)
        catalog = self._context.core.ctx.catalog
        stored = {place.digest for batch in batches for place in batch.places if place.private}
        if self._context.store.shared:
            holdings = (holding for batch in batches for holding in batch.rows.holdings)
            stored |= {held.digest for held in holdings if held.present and held.store == self._context.store.uuid}
        for record in chain.from_iterable(map(catalog.sharers, stored)):
            if self._concerns(record):
                self.refresh_soon(called(record.name))

    async def _refresh(self, stream: str) -> float:
        """Create, update or remove a name's replica. Return the seconds until the next attempt."""
        core = self._context.core
        indexes = self.recent_snapshots(stream) or core.streams.snapshots(stream)
        snapshots = list(filter(marks.is_paged, indexes))
        versions = self._live_versions(stream)
        if snapshots and await self._delete_if_expired(snapshots[0]):
            snapshots = []
        sources = self._sources(snapshots, versions)
        known = [*snapshots, *versions]
        if known:
            self._deleted.pop(stream, None)
        if not core.policy.receives_for_store():  # on a shared root, only the node that fetches changes the replica
            return HELD_SECONDS
        if self._may_lack_records(stream, known):
            self._stale.add(stream)
            return WANTED_SECONDS
        note = self.files.notes.get(stream)
        if note is not None and self._awaits_kept_copy(note):
            self._stale.add(stream)
            return TICK_SECONDS
        if sources:
            return await self._update(stream, note, sources)
        self._obstacles.pop(stream, None)
        if note is not None:
            ordinary = self._ordinary_replica(stream)
            if ordinary is not None and ordinary[1].path == note.path:
                await self._in_thread(self.files.release, stream)
                return 0.0
            awaits_version = note.content != SQLITE and not ordinary and any(map(self._is_coming, versions[:1]))
            if awaits_version:
                self._stale.add(stream)
                return TICK_SECONDS
            if not known:
                self._note_deletion(stream, note.path)
            await self._remove(stream, to_trash=not known and self._may_be_last_copy(note))
            kind = core.ctx.kind(stream)
            if kind and kind.expire_after_seconds and not known:
                parents = aged_parents(core.ctx, note.path)
                await self._in_thread(remove_empty_folders, self._context.store.root, parents)
        has_only_parts = not (indexes or versions or note)  # the first index is about to follow
        return TICK_SECONDS if has_only_parts else HELD_SECONDS

    def _is_coming(self, version: Record) -> bool:
        """Whether this node is fetching or publishing an ordinary version, which then takes a log's file."""
        core = self._context.core
        is_missing = core.policy.places_here(version) and not core.ctx.holds(version.digest)
        return is_missing or core.ctx.is_naming(version)

    def _may_lack_records(self, stream: str, known: list[Record]) -> bool:
        """Whether a replica is ahead of the known records for another reason than their deletion.

        Another node of a shared root may have applied a record that is still on its way to this node.
        """
        context = self._context
        note = self.files.notes.get(stream)
        if note is None or any(record.hlc >= note.hlc for record in known):
            return False
        if not context.store.shared:
            return note.is_whole and self._awaits_stream(stream)
        if note.is_whole and context.core.ctx.expired(Record(stream, note.hlc, note.origin, NO_DIGEST, NO_DIGEST, 0)):
            return False  # no record says so
        is_new = 0 <= context.now_ms() - note.ctime_ns // 1_000_000 < GOSSIP_MS
        return not self._is_deleted_since(stream, note.hlc) and (is_new or not self.catch_up())

    def recent_snapshots(self, stream: str) -> list[Record]:
        """Return a live file's SNAPSHOTS_TRIED newest snapshots, newest first, without reading its whole history.

        Returns nothing if other or retired records are among the newest. The caller then reads the history.
        """
        retirements = self._context.core.streams.retirements
        newest = self._context.manifest.newest_below(f"{INDEX_KIND}/{stream}", SNAPSHOTS_TRIED)
        for index in newest:
            is_snapshot = index.state is State.LIVE and marks.is_paged(index) and called(index.name) == stream
            if not is_snapshot or retirements.covers(index):
                return []
        return newest

    def _may_be_last_copy(self, note: Note) -> bool:
        """Whether the trash needs the replica of a name that is gone. It gets a deleted whole version in any case."""
        return not (note.is_whole and self._context.core.ctx.current(note.stream))

    def _live_versions(self, name: str, with_replaced: bool = False) -> list[Record]:
        """Return a name's whole versions since its last deletion, newest first.

        With `with_replaced`, a tombstone that has a replacement is included, and does not count as a deletion.
        """

        def is_undeleted(version: Record) -> bool:
            return version.state is State.LIVE or (with_replaced and version.has_replacement)

        return list(takewhile(is_undeleted, self._context.core.ctx.versions(name)))

    def _sources(self, snapshots: list[Record], versions: list[Record]) -> list[Record]:
        """Return the records from which this node should build a name's plain file, newest first.

        There are none if the name has an ordinary replica, as a small log does. A kept copy of a replaced file gets a
        plain file only on the nodes that want it. On a busy stream, the newest snapshots may still be arriving.
        """
        policy = self._context.core.policy
        records = sorted([*snapshots[:SNAPSHOTS_TRIED], *versions], key=lambda record: record.order, reverse=True)
        if not records or not self._is_holder(records):
            return []
        newest = records[0]
        if marks.LARGE_MARK not in newest.meta:
            if versions and not policy.is_assembled(versions[0]):
                return []
            is_kept_copy = not versions or versions[0].conflict_of
            if is_kept_copy and not policy.wants(newest):
                return []
        usable = (record for record in records if marks.is_paged(record) or policy.is_assembled(record))
        return [record for record in usable if not policy.was_cleaned_up(record)]

    async def _update(self, stream: str, note: Note | None, sources: list[Record]) -> float:
        """Bring a replica to the newest source whose content is here. Return the seconds to the next attempt."""
        newest = sources[0]
        if note is not None and note.hlc > newest.hlc:  # a user has deleted the snapshot that the file has
            await self._remove(stream, to_trash=True)
        records = self._newest_held(sources)
        result = await self._apply(stream, records)
        self._obstacles.pop(stream, None)
        if result in OBSTACLES:
            self._obstacles[stream] = OBSTACLES[result]
        if records and isinstance(result, NoUpdate):
            self._stale.add(stream)
        if records is None and not marks.is_paged(newest):
            return 0.0
        if stream not in self.files.notes:
            is_recent = age_ms(newest.hlc, self._context.now_ms()) < RECENT_SECONDS * 1000
            return WANTED_SECONDS if is_recent else HELD_SECONDS
        return self._update_interval(newest)

    def _awaits_kept_copy(self, note: Note) -> bool:
        """Whether a replica has a replaced machine's data, which is about to get a file of its own.

        The successor's data waits for that, so that programs find the earlier rows at all times.
        """
        kept = name_apart(note.stream, note.kept_label)
        state = self.state_of(kept)
        if state.path is not None or state.obstacle:
            return False
        records = self._held_records(kept)
        if records is None or not self.possible_paths(records[-1]):
            return False
        self.refresh_soon(kept)
        return True

    async def _apply(self, stream: str, records: list[Record] | None) -> Path | NoUpdate:
        """Update a replica to these records in a thread. Without records, only verify it."""
        if records is None:
            return await self._in_thread(self.files.verify, stream)
        newest = records[-1]
        ordinary = None if stream in self.files.notes else self._ordinary_replica(stream, replace(newest, name=stream))
        if ordinary is not None:
            version, place = ordinary
            if await self._in_thread(self._context.blobstore.revalidator.is_intact, place):
                is_needed = version.order < newest.order or place.path not in self._candidate_paths(newest)
                private = await self._in_thread(self.files.take_over, version, place, is_needed=is_needed)
                is_in_the_way = is_database(version) or place.path == self.normal_path(newest)
                if private is not None:
                    self._context.post(Withdrawn(place, TAKEN_OVER, aside=private))
                elif is_in_the_way and stream not in self.files.notes:
                    return NoUpdate.IN_USE if is_needed else self._context.store.root / place.path
        return await self._in_thread(self.updater(records))

    def _ordinary_replica(self, name: str, successor: Record | None = None) -> tuple[Record, Place] | None:
        """Return the oldest version of a name whose stored copy is at the name's path, with that copy.

        Releases up to 0.5.0 stored small databases in this way, and a cluster-wide kind does so for a closed one. A
        user's own file counts if `successor` may replace it, as with `handover`. So does a version that the stream has
        replaced and retention has yet to drop: until it is taken over, a reader's change would make it a user's file.
        """
        core = self._context.core
        versions = self._live_versions(name, with_replaced=successor is not None)
        for version in reversed(versions):
            for place in core.ctx.places(version.digest):
                if not _is_file_of(place, version):
                    continue
                if place.published or (successor and core.policy.publication(successor, [place.path]).path):
                    return version, place
        return None

    def _update_interval(self, newest: Record) -> float:
        """Return the seconds between updates of a replica: few if this node wants the file, more on a mere holder."""
        context = self._context
        if context.core.policy.wants(newest):
            busy_files = len(self._stale) + len(self._running)
            return min(WANTED_SECONDS_MAX, max(WANTED_SECONDS, busy_files / UPDATES_PER_SECOND))
        return min(HELD_SECONDS, context.fleet.routing_for(context.node).auto_sync_interval_seconds)

    def _held_records(self, name: str) -> list[Record] | None:
        """Return the records from which a name's plain file can be built now."""
        snapshots = self._context.core.streams.snapshots(name)
        return self._newest_held(self._sources(snapshots, self._live_versions(name)))

    def _newest_held(self, sources: list[Record]) -> list[Record] | None:
        """Return the records of the newest snapshot or whole version whose content is all here."""
        for source in sources:
            if marks.is_paged(source):
                if records := self.held(source):
                    return records
            elif self._has_content(source.digest):
                return [source]
        return None

    async def _remove(self, stream: str, *, to_trash: bool) -> None:
        """Delete a stream's replica or move it to the trash, in a thread. A file that a user has changed stays."""
        if await self._in_thread(self.files.remove, stream, to_trash=to_trash) is NoUpdate.IN_USE:
            self._stale.add(stream)

    def _check_expiry_soon(self, stream: str) -> None:
        self._expiring.add(stream)

    # --- paths ---

    def updater(self, records: list[Record]) -> Callable[[], Path | NoUpdate]:
        """Return a blocking call that updates this node's replica to a snapshot, and returns the replica's path.

        If this node keeps no replica of the file, the call does nothing and returns NOT_KEPT. The decision needs the
        event loop, whereas the update runs in a thread, for a refresh or before a query.
        """
        newest = records[-1]
        policy = self._context.core.policy
        paths = self._candidate_paths(newest)
        is_kept = self._is_holder([newest]) and policy.receives_for_store() and not policy.was_cleaned_up(newest)
        if not (paths and is_kept) or called(newest.name) in self.frozen:
            return lambda: NoUpdate.NOT_KEPT
        return partial(self.files.update, records, paths, is_wanted=policy.wants(newest))

    def normal_path(self, record: Record) -> str | None:
        """Return the path at which a user expects a replica, or None if this node must not assemble the file there."""
        paths = self.possible_paths(record)
        return paths[0] if paths and paths[0] == self._context.core.policy.plain_path(record) else None

    def possible_paths(self, record: Record) -> list[str]:
        """Return the paths at which a replica may be, best first: the normal one, and perhaps one below `peers/`."""
        context = self._context
        if context.core.policy.was_written_here(record):
            return []  # this root has the live file itself
        try:
            normal = context.core.policy.plain_path(record)
        except InvalidNameError:
            return []
        name = plain_name(record.name, record.conflict_of)
        return context.core.policy.possible_paths(record, name, normal)

    async def place_at(self, stream: str, path: str) -> None:
        """Assemble a pinned stream's replica at its normal path, which must be free, once its parts have arrived.

        Raises StoreError after a timeout.
        """
        until = self._context.loop.time() + PLACE_SECONDS_MAX
        while True:
            if records := self._held_records(stream):
                await self._apply(stream, records)
                if self.state_of(stream).path != path:
                    await self._in_thread(self.files.update, records, [path], is_wanted=True)
                if self.state_of(stream).path == path:
                    return
            if self._context.loop.time() > until:
                raise StoreError(Reason(Code.TIMEOUT, f"{stream} is pinned here, but is not at {path} yet"))
            await asyncio.sleep(TICK_SECONDS)

    def _candidate_paths(self, index: Record) -> list[str]:
        """Return the paths for a new replica, best first: the normal one, and one below `peers/` if that is taken.

        If the normal path will soon be free, it is the only candidate, so that the replica need not move later.
        """
        normal = None if called(index.name) in self.files.notes else self.normal_path(index)
        if normal and self._is_being_vacated(normal, index):
            return [normal]
        return self.possible_paths(index)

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
            may_be_there = occupant is not None or self._context.store.shared  # a root peer's file is listed late
            return may_be_there and age_ms(index.hlc, now_ms) < VACATED_MS
        return age_ms(whole.hlc, now_ms) < VACATED_MS  # the file leaves the disk some time after its tombstone arrives


def _is_file_of(place: Place, version: Record) -> bool:
    """Whether a stored copy has a version's content, and is at a path of its name."""
    ending = "/" + version.name.partition("/")[2]
    return place.digest == version.digest and not place.private and f"/{place.path}".endswith(ending)
