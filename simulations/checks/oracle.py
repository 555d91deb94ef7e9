"""The oracle's bookkeeping: the nodes' promises, the locations of copies, and the data that faults destroyed.

It sees responses, messages and the actual disks, never a node's beliefs. The `rules` are checked when a node acts;
`simulations.inspection.final` checks the rest at the end. The oracle also counts accepted artifacts, because an empty
cluster would converge trivially.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from protocol.effects import Answer, Entry, Inline, Report
from protocol.fleet import Fleet
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.messages import Message
from protocol.names import OWN_FOLDER
from protocol.values import (
    NO_DIGEST,
    Batch,
    Digest,
    Holding,
    HoldingKey,
    NodeId,
    Place,
    Record,
    RecordKey,
    Rows,
    State,
    StoreId,
)
from simulations.checks import retention
from simulations.checks.destroyed_copies import DestroyedCopies
from simulations.checks.failures import Failure
from simulations.checks.headroom import TrainerDisk
from simulations.engine.disks import LocalDisk, StoreDisk, is_users
from simulations.engine.schedule import Schedule

DECIDED_MS = 13_000  # from the decision to delete until the unlink: a commit, during which the process may stall
VIOLATIONS_MAX = 50  # more add no information about a seed


@dataclass(slots=True)
class Promise:
    """Content that was accepted under a name. Each accepting node (guarantor) must keep it while its disk exists."""

    record: Record
    guarantors: dict[NodeId, Record] = field(default_factory=dict)  # each with the version that it accepted
    referenced: bool = False
    outlives: bool = False  # when its last guarantor vanished, another node had the content and the record


@dataclass(slots=True)
class Request:
    node: NodeId
    what: str
    name: str
    digest: Digest | None
    copies: int = 0
    deadline_ms: int = 0
    then: Callable[[Answer], None] | None = None  # checks the answer, and may send the next request
    asked_ms: int = 0


class Oracle(retention.History):
    def __init__(self, schedule: Schedule, fleet: Fleet) -> None:
        super().__init__(schedule, fleet)
        self.violations: list[str] = []
        self.failures: dict[Failure, str] = {}  # the first violation of each class, also beyond VIOLATIONS_MAX
        self.known_waste: dict[str, Failure] = {}
        self.promises: dict[tuple[str, Digest], Promise] = {}
        self.records: dict[RecordKey, Record] = {}  # every record that any disk ever had
        self.requests: dict[int, Request] = {}
        self.reports: dict[str, int] = {}
        self.answers: dict[str, int] = {}
        self.accepted_at_ms: dict[RecordKey, int] = {}
        self.released_ms: dict[RecordKey, int] = {}  # when its origin first dropped the WAL entry
        self._emptied: dict[RecordKey, dict[StoreDisk, int]] = {}  # the stores that had deleted its content
        self.depth: dict[tuple[NodeId, RecordKey], int] = {}  # the hops that a record took to reach a node
        self.sent: set[RecordKey] = set()  # the first sender of each had committed it
        self.hops_to: dict[RecordKey, dict[NodeId, int]] = {}
        self._committed: dict[NodeId, dict[RecordKey, None]] = {}
        self._stated: dict[tuple[HoldingKey, int], bool] = {}
        self.authored: dict[tuple[HoldingKey, int], None] = {}
        self.unknown_files: dict[tuple[NodeId, str], None] = {}  # private copies that a restored manifest lacks
        self.delays_ms: Counter[int] = Counter()  # from a record's first commit to its commit at each other node
        self.were_set_back: dict[NodeId, None] = {}  # machines that were restored from an old image
        self.forgotten: dict[NodeId, dict[Digest, None]] = {}  # what those lost, until they announce it again
        self.on_commit: Callable[[NodeId, Batch], None] = lambda node, batch: None
        self.on_record: Callable[[Record], None] = lambda record: None
        self.on_down: Callable[[NodeId], None] = lambda node: None
        self.on_forgetting: Callable[[NodeId], None] = lambda node: None  # it was restored from an image, or replaced
        self.on_sending: Callable[[NodeId, NodeId, Message], None] = lambda node, peer, message: None
        self.brought: dict[tuple[NodeId, Digest], int] = {}  # by origin: when a rejoining node brought content back
        self.closed: dict[NodeId, dict[str, None]] = {}  # why a running node must accept no copies for others
        self.salvage: list[list[Record]] = []  # the artifacts on each destroyed machine's disk, until they are adopted
        self.bucket: dict[RecordKey, Record] = {}  # the versions that are in the bucket now
        self.documents: dict[str, tuple[Record, ...]] = {}  # the bucket's snapshots, by the name of their index
        self.retired_ms: dict[str, int] = {}  # when the grace period of some of those began
        self.lost_backups: dict[Digest, int] = {}  # when this content was last deleted from the bucket
        self.salvaged: dict[tuple[int, NodeId], None] = {}  # the stamps and origins of everything in `salvage`
        self.destroyed: dict[Digest, list[tuple[int, StoreDisk]]] = {}  # when a fault removed it from a store
        self.destroyed_copies = DestroyedCopies()
        self.trainers: dict[NodeId, TrainerDisk] = {}  # those that write their saves to a node's disk
        self.unpublished: set[tuple[StoreId, RecordKey]] = set()  # writing this version's file failed
        self.evicted: set[tuple[NodeId, Digest]] = set()  # after the node had asked the holders
        self.deleted_originals: list[tuple[NodeId, Place]] = []  # under `delete_originals_after`, in order
        self.renamed: dict[str, str] = {}  # the final name of each file that a user has renamed
        self.awaited_names: set[tuple[NodeId, str]] = set()  # `spore wait` on this node has confirmed the name
        self._received: set[RecordKey] = set()  # committed by a node other than the origin, at any time
        self._ever_committed: dict[NodeId, set[RecordKey]] = {}  # also before a restore or a replacement
        self._retracted_ms: dict[tuple[NodeId, StoreId, Digest], int] = {}  # when a node committed a retraction
        self.confirm_ms: dict[tuple[NodeId, Digest], int] = {}  # when a node last asked its peers before an eviction
        self._request = 0
        self._promised: dict[Digest, list[tuple[str, Digest]]] = {}  # the keys of `promises`, by digest
        self.last_checked: tuple[NodeId, Rows, int] | None = (
            None  # the sender, rows and time of the last checked message
        )

    def join(self, node: NodeId, store: StoreDisk, disk: LocalDisk) -> None:
        self.stores[node] = store
        self.disks[node] = disk
        self._committed.setdefault(node, {})
        if all(known is not store for known in self._distinct):  # by identity: a cloned root has the same UUID
            self._distinct.append(store)

    def violation(self, message: str, failure: Failure = Failure.UNCLASSIFIED) -> None:
        line = f"at {self.schedule.now_ms} ms: {message}"
        self.failures.setdefault(failure, line)
        if len(self.violations) < VIOLATIONS_MAX and line not in self.violations:
            self.violations.append(line)

    def waste(self, problems: list[str], failure: Failure = Failure.GROWTH) -> list[str]:
        """Mark obstacles to convergence that endanger no data. Returns them, unless their class has been reported."""
        self.known_waste |= dict.fromkeys(problems, failure)
        return [] if failure in self.failures else problems

    def ask(self, request: Request) -> int:
        number = self.next_request()
        request.asked_ms = self.schedule.now_ms
        self.requests[number] = request
        return number

    def next_request(self) -> int:
        self._request += 1
        return self._request

    def logged(self, node: NodeId, entry: Entry) -> None:
        """Record that a node has synced a version to its write-ahead log, and must not lose the content from now on."""
        self._know(entry.record)
        self.accepted_at_ms.setdefault(entry.record.key, self.schedule.now_ms)
        self.hops_to.setdefault(entry.record.key, {})[node] = 0
        self.promise(node, entry.record, is_users(entry.source))

    def promise(self, node: NodeId, record: Record, referenced: bool) -> None:
        key = (record.name, record.digest)
        if key not in self.promises:
            self.promises[key] = Promise(record)
            self._promised.setdefault(record.digest, []).append(key)
        promise = self.promises[key]
        promise.referenced = (promise.referenced or not promise.guarantors) and referenced
        promise.guarantors[node] = record

    def booted(self, node: NodeId, pending: Iterable[Entry]) -> None:
        for entry in pending:
            self._know(entry.record)
            self.hops_to.setdefault(entry.record.key, {})[node] = 0

    def committed(self, node: NodeId, batch: Batch) -> None:
        """Record the rows that a node has committed to its manifest, and check them for consistency."""
        self.on_commit(node, batch)
        for record in batch.rows.records:
            self._know(record)
            if node != record.origin:
                self._received.add(record.key)
            if record.key not in self._committed[node]:
                self._note_if_emptied(node, record)
                self._committed[node][record.key] = None
                first_ms = self.first_ms.setdefault(record.key, self.schedule.now_ms)
                self.delays_ms[self.schedule.now_ms - first_ms] += 1
        for holding in batch.rows.holdings:
            if holding.node == node:
                self._state(holding)
            elif self._is_abandoned(node, holding):
                self.authored[holding.key, holding.seq] = None
            if not holding.present:
                self._retracted_ms[node, holding.store, holding.digest] = self.schedule.now_ms

    def _is_abandoned(self, node: NodeId, holding: Holding) -> bool:
        """Whether a node may retract another's holding: that rental is destroyed, or no version has the content.

        A persistent host that still has its store retracts its own holdings, but a guest does not hear of that.
        """
        follows = not holding.present and self._stated.get((holding.key, holding.seq - 1), False)
        is_past_rental = holding.node in self.gone and self.stores[holding.node].ephemeral
        if not follows or is_past_rental:
            return follows
        is_lost = holding.node in self.gone or self.has_forgotten(holding.node)
        may_be_silent = is_lost or self.fleet.host(holding.node).ephemeral or node not in self.fleet.hosts
        return may_be_silent and not self.disks[node].catalog.sharers(holding.digest)

    def _note_if_emptied(self, node: NodeId, record: Record) -> None:
        """Note a store that had a version's content, and deleted it before any of its nodes knew the version."""
        store, digest = self.stores[node], record.digest
        if digest not in store.held_since or store.holds(digest) or store is self.written_on(record):
            return
        nodes = [each for each in self.stores if self.stores[each] is store]
        keys = {record.key, self.conflict_copies.get(record.key, record).key}
        knows = any(not keys.isdisjoint(self._committed[each]) for each in nodes)
        knew = any(not keys.isdisjoint(self._ever_committed.get(each, ())) for each in nodes)
        if not (knows or knew):
            self._emptied.setdefault(record.key, {})[store] = store.writes[digest]

    def count_rows(self) -> int:
        """Count the records and replica announcements that were ever written."""
        return len(self.records) + len(self.authored)

    def committed_by(self, node: NodeId) -> dict[RecordKey, None]:
        """Every record that this node's manifest ever had."""
        return self._committed[node]

    def _know(self, record: Record) -> None:
        self.on_record(record)
        self.records.setdefault(record.key, record)
        self._written_on.setdefault((record.hlc, record.origin), self.stores[record.origin])
        self.by_name.setdefault(record.name, {})[record.key] = record
        if record.conflict_of:
            self.conflict_copies[RecordKey(record.conflict_of, record.hlc, record.origin)] = record

    def _state(self, holding: Holding) -> None:
        self.authored[holding.key, holding.seq] = None
        self.forgotten.get(holding.node, {}).pop(holding.digest, None)
        before = self._stated.setdefault((holding.key, holding.seq), holding.present)
        if before != holding.present:
            self.violation(f"{holding.node} committed two different holdings with the sequence number {holding.seq}")

    def hops(self) -> int:
        return max((hop for hops in self.hops_to.values() for hop in hops.values()), default=0)

    def countable(self, node: NodeId, digest: Digest) -> set[StoreDisk]:
        """The stores that a node may count: those that have this content, and those whose loss has not reached it."""
        listed = {holding.store for holding in self.disks[node].catalog.holdings(digest)}
        since_ms = self.schedule.now_ms - DECIDED_MS  # the core learns of a commit after it
        stores = set()
        for store in (store for store in self._distinct if digest in store.held_since):
            is_just_retracted = self._retracted_ms.get((node, store.store, digest), since_ms) > since_ms
            if store.holds(digest) or store.store in listed or is_just_retracted:
                stores.add(store)
        return stores

    def in_bucket(self, digest: Digest) -> bool:
        return any(record.digest == digest for record in self.bucket.values())

    def rests_in_bucket(self, digest: Digest) -> bool:
        """Whether a single-node cluster may delete this content: the bucket has it, or had it a moment ago."""
        just_lost = self.schedule.now_ms - self.lost_backups.get(digest, -DECIDED_MS) < DECIDED_MS
        return len(self.stores) == 1 and (self.in_bucket(digest) or just_lost)

    def lose_backup(self, key: RecordKey) -> Record:
        """Delete a version from the bucket. If no disk has the content either, its loss is not a violation."""
        record = self.bucket.pop(key)
        self.lost_backups[record.digest] = self.schedule.now_ms
        self.excuse_lost_backup(record.digest)
        return record

    def excuse_lost_backup(self, digest: Digest, but: StoreDisk | None = None) -> None:
        for promise in () if self.elsewhere(digest, but) else self.promised(digest):
            promise.guarantors.clear()
            promise.outlives = False

    def has_forgotten(self, node: NodeId) -> bool:
        """Whether this node was restored from an old image or replaced, and so lacks part of its own history."""
        return node in self.were_set_back or node in self.former

    def stores_of(self, node: NodeId) -> list[StoreDisk]:
        """The store of this node, and those that it had before it was replaced."""
        return [self.stores[node], *self.former.get(node, ())]

    def ever_held(self, node: NodeId, digest: Digest) -> bool:
        """Whether any current or former store of this node, or one with the same UUID, ever had this content."""
        uuids = [store.store for store in self.stores_of(node)]
        return any(store.store in uuids and digest in store.held_since for store in self._distinct)

    def was_destroyed(self, digest: Digest) -> bool:
        """Whether a user or a fault has destroyed a copy of these bytes, which the other nodes may not know yet."""
        return self.destroyed_since(digest, 0, ())

    def destroyed_since(self, digest: Digest, since_ms: int, but: Sequence[StoreDisk]) -> bool:
        """Whether, since `since_ms`, a user destroyed any copy or a fault destroyed one outside the stores `but`."""
        if any(store.by_user.get(digest, -1) >= since_ms for store in self._distinct):
            return True
        faults = [at_ms for at_ms, store in self.destroyed.get(digest, ()) if store not in but]
        return max((self.lost_backups.get(digest, -1), *faults)) >= since_ms

    def _note_destroyed(self, store: StoreDisk, digests: Iterable[Digest]) -> None:
        for digest in digests:
            self.destroyed.setdefault(digest, []).append((self.schedule.now_ms, store))
            self.destroyed_copies.add(digest, store, self._distinct, self.schedule.now_ms)

    def names_with(self, digest: Digest) -> list[str]:
        """Every name under which these bytes were ever accepted."""
        return [name for name, _ in self._promised.get(digest, ())]

    def lost_with_root(self, node: NodeId, digest: Digest) -> bool:
        """Whether a node had this content in a store that is lost, and does not have it now."""
        lost = any(store.gone and digest in store.held_since for store in self.stores_of(node))
        return lost and not self.stores[node].holds(digest) and not self.has_inline(self.disks[node], digest)

    def kept(self, record: Record) -> int:
        """Count remote stores that got both a version's content and its record; content alone may be deleted."""
        own, have, know = self.stores[record.origin].store, set[StoreId](), set[StoreId]()
        keys = {record.key, self.conflict_copies.get(record.key, record).key}  # either name retains the content
        keys |= {copy.key for copy in self._conflict_copies_with_content_of(record)}
        for node in self.stores:
            for store in self.stores_of(node) if node != record.origin else (self.stores[node],):
                if record.digest in store.held_since:
                    have.add(store.store)
                if keys & self._committed[node].keys() or keys & self._ever_committed.get(node, set()):
                    know.add(store.store)
        return len(have & know - {own})

    def _conflict_copies_with_content_of(self, record: Record) -> list[Record]:
        """Return the conflict copies that must be kept of a name's other versions with this origin and content."""
        named = self.by_name.get(record.name, {}).values()
        equal = [each for each in named if (each.origin, each.digest) == (record.origin, record.digest)]
        copies = [self.conflict_copies[each.key] for each in equal if each.key in self.conflict_copies]
        return [copy for copy in copies if not self.superseded(copy)]

    def count_former_holders(self, record: Record) -> int:
        """Count the stores that had a version's content only for another name, and before they knew the version."""
        emptied = self._emptied.get(record.key, {})
        return sum(store.writes[record.digest] == writes for store, writes in emptied.items())

    def superseded(self, record: Record, but: Digest = NO_DIGEST) -> bool:
        """Whether retention may drop this version. Newer versions with the digest `but` do not count."""
        return retention.superseded(self, record, but)

    def deleted(self, version: Record, known: Iterable[Record]) -> bool:
        return retention.deleted(self, version, known)

    def required(self, digest: Digest) -> list[Record]:
        """The accepted records with this content that retention must keep."""
        answered_for = [p for p in self.promised(digest) if p.outlives or p.guarantors.keys() - self.gone.keys()]
        return [promise.record for promise in answered_for if not self.superseded(self.newest_with(promise))]

    def promised(self, digest: Digest) -> list[Promise]:
        """Every promise of this content, under any name."""
        return [self.promises[key] for key in self._promised.get(digest, ())]

    def newest_with(self, promise: Promise) -> Record:
        """The newest version with a promise's name and content. Putting the same content again creates a version."""
        named = self.by_name.get(promise.record.name, {}).values()
        same = [record for record in named if record.digest == promise.record.digest]
        return max(same, key=lambda record: record.order, default=promise.record)

    def elsewhere(self, digest: Digest, but: StoreDisk | None = None) -> bool:
        """Whether the bucket, a WAL or a surviving store other than `but` has this content at a known location."""
        if self.in_bucket(digest):
            return True
        if any(self._has(node, digest) for node, store in sorted(self.stores.items()) if store is not but):
            return True
        return any(node not in self.gone and self.has_inline(self.disks[node], digest) for node in sorted(self.disks))

    def _has(self, node: NodeId, digest: Digest) -> bool:
        store = self.stores[node]
        return store.holds(digest) and any(self._knows_file(node, path) for path in store.paths_of(digest))

    def _knows_file(self, node: NodeId, path: str) -> bool:
        """A restored manifest lacks the later private copies, until the node stores their content again."""
        return (node, path) not in self.unknown_files or self.disks[node].catalog.place(path) is not None

    def has_inline(self, disk: LocalDisk, digest: Digest) -> bool:
        return any(entry.record.digest == digest and isinstance(entry.source, Inline) for entry in disk.pending())

    def vanished(self, node: NodeId) -> None:
        """Record that a machine was destroyed. Only its versions that other nodes hold now are required to survive."""
        self.gone[node] = self.schedule.now_ms
        self._outlive()
        disk, store = self.disks[node], self.stores[node]
        self._note_destroyed(store, [file.digest for file in store.files.values()])
        for file in store.files.values() if self.forgotten else ():
            self.excuse_forgotten(file.digest)
        listed = [record for _, record in sorted(disk.catalog.tables.records.items()) if record.state is State.LIVE]
        records = dict.fromkeys([*(entry.record for entry in disk.pending()), *listed])
        self.salvage.append([r for r in records if store.paths_of(r.digest) or self.has_inline(disk, r.digest)])
        self.salvaged |= dict.fromkeys((record.hlc, record.origin) for record in self.salvage[-1])

    def lost_root(self, node: NodeId) -> None:
        """Record that a node lost its file storage. From now on it must preserve only content stored inside its WAL."""
        store, disk = self.stores[node], self.disks[node]
        self._note_destroyed(store, store.held())
        store.gone = True
        for promise in self.promises.values():
            if node in promise.guarantors and not self.has_inline(disk, promise.record.digest):
                del promise.guarantors[node]
        self._outlive()

    def renewed(self, node: NodeId, store: StoreDisk, disk: LocalDisk) -> None:
        """Record that a node has a new, empty store."""
        self.former.setdefault(node, []).append(self.stores[node])
        self.join(node, store, disk)

    def replaced(self, node: NodeId, store: StoreDisk, disk: LocalDisk) -> None:
        """Record that a new machine took a destroyed one's name. It is not responsible for the old machine's data."""
        self.renewed(node, store, disk)
        self._forget(node, ())
        del self.gone[node]
        for promise in self.promises.values():
            if (accepted := promise.guarantors.pop(node, None)) is not None:
                self._unlearn(accepted)
                self.excuse(promise)

    def _forget(self, node: NodeId, remaining: Iterable[RecordKey]) -> None:
        """Record that a node's manifest has lost its history, except for the `remaining` records."""
        self._ever_committed.setdefault(node, set()).update(self._committed[node])
        self._committed[node] = dict.fromkeys(remaining)
        self.on_forgetting(node)

    def _outlive(self) -> None:
        for promise in self.promises.values():
            if all(guarantor in self.gone for guarantor in promise.guarantors):
                record = self.newest_with(promise)
                promise.outlives = any(
                    self.stores[other].holds_for(other, record.digest) and record.key in self._committed[other]
                    for other in sorted(self.stores)
                    if self._has(other, record.digest)
                )

    def set_back(self, node: NodeId, held: Iterable[Digest]) -> None:
        """Record that a machine was restored from an old image, and need preserve only what the image contains."""
        store, disk = self.stores[node], self.disks[node]
        self.were_set_back[node] = None
        self._forget(node, disk.catalog.tables.records)
        known = disk.catalog.tables.places
        private = [path for path in store.files if path.startswith(OWN_FOLDER + "/") and path not in known]
        self.unknown_files |= dict.fromkeys((node, path) for path in private)
        for promise in self.promises.values():
            accepted = promise.guarantors.get(node)
            if accepted is None:
                continue
            there = self._has(node, accepted.digest) or self.has_inline(disk, accepted.digest)
            named = accepted.key in disk.wal or accepted.key in disk.catalog.tables.records  # else it was put later
            if not (there and named):
                del promise.guarantors[node]
                self._unlearn(accepted)
                self.excuse(promise)
        lacks = [digest for digest in held if not self._has(node, digest)]  # also if its manifest lacks the file
        self._note_destroyed(store, lacks)
        self.forgotten.setdefault(node, {}).update(dict.fromkeys(lacks))
        for digest in lacks:
            self.excuse_forgotten(digest)
        self._outlive()

    def _unlearn(self, record: Record) -> None:
        """Forget a version that its node has lost and that no other node had received."""
        heard = any(record.key in known for known in self._committed.values())
        # The holders of a durable version may have been replaced since.
        heard = heard or (record.key in self._received and self.copies(record) >= self.needed(record))
        if not heard and all(record.key not in disk.wal for disk in self.disks.values()):
            self.by_name[record.name].pop(record.key, None)
            self.conflict_copies = {
                key: conflict_copy
                for key, conflict_copy in self.conflict_copies.items()
                if conflict_copy.key != record.key
            }

    def excuse_forgotten(self, digest: Digest, but: StoreDisk | None = None) -> None:
        """Allow the loss of content if all its holders were restored to older images before any could report it.

        No other node could have noticed or repaired such a loss.
        """
        forgetful = {self.stores[node].store for node, digests in self.forgotten.items() if digest in digests}
        if forgetful and but is None:
            forgetful |= self._just_vanished_with(digest)
        promises = [] if self.elsewhere(digest, but) else self.promised(digest)
        for promise in promises:
            record = self.newest_with(promise)
            if len(forgetful - {self.stores[record.origin].store}) >= self.needed(record):
                promise.guarantors.clear()
                for other in promises:
                    other.outlives = other.outlives and bool(other.guarantors)

    def _just_vanished_with(self, digest: Digest) -> set[StoreId]:
        """The stores that had this content when their machines vanished, so recently that no repair is due yet."""
        since_ms = self.schedule.now_ms - REPAIR_GRACE_MS
        vanished = [self.stores[node] for node, at_ms in self.gone.items() if at_ms > since_ms]
        return {store.store for store in vanished if store.gone and store.paths_of(digest)}

    def excuse(self, promise: Promise) -> None:
        """Stop requiring a node to preserve this content if newer content supersedes the version that it accepted."""
        accepted = list(promise.guarantors.items())
        promise.guarantors = {n: record for n, record in accepted if not self.superseded(record, but=record.digest)}

    def forgot_cluster(self, node: NodeId) -> None:
        """Record that a node rejoined with cleared metadata. Its WAL entries and unrecorded files count as new."""
        disk, files = self.disks[node], self.stores[node].files
        self._committed[node] = dict.fromkeys(disk.catalog.tables.records)
        for entry in disk.wal.values():
            self.brought[entry.record.origin, entry.record.digest] = self.schedule.now_ms
        for path, file in files.items():
            place = disk.catalog.place(path)
            if not path.startswith(OWN_FOLDER + "/") and (place is None or place.digest != file.digest):
                self.brought[node, file.digest] = self.schedule.now_ms
        self._outlive()

    def was_brought_after(self, version: Record, tombstone: Record) -> bool:
        """Whether a rejoining node brought a version back after a deletion. A later deletion applies as usual."""
        return self.brought.get((version.origin, version.digest), -1) >= self.first_ms.get(tombstone.key, 0)

    def down(self, node: NodeId) -> None:
        """Record that a node stopped, and forget its clients' unanswered requests."""
        self.on_down(node)
        self.closed.pop(node, None)
        for number in [number for number, request in self.requests.items() if request.node == node]:
            del self.requests[number]

    def reported(self, node: NodeId, report: Report) -> None:
        self.reports[report.event] = self.reports.get(report.event, 0) + 1
