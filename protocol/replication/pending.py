"""The replication backlog: artifacts that are not yet durable elsewhere, and the requests that wait for them.

A pending replication is opened once an accepted artifact's WAL entry is on disk. It is settled once K receipts over the
required number of domains are committed here. Repair also opens one, possibly for another node's artifact.

Receipts are counted by digest and store. For a new artifact, a store counts only after it has answered an offer of this
very record: a peer that holds the same data under another name would delete it with that name.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from protocol.composites import INHERITED_MARK, Position, is_index, needed_numbers, position_of
from protocol.context import Context
from protocol.copies import counted_copies
from protocol.effects import INLINE_BYTES_MAX, Release
from protocol.errors import NO_REASON, Code, Limit, Reason, code_in
from protocol.gossip.members import Membership
from protocol.multimap import Multimap
from protocol.names import called, is_composite
from protocol.placement.lanes import in_filter, in_lane
from protocol.placement.ranking import PlacementCandidate, PlacementCandidates, Pool, durable, pool, unranked
from protocol.replication.backups import Backups
from protocol.replication.freeing import Freeing
from protocol.replication.only_copies import is_last_resort, lacks_lasting_copy, with_last_resort
from protocol.replication.part_holders import Holders, PartHolders
from protocol.replication.save_parts import BusyPeriod, is_save_part
from protocol.retention.versions.conflicts import logged_as
from protocol.shares.records import is_shared
from protocol.values import (
    JOB_NODES,
    LANE,
    ROTATED_MARK,
    Digest,
    Holding,
    Member,
    NodeId,
    Place,
    Record,
    RecordKey,
    StoreId,
    number_in,
    text_in,
)

RECOUNTS_PER_TICK = 1_000  # digests recounted per event: 30 ms of work
NOT_RECORDED = Reason(Code.MANIFEST_ERROR, "its record could not be written to the manifest")
ONLY_HERE = Reason(Code.NOT_ENOUGH_NODES, "it is only here, and in no bucket yet")
ONLY_HOSTS = Reason(Code.NOT_ENOUGH_NODES, "only the hosts of its job have it; every other node is down or full")
HOLDERS_SILENT = Reason(Code.PEER_UNREACHABLE, "the nodes that hold its earlier parts have not answered")
QUEUED = Reason(Code.QUEUED, "waiting for its turn")
SHORTAGE_MS = 12_000  # a node that lacks space is asked again within this time
WAITS_MAX = 100_000  # waiting requests; each is a client's open connection or one put of a pipelined call


class SpaceRefusal(NamedTuple):
    at_ms: int
    why: Reason
    offered_ms: int  # the node measured its space after this time


@dataclass(slots=True)
class PendingReplication:
    """An artifact that is not yet durable: the receipts so far, and the nodes that were asked or have refused."""

    record: Record
    own: bool
    origin_store: StoreId
    copies: int = 0  # receipts that settle it; 0: the policy's number
    kept: bool = False  # the data is in the WAL or a private copy, so changes to the user's file do not matter
    stated: tuple[NodeId, ...] = ()  # nodes that hold the digest but have not acknowledged this record
    knowing: tuple[StoreId, ...] | None = None  # stores that acknowledged it; None: every holding counts
    early_answers: tuple[StoreId, ...] = ()  # stores that acknowledged it while `knowing` was None
    receipts: dict[StoreId, PlacementCandidate] = field(default_factory=dict)
    asked: tuple[NodeId, ...] = ()  # nodes it is queued for or offered to; a tuple saves memory in a burst
    refused: dict[NodeId, tuple[int, Reason]] = field(default_factory=dict)  # until when, and why
    since_ms: int = 0
    removed: Place | None = None  # a file with this data that its user has deleted meanwhile
    withheld: bool = False  # it is in the WAL but its record is not committed, so no peer learns of it
    was_durable: bool = False  # a conflict copy of a version that was durable; no WAL entry protects it
    part_holders: PartHolders | None = None  # of a new index: they must answer an offer of it
    tried_ms: int = 0  # when a save's part was first offered, or last seen on its way
    was_taken: bool = False  # of a save's part: a holder has accepted an offer of it
    taken_by: tuple[NodeId, ...] = ()  # nodes that accepted an offer: they may have it, even if no receipt arrives
    forwarding_tries: int = 0  # on a guest: requests to download it from another holder that were not accepted
    no_space: dict[NodeId, SpaceRefusal] | None = None  # of a part: each node's last refusal for space
    no_space_count: int = 0  # all such refusals
    fetch_requests: int = 0  # to stores that we cannot dial; see `IndirectQueries.ask_to_fetch`
    fetch_request_due_ms: int = 0

    def awaits_turn(self) -> bool:
        """Whether this is a save's part that was accepted here and has no copy yet."""
        is_new = self.own and self.knowing is not None and not (self.receipts or self.stated)
        return is_new and is_save_part(self.record)

    def short_of_space(self, now_ms: int) -> dict[NodeId, Reason]:
        """Return the nodes that have just refused this part for a full disk or a quota, even if asked again."""
        refusals = self.no_space or {}
        return {node: why for node, (at_ms, why, _) in refusals.items() if now_ms - at_ms < SHORTAGE_MS}

    def last_refusal(self) -> Reason:
        """Return the refusal of the last node in name order. There must be one."""
        node, (_, why) = max(self.refused.items())
        return Reason(code_in(why), f"{node}: {why}")

    def has_receipt_of(self, node: NodeId) -> bool:
        return any(receipt.node == node for receipt in self.receipts.values())

    def ask(self, node: NodeId) -> None:
        if node not in self.asked:
            self.asked += (node,)

    def unask(self, node: NodeId) -> None:
        if node in self.asked:
            self.asked = tuple(other for other in self.asked if other != node)


