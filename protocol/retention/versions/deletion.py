"""The one gate through which the core deletes artifact data. No other module emits `Unlink`.

The rules decide what is no longer needed: `retention` (version limits, expiry, tombstones), `rotation` (a full fleet),
`retention.space.eviction` (surplus replicas) and `transfers` (spare copies). `protocol.retention.collector` then
decides whether the trash keeps the content. The gate unlinks a file for seven reasons:

- Unreferenced: no kept version has its bytes.
- Unclaimed: no name keeps it at its path (see path_rule.py), and another file has the bytes for their other names.
- Replicated: other stores have just confirmed their copies, and this node has not promised to keep its own.
- Spare: it is a copy that spore made, and no pending replication depends on it.
- Backed up: the node has no peers, the user removed the file, and a bucket has the version.
- Disk full: free space is below `own_min_free_bytes`, and only spore's hard link keeps a file that its user removed.
- Headroom: the trainer has removed the original of an unreplicated save, and its next save needs the space.

A user's own file is deleted only by an explicit delete of its name, or under `delete_originals_after`. The manifest
changes first and the file is unlinked afterwards. The gate checks the reason again after the commit, because a put or a
fetch may need the bytes by then. Only on the last two reasons is the file unlinked first, because the commit may need
that space.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import filterfalse

from protocol.chunks import CHUNK_BYTES
from protocol.clock import SCANNED_MAX, scanned, stamp_ms
from protocol.context import Context, Continuation, Failure
from protocol.effects import Unlink
from protocol.events import DiskChanged
from protocol.fleet import WATCH_KIND
from protocol.gossip.members import Membership
from protocol.gossip.rumors import pages
from protocol.log_events import LogEvent
from protocol.messages import RowsMessage
from protocol.names import (
    called,
    is_composite,
    is_held,
    private_facts,
)
from protocol.replication.path_rule import claims, deletes_users_file, files_of, is_ours, names_at
from protocol.replication.pending import ReplicationBacklog
from protocol.retention.versions.removals import removed_of
from protocol.retention.versions.retirements import is_held_version
from protocol.retention.versions.series import Series
from protocol.shares.records import is_shared
from protocol.values import (
    NO_DIGEST,
    ROTATED_MARK,
    SPACE_MARK,
    Batch,
    Digest,
    Holding,
    NodeId,
    Place,
    Record,
    RecordKey,
    Rows,
    State,
    StoreId,
)

BACKED_UP_MS = 2_000  # between checks for removed files that a bucket has: the trainer needs that disk space soon
UNLINK_MS = 30_000  # an unlink that the driver has not confirmed by then has failed
MEASURED_MS = 1_000  # a measurement that arrives this long after an unlink includes the freed space
HEADROOM_MS = 5_000  # after a volume was measured, `retention.space.held_saves` decides about parts of saves this long
EXPIRIES_LOGGED, EXPIRIES_MS = 20, 600_000  # a window of game files would displace all other events within seconds
DISK_FULL = "its file had been removed, and the disk fell below min_free_bytes"
CONFIRMED = "it was older than delete_originals_after, and its holders had confirmed their copies"
HEADROOM = "its file had been removed, and the next save needed the space"


@dataclass(frozen=True, slots=True)
class _Drop:
    """The effects of dropping some versions of one name."""

    live: tuple[Record, ...]  # the dropped versions that have content
    versions: Sequence[Record]  # all versions of the name, newest first
    removable: list[Place]  # the files whose content no other version has
    unclaimed: list[Place]  # the files that must leave the name's paths, whoever else has their content
    replicas: set[Digest]  # the content that stops counting against `max_bytes`
    batch: Batch


class Deletions:
    """Commits deletions, and unlinks the files that are still unneeded afterwards."""

    def __init__(
        self,
        ctx: Context,
        backlog: ReplicationBacklog,
        announce: Callable[[Rows], None],
        on_dropped: Callable[[Sequence[Record]], None],
        on_unclaimed: Callable[[Place, Record], None],
    ) -> None:
        """`on_dropped` gets the dropped versions, and `on_unclaimed` each file that must leave a version's path."""
        self.ctx = ctx
        self.backlog = backlog
        self.announce = announce
        self.on_dropped = on_dropped
        self.on_unclaimed = on_unclaimed
        self._vacating: dict[Digest, dict[str, int]] = {}  # the paths that files are leaving, each with a deadline
        self.promised: dict[Digest, int] = {}  # copies that this node confirmed to a peer, and until when it keeps them
        self.dropping: dict[RecordKey, None] = {}  # versions whose removal from the manifest is being committed
        # Durable versions whose private copy is kept because audited nodes hold the others; each with the removed file.
        self.postponed: dict[Record, Place | None] = {}
        self._for_writers: dict[NodeId, list[Holding]] = {}  # retractions to send at the end of this event
        self._expiries_ms: deque[int] = deque(maxlen=EXPIRIES_LOGGED)  # when the last ones were logged
        self._backed_up_due_ms = 0
        self._freeing: set[str] = set()  # paths that are being unlinked because the disk is full
        self._freeing_due_ms = 0
        self._headroom_until_ms = 0
        self.root_known_hlc = 0  # when the files of this start's first scan had been ingested

    # --- unreferenced bytes ---

    def drop_versions(self, drops: Sequence[Record], versions: Sequence[Record], failed: Failure) -> None:
        """Remove the versions in `drops` from the manifest, and delete the data that no other version shares.

        `versions` lists all versions of their name, newest first.
        """
        drop = self._plan_drop(drops, versions)
        keys = drop.batch.forget_records

        def committed() -> None:
            self._end_dropping(keys)
            self._finish_drop(drop)

        def not_committed(error: str) -> None:
            self._end_dropping(keys)
            failed(error)

        self.dropping.update(dict.fromkeys(keys))
        self.ctx.commit(drop.batch, committed, not_committed)

    def _plan_drop(self, drops: Sequence[Record], versions: Sequence[Record]) -> _Drop:
        """Choose the files to unlink, and build the manifest's change.

        A file in the root stays in the manifest until it is unlinked. Otherwise the next scan would ingest it as a new
        version, above its replacement or tombstone. A file modified after the delete is forgotten for that purpose.
        """
        dropped = dict.fromkeys(record.key for record in drops)
        live = tuple(record for record in drops if record.state is State.LIVE)
        digests = dict.fromkeys(record.digest for record in live if record.digest != NO_DIGEST)
        unshared = [digest for digest in digests if not self._is_shared(digest, dropped)]
        places = [place for digest in unshared for place in self.ctx.catalog.places(digest)]
        tombstone = versions[0] if versions and versions[0].state is State.DELETED else None
        replicas = set(unshared) - {record.digest for record in live if record.origin == self.ctx.node}
        named = [place for place in files_of(self.ctx, drops[0].name) if place.digest in digests]
        unclaimed = [place for place in named if all(each.key in dropped for each in claims(self.ctx, place))]
        leaving = []
        rewritten = []
        ignored = []
        for place in dict.fromkeys([*places, *unclaimed]):
            if is_ours(place) or (tombstone and place in named and self._deletes_original(tombstone, place, drops)):
                leaving.append(place)
                continue
            if tombstone is None and place in unclaimed and self._was_deleted_earlier(place, drops, versions):
                leaving.append(place)
                continue
            replicas.discard(place.digest)
            if tombstone is None or (place not in named and self._was_deleted(place.path)):
                continue  # the tombstone of its own name decides
            if _written_after(tombstone, place):
                rewritten.append(place.path)
            elif place.digest in unshared or not self._is_only_at(place.digest, [place.path]):
                ignored.append(place.left_alone())
        removable = [place for place in leaving if place.digest in unshared]
        retracted = (digest for digest in digests if digest in unshared or self._is_only_at(digest, rewritten))
        retractions = self.ctx.retractions(filter(self.ctx.has_stated, retracted))
        forget = (*(place.path for place in removable if place.private), *rewritten)
        changed = (*ignored, *self._as_replicas(leaving, versions))
        batch = Batch(Rows(holdings=retractions), changed, tuple(dropped), forget)
        return _Drop(live, versions, removable, [place for place in unclaimed if place in leaving], replicas, batch)

    def _as_replicas(self, leaving: Iterable[Place], versions: Sequence[Record]) -> list[Place]:
        """Relabel the user's files that a drop deletes, unless the name's tombstone alone proves that they must leave.

        The drop removes the versions from which that decision follows. If the agent is killed before the unlink, its
        next start finds replicas that no name claims, and `path_rule` removes them.
        """
        originals = filterfalse(is_ours, leaving)
        unproven = [place for place in originals if not deletes_users_file(self.ctx, versions[0], place)]
        return [replace(place, published=True) for place in unproven]

    def _is_only_at(self, digest: Digest, paths: Collection[str]) -> bool:
        return bool(paths) and all(place.path in paths for place in self.ctx.places(digest))

    def _end_dropping(self, keys: Iterable[RecordKey]) -> None:
        for key in keys:
            self.dropping.pop(key, None)

    def _finish_drop(self, drop: _Drop) -> None:
        """Announce a committed drop, and unlink its files."""
        for key in drop.batch.forget_records:  # a repair that began during the commit would otherwise never end
            self.backlog.drop(key)
            self.backlog.backups.forget(key)
        self.on_dropped(drop.live)
        self.announce(drop.batch.rows)
        self._queue_for_writers(drop.live, drop.batch.rows)
        borrowed = tuple(place for place in drop.removable if is_root_peers_file(self.backlog.members, place))
        ours = [place for place in drop.removable if place not in borrowed]
        unlinked = self.unlink_unreferenced(ours, drop.live, drop.replicas, borrowed)
        for original in filterfalse(is_ours, unlinked):  # a newer version cannot replace it, and waits for its path
            self.begin_vacating(original)
        shared = [place for place in drop.unclaimed if place not in unlinked]
        for place in shared:
            self.on_unclaimed(place, next(record for record in drop.live if record.digest == place.digest))
        for record in drop.live:
            self._report(record, drop.versions, [each for each in (*unlinked, *shared) if each.digest == record.digest])

    def _queue_for_writers(self, dropped: Sequence[Record], retractions: Rows) -> None:
        """Queue the retractions of parts for their writer if another node has retired them.

        Gossip may reach the writer only after our receipt for its next index, which it would then take for durable.
        """
        for part in dropped:
            if not (retractions and is_composite(part.name) and part.origin in self.backlog.members.sessions):
                continue
            retirement = self.ctx.retirement_record(part.name)
            if retirement is not None and retirement.origin != part.origin:
                self._for_writers.setdefault(part.origin, []).extend(retractions.holdings)

    def flush(self) -> None:
        """Send each writer the retractions of this event together, before any receipt of the same event."""
        queued = self._for_writers
        self._for_writers = {}
        for writer, holdings in queued.items():
            for page in pages(Rows(holdings=tuple(holdings))):
                self.ctx.send_first(writer, RowsMessage(page))

    def unlink_unreferenced(
        self,
        places: Iterable[Place],
        trash: tuple[Record, ...] = (),
        replicas: Collection[Digest] = (),
        borrowed: tuple[Place, ...] = (),
    ) -> tuple[Place, ...]:
        """Unlink and return those of the files whose data no version or pending replication needs."""
        unneeded = tuple(place for place in places if not self.is_referenced(place.digest))
        freed = tuple(dict.fromkeys(place.digest for place in unneeded if place.digest in replicas))
        self.ctx.emit(Unlink(unneeded, trash, freed, borrowed=borrowed))
        return unneeded

    def _is_shared(self, digest: Digest, dropped: Collection[RecordKey]) -> bool:
        """Whether a version that is not being dropped has these bytes."""
        staying = (r for r in self.ctx.catalog.sharers(digest) if r.key not in self.dropping)
        return self.ctx.coming(digest) or any(r.key not in dropped for r in staying)

    def is_referenced(self, digest: Digest) -> bool:
        return self.ctx.coming(digest) or bool(self.ctx.catalog.sharers(digest)) or self.backlog.has_pending(digest)

    def _deletes_original(self, tombstone: Record, place: Place, drops: Sequence[Record]) -> bool:
        """Whether deleting an artifact should also delete the user's original file.

        The file is kept if a scan found it after the delete, or if it belongs to a conflict copy.
        """
        digest = place.digest
        if SPACE_MARK in tombstone.meta:
            return False
        announcements = (each.seq for each in self.ctx.catalog.holdings(digest) if each.node == self.ctx.node)
        was_found_before = next(announcements, tombstone.hlc) < tombstone.hlc
        is_named = tombstone.deleted_version == (scanned(place.mtime_ns // 10**9), self.ctx.node)
        if tombstone.deletes(digest) and (is_named or 0 < self.root_known_hlc < tombstone.hlc):
            was_found_before = True  # another name may have announced its content again since
        originals = (record for record in drops if record.digest == digest and not record.conflict_of)
        return any(record.hlc >= SCANNED_MAX or was_found_before for record in originals)

    def _was_deleted_earlier(self, place: Place, drops: Sequence[Record], versions: Sequence[Record]) -> bool:
        """Whether a user deleted exactly this original, and the name was written again before we applied that."""
        tombstones = (each for each in versions if each.state is State.DELETED and each.deletes(place.digest))
        later = (each for each in tombstones if place.mtime_ns <= stamp_ms(each.hlc) * 1_000_000)
        return any(self._deletes_original(tombstone, place, drops) for tombstone in later)

    def _was_deleted(self, path: str) -> bool:
        """Whether a name of any kind that maps to this path has a tombstone."""
        newest = filter(None, map(self.ctx.current, names_at(self.ctx, path)))
        return any(record.state is State.DELETED for record in newest)

    def _report(self, record: Record, versions: Sequence[Record], unlinked: Sequence[Place]) -> None:
        """Log a deleted or expired version on each node that had its bytes. Superseded versions are routine."""
        if not unlinked:
            return
        tombstone = next((v for v in versions if v.state is State.DELETED and v.order > record.order), None)
        if tombstone is not None and tombstone.has_replacement:
            return
        event: LogEvent = "deleted"
        if tombstone is not None and SPACE_MARK in tombstone.meta:
            why = f"was deleted by {tombstone.origin} to make room for newer checkpoints"
        elif tombstone is not None:
            why = f"was deleted on {tombstone.origin}"
        elif record in removed_of(versions):
            why = "was deleted with `spore rm --version`"
        elif self.ctx.expired(record) and self._may_report_expiry():
            event = "expired"
            why = f"is older than expire_after of the kind {record.kind}"
        else:
            return
        own = [place.path for place in unlinked if not is_ours(place)]
        removed = f"the original file {own[0]}" if own else "its copy"
        message = f"{called(record.name)} ({record.digest.hex()[:12]}) {why}; this node removes {removed}"
        self.ctx.report("warning" if own else "info", event, f"{message} (`spore undelete` lists the trash)")

    def _may_report_expiry(self) -> bool:
        now_ms = self.ctx.now_ms
        if len(self._expiries_ms) == EXPIRIES_LOGGED and now_ms - self._expiries_ms[0] < EXPIRIES_MS:
            return False
        self._expiries_ms.append(now_ms)
        return True

    # --- unclaimed paths ---

    def vacate(self, place: Place, version: Record) -> None:
        """Move the file of a dropped version to the trash, unless it is our last one of content that is needed."""
        if len(self.ctx.places(place.digest)) > 1 or not self.is_referenced(place.digest):
            self.begin_vacating(place)
            is_kept = version in claims(self.ctx, place)  # it has only lost its path, so there is nothing to undelete
            self.ctx.emit(Unlink((place,), () if is_kept else (version,)))

    def begin_vacating(self, place: Place) -> None:
        """Note that a file is about to leave its path, so that no other copy is deleted as its duplicate."""
        self._vacating.setdefault(place.digest, {})[place.path] = self.ctx.now_ms + UNLINK_MS

    def end_vacating(self, place: Place) -> bool:
        """Note that a file is gone. Returns whether `begin_vacating` had announced that."""
        return self._vacating.get(place.digest, {}).pop(place.path, None) is not None

    def is_vacating(self, place: Place) -> bool:
        return place.path in self._vacating.get(place.digest, ())

    def has_vacating_file(self, digest: Digest) -> bool:
        return digest in self._vacating

    def _forget_vacated(self) -> None:
        now_ms = self.ctx.now_ms
        for digest, deadlines in list(self._vacating.items()):
            self._vacating[digest] = {path: due_ms for path, due_ms in deadlines.items() if now_ms < due_ms}
            if not self._vacating[digest]:
                del self._vacating[digest]

    # --- replicated bytes ---

    def is_needed(self, digest: Digest) -> bool:
        """Whether we have promised a peer to keep some content, or a replication or a put needs it."""
        if digest in self.promised or self.backlog.of(digest) or self.backlog.has_pending(digest):
            return True
        return self.ctx.coming(digest) or self.ctx.logging(digest)

    def delete_originals(self, digest: Digest, originals: Sequence[Place]) -> None:
        """Delete a user's files that `retention.originals` has chosen, and whose holders have just confirmed.

        If the driver keeps one, the sweep announces it again once its version lacks copies.
        """
        is_last = self.ctx.states(digest) and self._is_only_at(digest, [place.path for place in originals])
        rows = Rows(holdings=(self.ctx.holding(digest, False),) if is_last else ())

        def done() -> None:
            self.announce(rows)
            if self.is_needed(digest) or (is_last and self.ctx.states(digest)):
                return
            for place in originals:
                self.ctx.emit(Unlink((place,), why=CONFIRMED, only_unused=True))

        self.ctx.commit(Batch(rows), done)

    def may_evict(self, digest: Digest) -> bool:
        """Whether nothing needs our copy, and it is neither a user's file nor a root peer's."""
        if self.is_needed(digest):
            return False
        ours = self.ctx.holders_in_store(digest)
        return ours in ([], [self.ctx.node]) and all(map(is_ours, self.ctx.places(digest)))

    def evict(self, digest: Digest, confirmed: Collection[StoreId], then: Continuation) -> bool:
        """Delete this node's replica, given the stores that have just confirmed theirs. Returns False if it is kept."""
        if all(store == self.ctx.store for store in confirmed) or not self.may_evict(digest):
            return False
        self._withdraw(digest, then)
        return True

    def _withdraw(self, digest: Digest, then: Continuation) -> None:
        """Stop advertising our copy of a digest, then unlink its files and call `then`. The records are kept."""
        places = tuple(self.ctx.places(digest))
        rows = Rows(holdings=(self.ctx.holding(digest, False),) if self.ctx.states(digest) else ())
        # A file in the root stays in the manifest until it is unlinked, or a scan would ingest it as a user's new file.
        forget = tuple(place.path for place in places if place.private)

        def done() -> None:
            self.announce(rows)
            if not (self.ctx.coming(digest) or self.ctx.is_listed(digest)):
                own = any(record.origin == self.ctx.node for record in self.ctx.catalog.sharers(digest))
                self.ctx.emit(Unlink(places, replicas=() if own or not places else (digest,)))
                then()

        self.ctx.commit(Batch(rows, forget_places=forget), done)

    # --- spare copies ---

    def unlink_spare(self, places: Iterable[Place]) -> None:
        """Unlink spore's own copies that the manifest no longer lists, unless a pending replication needs them."""
        unlisted = (place for place in places if is_ours(place) and self.ctx.catalog.place(place.path) is None)
        spare = (place for place in unlisted if self.ctx.place(place.path) is None)  # a put may be listing it again
        unneeded = tuple(place for place in spare if not (place.private and self.backlog.of(place.digest)))
        self.ctx.emit(Unlink(unneeded))

    def needs_no_link(self, digest: Digest, records: Sequence[Record]) -> bool:
        """Whether the driver may remove a hard link that a crash has left. `records` are the versions with its content.

        Each must be durable without the nodes that have just run `spore safe`, whose audit may have counted the link.
        """
        if not records or self.ctx.coming(digest) or self.backlog.of(digest):
            return False
        return all(record not in self.postponed and self.backlog.stays_durable(record) for record in records)

    # --- backed-up bytes ---

    def tick(self) -> None:
        """On a node without peers, delete the private copies of removed files once a bucket has them."""
        self._forget_vacated()
        if self.ctx.now_ms < self._backed_up_due_ms or not self.backlog.is_alone:
            return
        self._backed_up_due_ms = self.ctx.now_ms + BACKED_UP_MS
        self.backlog.settle_backed_up()
        for digest in dict.fromkeys(pending.record.digest for pending in self.backlog.open.values() if pending.removed):
            if self._is_backed_up(digest):
                self._drop_backed_up(digest)

    def _is_backed_up(self, digest: Digest) -> bool:
        if self.ctx.coming(digest) or not self.ctx.is_hidden(digest):
            return False
        if any(is_held_version(self.ctx, pending.record) for pending in self.backlog.of(digest)):
            return False  # a guest cannot read its input from the bucket
        return all(pending.removed and self.backlog.is_backed_up(pending.record) for pending in self.backlog.of(digest))

    def _drop_backed_up(self, digest: Digest) -> None:
        records = [pending.record for pending in self.backlog.of(digest)]

        def release() -> None:
            for record in records:
                self.backlog.release(record)

        self._withdraw(digest, release)

    # --- a full disk ---

    def on_disk_changed(self, disk: DiskChanged, series: Series) -> None:
        """When the disk is nearly full, unlink spore's hard links to unreplicated files that their user has deleted.

        Files that another store has are unlinked first, then the oldest. The newest checkpoint of a series is unlinked
        only if free space is still below `own_min_free_bytes` afterwards and no other such file is left.
        """
        missing_bytes = self.ctx.routing.own_min_free_bytes - (disk.capacity_bytes - disk.used_bytes)
        if disk.trouble or not disk.sole_links or missing_bytes <= 0 or self.ctx.now_ms < self._freeing_due_ms:
            return
        removed = self._removed_files(frozenset(disk.sole_links))
        if self.ctx.now_ms < self._headroom_until_ms:
            removed = [(record, place) for record, place in removed if not self._is_part_of_held_save(record)]
        newest = {place for record, place in removed if series.is_newest_checkpoint(record)}
        places = list(dict.fromkeys(place for _, place in removed))
        chosen: list[Place] = []
        for place in [place for place in places if place not in newest] or places:
            if missing_bytes > 0:
                chosen.append(place)
                missing_bytes -= place.size
        if chosen:
            self._freeing = {place.path for place in chosen}
            self._freeing_due_ms = self.ctx.now_ms + UNLINK_MS
            self.ctx.emit(Unlink(tuple(chosen), why=DISK_FULL))

    def note_volume_measured(self) -> None:
        """Leave the parts of saves to `retention.space.held_saves`, which knows the saves that must stay longest."""
        self._headroom_until_ms = self.ctx.now_ms + HEADROOM_MS

    def _is_part_of_held_save(self, record: Record) -> bool:
        if not is_composite(record.name) or record.size <= CHUNK_BYTES or record.key not in self.backlog.open:
            return False
        return is_shared(record) or (record.kind == WATCH_KIND and ROTATED_MARK in record.meta)

    def give_up(self, places: Sequence[Place]) -> None:
        """Unlink spore's files of an unreplicated save, which `retention.space.held_saves` has chosen and reported."""
        file_counts = Counter(place.digest for place in places)
        for digest, file_count in file_counts.items():
            if len(self.ctx.places(digest)) > file_count:
                continue  # another file has the content
            for pending in self.backlog.of(digest):
                pending.kept = False  # the withdrawal then reports an artifact as lost
                if is_composite(pending.record.name) and pending.own and not pending.receipts:
                    self.backlog.release(pending.record)
        self.ctx.emit(Unlink(tuple(place for place in places if place.private), why=HEADROOM))

    def on_withdrawn(self, place: Place) -> None:
        """Note that a file was unlinked. After the last one chosen to free space, resume checking free space."""
        if self._freeing == {place.path}:
            self._freeing_due_ms = self.ctx.now_ms + MEASURED_MS
        self._freeing.discard(place.path)

    def _removed_files(self, sole_links: Collection[str]) -> list[tuple[Record, Place]]:
        """Return the user-deleted files that only spore's hard link keeps, with their records, in deletion order."""
        idle = (r for r in self.postponed if not (self.backlog.has_pending(r.digest) or self.ctx.coming(r.digest)))
        found = [(r, place) for r in idle for place in self.ctx.places(r.digest) if place.path in sole_links]
        ranked = sorted(self.backlog.own_open(), key=lambda d: (not self.backlog.counting(d.receipts), d.record.hlc))
        for pending in ranked:
            digest = pending.record.digest
            places = [] if pending.kept or self.ctx.coming(digest) else self.ctx.places(digest)
            if all(is_held(place.path) for place in places):
                found += [(pending.record, place) for place in places if place.path in sole_links]
        return found


def _written_after(tombstone: Record, place: Place) -> bool:
    """Whether a user wrote this file after its name was deleted."""
    return place.mtime_ns > stamp_ms(tombstone.hlc) * 1_000_000 and not tombstone.deletes(place.digest)


def is_root_peers_file(members: Membership, place: Place) -> bool:
    """Whether a file belongs to another node on our root, which may need it for an unsent or unknown version.

    That node deletes the file when it returns. Otherwise `shared_roots.takeover` does after a day, if that node had
    announced the file.
    """
    owner = owner_of(place)
    ctx = members.ctx
    row = members.row(owner) if owner not in ("", ctx.node) else None
    return row is not None and row.store == ctx.store and owner not in members.removed


def owner_of(place: Place) -> NodeId:
    """Return the node that a private file's name mentions, or ""."""
    facts = private_facts(place.path.rstrip("/").rpartition("/")[2]) if place.private else None
    return facts[1] if facts else ""
