"""The oracle records what the nodes have promised and reports broken promises.

It sees responses, messages and the actual disks, never a node's beliefs. Most rules are checked when a node acts;
`simulations.inspection.final` checks the rest at the end. The oracle also counts accepted artifacts, because an empty
cluster would converge trivially.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from protocol import messages as m
from protocol.clock import SCANNED_MAX
from protocol.effects import Answer, Entry, Inline, Publish, Referenced, Report
from protocol.fleet import Fleet
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.maintenance.eviction import ASK_MS
from protocol.messages import Message
from protocol.names import OWN_FOLDER, is_composite
from protocol.values import (
    NO_DIGEST,
    RENAMED_MARK,
    ROTATED_MARK,
    SPACE_MARK,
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
from simulations.checks.failures import Failure
from simulations.checks.headroom import TrainerDisk
from simulations.engine.disks import LocalDisk, SimFile, StoreDisk, is_users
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


class Oracle(retention.History):
    def __init__(self, schedule: Schedule, fleet: Fleet) -> None:
        super().__init__(schedule, fleet)
        self.violations: list[str] = []
        self.failures: dict[Failure, str] = {}  # the first violation of each class, also beyond VIOLATIONS_MAX
        self.known_waste: set[str] = set()
        self.ignores_waste = False
        self.promises: dict[tuple[str, Digest], Promise] = {}
        self.records: dict[RecordKey, Record] = {}  # every record that any disk ever had
        self.requests: dict[int, Request] = {}
        self.reports: dict[str, int] = {}
        self.answers: dict[str, int] = {}
        self.accepted_at_ms: dict[RecordKey, int] = {}
        self.released_ms: dict[RecordKey, int] = {}  # when its origin first dropped the WAL entry
        self._emptied: dict[RecordKey, dict[StoreDisk, int]] = {}  # the stores that had deleted its content
        self.depth: dict[tuple[NodeId, RecordKey], int] = {}  # the hops that a record took to reach a node
        self._sent: set[RecordKey] = set()  # the first sender of each had committed it
        self._hop: dict[RecordKey, dict[NodeId, int]] = {}
        self._committed: dict[NodeId, dict[RecordKey, None]] = {}
        self._stated: dict[tuple[HoldingKey, int], bool] = {}
        self._authored: dict[tuple[HoldingKey, int], None] = {}
        self.unknown_files: dict[tuple[NodeId, str], None] = {}  # private copies that a restored manifest lacks
        self.delays_ms: Counter[int] = Counter()  # from a record's first commit to its commit at each other node
        self.were_set_back: dict[NodeId, None] = {}  # machines that were restored from an old image
        self.forgotten: dict[NodeId, dict[Digest, None]] = {}  # what those lost, until they announce it again
        self.on_commit: Callable[[NodeId, Batch], None] = lambda node, batch: None
        self.on_down: Callable[[NodeId], None] = lambda node: None
        self.on_forgetting: Callable[[NodeId], None] = lambda node: None  # it was restored from an image, or replaced
        self.on_sending: Callable[[NodeId, NodeId, Message], None] = lambda node, peer, message: None
        self.brought: dict[tuple[NodeId, Digest], None] = {}  # by origin: versions that a rejoining node brought back
        self.closed: dict[NodeId, dict[str, None]] = {}  # why a running node must accept no copies for others
        self.salvage: list[list[Record]] = []  # the artifacts on each destroyed machine's disk, until they are adopted
        self.bucket: dict[RecordKey, Record] = {}  # the versions that are in the bucket now
        self.documents: dict[str, tuple[Record, ...]] = {}  # the bucket's snapshots, by the name of their index
        self.retired_ms: dict[str, int] = {}  # when the grace period of some of those began
        self.lost_backups: dict[Digest, int] = {}  # when this content was last deleted from the bucket
        self._salvaged: dict[tuple[int, NodeId], None] = {}  # the stamps and origins of everything in `salvage`
        self.destroyed: dict[Digest, list[tuple[int, StoreDisk]]] = {}  # when a fault removed it from a store
        self.trainers: dict[NodeId, TrainerDisk] = {}  # those that write their saves to a node's disk
        self.unpublished: set[tuple[StoreId, RecordKey]] = set()  # writing this version's file failed
        self.evicted: set[tuple[NodeId, Digest]] = set()  # after the node had asked the holders
        self.renamed: dict[str, str] = {}  # the final name of each file that a user has renamed
        self.awaited_names: set[tuple[NodeId, str]] = set()  # `spore wait` on this node has confirmed the name
        self._received: set[RecordKey] = set()  # committed by a node other than the origin, at any time
        self._ever_committed: dict[NodeId, set[RecordKey]] = {}  # also before a restore or a replacement
        self._retracted_ms: dict[tuple[NodeId, StoreId, Digest], int] = {}  # when a node committed a retraction
        self._confirm_ms: dict[tuple[NodeId, Digest], int] = {}  # when a node last asked its peers before an eviction
        self._request = 0
        self._promised: dict[Digest, list[tuple[str, Digest]]] = {}  # the keys of `promises`, by digest
        self._checked: tuple[NodeId, Rows, int] | None = None  # the sender, rows and time of the last checked message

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

    def waste(self, problems: list[str]) -> list[str]:
        """Mark obstacles to convergence that endanger no data. Returns them, unless waste has been reported."""
        self.known_waste.update(problems)
        return [] if self.ignores_waste else problems

    # --- ingestion ---

    def ask(self, request: Request) -> int:
        number = self.next_request()
        self.requests[number] = request
        return number

    def next_request(self) -> int:
        self._request += 1
        return self._request

    def logging(self, node: NodeId, record: Record) -> None:
        """Check that a new version sorts after every version of its name that the node knows, regardless of clocks."""
        versions = self.disks[node].catalog.versions(record.name)
        adopted = (record.hlc, record.origin) in self._salvaged  # it keeps its stamp
        if not adopted and record.hlc >= SCANNED_MAX and versions and versions[0].order > record.order:
            self.violation(
                f"{node} gave a new version of {record.name} an older timestamp than the previous one",
                Failure.WRONG_CONTENT,
            )

    def published_file_found(self, node: NodeId, name: str, digest: Digest) -> None:
        """A node must not ingest an old replica that it published itself as a user's new version."""
        versions = self.disks[node].catalog.versions(name)
        if versions and versions[0].digest != digest:
            self.violation(f"{node} ingests its own replica of {name} as a new version", Failure.WRONG_CONTENT)

    def logged(self, node: NodeId, entry: Entry) -> None:
        """Record that a node has synced a version to its write-ahead log, and must not lose the content from now on."""
        self._know(entry.record)
        self.accepted_at_ms.setdefault(entry.record.key, self.schedule.now_ms)
        self._hop.setdefault(entry.record.key, {})[node] = 0
        self._promise(node, entry.record, is_users(entry.source))

    def _promise(self, node: NodeId, record: Record, referenced: bool) -> None:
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
            self._hop.setdefault(entry.record.key, {})[node] = 0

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
                self._authored[holding.key, holding.seq] = None
            if not holding.present:
                self._retracted_ms[node, holding.store, holding.digest] = self.schedule.now_ms

    def _is_abandoned(self, node: NodeId, holding: Holding) -> bool:
        """Whether a node may retract another's holding: that machine is destroyed, or no version has the content."""
        follows = not holding.present and self._stated.get((holding.key, holding.seq - 1), False)
        return follows and (holding.node in self.gone or not self.disks[node].catalog.sharers(holding.digest))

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
        return len(self.records) + len(self._authored)

    def committed_by(self, node: NodeId) -> dict[RecordKey, None]:
        """Every record that this node's manifest ever had."""
        return self._committed[node]

    def _know(self, record: Record) -> None:
        if RENAMED_MARK in record.meta and record.key not in self.records:
            self._deleting_temporary(record)
        elif SPACE_MARK in record.meta and record.key not in self.records:
            self._making_space(record)
        known = self.records.setdefault(record.key, record)
        self._written_on.setdefault((record.hlc, record.origin), self.stores[record.origin])
        self.by_name.setdefault(record.name, {})[record.key] = record
        if record.conflict_of:
            self.conflict_copies[RecordKey(record.conflict_of, record.hlc, record.origin)] = record
        if known.digest != record.digest:
            self.violation(
                f"{record.origin} used the timestamp {record.hlc} for two contents of {record.name}",
                Failure.WRONG_CONTENT,
            )

    def _deleting_temporary(self, tombstone: Record) -> None:
        """Check that a user renamed this file, and that the final name has made each deleted version durable."""
        if (tombstone.origin, tombstone.name) in self.awaited_names:
            self.violation(f"{tombstone.name} was deleted as temporary after it was acknowledged", Failure.LOSS)
        finals = self.by_name.get(self.renamed.get(tombstone.name, ""), {}).values()
        durable = {final.digest for final in finals if self.kept(final) >= self.needed(final)}
        for version in self.by_name[tombstone.name].values():
            is_deleted = version.origin == tombstone.origin and version.order < tombstone.order
            if is_deleted and version.size and version.digest not in durable and not self.superseded(version):
                self.violation(f"{version.name} was deleted as temporary without a durable final name", Failure.LOSS)

    def _making_space(self, tombstone: Record) -> None:
        """Check that a checkpoint dropped for space was deleted by its trainer and has enough durable successors."""
        for record in [r for r in self.by_name[tombstone.name].values() if tombstone.deletes(r.digest)][-1:]:
            store = self.stores[record.origin]
            if not retention.is_outgrown(self, record):
                self.violation(
                    f"{tombstone.origin} deleted {record.name} to free space, and too few newer are durable",
                    Failure.LOSS,
                )
            if any(store.files[path].users for path in store.paths_of(record.digest)):
                self.violation(
                    f"{tombstone.origin} deleted {record.name} to free space, and its trainer still has it",
                    Failure.LOSS,
                )

    def _state(self, holding: Holding) -> None:
        self._authored[holding.key, holding.seq] = None
        self.forgotten.get(holding.node, {}).pop(holding.digest, None)
        before = self._stated.setdefault((holding.key, holding.seq), holding.present)
        if before != holding.present:
            self.violation(f"{holding.node} committed two different holdings with the sequence number {holding.seq}")

    # --- messages ---

    def sending(self, node: NodeId, peer: NodeId, message: Message) -> None:
        self.on_sending(node, peer, message)
        if isinstance(message, m.RowsMessage):
            self._check_rows(node, peer, message.rows, message.routine)
        elif isinstance(message, m.Receipt):
            for holding in message.holdings:
                self._check_holding(node, holding)
        elif isinstance(message, m.Confirm) and not message.audit:  # no deletion waits for the answer to an audit
            self._confirm_ms |= {(node, digest): self.schedule.now_ms for digest in message.digests}
        elif isinstance(message, m.Offer):
            for item in message.parcels:
                self._check_record(node, peer, item.record)
            if self.fleet.host(peer).excluded and not message.answers:
                self.violation(f"{node} offered artifacts to {peer}, which is excluded from sync")

    def _check_rows(self, node: NodeId, peer: NodeId, rows: Rows, routine: bool) -> None:
        """Check that the rows that a node sends are committed and true, and count each record's gossip hops."""
        for record in rows.records:
            self._check_record(node, peer, record, routine)
        said = self._checked
        if said is None or said[1] is not rows or said[0] != node or said[2] != self.schedule.now_ms:
            self._checked = (node, rows, self.schedule.now_ms)
            for holding in rows.holdings:
                self._check_holding(node, holding)

    def _check_record(self, node: NodeId, peer: NodeId, record: Record, routine: bool = False) -> None:
        """A node may relay a routine record before its own commit, but only once another node has committed it."""
        is_relayed = routine and record.origin != node and record.key in self._sent
        if record.key not in self._committed[node] and not is_relayed:
            self.violation(f"{node} sent {record.name} to {peer} before committing it")
        self._sent.add(record.key)
        hops = self._hop.setdefault(record.key, {})
        if node in hops and peer not in hops:
            hops[peer] = hops[node] + 1

    def _check_holding(self, node: NodeId, holding: Holding) -> None:
        if (holding.key, holding.seq) not in self._authored:
            self.violation(
                f"{node} sent a replica announcement that its author {holding.node} never committed", Failure.WRONG_SAFE
            )
        if self.fleet.host(holding.node).excluded and holding.present:
            self.violation(f"{holding.node} is excluded from sync and announces that it holds a replica")
        store = self.stores[node]
        current = holding.node == node and holding.store == store.store and not store.gone
        is_missing = current and holding.present and not store.holds(holding.digest)
        if is_missing and self._is_newest(node, holding) and not self._is_unaware(node, holding.digest):
            self.violation(
                f"{node} stated that it holds {_short(holding.digest)}, and its disk does not", Failure.WRONG_SAFE
            )

    def _is_unaware(self, node: NodeId, digest: Digest) -> bool:
        """Whether a user or a root peer removed a file that the node's manifest still lists."""
        store = self.stores[node]
        by_peer = store.shared and store.by_root_peer.get(digest, node) != node
        is_listed = node in self.old_nodes or bool(self.disks[node].catalog.places(digest))
        return is_listed and (digest in store.by_user or by_peer)

    def _is_newest(self, node: NodeId, holding: Holding) -> bool:
        current = self.disks[node].catalog.holding(holding.key)
        return current is None or current.seq <= holding.seq

    def hops(self) -> int:
        return max((hop for hops in self._hop.values() for hop in hops.values()), default=0)

    # --- answers ---

    def answered(self, node: NodeId, answer: Answer) -> None:
        request = self.requests.pop(answer.request, None)
        if request is None:
            self.violation(f"{node} answered request {answer.request}, which nobody waits for")
            return
        outcome = f"{request.what}:{'error' if answer.error else 'ok'}"
        self.answers[outcome] = self.answers.get(outcome, 0) + 1
        if request.then is not None:
            request.then(answer)
        if answer.error or answer.record is None:
            return
        if request.what == "put":
            self._put_answered(node, request, answer.record)
        if request.copies:
            self._wait_answered(node, request, answer.record)

    def _put_answered(self, node: NodeId, request: Request, record: Record) -> None:
        if request.digest is not None and record.digest != request.digest:
            self.violation(
                f"{node} answered a put of {request.name} with the digest of different content", Failure.WRONG_CONTENT
            )
        disk, store = self.disks[node], self.stores[node]
        logged = (entry.record for entry in disk.pending() if isinstance(entry.source, Inline))
        is_repeated = any((each.name, each.digest) == (record.name, record.digest) for each in logged)
        in_wal = record.key in disk.wal or is_repeated  # the answer may name another node's equal version
        safe = in_wal or store.holds(record.digest) or self.copies(record) >= self.needed(record)
        lost_ms = [at_ms for at_ms, where in self.destroyed.get(record.digest, ()) if where is store]
        if not safe and store.gone and self.schedule.now_ms in lost_ms:
            return  # the root vanished in the instant of the answer, which no node can know
        if not safe and record.digest not in store.by_user and not self.superseded(record):  # during the wait
            self.violation(
                f"{node} answered that {request.name} is accepted, and its disk does not have it", Failure.WRONG_SAFE
            )
        self._promise(node, record, False)

    def _wait_answered(self, node: NodeId, request: Request, record: Record) -> None:
        own = self.stores[record.origin].store
        have = sum(store.store != own for store in self.countable(node, record.digest))
        if have < request.copies:
            self.violation(
                f"{node} answered that {request.name} has {request.copies} remote copies, but only {have} exist",
                Failure.WRONG_SAFE,
            )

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
        self._excuse_lost_backup(record.digest)
        return record

    def _excuse_lost_backup(self, digest: Digest, but: StoreDisk | None = None) -> None:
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

    def names_with(self, digest: Digest) -> list[str]:
        """Every name under which these bytes were ever accepted."""
        return [name for name, _ in self._promised.get(digest, ())]

    # --- actions ---

    def released(self, node: NodeId, record: Record) -> None:
        """Check that a node drops a WAL entry only once the version is replicated, superseded or gone."""
        if record.key not in self.disks[node].wal or record.key in self.disks[node].released:
            return
        self.released_ms.setdefault(record.key, self.schedule.now_ms)
        if self.rests_in_bucket(record.digest):
            return
        is_users_file = isinstance(self.disks[node].wal[record.key].source, Referenced)
        was_changed = record.digest in self.stores[node].by_user
        is_given_up = self._may_release_for_space(node, record.digest)
        broken = (is_users_file and was_changed) or is_given_up or self.lost_with_root(node, record.digest)
        needed = retention.copies_kept(self, record) if was_changed else self.needed(record)
        if self.kept(record) < needed and not self.superseded(record) and not broken:
            have = f"{self.kept(record)} of {needed} required remote copies"
            self.violation(f"{node} released {record.name} from its WAL with {have}", Failure.WRONG_SAFE)

    def _may_release_for_space(self, node: NodeId, digest: Digest) -> bool:
        """Whether a trainer has deleted this content and needs its space, or `_is_given_up` has checked its unlink."""
        trainer = self.trainers.get(node)
        if trainer is None or digest not in trainer.deleted:
            return False
        return trainer.needs_space_of(digest, self._trainers_free_bytes(node)) or not self.stores[node].holds(digest)

    def _trainers_free_bytes(self, node: NodeId) -> int:
        return self.stores[node].free_bytes() - self.fleet.routing.min_free_bytes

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

    def replacing(self, node: NodeId, path: str, there: SimFile, record: Record) -> None:
        """Check that writing a replica does not overwrite a file that a user wrote and that must be kept."""
        if not retention.may_replace(self, node, there, record):
            self.violation(
                f"{node} replaced its user's own file {path} with {record.name} of {record.origin}", Failure.HARM
            )

    def unlinking(self, node: NodeId, places: Iterable[Place]) -> None:
        store = self.stores[node]
        for place in places:
            if not store.is_same(place):
                continue
            if store.files[place.path].users and not self._was_known(place.digest):
                self.violation(
                    f"{node} removed a user's file although no delete of the artifact covered its content", Failure.HARM
                )
            here = any(path != place.path for path in store.paths_of(place.digest))
            if not here:
                self._excuse_forgotten(place.digest, store)
            if not here and self._is_left_to_bucket(store, place.digest):
                self._excuse_lost_backup(place.digest, store)
                continue
            if not here and (self._is_given_up(node, place) or self._has_just_lost_holders(node, place)):
                continue
            last = not here and not self.elsewhere(place.digest, store) and self.required(place.digest)
            if last and not any(place.digest in other.by_user for other in self.unnoticed_losses(node, place.digest)):
                self.violation(f"{node} removed the last copy of {_short(place.digest)} ({place.path})", Failure.LOSS)
            elif not here and not self._was_spare(node, place):
                self._check_eviction(node, store, place)

    def _is_given_up(self, node: NodeId, place: Place) -> bool:
        """Whether this is a node's own file of a save that was never replicated, and its trainer needs the space."""
        trainer = self.trainers.get(node)
        if trainer is None:
            return False
        records = self.required(place.digest)
        if any(record.origin != node or self.copies(record) >= self.needed(record) for record in records):
            return False
        return trainer.may_give_up(place, self._trainers_free_bytes(node))

    def _has_just_lost_holders(self, node: NodeId, place: Place) -> bool:
        """Whether an origin drops its spooled file of a durable save, and a fault has just destroyed every replica."""
        records = self.required(place.digest)
        if not place.private or any(r.origin != node or ROTATED_MARK not in r.meta for r in records):
            return False
        since_ms = self.schedule.now_ms - DECIDED_MS
        just_lost = {store for at_ms, store in self.destroyed.get(place.digest, ()) if at_ms >= since_ms}
        counted = (just_lost & self.countable(node, place.digest)) - {self.stores[node]}
        return all(len(counted) >= self.needed(record) for record in records)

    def _was_spare(self, node: NodeId, place: Place) -> bool:
        """Whether a file was a second copy until a user changed the first, which the manifest still lists."""
        changed_ms = self.stores[node].by_user.get(place.digest)
        is_recent = changed_ms is not None and self.schedule.now_ms - changed_ms <= DECIDED_MS
        others = [other for other in self.disks[node].catalog.places(place.digest) if other.path != place.path]
        is_unnoticed = any((other.path, other.digest) in self.stores[node].removed_ms for other in others)
        return (place.private or is_unnoticed) and is_recent and bool(others)

    def _is_left_to_bucket(self, store: StoreDisk, digest: Digest) -> bool:
        """Whether only the bucket need keep this content: it is a part, an older version, or its file was removed."""
        if not self.rests_in_bucket(digest):
            return False
        return digest in store.by_user or all(is_composite(r.name) or self._is_old(r) for r in self.required(digest))

    def _is_old(self, record: Record) -> bool:
        return any(other.order > record.order for other in self.by_name[record.name].values())

    def unnoticed_losses(self, node: NodeId, digest: Digest) -> set[StoreDisk]:
        """The other stores whose copy is gone, and which a node may still count when it deletes its own.

        An evicting node has just asked the holders, so it may count only the copies that were destroyed since.
        """
        asked_ms = self._confirm_ms.get((node, digest))
        if asked_ms is None or self.schedule.now_ms - asked_ms > ASK_MS + DECIDED_MS:
            lost = {store for store in self.countable(node, digest) if not store.holds(digest)}
            return lost - {self.stores[node]} if self.was_destroyed(digest) else set()
        by_user = {store for store in self._distinct if store.by_user.get(digest, -1) >= asked_ms}
        by_fault = {store for at_ms, store in self.destroyed.get(digest, ()) if at_ms >= asked_ms}
        return (by_user | by_fault) - {self.stores[node]}

    def _was_known(self, digest: Digest) -> bool:
        """Whether this content was a version of a name when that name was deleted."""
        versions = [record for record in self.records.values() if record.digest == digest]
        return any(self.deleted(version, self.by_name[version.name].values()) for version in versions)

    def deleted(self, version: Record, known: Iterable[Record]) -> bool:
        return retention.deleted(self, version, known)

    def _check_eviction(self, node: NodeId, store: StoreDisk, place: Place) -> None:
        """A replica may be evicted only if enough other disks have one, or had one when the node asked them."""
        digest = place.digest
        for record in self.required(digest):
            has_asked = (node, digest) in self._confirm_ms
            if record.origin == node and ROTATED_MARK not in record.meta and not has_asked:
                continue
            if self.disks[node].catalog.record(record.key) is None:
                continue  # it was put again elsewhere, which this node does not know yet
            # The first release drops its spooled file of a repeated put. The earlier writer is a remote holder then.
            newest = self.newest_with(Promise(record))
            is_own_put = node in self.old_nodes and newest.origin == node and place.private and not has_asked
            own = self.stores[node if is_own_put else record.origin].store
            left = [s for s in self._distinct if s is not store and s.store != own and s.holds(digest)]
            unnoticed = self.unnoticed_losses(node, digest)
            if len({*left, *unnoticed}) < retention.copies_kept(self, record):
                self.violation(
                    f"{node} evicted its copy of {record.name} while only {len(left)} others have one", Failure.LOSS
                )
            if has_asked:
                self.evicted.add((node, digest))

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

    def reserving(self, node: NodeId, peer: NodeId, space: tuple[bool, bool] | None, digests: list[Digest]) -> None:
        fetching = [r.digest for r in self.requests.values() if r.node == node and r.what == "get"]
        is_replication = peer != node and any(digest not in fetching for digest in digests)
        if is_replication and not (space and space[0]):
            self.violation(f"{node} accepts data from {peer} although its disk is at its cap", Failure.HARM)
        for reason in self.closed.get(node, ()) if peer != node else ():
            self.violation(f"{node} {reason} and accepts data from {peer}")
        if is_replication and self.fleet.host(node).excluded:
            self.violation(f"{node} is excluded from sync and accepts data from {peer}")

    def reserved(self, node: NodeId, used_bytes: int, cap_bytes: int, refused: tuple[str, ...]) -> None:
        if not all(refused) and used_bytes > cap_bytes:
            self.violation(f"{node} reserved space up to {used_bytes} bytes, over its cap of {cap_bytes}", Failure.HARM)

    def publishing(self, node: NodeId, effect: Publish) -> None:
        for item in effect.items:
            is_own = item.record.origin == node or item.record.key in self.disks[node].wal
            is_own |= item.source is not None and not item.source.published  # its user's file has the same content
            is_own_private_file = is_own and not (item.path or item.beside)
            if self.fleet.host(node).excluded and not is_own_private_file:
                self.violation(f"{node} is excluded from sync and publishes {item.record.name}")
            if is_composite(item.record.name) and (item.path or item.beside):
                self.violation(f"{node} publishes {item.record.name} at {item.path or item.beside}")

    def left(self, node: NodeId, unsafe: tuple[Record, ...]) -> None:
        """Check that an exiting node reports every under-replicated version, under its own or conflict name."""
        named = {record.key: None for record in unsafe}
        for key, entry in self.disks[node].wal.items():
            record, apart = entry.record, self.conflict_copies.get(key, entry.record)
            forgotten = named.keys().isdisjoint((key, apart.key)) and key not in self.disks[node].released
            is_safe = self.copies(record) >= self.needed(record) or self.rests_in_bucket(record.digest)
            if forgotten and not is_safe and not self.superseded(record):
                self.violation(
                    f"{node} shut down without listing {record.name}, which is not durable", Failure.WRONG_SAFE
                )

    def vanished(self, node: NodeId) -> None:
        """Record that a machine was destroyed. Only its versions that other nodes hold now are required to survive."""
        self.gone[node] = self.schedule.now_ms
        self._outlive()
        disk, store = self.disks[node], self.stores[node]
        self._note_destroyed(store, [file.digest for file in store.files.values()])
        for file in store.files.values() if self.forgotten else ():
            self._excuse_forgotten(file.digest)
        listed = [record for _, record in sorted(disk.catalog.tables.records.items()) if record.state is State.LIVE]
        records = dict.fromkeys([*(entry.record for entry in disk.pending()), *listed])
        self.salvage.append([r for r in records if store.paths_of(r.digest) or self.has_inline(disk, r.digest)])
        self._salvaged |= dict.fromkeys((record.hlc, record.origin) for record in self.salvage[-1])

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
            self._excuse_forgotten(digest)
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

    def _excuse_forgotten(self, digest: Digest, but: StoreDisk | None = None) -> None:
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
        self.brought |= dict.fromkeys((entry.record.origin, entry.record.digest) for entry in disk.wal.values())
        for path, file in files.items():
            place = disk.catalog.place(path)
            if not path.startswith(OWN_FOLDER + "/") and (place is None or place.digest != file.digest):
                self.brought[node, file.digest] = None
        self._outlive()

    def down(self, node: NodeId) -> None:
        """Record that a node stopped, and forget its clients' unanswered requests."""
        self.on_down(node)
        self.closed.pop(node, None)
        for number in [number for number, request in self.requests.items() if request.node == node]:
            del self.requests[number]

    def reported(self, node: NodeId, report: Report) -> None:
        self.reports[report.event] = self.reports.get(report.event, 0) + 1


def _short(digest: Digest) -> str:
    return digest.hex()[:12]
