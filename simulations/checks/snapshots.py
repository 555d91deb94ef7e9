"""The oracle's rules for streams. It knows the true content and ancestry of every snapshot, and reads the disks.

A snapshot is *promised* once its writer reports it as durable. It is *released* once a user deletes its stream, or a
writer that descends from it prunes it and has a replicated snapshot. A promised snapshot that is not released must be
whole on the disks, unless faults destroyed all remote copies of a part before they could be repaired.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from protocol.composites import Position, position_of, retired_epoch, retirement_name, retirement_of
from protocol.holds import HELD, hold_of
from protocol.names import INDEX_KIND, OWN_FOLDER, called, is_composite
from protocol.values import NO_DIGEST, Digest, NodeId, Record
from simulations.checks.failures import Failure
from simulations.checks.oracle import Oracle
from simulations.engine.disks import LocalDisk, StoreDisk


@dataclass(slots=True, eq=False)
class TrueSnapshot:
    """A snapshot as its writer meant it, whether or not its commit succeeded. The last digest is its index's."""

    name: str
    writer: NodeId
    store: StoreDisk  # the writer's at that time
    digests: tuple[Digest, ...]
    parent: TrueSnapshot | None
    promised: bool = False
    released: bool = False

    @property
    def position(self) -> Position:
        return position_of(self.name)

    def lineage(self) -> Iterator[TrueSnapshot]:
        """Yield this snapshot and its ancestors, newest first."""
        each: TrueSnapshot | None = self
        while each is not None:
            yield each
            each = each.parent


@dataclass(frozen=True, slots=True)
class Deletion:
    """A user's deletion of a stream, with the retirement of one part's epoch and that part's holders at the time."""

    node: NodeId
    at_ms: int
    retirement: str
    holders: frozenset[StoreDisk]