@dataclass(slots=True)
class Wait:
    """A request that is answered when its artifact has enough receipts, or at its deadline."""

    request: int
    record: Record
    copies: int
    domains: int
    deadline_ms: int


class ReplicationBacklog:
    """Tracks artifacts until they have enough remote copies, and answers the requests that wait for them."""

    def __init__(self, ctx: Context, members: Membership, settled: Callable[[PendingReplication], None]) -> None:
        self.ctx = ctx
        self.members = members
        self.settled = settled
        self.open: dict[RecordKey, PendingReplication] = {}
        self.suspended: dict[RecordKey, Record] = {}  # inherited parts without a holder; see `inheritance`
        self.small_parts: deque[PendingReplication] = deque()  # newly opened, oldest first; `release` removes them
        self.bytes = 0
        self.without: StoreId = b""  # our own store during a drain, when it does not count as a copy
        self.backups = Backups(ctx)
        self.sending = BusyPeriod()
        self.freeing = Freeing(ctx, members)
        self._withheld: dict[RecordKey, PendingReplication] = {}
        self._kept_for: dict[RecordKey, list[Record]] = {}  # WAL entries of dropped versions, by their conflict copy
        self._by_digest: Multimap[Digest, RecordKey] = Multimap()
        self._uncounted: dict[Digest, None] = {}  # to be recounted; at most those pending or waited for
        self._awaiting_holders: dict[Digest, None] = {}  # indexes that are recounted on the next tick
        self._waits: dict[Digest, dict[int, Wait]] = {}
        self._wait_digest: dict[int, Digest] = {}
        self.unreached: dict[NodeId, dict[RecordKey, None]] = {}  # stores that can only be asked indirectly

    # --- pending replications ---

    def add(
        self, record: Record, own: bool, kept: bool = False, just_accepted: bool = False, copies: int = 0
    ) -> PendingReplication | None:
        """Start tracking a version's replication and return the entry, or None if it already has enough copies.

        With `just_accepted`, existing holders may not know this record, so only those that answer an offer of it count.
        `copies` overrides the policy's number; 0 means the policy's, and takes precedence over an earlier override.
        """
        self._withheld.pop(record.key, None)
        if self.suspended.pop(record.key, None) is not None:
            just_accepted = True
        pending = self.open.get(record.key)
        if pending is None:
            pending = self.open[record.key] = PendingReplication(
                record, own, self.origin_store(record), since_ms=self.ctx.now_ms
            )
            self._by_digest.add(record.digest, record.key)
            self.bytes += record.size
            if own and record.size <= INLINE_BYTES_MAX and is_composite(record.name):
                self.small_parts.append(pending)
        elif not just_accepted or pending.knowing is not None:
            pending.was_durable = pending.was_durable and not just_accepted
            pending.copies = min(pending.copies, copies)
            return pending
        pending.copies, pending.kept, pending.receipts = copies, kept, {}
        if just_accepted:  # repair may have opened it from the manifest before its commit was reported
            pending.knowing = (self.ctx.store, *pending.early_answers)
            pending.part_holders = self._part_holders(record)
        self.count_copies(pending)
        return None if self.settle_if_durable(pending) else pending

    def _part_holders(self, index: Record) -> PartHolders | None:
        """Return the remote holders of the parts that an index of this node needs. None for any other record."""
        if index.origin != self.ctx.node or not is_index(index.name) or is_shared(index):
            return None
        stream, epoch = called(index.name), position_of(index.name).epoch
        distinct: dict[Holders, None] = {}
        for number in needed_numbers(index):
            position = Position(epoch, number)
            part = self.ctx.record_at(stream, position)
            copies = self.copies_of(part.digest) if part is not None else ()
            remote = sorted((held.node, held.store) for held in copies if held.store != self.ctx.store)
            distinct[tuple(remote)] = None
        return PartHolders(tuple(distinct), self.ctx.now_ms)

    def awaited_holders(self, pending: PendingReplication, asked: Collection[NodeId] = ()) -> list[NodeId]:
        """Return the holders of a new index's parts that must still answer an offer of it, if those `asked` do."""
        if pending.part_holders is None:
            return []
        return pending.part_holders.awaited(self.members, self.ctx.min_copies(pending.record), asked)

    def on_answer(self, node: NodeId, record: Record) -> None:
        """Note that a node has stored or refused an offered record, and so is in contact."""
        pending = self.open.get(record.key)
        if pending is None or pending.part_holders is None:
            return
        pending.part_holders.answered.add(node)
        if record.digest in self._awaiting_holders:
            self.settle_if_durable(pending)
            self._answer_waits(record.digest)

    def withhold(self, record: Record) -> None:
        """Track a version from the WAL whose record is not committed yet. `add` opens its replication later."""
        self._withheld[record.key] = self._as_withheld(record)

    def _as_withheld(self, record: Record) -> PendingReplication:
        return PendingReplication(record, True, self.origin_store(record), since_ms=self.ctx.now_ms, withheld=True)

    def drop(self, key: RecordKey) -> PendingReplication | None:
        """Stop replicating a version that is not durable yet, for example because it was deleted."""
        self._withheld.pop(key, None)
        self.suspended.pop(key, None)
        pending = self.open.pop(key, None)
        if pending is not None:
            self.bytes -= pending.record.size
            self._by_digest.discard(pending.record.digest, key)
        return pending

    def is_unsent(self, record: Record) -> bool:
        """Whether the bytes of this version were accepted here and have never been durable. A repair does not count."""
        accepted = (pending for pending in self.of(record.digest) if pending.own and pending.knowing is not None)
        return record.key in self._withheld or any(not pending.was_durable for pending in accepted)

    def awaits(self, digest: Digest) -> bool:
        """Whether a digest has a pending replication or a waiting request."""
        return digest in self._by_digest or digest in self._waits

    def has_wait(self, digest: Digest) -> bool:
        """Whether a request waits for the copies of a digest."""
        return digest in self._waits

    def of(self, digest: Digest) -> list[PendingReplication]:
        """Return the pending replications of a digest."""
        return [self.open[key] for key in self._by_digest.get(digest)]

    def on_holding(self, holding: Holding) -> list[PendingReplication]:
        """Count a node's newly recorded or retracted copy. Returns the digest's replications that are unfinished."""
        still_open = [pending for pending in self.of(holding.digest) if self._count_and_settle(pending, holding)]
        self._answer_waits(holding.digest)
        return still_open

    def _count_and_settle(self, pending: PendingReplication, holding: Holding) -> bool:
        self._count(pending, holding)
        if not holding.present or holding.node not in pending.stated or holding.store in pending.receipts:
            pending.unask(holding.node)  # even if its copy does not count, so that another node is asked
        return not self.settle_if_durable(pending)

    def on_have(self, node: NodeId, record: Record) -> list[PendingReplication]:
        """Count a peer's existing copy now that it acknowledged the record. Returns the replications to replan."""
        self.on_answer(node, record)
        member, pending = self.members.row(node), self.open.get(record.key)
        if member is None or pending is None:
            return []
        store = self.members.peers[node].store if node in self.members.sessions else member.store
        if pending.knowing is None:  # `add` may yet require this answer, and the peer sends it only once
            if store not in pending.early_answers:
                pending.early_answers += (store,)
            return []
        pending.stated = tuple(other for other in pending.stated if other != node)
        if store in pending.knowing:  # a node on the same root has answered already
            return []
        pending.knowing += (store,)
        stated = [holding for holding in self.copies_of(record.digest) if holding.store == store]
        still_open = all(self._count_and_settle(pending, holding) for holding in stated)
        self._answer_waits(record.digest)
        return [pending] if stated and still_open else []

    def settle_if_durable(self, pending: PendingReplication) -> bool:
        if not self.is_durable_with(pending.record, pending.receipts, pending.copies, 0):
            return False
        self.drop(pending.record.key)
        for other in self.of(pending.record.digest):
            other.was_durable = other.was_durable or other.record.conflict_of == pending.record.name
        self.settled(pending)
        return True

    def recount(self, *, at_once: bool = True) -> None:
        """Recount all receipts after the eligible stores changed. One batch is done at once, and the rest on ticks."""
        self._uncounted |= dict.fromkeys(self._by_digest) | dict.fromkeys(self._waits)
        if at_once:
            self._recount_some()

    def _recount_some(self) -> None:
        for digest in list(islice(self._uncounted, RECOUNTS_PER_TICK)):
            del self._uncounted[digest]
            for pending in self.of(digest):
                self._update_origin_store(pending)
                self.settle_if_durable(pending)
            self._answer_waits(digest)

    def _update_origin_store(self, pending: PendingReplication) -> None:
        """Recount the receipts if the stores that do not count may have changed: the origin's, and its job's."""
        store = self.origin_store(pending.record)
        if store != pending.origin_store or is_shared(pending.record):
            pending.origin_store, pending.receipts = store, {}
            self.count_copies(pending)

    def count_copies(self, pending: PendingReplication) -> None:
        """Add the receipts for the copies that the manifest lists."""
        for holding in self.copies_of(pending.record.digest):
            self._count(pending, holding)

    def pool_of(self, record: Record, copies: int = 0, domains: int = 0) -> Pool:
        needed = copies or self.ctx.min_copies(record)
        return pool(record.ranked_by, self.candidates_of(record), needed, domains, self.ctx.kind(record.name))

    def candidates_of(self, record: Record) -> PlacementCandidates:
        """Return the stores whose receipts count for a record: all eligible ones except the origin's."""
        eligible = self.members.candidates(self.origin_store(record), record.kind)
        pending = self.open.get(record.key)
        if pending is not None and pending.own and len(eligible.persistent) <= len(pending.refused):
            receipts = self.receipts(record).values()
            eligible = with_last_resort(self.members, record.kind, eligible, receipts, pending.refused)
        if not is_shared(record):
            return eligible
        job_nodes, copies = text_in(record.meta, JOB_NODES), self.ctx.min_copies(record)
        lane = number_in(record.meta, LANE, 0)
        candidates = in_lane(eligible, job_nodes, lane, copies, False)
        if candidates.has_only_hosts and self._has_others(record, job_nodes):
            return in_lane(eligible, job_nodes, lane, copies, True)
        return candidates

    def is_only_copy(self, record: Record) -> bool:
        """Whether a version has no other copy, and so may exceed the built-in disk limits."""
        return lacks_lasting_copy(self.receipts(record).values())

    def may_take(self, row: Member, record: Record) -> bool:
        """Whether a node accepts replicas, or else is a last resort for this version."""
        return row.accepting or (is_last_resort(self.members, row) and self.is_only_copy(record))

    def _has_others(self, record: Record, job_nodes: str) -> bool:
        """Whether a store outside a share's job could hold it if it were up and had space.

        A listed host counts without a member row, because a job's new machines may never have reached it.
        """
        members, fleet = self.members, self.ctx.fleet
        rows = {node: members.row(node) for node in (*fleet.hosts, *members.peers)} | {self.ctx.node: members.own}
        hosts = {node: row for node, row in rows.items() if in_filter(job_nodes, node)}
        stores = {row.store for row in hosts.values() if row}
        groups = {fleet.host(node).nfs_group for node in hosts} - {None}
        outside = (node for node in rows if node not in hosts and fleet.host(node).nfs_group not in groups)
        known = ((node, rows[node]) for node in outside)
        others = (node for node, row in known if row is None or not (row.store in stores or row.excluded))
        allowed = (node for node in others if fleet.receives(node, record.kind) and not fleet.host(node).excluded)
        return any(map(self._is_expected_back, allowed))

    def own_bytes(self) -> int:
        """Return the total size of the artifacts accepted here that have no remote copy."""
        return sum(pending.record.size for pending in self.open.values() if pending.own and not pending.receipts)

    def released_with(self, record: Record) -> tuple[Record, ...]:
        """Return a version's WAL entries, under its own or its original name, that are no longer pending."""
        dropped = [] if record.key in self.open else self._kept_for.pop(record.key, [])
        return tuple(entry for entry in (*logged_as(record), *dropped) if entry.key not in self.open)

    def release(self, record: Record) -> None:
        """Stop replicating a version, and release its WAL entries."""
        self.drop(record.key)
        self.ctx.emit(Release(self.released_with(record)))

    def keep_entry_for(self, conflict_copy: Record, dropped: Record) -> None:
        """Release a dropped version's WAL entry with a conflict copy of its content, which may be another version's."""
        if all(entry.key != dropped.key for entry in logged_as(conflict_copy)):
            self._kept_for.setdefault(conflict_copy.key, []).append(dropped)

    @property
    def is_alone(self) -> bool:
        """Whether no other member exists or ever did, so that none has rows or copies. It may have guests."""
        has_members = self.members.peers or self.members.gone
        return not has_members and all(node == self.ctx.node for node in self.ctx.fleet.hosts)

    def is_backed_up(self, record: Record) -> bool:
        """Whether this node has no peers and a bucket has the version, so that its data need not be kept here."""
        return self.is_alone and self.backups.has(record)

    def can_read(self, record: Record) -> bool:
        """Whether this node has a version's content, or has left it to a bucket."""
        return self.has_bytes(record.digest) or self.is_backed_up(record)

    def settle_backed_up(self) -> None:
        """End the replication of new or disposable parts that the bucket of a node without peers has."""
        parts = [pending for pending in self.open.values() if is_composite(pending.record.name)]
        for pending in parts:
            may_end = pending.knowing is not None or ROTATED_MARK in pending.record.meta
            if may_end and self.is_backed_up(pending.record) and self.drop(pending.record.key):
                self.settled(pending)

    def answer_backed_up(self) -> None:
        for digest in list(self._waits):
            self._answer_waits(digest)

    def is_stream_awaited(self, stream: str) -> bool:
        """Whether a request waits for the configured copies of a part of this stream."""
        waits = (wait for some in self._waits.values() for wait in some.values() if not wait.copies)
        return any(is_composite(wait.record.name) and called(wait.record.name) == stream for wait in waits)

    def _satisfies(self, wait: Wait) -> bool:
        in_bucket = not wait.copies and is_composite(wait.record.name) and self.is_backed_up(wait.record)
        return in_bucket or self.enough(wait.record, wait.copies, wait.domains)

    def was_sent(self, record: Record) -> bool:
        """Whether the manifest shows this data on another store that is still up or received it after the put.

        A pending replication restored from the WAL has no receipts yet, although it may have been settled: the release
        of a WAL entry is not fsynced, but the receipts before it are.
        """
        others = (holding for holding in self.copies_of(record.digest) if holding.store != self.ctx.store)
        return any(holding.seq > record.hlc or self.members.counts(holding.node, holding.store) for holding in others)

    def has_pending(self, digest: Digest) -> bool:
        """Whether this digest was accepted here and is at risk, under any name."""
        withheld = any(pending.record.digest == digest for pending in self._withheld.values())
        return withheld or any(pending.own for pending in self.of(digest))

    def has_bytes(self, digest: Digest) -> bool:
        """Whether this node has a digest's content, in a file or in the WAL."""
        small = (pending for pending in self.of(digest) if pending.record.size <= INLINE_BYTES_MAX)
        logged = (pending.own and INHERITED_MARK not in pending.record.meta for pending in small)
        return any(logged) or bool(self.ctx.places(digest))

    def own_open(self) -> list[PendingReplication]:
        """Return the pending replications of artifacts accepted here, including those only in the WAL so far."""
        return [*(pending for pending in self.open.values() if pending.own), *self._withheld.values()]

    def at_risk(self) -> list[PendingReplication]:
        """Return `own_open`, and the puts whose WAL entries are still being written."""
        unlogged = [record for record in self.ctx.unlogged_records() if record.key not in self.open]
        return [*self.own_open(), *map(self._as_withheld, unlogged)]

    def origin_store(self, record: Record) -> StoreId:
        """Return the store id of the node that accepted a version, or b"" if it is unknown."""
        if record.origin == self.ctx.node:
            return self.ctx.store
        member = self.members.row(record.origin)
        return member.store if member else b""

    def _count(self, pending: PendingReplication, holding: Holding) -> None:
        if holding.store in (pending.origin_store, self.without) or holding.node == pending.record.origin:
            return  # the node is checked too, because a new origin's store may be unknown
        holder = self._candidate(holding) if holding.present else None
        if holder is not None and is_shared(pending.record):
            holder = self.candidates_of(pending.record).admitted(holder)
            if holder is None:
                return
        if holder is not None and pending.knowing is not None and holding.store not in pending.knowing:
            self._doubt(pending, holding)
        elif holder is not None:
            pending.receipts[holding.store] = holder
        else:
            left = self.copies_of(holding.digest)
            if not any(h.node == holding.node for h in left):  # a replaced machine retracts only its former store
                pending.stated = tuple(node for node in pending.stated if node != holding.node)
            if not any(h.store == holding.store for h in left):
                pending.receipts.pop(holding.store, None)

    def copies_of(self, digest: Digest) -> list[Holding]:
        """Return a digest's recorded copies, except an absent node's copy that a live node on its root retracted."""
        return counted_copies(self.ctx.catalog.statements(digest), self.members)

    def counting_copies(self, digest: Digest) -> list[Holding]:
        """Return those of `copies_of` whose node is alive or only briefly down. See `Membership.counts`."""
        return self.members.counted(self.copies_of(digest))

    def has_source(self, digest: Digest) -> bool:
        """Whether this node has some content, or the manifest lists a copy of it, even on a node that is down."""
        return self.has_bytes(digest) or bool(self.copies_of(digest))

    def may_return(self, digest: Digest) -> bool:
        """Whether this node has some content, or a holder has it that is up or can be expected back."""
        if self.has_bytes(digest):
            return True
        return any(self._is_expected_back(held.node) for held in self.copies_of(digest))

    def _is_expected_back(self, node: NodeId) -> bool:
        members = self.members
        return node not in members.removed and (members.is_around(node) or not members.is_ephemeral(node))

    def _doubt(self, pending: PendingReplication, holding: Holding) -> None:
        """Note a holder that must acknowledge this record before it counts."""
        if holding.node not in pending.stated:
            pending.stated += (holding.node,)
        if holding.node not in self.members.sessions:
            self.out_of_reach(pending, holding.node)

    def out_of_reach(self, pending: PendingReplication, node: NodeId) -> None:
        """Arrange to ask a holder through other nodes about its copy, because we have no connection to it."""
        if node in pending.stated:
            self.unreached.setdefault(node, {})[pending.record.key] = None

    def _candidate(self, holding: Holding) -> PlacementCandidate:
        member = self.members.row(holding.node)
        if member is None:
            host = self.ctx.fleet.host(holding.node)
            domain = self.ctx.fleet.domain(holding.node)
            return PlacementCandidate(holding.node, holding.store, domain, host.ephemeral, host.role)
        return PlacementCandidate(holding.node, holding.store, member.domain, member.ephemeral, member.role)

    # --- waits ---

    def receipts(self, record: Record) -> dict[StoreId, PlacementCandidate]:
        """Return the remote copies that count towards a version's durability, by store."""
        if record.key in self.open:
            return self.counting(self.open[record.key].receipts)
        if record.key in self.suspended:
            return {}
        return self.counting(self._receipts_among(record, self.copies_of(record.digest)), is_pending=False)

    def _receipts_among(self, record: Record, holdings: Collection[Holding]) -> dict[StoreId, PlacementCandidate]:
        pending = PendingReplication(record, False, self.origin_store(record))
        for holding in holdings:
            self._count(pending, holding)
        return pending.receipts

    def counting(
        self, receipts: dict[StoreId, PlacementCandidate], is_pending: bool = True
    ) -> dict[StoreId, PlacementCandidate]:
        """Return the receipts of nodes that are alive or only briefly down. See `Membership.counts`.

        This is evaluated at each use, because time alone removes a node. Retention can only keep more as a result.
        """
        counts = self.members.counts
        return {store: each for store, each in receipts.items() if counts(each.node, store, is_pending)}

    def durable_by(self, record: Record, holdings: Collection[Holding], copies: int = 0) -> bool:
        """Whether these `holdings` make a version durable, without reading the manifest.

        Returns False if a holder has died or left a root that has a live node: that node may have retracted the copy.
        """
        if any(not self.members.maintains(h.node, h.store) and self.members.counts(h.node, h.store) for h in holdings):
            return False
        return self.is_durable_with(record, self._receipts_among(record, holdings), copies, 0)

    def enough(self, record: Record, copies: int = 0, domains: int = 0) -> bool:
        """Whether a version has this many remote copies over this many domains. 0 means as configured."""
        return self.is_durable_with(record, self.receipts(record), copies, domains)

    def has_copies(self, record: Record) -> bool:
        """Whether a version has its remote copies, or a bucket has it if the node has no peers."""
        return self.enough(record) or self.is_backed_up(record)

    def stays_durable(self, record: Record, copies: int = 0) -> bool:
        """Whether a version is durable without the nodes that just ran `spore safe` and may be destroyed."""
        receipts = {store: c for store, c in self.receipts(record).items() if not self.members.was_audited(c.node)}
        return self.is_durable_with(record, receipts, copies, 0)

    def is_durable_with(
        self, record: Record, receipts: dict[StoreId, PlacementCandidate], copies: int, domains: int
    ) -> bool:
        """Whether the receipts meet the required copies and domains. Two cheap checks decide most cases."""
        needed = copies or self.ctx.min_copies(record)
        if len(receipts) < needed:
            return False
        if record.key in self.open and self.awaited_holders(self.open[record.key]):
            self._awaiting_holders[record.digest] = None  # time alone may end the wait
            return False
        receipts = self.counting(receipts, record.key in self.open)
        lasting = [candidate for candidate in receipts.values() if not candidate.ephemeral]
        is_spread = len(lasting) >= needed and len({candidate.domain for candidate in lasting}) >= max(domains, needed)
        if is_spread and not is_shared(record):
            return True
        return self.suffice(record, receipts, needed, domains)

    def suffice(
        self, record: Record, receipts: dict[StoreId, PlacementCandidate], copies: int, domains: int = 0
    ) -> bool:
        """Whether these receipts count as `copies` copies of a version, or as its usual number if that is 0.

        Ephemeral stores count only if too few persistent ones exist, so a lower number could be harder to reach.
        Receipts that meet the usual number therefore meet every lower one.
        """
        candidates = self.candidates_of(record)
        usual = self.ctx.min_copies(record)
        if durable(receipts, unranked(candidates, copies or usual, domains), candidates, domains):
            return True
        return 0 < copies < usual and self.suffice(record, receipts, usual, domains)

    def wait(self, wait: Wait) -> None:
        """Answer a request once its artifact has enough remote copies, or with an error at its deadline."""
        if self._satisfies(wait):
            self._answer(wait, NO_REASON)
        elif len(self._wait_digest) >= WAITS_MAX:
            self._answer(wait, Reason(Code.LIMIT_EXCEEDED, f"{WAITS_MAX} requests are awaiting copies; retry later"))
        else:
            self._waits.setdefault(wait.record.digest, {})[wait.request] = wait
            self._wait_digest[wait.request] = wait.record.digest

    def cancel(self, request: int) -> None:
        digest = self._wait_digest.pop(request, None)
        if digest is not None:
            del self._waits[digest][request]
            if not self._waits[digest]:
                del self._waits[digest]

    def tick(self) -> None:
        """Recount the next batch of receipts, and fail the waiting requests whose deadline has passed."""
        self._uncounted |= self._awaiting_holders
        self._awaiting_holders = {}
        self._recount_some()
        for waits in list(self._waits.values()):
            for wait in list(waits.values()):
                if wait.deadline_ms and self.ctx.now_ms >= wait.deadline_ms:
                    self.cancel(wait.request)
                    self._answer(wait, self._too_late(wait))

    def waiting(self) -> int:
        return len(self._wait_digest)

    def lacks_space(self, pending: PendingReplication) -> dict[NodeId, Reason]:
        """Return a part's refusals for space if too few other stores are left, even while one of those receives it."""
        refusals = pending.short_of_space(self.ctx.now_ms)
        if not refusals:
            return {}
        willing = {each.store for each in self.candidates_of(pending.record) if each.node not in refusals}
        return refusals if len({*willing, *pending.receipts}) < self.ctx.min_copies(pending.record) else {}

    def forget_full_disk(self, node: NodeId) -> None:
        """Drop the refusals of a node that has gained room, so that no history is deleted unless it refuses again."""
        for pending in self.open.values():
            for refusals in (pending.refused, pending.no_space or {}):
                if node in refusals and refusals[node][1].limit is Limit.DISK:
                    del refusals[node]

    def without_space(self) -> Iterator[Record]:
        """Yield this node's pending records that a full node or a quota may keep from their copies."""
        closed = self.closed_nodes()
        return (each.record for each in self.open.values() if each.own and (closed or each.no_space))

    def closed_nodes(self) -> list[NodeId]:
        """Return the live nodes that accept no replicas at the moment, because they are full or draining."""
        return sorted(node for node, row in self.members.alive.items() if not (row.accepting or row.excluded))

    def why(self, pending: PendingReplication, around: Pool) -> Reason:
        """Return why an artifact is not durable yet. `around` lists the stores that are eligible to hold it."""
        if pending.withheld:
            return NOT_RECORDED
        if not around.enough:
            closed = self.closed_nodes()
            if self.is_alone and any(storage.url for storage in self.ctx.routing.allowed_external_storage):
                return ONLY_HERE
            if not closed:
                why = f"only {len(around.candidates)} eligible stores of the {around.copies} needed are reachable"
                if holders := sorted(receipt.node for receipt in pending.receipts.values()):
                    why = f"it was copied to {', '.join(holders)}; {why}"
                elif pending.own:
                    why = f"no other node has confirmed a copy; {why}"
                return self.ctx.only_copy or Reason(Code.NOT_ENOUGH_NODES, why)
            return Reason(
                Code.PEER_NOT_ACCEPTING,
                f"{', '.join(closed)}: online but not accepting replicas (disk limit reached, or draining; see "
                f"`spore recommend`); {len(around.candidates)} of the {around.copies} stores needed have space",
            )
        if refusals := self.lacks_space(pending):
            node, refusal = min(refusals.items())
            code = Code.LIMIT_EXCEEDED if refusal.limit is Limit.QUOTA else Code.PEER_NOT_ACCEPTING
            return Reason(code, f"{node}: {refusal}")
        if pending.asked:
            return Reason(Code.IN_PROGRESS, f"being sent to {', '.join(sorted(pending.asked))}")
        if self.awaited_holders(pending):
            return HOLDERS_SILENT
        if pending.receipts and not self.candidates_of(pending.record).survives_job(pending.receipts.values()):
            return ONLY_HOSTS
        return pending.last_refusal() if pending.refused else QUEUED

    def _too_late(self, wait: Wait) -> Reason:
        pending = self.open.get(wait.record.key)
        around = self.pool_of(wait.record, wait.copies, wait.domains)
        have = len(self.receipts(wait.record))
        why = f" ({self.why(pending, around)})" if pending else ""
        text = f"{wait.record.name} has {have} of {around.copies} receipts{why}; it stays accepted here"
        return Reason(Code.TIMEOUT, text)

    def _answer_waits(self, digest: Digest) -> None:
        for wait in list(self._waits.get(digest, {}).values()):
            if self._satisfies(wait):
                self.cancel(wait.request)
                self._answer(wait, NO_REASON)

    def _answer(self, wait: Wait, error: Reason) -> None:
        have = len(self.receipts(wait.record))
        self.ctx.answer(wait.request, error, wait.record, copies=have, durable=not error)
