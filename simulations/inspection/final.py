"""The liveness and safety checks that must pass after all faults are healed."""

from protocol.clock import stamp_ms
from protocol.composites import EPOCH_RECORDS_MAX, artifact_name, position_of, retired_epoch
from protocol.holds import HELD, Hold, hold_of
from protocol.names import is_composite, publishable
from protocol.placement.lanes import in_filter
from protocol.replication.cleanups import CLEANED
from protocol.retention.forgetting import described_host
from protocol.shares.records import is_shared
from protocol.values import (
    JOB_NODES,
    NO_DIGEST,
    ROTATED_MARK,
    Digest,
    NodeId,
    Record,
    RecordKey,
    State,
    StoreId,
    text_in,
)
from simulations.checks.failures import Failure
from simulations.checks.oracle import Promise
from simulations.checks.retention import copies_kept, has_expired, is_outgrown
from simulations.engine.disks import StoreDisk
from simulations.fakes.environment import Environment
from simulations.fakes.node import SimNode
from simulations.inspection.shared_roots import unserved_copies

DAY_MS = 86_400_000
TOMBSTONE_MS = 120 * DAY_MS  # as the manual promises, whatever the product's constants are
FORGOTTEN_MS = 60 * DAY_MS


class Verdict:
    def __init__(self, env: Environment, nodes: dict[NodeId, SimNode]) -> None:
        self.env = env
        self.oracle = env.oracle
        self.nodes = nodes
        self.lost: list[str] = []

    def living(self) -> list[SimNode]:
        return [self.nodes[name] for name in sorted(self.nodes) if self.nodes[name].up]

    # --- liveness ---

    def unconverged(self) -> list[str]:
        """Describe what has not converged yet, cheapest checks first. Empty if the cluster has converged."""
        absent = [f"{node.name} has not restarted yet" for node in self.nodes.values() if node.switched_off]
        absent += [f"{node.name} has no root yet" for node in self.nodes.values() if node.store.gone and not node.gone]
        if absent:
            return absent
        living = self.living()
        if not living:  # a SIGTERM can end the last agent after the faults have healed
            return [f"{node.name} has not restarted yet" for node in self.nodes.values() if not node.gone]
        folds = {node.disk.catalog.sketch().fold(): node.name for node in living}
        if len(folds) > 1 and not (self.may_differ() and self._agree(living)):
            return [f"{' and '.join(sorted(folds.values()))} do not have the same rows"]
        problems = [problem for node in living for problem in self._open_in(node)] + unserved_copies(living)
        if problems:
            return problems
        distinct = living if len(folds) > 1 else living[:1]
        return self._few_copies() + [problem for node in distinct for problem in self._undeleted(node)]

    def _undeleted(self, node: SimNode) -> list[str]:
        """Describe deleted versions that a node still lists. If a crash interrupts a delete, the next sweep ends it."""
        catalog = node.disk.catalog
        named = [list(catalog.versions(name)) for name, keys in catalog.tables.names.items() if len(keys) > 1]
        risen = [version for versions in named for version in versions if self._is_resurrected(version, versions)]
        return [f"on {node.name} a deleted version of {version.name} is still listed" for version in risen]

    def may_differ(self) -> bool:
        """Whether final manifests may differ: there are expiring artifacts or lost ones."""
        may_expire = any(kind.expire_after_seconds for kind in self.oracle.fleet.kinds)
        if may_expire or self._futile_digests():
            return True
        return any(map(self._held_by_slow_clock, self.living()))

    def _is_kept_for_slow_clock(self, record: Record) -> bool:
        """Whether only a node with a slow clock still protects a part or an index, which the others refuse."""
        if not is_composite(record.name) or not self.oracle.superseded(record):
            return False
        position = position_of(record.name)
        holds = (hold for node in self.living() for hold in self._held_by_slow_clock(node))
        return any(hold.position.epoch == position.epoch and hold.keeps(position.number) for hold in holds)

    def _held_by_slow_clock(self, node: SimNode) -> list[Hold]:
        """Return the protections that are in force by this node's clock, and have ended by another's."""
        latest_ms = max(each.clock_ms() for each in self.living())
        holds = filter(None, map(hold_of, node.disk.catalog.below(HELD, EPOCH_RECORDS_MAX)))
        active = (hold for hold in holds if hold.is_active(node.clock_ms()))
        return [hold for hold in active if not hold.is_active(latest_ms)]

    def offers_in_vain(self) -> bool:
        """Whether an origin still offers a version that expired, or was lost with a root, before it was replicated."""
        pending = (entry.record for node in self.living() for entry in node.disk.pending())
        return bool(self._futile_digests()) or any(has_expired(self.oracle, record) for record in pending)

    def _agree(self, living: list[SimNode]) -> bool:
        """Whether all manifests are equal, apart from rows that may legitimately exist on only some nodes."""
        common = frozenset.intersection(*(frozenset(node.disk.catalog.tables.prints) for node in living))
        return len({self._prints(node) | common for node in living}) == 1

    def _prints(self, node: SimNode) -> frozenset[int]:
        rows = node.disk.catalog.tables.prints.items()
        return frozenset(key for key, row in rows if not (isinstance(row, Record) and self.is_left_over(node, row)))

    def is_left_over(self, node: SimNode, record: Record) -> bool:
        """Whether a record may legitimately exist on only some nodes at the end of the run.

        A version that expires before it is replicated stays on its origin alone, because the peers reject it.
        The origin of a version that was lost with its root lists and offers it, and the peers drop it again.
        A node with a slow clock keeps a protected snapshot longer.
        """
        if self._is_kept_for_slow_clock(record):
            return True
        if record.origin in self.oracle.former and self.nodes[record.origin].disk.protects(record.digest):
            return self.oracle.lost_with_root(record.origin, record.digest) or has_expired(self.oracle, record)
        return node.disk.protects(record.digest) and has_expired(self.oracle, record)

    def _open_in(self, node: SimNode) -> list[str]:
        core = node.core
        futile = self._futile_digests() | self._unfitting_digests(node)
        futile |= {entry.record.digest for entry in node.disk.pending() if has_expired(self.oracle, entry.record)}
        kept = [each.record for each in core.backlog.open.values() if self._is_kept_for_slow_clock(each.record)]
        futile |= {record.digest for record in kept}
        incoming = [each for each in core.inbound.incoming.values() if not _only(each.offered, futile)]
        offers = [offer for lane in core.outbound.lanes.values() for offer in lane.offers.values()]
        pending = [each.record for each in core.backlog.open.values() if each.record not in kept]
        counts = (
            ("pending replications", sum(not self._is_unreplicable(record) for record in pending)),
            ("incoming transfers", len(incoming)),
            ("artifacts being pulled", len(core.swarms.under_way.keys() - futile)),
            ("digests arriving", len(core.inbound.arriving.keys() - futile)),
            ("commits in progress", len(core.ctx._started)),
            ("rows shown before they are durable", len(core.ctx._records) + len(core.ctx._holdings)),
            ("entries in its WAL", len([e for e in node.disk.pending() if not self._is_unreplicable(e.record)])),
            ("replicas advertised on a lost store", self._former_holdings(node)),
            ("requests waiting", core.backlog.waiting()),
        )
        problems = [f"{node.name} still has {count} {what}" for what, count in counts if count]
        if open_offers := sum(not _only(offer.records, futile) for offer in offers):
            problems += self.oracle.waste([f"{node.name} still has {open_offers} offers open"], Failure.WASTE)
        return problems + self.oracle.waste(self._abandoned_uploads(node))

    def _abandoned_uploads(self, node: SimNode) -> list[str]:
        """Describe leftover chunks on this node that were uploaded from files whose writer never finished them."""
        left = []
        for (origin, number), upload in node.store.uploads.items():
            sender = self.nodes[origin]
            file = sender.watcher.speculative_uploader.files.get(number) if sender.up else None
            if file is None or not file.became:
                left.append(
                    f"{node.name} still keeps a speculative upload of {upload.name}, which {origin} never finished"
                )
        return left

    def _futile_digests(self) -> set[Digest]:
        """Return unreplicated digests whose storage was lost. Their origin offers them in case the disk returns."""
        pending = (
            (name, entry.record.digest) for name in self.oracle.former for entry in self.nodes[name].disk.pending()
        )
        return {digest for name, digest in pending if self.oracle.lost_with_root(name, digest)}

    def _unfitting_digests(self, node: SimNode) -> set[Digest]:
        """The digests that a node keeps offering or fetching, because too few stores have space for them."""
        offered = [
            record for lane in node.core.outbound.lanes.values() for o in lane.offers.values() for record in o.records
        ]
        offered += [record for each in node.core.inbound.incoming.values() for record in each.offered]
        stores = self.living()
        full = (
            r for r in offered if any(not (n.store.holds(r.digest) or n.blobstore.has_space(r.size)) for n in stores)
        )
        return {record.digest for record in full if self._is_unreplicable(record)}

    def _former_holdings(self, node: SimNode) -> int:
        """Count the existing versions that a node still advertises as held on a store that it has lost."""
        former = [store.store for store in self.oracle.former.get(node.name, ()) if self._is_unused(store.store)]
        tables = node.disk.catalog.tables
        stated = (h for h in tables.holdings.values() if h.node == node.name and h.present) if former else ()
        return sum(holding.store in former and holding.digest in tables.sharers for holding in stated)

    def _is_unused(self, store: StoreId) -> bool:
        return all(node.store.store != store for node in self.living())

    def _is_unreplicable(self, record: Record) -> bool:
        """Whether a version cannot be replicated: too few stores or domains have space, or it expired or was lost."""
        if self.oracle.lost_with_root(record.origin, record.digest) or has_expired(self.oracle, record):
            return True
        taking, eligible, needed = self._taking(record), self._eligible(record), self._needed(record)
        if is_shared(record):  # copies on a job's hosts do not count when the other stores are full
            outside = {node.store.store for node in self.living() if not _is_host(record, node.name)}
            if len(outside.intersection(eligible)) < min(needed, max(1, len(outside.intersection(taking)))):
                return True
        domains = {node.store.store: self.env.fleet.domain(node.name) for node in self.living()}
        domains_needed = min(needed, len({domains[store] for store in taking}))
        return len(eligible) < needed or len({domains[store] for store in eligible}) < domains_needed

    def _needed(self, record: Record) -> int:
        """Return the remote copies that a version needs under the current config, which a run may have raised."""
        kind, fleet = self.oracle.kind(record.name), self.env.fleet
        stated = fleet.min_copies(kind, record.origin) if kind and fleet.min_copies_stated else 0
        return max(self.oracle.needed(record), stated)

    def _eligible(self, record: Record) -> list[StoreId]:
        return [store for store, space in self._taking(record).items() if space]

    def _taking(self, record: Record) -> dict[StoreId, bool]:
        """Map each store that accepts replicas to whether the version fits. Ephemeral stores are only a fallback."""
        own = self.oracle.stores[record.origin].store
        persistent: dict[StoreId, bool] = {}  # whether the record fits
        ephemeral: dict[StoreId, bool] = {}
        taking = [n for n in self.living() if n.blobstore.accepting and self.env.fleet.receives(n.name, record.kind)]
        outside = [node for node in taking if not _is_host(record, node.name)]
        if len({node.store.store for node in outside} - {own}) >= self._needed(record):
            taking = outside
        holding = {node.store.store for node in taking if node.store.holds(record.digest)}
        # Cloned disks have one UUID, and the core offers to only one of them: it may be the full one.
        full = {node.store.store for node in taking if not node.blobstore.has_space(record.size)}
        for node in taking:
            store = node.store.store
            if store != own:
                table = ephemeral if self.env.fleet.host(node.name).ephemeral else persistent
                table[store] = store in holding or store not in full
        return persistent if len(persistent) >= self._needed(record) else persistent | ephemeral

    def _few_copies(self) -> list[str]:
        """Describe the live versions that have too few copies on the actual disks."""
        problems = []
        for record in self._live_records():
            own = self.oracle.stores[record.origin].store
            holders = [s for s in self.oracle.distinct_stores() if s.store != own and s.holds(record.digest)]
            kept = 1 if is_outgrown(self.oracle, record) else self._needed(record)
            needed = min(kept, len(self._eligible(record)))
            if len(holders) >= needed or not self._can_be_found(record.digest):
                continue
            holders += [store for store in self._waiting_in_wal(record) if store.store != own and store not in holders]
            if len(holders) < needed:
                problems.append(f"{record.name} of {record.origin} has {len(holders)} copies elsewhere, not {needed}")
        return problems

    def _waiting_in_wal(self, record: Record) -> list[StoreDisk]:
        """Return the stores of the nodes whose WAL has this content, for a put of their own that no peer can accept."""
        stores: dict[StoreDisk, None] = {}
        for node in self.living():
            pending = [entry.record for entry in node.disk.pending()]
            puts = [put for put in pending if put.digest == record.digest and put.origin == node.name]
            if node.disk.inline(record.digest) and any(map(self._is_unreplicable, puts)):
                stores[node.store] = None
        return list(stores)

    def _can_be_found(self, digest: Digest) -> bool:
        """Whether a running node can read this content, from its WAL or from an intact file that its manifest lists."""
        return any(
            any(node.store.is_intact(place) for place in node.disk.catalog.places(digest)) or node.disk.inline(digest)
            for node in self.living()
        )

    def _live_records(self) -> list[Record]:
        catalog = self.living()[0].disk.catalog
        names = dict.fromkeys(key.name for key in sorted(self.oracle.records))
        live = []
        for name in names:
            kind, listed = self.oracle.kind(name), catalog.versions(name)
            versions = [r for r in listed if r.state is State.LIVE and r.digest != NO_DIGEST]
            live += versions[: kind.versions if kind else 1]
        return [r for r in live if not (has_expired(self.oracle, r) or self._is_kept_for_slow_clock(r))]

    # --- safety at the end of the run ---

    def judge(self, must_agree: bool = True, must_repair: bool = True) -> None:
        """Check every promise. Nodes need not agree if they cannot connect to each other."""
        if not self.living():
            self.oracle.violation("no node is alive at the end: the run proves nothing")
            return
        for (name, _), promise in sorted(self.oracle.promises.items()):
            self._judge_promise(name, promise)
            if must_repair:
                self._judge_repair(self.oracle.newest_with(promise))
        for name in sorted(self.oracle.by_name):
            if must_agree and not (is_composite(name) or retired_epoch(name)):  # the rules for snapshots cover those
                self._judge_name(name)
        for node in self.living():
            self._judge_node(node)
        for request in self.oracle.requests.values():
            if self.env.schedule.now_ms > request.deadline_ms + 5_000:
                self.oracle.violation(f"{request.node} never answered a {request.what} of {request.name}")

    def _judge_promise(self, name: str, promise: Promise) -> None:
        """An accepted version must not be lost while the disk of a node that accepted it exists."""
        record = self.oracle.newest_with(promise)
        if self.oracle.superseded(record) or self.oracle.elsewhere(record.digest):
            return
        self.oracle.excuse(promise)
        alive = [node for node in sorted(promise.guarantors) if node not in self.oracle.gone]
        keepers = [n for n in alive if not (self._handed_on(n, record) or self._taken_away(n, record))]
        broken = promise.referenced and any(record.digest in self.oracle.stores[n].by_user for n in keepers)
        outlives = (promise.outlives or alive) and self._once_held(record)
        if (keepers and not broken) or (not keepers and outlives and not self._has_lost_only_copy(record)):
            self.lost.append(name)
            who = ", ".join(promise.guarantors)
            self.oracle.violation(
                f"{name} ({record.digest.hex()[:12]}) was accepted by {who} and is lost", Failure.LOSS
            )

    def _judge_repair(self, record: Record) -> None:
        """Destroyed holders do not excuse the loss of a durable version if there was time and space to replace one."""
        oracle = self.oracle
        last = oracle.destroyed_copies.after_last_pause(record.digest)
        if not last or oracle.superseded(record) or oracle.elsewhere(record.digest):
            return
        last |= {store for store in oracle.distinct_stores() if record.digest in store.by_user}
        had_too_few = len(last - {oracle.written_on(record)}) < copies_kept(oracle, record)
        if had_too_few and oracle.kept(record) >= oracle.needed(record) and self._eligible(record):
            oracle.violation(f"{record.name} is lost, although there was time to repair it", Failure.LOSS)

    def _has_lost_only_copy(self, record: Record) -> bool:
        """Whether a user or a fault destroyed a remote copy of an older checkpoint, which needs only one."""
        oracle = self.oracle
        by_user = {store for store in oracle.distinct_stores() if record.digest in store.by_user}
        by_fault = {store for _, store in oracle.destroyed.get(record.digest, ())}
        return is_outgrown(oracle, record) and bool((by_user | by_fault) - {oracle.written_on(record)})

    def _handed_on(self, node: NodeId, record: Record) -> bool:
        """Whether a node may drop a replicated version.

        It may after a confirmed eviction, if newer checkpoints rotated the version out, or if the content was
        only in its WAL and writing the file failed.
        """
        oracle = self.oracle
        rotated = ROTATED_MARK in record.meta and (is_composite(record.name) or is_outgrown(oracle, record))
        has_failed = (oracle.stores[node].store, record.key) in oracle.unpublished
        unwritten = has_failed and not oracle.ever_held(node, record.digest)
        may_drop = rotated or unwritten or self._has_evicted(node, record.digest)
        return may_drop and oracle.copies(record) >= oracle.needed(record)

    def _has_evicted(self, node: NodeId, digest: Digest) -> bool:
        """Whether a node has evicted its copy, and either is ephemeral or has left it to persistent storage."""
        oracle = self.oracle
        if (node, digest) not in oracle.evicted:
            return False
        if self.env.fleet.host(node).ephemeral:
            return True
        persistent = [other for other in oracle.stores if other != node and not self.env.fleet.host(other).ephemeral]
        return any(oracle.ever_held(other, digest) for other in persistent)

    def _taken_away(self, node: NodeId, record: Record) -> bool:
        """Whether a user deleted or changed the file on this node, and its WAL no longer protects the version."""
        disk = self.oracle.disks[node]
        answers = record.key in disk.wal and record.key not in disk.released
        return not answers and record.digest in self.oracle.stores[node].by_user

    def _once_held(self, record: Record) -> bool:
        """Whether a disk that still exists has held this content, and no user deleted it there.

        The origin deletes a rotated part once it is durable. Its disk does not count if faults destroyed those copies.
        A disk that was restored from an older image does not count for a version that never had all its copies.
        """
        keeping = [n for n in sorted(self.oracle.stores) if not self.env.fleet.host(n).excluded]
        stores, own = [self.oracle.stores[node] for node in keeping], self.oracle.written_on(record)
        destroyed = {store for _, store in self.oracle.destroyed.get(record.digest, ())} - {own}
        if ROTATED_MARK in record.meta and is_composite(record.name) and len(destroyed) >= self.oracle.needed(record):
            stores = [store for store in stores if store is not own and store not in destroyed]
        if self.oracle.kept(record) < self.oracle.needed(record):
            restored = destroyed.intersection(self.oracle.stores[node] for node in self.oracle.were_set_back)
            stores = [store for store in stores if store not in restored]
        return any(record.digest in s.held_since and record.digest not in s.by_user and not s.gone for s in stores)

    def _judge_name(self, name: str) -> None:
        """All nodes must agree on the newest version, and no deleted version may be live."""
        known = [r for r in self.oracle.by_name[name].values() if self._reached_somebody(r.key)]
        known.sort(key=lambda record: record.order)
        for node in self.living():
            versions = node.disk.catalog.versions(name)
            if any(self._is_resurrected(version, known) for version in versions):
                self.oracle.violation(
                    f"on {node.name} a deleted version of {name} is live again", Failure.WRONG_CONTENT
                )
            gone = [v for v in known if self._outlived(node, v) or self._is_void(v) or has_expired(self.oracle, v)]
            expected = [version for version in known if version in versions or version not in gone]
            if expected and (not versions or versions[0] != expected[-1]):
                found = f"{versions[0].hlc} of {versions[0].origin}" if versions else "none"
                newest = f"{expected[-1].hlc} of {expected[-1].origin}"
                self.oracle.violation(
                    f"{node.name} has {found} as the newest version of {name}, not {newest}", Failure.WRONG_CONTENT
                )

    def _is_resurrected(self, version: Record, known: list[Record]) -> bool:
        """Whether a deleted version is live again, unless a node that rejoined after months brought it back."""
        remembered = (each for each in known if not self.oracle.was_brought_after(version, each))
        return version.state is State.LIVE and self.oracle.deleted(version, remembered)

    def _is_void(self, version: Record) -> bool:
        """Whether a version is the conflict copy of content that a user deleted concurrently and that no node holds."""
        named = self.oracle.by_name.get(version.conflict_of, {}).values()
        stated = any(node.disk.catalog.holdings(version.digest) for node in self.living())
        return not stated and any(tombstone.deletes(version.digest) for tombstone in named)

    def _outlived(self, node: SimNode, record: Record) -> bool:
        """Whether a version is a tombstone or an ended hold, or is below one, that is old enough to be purged.

        The records of a clean-up and of a destroyed rental end without a tombstone.
        """
        if record.name.startswith(CLEANED) and record.state is State.LIVE:  # it lasts as long as its artifact
            name = text_in(record.meta, "name")
            records = node.disk.catalog.tables.records.values()
            return not any(each.state is State.LIVE and artifact_name(each.name) == name for each in records)
        clock_ms = node.clock_ms()
        if described_host(record.name) in self.oracle.gone.keys() - self.oracle.fleet.hosts.keys():
            return clock_ms - stamp_ms(record.hlc) > FORGOTTEN_MS
        ends = [r for r in self.oracle.by_name[record.name].values() if _is_end(r, clock_ms)]
        return any(end.order >= record.order and clock_ms - stamp_ms(end.hlc) > TOMBSTONE_MS for end in ends)

    def _reached_somebody(self, key: RecordKey) -> bool:
        """Whether a running node ever had this record. If not, no node is expected to have it."""
        return any(node.disk.catalog.record(key) or key in node.disk.wal for node in self.living()) or any(
            key in self.oracle.committed_by(node.name) for node in self.living()
        )

    def _judge_node(self, node: SimNode) -> None:
        host = self.env.fleet.host(node.name)
        catalog = node.disk.catalog
        for problem in self._outdated_paths_of(node):
            self.oracle.violation(problem, Failure.WRONG_CONTENT)
        held = [p for p in catalog.tables.holdings.values() if p.node == node.name and p.present]
        held = [holding for holding in held if holding.store == node.store.store]
        if host.excluded and held:
            self.oracle.violation(f"{node.name} is excluded from sync and holds {len(held)} artifacts")
        for digest in (holding.digest for holding in held if not node.store.shared):
            if not catalog.places(digest):
                self.oracle.violation(
                    f"{node.name} advertises a copy of {digest.hex()[:12]}, but lists no file for it",
                    Failure.WRONG_SAFE,
                )

    def has_outdated_paths(self) -> bool:
        return any(self._outdated_paths_of(node) for node in self.living())

    def _outdated_paths_of(self, node: SimNode) -> list[str]:
        problems = []
        for path in sorted(node.store.files):
            name = self._outdated_name(node, path)
            if name is not None:
                problems.append(f"{node.name} shows an older version of {name} at {path}")
        return problems

    def _outdated_name(self, node: SimNode, path: str) -> str | None:
        """Return the name of a replica or a put whose path does not show the newest version that its store has."""
        catalog = node.disk.catalog
        place = catalog.place(path)
        if place is None or place.private or not node.store.is_intact(place):
            return None
        if node.store.files[path].users and not place.published:
            return None
        sharers = dict.fromkeys(record.name for record in catalog.sharers(place.digest))
        outdated = [name for name in sharers if self._shows_older(node, name, place.digest)]
        names = [name for name in outdated if name in self._names_of(path, node.name)]
        if not names or self._is_taken(node, path, place.digest) or self._is_own_put(node, names[0], path):
            return None
        return names[0]

    def _is_own_put(self, node: SimNode, name: str, path: str) -> bool:
        """Whether a file was put on this root, and the newest version, which must not replace it, on another."""
        oracle, store = self.oracle, node.store
        places = (peer.disk.catalog.place(path) for peer in self.living() if peer.store is store)
        if all(place.published for place in places if place is not None and store.is_intact(place)):
            return False
        writers = (
            oracle.written_on(each) for each in oracle.records.values() if each.digest == store.files[path].digest
        )
        return store in writers and oracle.written_on(node.disk.catalog.versions(name)[0]) is not store

    def _shows_older(self, node: SimNode, name: str, digest: Digest) -> bool:
        versions = [version for version in node.disk.catalog.versions(name) if version.state is State.LIVE]
        if not any(version.digest == digest for version in versions) or versions[0].digest == digest:
            return False
        return self._has_place(node, versions[0])

    def _is_taken(self, node: SimNode, path: str, digest: Digest) -> bool:
        """Whether a file is the newest version of any name with its path."""
        newest = (
            version for name in self._names_of(path, node.name) for version in node.disk.catalog.versions(name)[:1]
        )
        return any(version.digest == digest for version in newest)

    def _has_place(self, node: SimNode, record: Record) -> bool:
        return any(node.store.is_intact(place) for place in node.disk.catalog.places(record.digest))

    def _names_of(self, path: str, node: NodeId) -> list[str]:
        """Return the artifact names whose replicas a node would write to this path. Two kinds may share a path."""
        return [
            name
            for name, records in sorted(self.oracle.by_name.items())
            if any(
                publishable(name, self._per_node(name)) and self.env.fleet.path_of(name, r.origin, node) == path
                for r in records.values()
            )
        ]

    def _per_node(self, name: str) -> bool:
        kind = self.oracle.kind(name)
        return kind is not None and kind.namespace == "node"


def _is_end(record: Record, clock_ms: int) -> bool:
    """Whether a record is a tombstone, or a hold or protection that has ended."""
    hold = hold_of(record)
    return record.state is State.DELETED or (hold is not None and not hold.is_active(clock_ms))


def _is_host(record: Record, node: NodeId) -> bool:
    """Whether a record is part of a share, and the node is a host of its job."""
    return in_filter(text_in(record.meta, JOB_NODES), node)


def _only(records: list[Record], digests: set[Digest]) -> bool:
    return bool(records) and all(record.digest in digests for record in records)