class SnapshotRules:
    def __init__(self, oracle: Oracle) -> None:
        self.oracle = oracle
        self.snapshots: dict[str, TrueSnapshot] = {}  # by the name of the index
        self.digests: set[Digest] = set()  # of all parts and indexes
        self._deletions: dict[Digest, list[Deletion]] = {}  # of the streams that have this part

    # --- what writers and users do ---

    def committing(self, name: str, writer: NodeId, digests: tuple[Digest, ...], parent: str) -> None:
        self.snapshots[name] = TrueSnapshot(
            name, writer, self.oracle.stores[writer], digests, self.snapshots.get(parent)
        )
        self.digests.update(digests)

    def counted_for_pruning(self, index: Record) -> None:
        """Check a snapshot that a writer's retention takes as durable. No user is told so."""
        if not self._was_retired_elsewhere(self.snapshots[index.name], index):
            self.reported_durable(index)

    def reported_durable(self, index: Record) -> None:
        """Check that every part has its copies now, or had them until a loss that has not reached the writer.

        A user who deletes the stream destroys, like a fault, the copy of each holder that learns of it.
        """
        snapshot, oracle = self.snapshots[index.name], self.oracle
        if snapshot.promised or snapshot.released:
            return
        snapshot.promised, own = True, oracle.stores[snapshot.writer]
        for digest in snapshot.digests:
            holders = {store for store in oracle.distinct_stores() if store is not own and store.holds(digest)}
            lost = self._destroyed(digest) | self._deleted_on(digest)
            unnoticed = lost & oracle.countable(snapshot.writer, digest)
            count = len((holders | unnoticed) - {own})
            if count < oracle.needed(index) and not oracle.rests_in_bucket(digest):
                oracle.violation(
                    f"{snapshot.writer} reported {index.name} as durable, and a part has {count} copies",
                    Failure.WRONG_SAFE,
                )

    def pruning(self, head: Record, keep: int) -> None:
        """Release the ancestors beyond the newest `keep`, if a later snapshot of their line has been replicated."""
        is_replaced = False
        for distance, snapshot in enumerate(self.snapshots[head.name].lineage()):
            snapshot.released |= is_replaced and distance >= keep
            is_replaced = is_replaced or self._was_replicated(snapshot, head)

    def retiring_predecessors(self, stream: str) -> None:
        """Release the ancestors of each snapshot that has a copy, and promise that copy in its place."""
        for name, snapshot in list(self.snapshots.items()):
            for copy in self._copies_of(snapshot, self.oracle.by_name) if called(name) == stream else ():
                self.snapshots.setdefault(copy, replace(snapshot, name=copy, parent=None))
                for ancestor in snapshot.lineage():
                    ancestor.released = True

    def _copies_of(self, snapshot: TrueSnapshot, names: Iterable[str]) -> list[str]:
        """Return the indexes among `names` that are the last of a copy `NAME~…`, and have a snapshot's position."""
        prefix = f"{INDEX_KIND}/{called(snapshot.name)}~"
        last = {name.rpartition("/")[0]: name for name in sorted(each for each in names if each.startswith(prefix))}
        return [name for name in last.values() if position_of(name) == snapshot.position]

    def lacks_copy(self, head: Record, disk: LocalDisk) -> bool:
        """Whether a manifest has no copy of a replaced machine's last surviving snapshot, or of a later one."""
        epoch = position_of(head.name).epoch
        line = (each for each in self.snapshots[head.name].lineage() if each.position.epoch == epoch)
        last = next((each for each in line if self._survives(each, head, disk)), None)
        if last is None or last.released:
            return False
        later = (each for each in self.snapshots.values() if last in each.lineage())
        return not any(self._copies_of(each, disk.catalog.tables.names) for each in later)

    def _survives(self, snapshot: TrueSnapshot, head: Record, disk: LocalDisk) -> bool:
        """Whether a replaced machine's snapshot can be assembled. One remote copy is enough if its records arrived."""
        oracle = self.oracle
        if self._was_replicated(snapshot, head, oracle.written_on(head)):
            return all(map(oracle.elsewhere, snapshot.digests))
        stores = [store for node, store in oracle.stores.items() if node not in (*oracle.gone, snapshot.writer)]
        is_held = all(any(store.holds(digest) for store in stores) for digest in snapshot.digests)
        return is_held and is_listed(snapshot.name, snapshot.digests, disk)

    def deleting(self, stream: str, node: NodeId) -> None:
        """Release the snapshots that a deleting node knew of, and the earlier ones of their epochs."""
        disk, now_ms = self.oracle.disks[node], self.oracle.schedule.now_ms
        last: dict[str, int] = {}
        for name in (name for name in disk.catalog.tables.names if is_composite(name) and called(name) == stream):
            epoch, number = position_of(name)
            last[epoch] = max(number, last.get(epoch, -1))
            for record in disk.catalog.versions(name):  # the deletion may reach any holder before the writer
                holders = frozenset(store for store in self.oracle.distinct_stores() if store.holds(record.digest))
                deletion = Deletion(node, now_ms, retirement_name(stream, epoch), holders)
                self._deletions.setdefault(record.digest, []).append(deletion)
        for snapshot in self.snapshots.values():
            snapshot.released |= snapshot.position.number <= last.get(snapshot.position.epoch, -1)

    def _deleted_on(self, digest: Digest) -> set[StoreDisk]:
        """Return the holders of a part that have committed a user's deletion of its stream."""
        oracle = self.oracle
        stores = set()
        for deletion in self._deletions.get(digest, ()):
            written = (key for key in oracle.by_name.get(deletion.retirement, {}) if key.origin == deletion.node)
            keys = {key for key in written if oracle.first_ms.get(key, -1) >= deletion.at_ms}
            for node, store in oracle.stores.items():
                if store in deletion.holders and not keys.isdisjoint(oracle.committed_by(node)):
                    stores.add(store)
        return stores

    def _was_retired_elsewhere(self, snapshot: TrueSnapshot, index: Record) -> bool:
        """Whether a snapshot had its copies, and another node has pruned it without its writer's knowledge."""
        oracle = self.oracle
        name = retirement_name(called(index.name), snapshot.position.epoch)
        known = map(retirement_of, oracle.disks[snapshot.writer].catalog.versions(name))
        is_known = any(retirement is not None and retirement.lists(snapshot.position.number) for retirement in known)
        return oracle.superseded(index) and not is_known and self._was_replicated(snapshot, index)

    def _was_replicated(self, snapshot: TrueSnapshot, like: Record, own: StoreDisk | None = None) -> bool:
        """Whether a snapshot has had its copies outside `own`, which is by default its writer's current store."""
        oracle = self.oracle
        own = own or oracle.stores[snapshot.writer]
        others = [store for store in oracle.distinct_stores() if store is not own]
        counts = ((digest, sum(digest in store.held_since for store in others)) for digest in snapshot.digests)
        index = next(iter(oracle.by_name.get(snapshot.name, {}).values()), like)
        return all(count >= oracle.needed(index) or self._is_backed_up(digest) for digest, count in counts)

    def _is_backed_up(self, digest: Digest) -> bool:
        oracle = self.oracle
        return len(oracle.stores) == 1 and (oracle.in_bucket(digest) or digest in oracle.lost_backups)

    def is_destroyed(self, snapshot: TrueSnapshot, digest: Digest, needed: int) -> bool:
        """Whether faults left no time to repair a part. The writer's copy counts only if no others were promised."""
        stores = self.oracle.distinct_stores()
        remote = [store for store in stores if store is not snapshot.store]
        if self.oracle.destroyed_copies.outran_repair(digest, needed, remote):
            return True
        return not snapshot.promised and self.oracle.destroyed_copies.outran_repair(digest, needed, stores)

    def _destroyed(self, digest: Digest) -> set[StoreDisk]:
        return {store for _, store in self.oracle.destroyed.get(digest, ())}

    # --- checks ---

    def _kept(self) -> Iterator[tuple[TrueSnapshot, Record]]:
        for name, snapshot in self.snapshots.items():
            index = next(iter(self.oracle.by_name.get(name, {}).values()), None)
            if snapshot.promised and not snapshot.released and index is not None:
                yield snapshot, index

    def check(self) -> None:
        """Assemble every snapshot that is promised and kept from the bytes on the disks."""
        oracle = self.oracle
        for snapshot, index in self._kept():
            absent = [digest for digest in snapshot.digests if not oracle.elsewhere(digest)]
            if absent and not self._is_excused(snapshot, index):
                snapshot.released = True  # one report is enough
                oracle.violation(
                    f"{index.name} was durable and is kept, and no disk has its part {absent[0].hex()[:12]}",
                    Failure.LOSS,
                )

    def _is_excused(self, snapshot: TrueSnapshot, index: Record) -> bool:
        """Whether the faults exceeded the promise. From then on, the snapshot may be retired like an incomplete one."""
        oracle = self.oracle
        for digest in snapshot.digests:
            beyond = self.is_destroyed(snapshot, digest, oracle.needed(index)) or self._is_backed_up(digest)
            snapshot.released |= beyond and not oracle.elsewhere(digest)
        return snapshot.released

    def judge(self, living: dict[NodeId, LocalDisk]) -> None:
        """At the end, check that nodes list the kept snapshots, and that no part has a path or lacks a record."""
        self.check()
        oracle = self.oracle
        for node, disk in living.items():
            catalog, store = disk.catalog, oracle.stores[node]
            listed = {
                (position_of(r.name).epoch, r.digest) for r in catalog.tables.records.values() if is_composite(r.name)
            }
            for snapshot, index in self._kept():
                whole = all((snapshot.position.epoch, digest) in listed for digest in snapshot.digests)
                is_forgotten = any(self.is_destroyed(snapshot, d, oracle.needed(index)) for d in snapshot.digests)
                # A single node's new machine gets the records with `adopt` from the bucket, which is not simulated.
                is_earlier = oracle.written_on(index) is not store or index.key not in oracle.committed_by(node)
                is_unknown = oracle.has_forgotten(node) and is_earlier
                is_forgotten |= is_unknown and all(map(self._is_backed_up, snapshot.digests))
                if not (whole or is_forgotten or self._is_excused(snapshot, index)):
                    oracle.violation(
                        f"{index.name} was durable and is kept, and {node} lacks some of its records", Failure.LOSS
                    )
            for path, file in store.files.items():
                if file.digest in self.digests and not path.startswith(f"{OWN_FOLDER}/"):
                    oracle.violation(f"{node} has published a part of a stream at {path}", Failure.WRONG_CONTENT)

    def garbage(self, node: NodeId, disk: LocalDisk, clock_ms: int = 0) -> list[str]:
        """Describe the retired records and the unreferenced parts that a node of this release still has.

        A node that has rejoined keeps all its files, because it no longer knows their records.
        """
        catalog, problems = disk.catalog, []
        records = [record for record in catalog.tables.records.values() if is_composite(record.name)]
        if retired := [record for record in records if is_retired_on(disk, record, clock_ms)]:
            problems.append(f"{node} still lists {len(retired)} retired records, such as {retired[0].name}")
        places = (place for place in catalog.tables.places.values() if place.digest in self.digests and disk.known)
        if unreferenced := [place.path for place in places if not catalog.sharers(place.digest)]:
            problems.append(f"{node} still stores {len(unreferenced)} retired parts, such as {unreferenced[0]}")
        rows = [r.name for r in catalog.tables.records.values() if r.digest == NO_DIGEST and retired_epoch(r.name)]
        if len(rows) > len(set(rows)):
            problems.append(f"{node} still has {len(rows)} retirements of {len(set(rows))} epochs")
        return self.oracle.waste(problems)


