"""The state that all components of one `NodeCore` share: identity, clock, catalog and the current event's effects.

It also tracks commits. Each durable effect gets a sequence number and a callback that runs when `Durable` reaches it.
Until then its rows are in an overlay: lookups here see them, so that a second put of a name ranks above the first, but
no peer learns of them. If the commit fails, the rows are discarded.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from itertools import takewhile

from protocol.catalog import VERSIONS_MAX
from protocol.catalog_cache import CatalogCache
from protocol.clock import HybridClock, version_age_ms
from protocol.composites import Position, Retirement, index_name, part_name, position_of, retirement_name, retirement_of
from protocol.copies import Liveness, counted_copies, possible_copies, required_copies
from protocol.effects import Answer, Commit, Effect, Entry, Log, Report, Send
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import BUILT_IN_KINDS, Fleet, Host, Kind, Routing
from protocol.log_events import LogEvent
from protocol.messages import Message
from protocol.names import called, is_composite, kind_in
from protocol.scope import Access, GuestScope
from protocol.shared_roots.writers import Writers
from protocol.values import (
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
    joined,
    newer,
)

COPIES_MAX = 100_000  # cached `min_copies` results: ten kinds from each of 10,000 members
LOST_RECORDS_MAX = 10_000  # a `Confirm` arrives right after its records, so older ones are not needed

Continuation = Callable[[], None]
Failure = Callable[[str], None]


@dataclass(slots=True)
class PendingCommit:
    seq: int
    batch: Batch
    then: Continuation
    failed: Failure


@dataclass(slots=True)
class Context:
    """One node's shared state. Components read it and emit effects through it; only `NodeCore.handle` sets `now_ms`."""

    node: NodeId
    store: StoreId
    fleet: Fleet
    catalog: CatalogCache
    liveness: Callable[[], Liveness]  # returns the `Membership`, which is built on this context
    scope: GuestScope | None = None  # set if this node is a guest
    clock: HybridClock = field(default_factory=HybridClock)
    now_ms: int = 0
    out: list[Effect] = field(default_factory=list)
    last_durable: int = 0  # the sequence number up to which commits have completed
    # The records of recent commits that failed or had a row rejected.
    lost_records: deque[Record] = field(default_factory=lambda: deque(maxlen=LOST_RECORDS_MAX))
    records_lost_ms: int = 0  # the time of the last such commit
    _seq: int = 0
    _kinds: dict[str, Kind] = field(default_factory=dict)
    _routing: Routing | None = None
    egress_bytes_per_second: int | None = None  # this node's limit, None for unlimited
    has_new_store: bool = False  # the manifest is from a run with another store, whose files it may still list
    notice_seconds: float = 0.0  # how long before its preemption this machine is warned
    adopted: dict[RecordKey, None] = field(default_factory=dict)  # at most what the WAL holds
    overwritten: set[RecordKey] = field(default_factory=set)  # on a guest: versions that must return to their path
    writers: Writers = field(default_factory=Writers)
    _copies: dict[tuple[str, NodeId], int] = field(default_factory=dict)
    _holders: frozenset[NodeId] = frozenset()  # one member of each root that can store copies, of at most three
    _started: deque[PendingCommit] = field(default_factory=deque)
    _records: dict[str, dict[RecordKey, Record]] = field(default_factory=dict)
    _holdings: dict[HoldingKey, Holding] = field(default_factory=dict)
    _places: dict[str, tuple[Batch, Place | None]] = field(default_factory=dict)  # by path; None: being deleted
    _coming: dict[Digest, int] = field(default_factory=dict)  # the number of in-flight batches that need each digest
    _logging: dict[int, Record] = field(default_factory=dict)  # in-flight WAL entries, by the commit that follows
    _logged_last: dict[RecordKey, int] = field(default_factory=dict)  # the last of those commits for each record
    _naming: dict[int, frozenset[RecordKey]] = field(default_factory=dict)  # records being published, by operation

    def __post_init__(self) -> None:
        self.change_fleet(self.fleet)
        self.writers.record_store(self.node, self.store)

    # --- configuration ---

    @property
    def host(self) -> Host:
        return self.fleet.host(self.node)

    def change_fleet(self, fleet: Fleet) -> None:
        self.fleet = fleet
        self._kinds = {**BUILT_IN_KINDS, **{kind.name: kind for kind in fleet.kinds}}
        self._routing = None
        self.egress_bytes_per_second = fleet.egress_bytes_per_second(self.node)
        self.notice_seconds = fleet.notice_seconds(self.node)
        self._copies.clear()

    @property
    def routing(self) -> Routing:
        """This node's `routing` settings from the hosts file, cached until that file changes."""
        if self._routing is None:
            self._routing = self.fleet.routing_for(self.node)
        return self._routing

    def min_copies(self, record: Record) -> int:
        """Return the receipts that a version needs: the policy's number, or the number its put asked for if higher."""
        key = (record.kind, record.origin)
        copies = self._copies.get(key)
        if copies is None:
            copies = self.policy_copies(self.kind(record.name), record.origin)
            if len(self._copies) < COPIES_MAX:
                self._copies[key] = copies
        return max(copies, record.copies_asked) if record.meta else copies

    def policy_copies(self, kind: Kind | None, origin: NodeId) -> int:
        """Return the receipts that the policy requires for a node's artifacts of a kind."""
        return required_copies(self.fleet, self._holders, origin, kind)

    def know_holders(self, holders: frozenset[NodeId]) -> bool:
        """Set the members that can store copies. Returns whether `min_copies` may have changed."""
        changed = holders != self._holders and min(len(holders), len(self._holders)) <= 2
        self._holders = holders
        if changed:
            self._copies.clear()
        return changed

    @property
    def only_copy(self) -> Reason:
        """A note for the user if the cluster is set up with this persistent node's disk as its only storage.

        Missing copies are then no fault. That makes nothing durable, so no deletion and no "safe" may depend on it.
        """
        if self.node not in self._holders or possible_copies(self.fleet, self._holders, self.node):
            return NO_REASON
        backups = self.routing.allowed_external_storage
        wants_more = self.policy_copies(None, origin="") > 1  # even a guest's data could not become durable
        if self.host.ephemeral or wants_more or any(storage.url for storage in backups):
            return NO_REASON
        note = f"{self.node} has the only copy of all runs and files{', apart from backups' if backups else ''}"
        return Reason(Code.NOT_ENOUGH_NODES, f"{note}; for a second one, add a machine with `spore invite`")

    @property
    def excluded(self) -> bool:
        return self.host.excluded

    def kind(self, name: str) -> Kind | None:
        return self._kinds.get(kind_in(name))

    def scope_refusal(self, name: str) -> Reason:
        """Return why this node may not write a name because it is a guest, or `NO_REASON`."""
        return NO_REASON if self.scope is None else Access(self.node, self.scope, self.fleet).write_refusal(name)

    def writer(self, node: NodeId) -> NodeId:
        """Return the writer name of a node. Nodes that share a store count as one writer."""
        return self.writers.writer_of(node, self.fleet)

    def is_same_writer(self, node: NodeId, other: NodeId) -> bool:
        return self.writer(node) == self.writer(other)

    def is_our_writer(self, node: NodeId) -> bool:
        """Whether a node is this one, or writes to our root. A member whose mount has failed is another writer."""
        return self.is_same_writer(node, self.node)

    def forget_node(self, node: NodeId) -> None:
        self.writers.forget(node)
        self.fleet.routings.pop(node, None)
        self._copies.clear()

    def expired(self, record: Record) -> bool:
        """Whether a version is older than `expire_after` by our clock. Certificate validity bounds the clock error."""
        kind = self.kind(record.name)
        if kind is None or kind.expire_after_seconds is None or is_composite(record.name):
            return False  # a stream's newest snapshot needs old parts
        age_ms = version_age_ms(record, self.now_ms)
        return age_ms is not None and age_ms > kind.expire_after_seconds * 1000

    def accepted_here(self, record: Record) -> bool:
        """Whether our WAL is responsible for a version: it was put here, or rescued from another node's disk."""
        return record.origin == self.node or record.key in self.adopted

    # --- effects ---

    def emit(self, effect: Effect) -> None:
        self.out.append(effect)

    def report(self, level: str, event: LogEvent, message: str) -> None:
        self.out.append(Report(level, event, message))

    def answer(
        self,
        request: int,
        error: Reason = NO_REASON,
        record: Record | None = None,
        copies: int = 0,
        durable: bool = False,
    ) -> None:
        self.out.append(Answer(request, error, record, copies, durable))

    def send(self, peer: NodeId, message: Message) -> None:
        self.out.append(Send(peer, message))

    def send_first(self, peer: NodeId, message: Message) -> None:
        """Send a message before all other effects of this event."""
        self.out.insert(0, Send(peer, message))

    # --- commits ---

    def commit(
        self, batch: Batch, then: Continuation, failed: Failure | None = None, entry: Entry | None = None
    ) -> None:
        """Start a commit, preceded by a WAL entry if one is given. `then` runs once both are on disk."""
        if entry is not None:
            self._seq += 1
            self.emit(Log(self._seq, entry))
            self._logging[self._seq + 1] = entry.record
            self._logged_last[entry.record.key] = self._seq + 1
        self._seq += 1
        self._add_to_overlay(batch)
        self.catalog.begin(batch)
        self._started.append(PendingCommit(self._seq, batch, then, failed or self._report_failed_commit))
        self.emit(Commit(self._seq, batch))

    def commit_and_tell(self, rows: Rows, tell: Callable[[Rows], None], failed: Failure | None = None) -> None:
        """Commit rows, and announce them once they are on disk."""
        self.commit(Batch(rows), lambda: tell(rows), failed)

    @property
    def last_commit(self) -> int:
        return self._seq

    def is_committing(self, upto: int) -> bool:
        """Whether any commit up to this sequence number is in flight."""
        return bool(self._started) and self._started[0].seq <= upto

    def unlogged_records(self) -> list[Record]:
        """Return the versions whose WAL entries are still being written. The backlog has not opened them yet."""
        return list(self._logging.values())

    def durable(self, upto: int, refused: bool = False) -> None:
        """Complete all commits up to `upto`: remove their rows from the overlay and run their callbacks in order.

        `refused` means that the manifest rejected some rows, so the cache is cleared instead of updated.
        """
        if refused:
            self.catalog.forget()
        self.last_durable = upto
        self._prefetch(upto)
        while self._started and self._started[0].seq <= upto:
            started = self._started.popleft()
            self._remove_from_overlay(started.batch)
            (self._note_lost if refused else self.catalog.committed)(started.batch)
            started.then()
        self._forget_entries(upto)

    def _note_lost(self, batch: Batch) -> None:
        self.catalog.ended(batch)
        self.lost_records += batch.rows.records
        self.records_lost_ms = self.now_ms

    def _prefetch(self, upto: int) -> None:
        rows = joined(each.batch.rows for each in takewhile(lambda started: started.seq <= upto, self._started))
        accepted = [record.digest for record in rows.records if self.accepted_here(record)]
        held = [holding.digest for holding in rows.holdings if holding.node == self.node]
        self.catalog.expect(digests=accepted, shared=held)

    def failed(self, first: int, upto: int, error: str) -> None:
        """Discard the commits up to `upto`, and run the failure callbacks of those from `first` on."""
        self.catalog.forget()
        ended = []  # remove all first: a callback may raise, and a commit left behind would later pass for durable
        while self._started and self._started[0].seq <= upto:
            ended.append(self._started.popleft())
            self._remove_from_overlay(ended[-1].batch)
            self._note_lost(ended[-1].batch)
        self._forget_entries(upto)
        for started in ended:
            if started.seq >= first:
                started.failed(error)

    def _forget_entries(self, upto: int) -> None:
        for seq in [seq for seq in self._logging if seq <= upto]:
            key = self._logging.pop(seq).key
            if self._logged_last[key] == seq:
                del self._logged_last[key]

    def _report_failed_commit(self, error: str) -> None:
        self.report("error", "commit_failed", f"a batch of rows could not be committed and was discarded: {error}")

    def _add_to_overlay(self, batch: Batch) -> None:
        for record in batch.rows.records:
            self._records.setdefault(record.name, {})[record.key] = record
        for holding in batch.rows.holdings:
            self._holdings[holding.key] = holding
        for path in batch.forget_places:
            self._places[path] = (batch, None)
        for place in batch.places:
            self._places[place.path] = (batch, place)
        for digest in _bytes_of(batch):
            self._coming[digest] = self._coming.get(digest, 0) + 1

    def _remove_from_overlay(self, batch: Batch) -> None:
        for record in batch.rows.records:
            named = self._records.get(record.name)
            if named is not None and named.get(record.key) is record:
                del named[record.key]
                if not named:
                    del self._records[record.name]
        for holding in batch.rows.holdings:
            key = holding.key
            if self._holdings.get(key) is holding:
                del self._holdings[key]
        for path in [*batch.forget_places, *(place.path for place in batch.places)]:
            if path in self._places and self._places[path][0] is batch:
                del self._places[path]
        for digest in _bytes_of(batch):
            left = self._coming.pop(digest) - 1
            if left:
                self._coming[digest] = left

    # --- lookups that include in-flight commits ---

    def versions(self, name: str) -> list[Record]:
        """Return the versions of a name, newest first, including uncommitted ones."""
        known = self.catalog.versions(name)
        started = self._records.get(name)
        if not started:
            return list(known)
        merged = {record.key: record for record in known} | started
        return sorted(merged.values(), key=lambda record: record.order, reverse=True)

    def current(self, name: str) -> Record | None:
        """Return the newest record of a name, which may be a tombstone."""
        versions = self.versions(name)
        return versions[0] if versions else None

    def live(self, name: str) -> Record | None:
        """Return the newest record of a name, unless that is a tombstone."""
        newest = self.current(name)
        return newest if newest is not None and newest.state is State.LIVE else None

    def record_at(self, stream: str, position: Position) -> Record | None:
        """Return the part or the index at a position of a stream, even if it is retired."""
        return self.current(part_name(stream, position)) or self.current(index_name(stream, position))

    def retirement(self, stream: str, epoch: str) -> Retirement | None:
        return retirement_of(self.current(retirement_name(stream, epoch)))

    def retirement_record(self, name: str) -> Record | None:
        """Return the newest record that retires something in the epoch of a part or an index."""
        return self.current(retirement_name(called(name), position_of(name).epoch))

    def knows_among(self, record: Record, versions: list[Record]) -> bool:
        """Whether this record is committed or in flight, given the already loaded `versions` of its name."""
        if len(versions) >= VERSIONS_MAX:
            return self.knows_record(record)  # the list may be truncated
        return any(version.key == record.key and version.state >= record.state for version in versions)

    def under_way(self, record: Record) -> bool:
        """Whether this record is being committed or logged, or its file is being moved to its path."""
        if self.is_naming(record) or record.key in self._records.get(record.name, {}):
            return True
        return record.key in self._logged_last

    def names_being_committed(self) -> Collection[str]:
        return self._records.keys()

    def is_naming(self, record: Record) -> bool:
        """Whether this version's file is being moved to its path in the root."""
        return any(record.key in keys for keys in self._naming.values())

    def naming(self, publication: int, records: Iterable[Record]) -> None:
        """Note that these versions' files are being moved to their paths, before the manifest lists them there."""
        self._naming[publication] = frozenset(record.key for record in records)

    def named(self, publication: int) -> None:
        """Note that an operation has moved its files to their paths, and that the manifest lists them there."""
        self._naming.pop(publication, None)

    def knows_record(self, record: Record) -> bool:
        """Whether this record, in this state or a later one, is committed or in flight."""
        ours = self._records.get(record.name, {}).get(record.key) or self.catalog.record(record.key)
        return ours is not None and ours.state >= record.state

    def is_newer(self, holding: Holding) -> bool:
        """Whether a node's statement about its copy is newer than the one that we have for that copy."""
        return newer(self._holding_at(holding.key), holding)

    def _holding_at(self, key: HoldingKey) -> Holding | None:
        """Return the statement about a copy that is in flight, or else the committed one."""
        return self._holdings.get(key) or self.catalog.holding(key)

    def holds(self, digest: Digest) -> bool:
        """Whether our store counts as a holder of a digest, including in-flight commits. See `protocol.copies`."""
        started = self._holdings.get(HoldingKey(digest, self.node, self.store))
        if started is not None:
            return started.present
        in_our_store = [statement for statement in self.catalog.statements(digest) if statement.store == self.store]
        return bool(counted_copies(in_our_store, self.liveness()))

    def is_listed(self, digest: Digest) -> bool:
        """Whether any node still announces a copy in our store, even one that does not count at the moment.

        A peer's retraction outweighs an absent node's copy only while that peer is alive, so we add our own.
        """
        started = self._holdings.get(HoldingKey(digest, self.node, self.store))
        if started is not None:
            return started.present
        return self.has_copy_among(self.catalog.holdings(digest))

    def has_copy_among(self, holdings: Iterable[Holding]) -> bool:
        """Whether one of these holdings is about our store."""
        return any(holding.store == self.store for holding in holdings)

    def holders_in_store(self, digest: Digest) -> list[NodeId]:
        """Return the nodes whose committed holdings announce a copy in our store."""
        return [holding.node for holding in self.catalog.holdings(digest) if holding.store == self.store]

    def held_among(self, digests: Collection[Digest]) -> tuple[Digest, ...]:
        """Return the digests that our store holds by a committed holding, and of which no file is being deleted."""
        in_our_store = (holding for holding in self._holdings.values() if holding.store == self.store)
        withdrawing = {holding.digest for holding in in_our_store if not holding.present}
        for path, (_, replacement) in self._places.items():
            leaving = self.catalog.place(path) if replacement is None else None
            if leaving is not None:
                withdrawing.add(leaving.digest)  # it may be the only file that still exists
        return tuple([each for each in self.catalog.held_in(self.store, digests) if each not in withdrawing])

    def states(self, digest: Digest) -> bool:
        """Whether this node itself, not a peer on its root, advertises a digest, counting in-flight commits."""
        ours = self._holding_at(HoldingKey(digest, self.node, self.store))
        return ours is not None and ours.present

    def has_stated(self, digest: Digest) -> bool:
        """Whether the committed manifest lists this node as a holder of a digest, in any store."""
        return any(holding.node == self.node for holding in self.catalog.holdings(digest))

    def stated_only_in_former_store(self, digest: Digest) -> bool:
        """Whether this node announced a digest under an earlier store id, and no node has under the present one."""
        statements = self.catalog.statements(digest)
        if HoldingKey(digest, self.node, self.store) in self._holdings:
            return False
        return any(h.node == self.node for h in statements) and not self.has_copy_among(statements)

    def deleted(self, record: Record) -> bool:
        """Whether a tombstone of this name ranks above the record."""
        return any(v.state is State.DELETED and v.order > record.order for v in self.versions(record.name))

    def places(self, digest: Digest) -> list[Place]:
        """Return our files with a digest, as they will be once all in-flight commits are done."""
        known = [p for p in self.catalog.places(digest) if p.path not in self._places]
        if digest not in self._coming:
            return known
        return known + [p for _, p in self._places.values() if p is not None and p.digest == digest]

    def is_hidden(self, digest: Digest) -> bool:
        """Whether we have some content at no path that users see."""
        return all(place.private for place in self.places(digest))

    def place(self, path: str) -> Place | None:
        """Return the file at a path, as it will be once all in-flight commits are done."""
        started = self._places.get(path)
        return started[1] if started is not None else self.catalog.place(path)

    def coming(self, digest: Digest) -> bool:
        """Whether a commit in flight adds a version or a local file with this digest."""
        return digest in self._coming

    def logging(self, digest: Digest, name: str = "") -> bool:
        """Whether a WAL entry for this digest, and for `name` if given, is in flight."""
        return any(r.digest == digest and r.name == (name or r.name) for r in self._logging.values())

    def announcements(self, digests: Iterable[Digest]) -> tuple[Holding, ...]:
        """Create the holdings which state that this node has these digests."""
        return tuple([self.holding(digest, True) for digest in digests])

    def retractions(self, digests: Iterable[Digest]) -> tuple[Holding, ...]:
        """Create the holdings which state that this node no longer has these digests."""
        return tuple([self.holding(digest, False) for digest in digests])

    def holding(self, digest: Digest, present: bool) -> Holding:
        """Create a holding of this node for a digest, with a new sequence number."""
        return Holding(self.node, self.store, digest, self.clock.stamp(self.now_ms), present)


def _bytes_of(batch: Batch) -> list[Digest]:
    return [r.digest for r in batch.rows.records if r.state is State.LIVE] + [p.digest for p in batch.places]