def is_listed(index_name: str, digests: Iterable[Digest], disk: LocalDisk) -> bool:
    """Whether a manifest has a snapshot's index, and a record of its epoch for each part."""
    if not disk.catalog.versions(index_name):
        return False
    epoch = position_of(index_name).epoch
    sharers = (disk.catalog.sharers(digest) for digest in digests)
    return all(any(is_composite(r.name) and position_of(r.name).epoch == epoch for r in each) for each in sharers)


def is_retired_on(disk: LocalDisk, record: Record, clock_ms: int = 0) -> bool:
    """Whether the newest retirement in a manifest applies to a part or an index, and no hold overrides it."""
    stream, (epoch, number) = called(record.name), position_of(record.name)
    retirement = retirement_of(next(iter(disk.catalog.versions(retirement_name(stream, epoch))), None))
    if retirement is None or not retirement.lists(number):
        return False
    held = [name for name in disk.catalog.tables.names if name.startswith(f"{HELD}/{stream}/{epoch}/")]
    holds = (hold_of(disk.catalog.versions(name)[0]) for name in held)
    if any(hold is not None and hold.is_active(clock_ms) and hold.keeps(number) for hold in holds):
        return False
    if retirement.through is None:
        return retirement.author == record.origin  # only its writer may retire an epoch without a condition
    later = (name for name in disk.catalog.tables.names if name.startswith(f"spore-index/{stream}/{epoch}/"))
    return all(position_of(name).number <= retirement.through for name in later)
