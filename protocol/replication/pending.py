"""What is at risk: artifacts accepted here that are not yet durable elsewhere, and who waits for which.

A *debt* is opened when an artifact is accepted (its WAL entry is on the disk by then) and settled when K receipts
over d domains are committed here. Receipts are counted by digest and store, never by name or node; but a store counts
only once it has answered an offer of this very record: who has the bytes for the sake of another name, and does not
know of this one, lets them go with the other. Debts also drive repair: a holder may owe copies of somebody else's
artifact.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import islice

from protocol.context import Context
from protocol.effects import Answer
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.gossip.members import Membership
from protocol.multimap import Multimap
from protocol.placement.ranking import PlacementCandidate, PlacementCandidates, Pool, durable, pool, unranked
from protocol.replication.backups import Backups
from protocol.replication.conflicts import logged_as
from protocol.values import Digest, Holding, NodeId, Place, Record, RecordKey, StoreId

RECOUNTS_PER_TICK = 1_000  # debts and waits counted anew at once: 30 ms of work
NOT_RECORDED = Reason(Code.MANIFEST_ERROR, "its record could not be written to the manifest")
QUEUED = Reason(Code.QUEUED, "waiting for its turn")
WAITS_MAX = 100_000  # waiting requests; each is a client's open connection or one put of a pipelined call


@dataclass(slots=True)
class PendingReplication:
    """One artifact at risk: its receipts so far, and why the missing ones are missing."""

    record: Record
    own: bool
    origin_store: StoreId
    copies: int = 0  # that settle it; 0: as policy says
    kept: bool = False  # the bytes stand in the WAL or in a private file, whatever becomes of the user's
    stated: tuple[NodeId, ...] = ()  # who says that it has these bytes, and may not know this record: it is asked
    knowing: tuple[StoreId, ...] | None = None  # who answered an offer of this record; None: all that is stated counts
    receipts: dict[StoreId, PlacementCandidate] = field(default_factory=dict)
    asked: tuple[NodeId, ...] = ()  # queued for, or offered to (a burst leaves ten thousand debts: they are small)
    refused: dict[NodeId, tuple[int, Reason]] = field(default_factory=dict)  # until when, and why
    since_ms: int = 0
    removed: Place | None = None  # a file with these bytes that its user took away meanwhile
    withheld: bool = False  # the log promises it, and the disk has not taken its record yet: nobody is told of it
    was_durable: bool = False  # a sibling of a version that was durable under its first name: no log entry protects it

    def last_refusal(self) -> Reason:
        """Return the refusal of the last node in name order. There must be one."""
        node, (_, why) = max(self.refused.items())
        return Reason(code_in(why), f"{node}: {why}")

    def ask(self, node: NodeId) -> None:
        if node not in self.asked:
            self.asked += (node,)

    def unask(self, node: NodeId) -> None:
        if node in self.asked:
            self.asked = tuple(other for other in self.asked if other != node)


@dataclass(slots=True)
class Wait:
    """A request that is answered once its artifact has enough receipts, or when its time is over."""

    request: int
    record: Record
    copies: int
    domains: int
    deadline_ms: int


class ReplicationBacklog:
    """Opens, counts and settles debts; answers waits."""

    def __init__(self, ctx: Context, members: Membership, settled: Callable[[PendingReplication], None]) -> None:
        self.ctx = ctx
        self.members = members
        self.settled = settled
        self.open: dict[RecordKey, PendingReplication] = {}
        self.bytes = 0
        self.without: StoreId = b""  # our own store while this node is drained: soon it is no copy any more
        self.backups = Backups(ctx)
        self._withheld: dict[RecordKey, PendingReplication] = {}
        self._by_digest: Multimap[Digest, RecordKey] = Multimap()
        self._uncounted: dict[Digest, None] = {}  # to be counted anew: at most what is open or waited for
        self._waits: dict[Digest, dict[int, Wait]] = {}
        self._wait_digest: dict[int, Digest] = {}
        self.unreached: dict[NodeId, dict[RecordKey, None]] = {}  # who states bytes and cannot be asked itself

    # --- debts ---

    def add(
        self, record: Record, own: bool, kept: bool = False, anew: bool = False, copies: int = 0
    ) -> PendingReplication | None:
        """Open a debt, unless the receipts are there already. Returns it while it is open.

        `anew`: it was accepted just now. Who has these bytes, or had them, need not know of it yet: no statement counts
        but of those who answer an offer of it. `copies`: as many are enough; 0: as policy says, which then holds.
        """
        self._withheld.pop(record.key, None)
        pending = self.open.get(record.key)
        if pending is None:
            pending = self.open[record.key] = PendingReplication(
                record, own, self.origin_store(record), since_ms=self.ctx.now_ms
            )
            self._by_digest.add(record.digest, record.key)
            self.bytes += record.size
        elif not anew or pending.knowing is not None:
            pending.was_durable = pending.was_durable and not anew
            pending.copies = min(pending.copies, copies)
            return pending
        pending.copies, pending.kept, pending.receipts = copies, kept, {}
        if anew:  # perhaps repair has found it in the manifest before we were told that it is there
            pending.knowing = (self.ctx.store,)
        for holding in self.copies_of(record.digest):
            self._count(pending, holding)
        return None if self.settle_if_durable(pending) else pending

    def withhold(self, record: Record) -> None:
        """It is owed, and becomes a debt like others (see `add`) once its record is on the disk."""
        pending = PendingReplication(record, True, self.origin_store(record), since_ms=self.ctx.now_ms, withheld=True)
        self._withheld[record.key] = pending

    def drop(self, key: RecordKey) -> PendingReplication | None:
        """Close a debt without settling it: the version was superseded or deleted."""
        self._withheld.pop(key, None)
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
        """Whether a debt is open for these bytes, or somebody waits for their copies."""
        return digest in self._by_digest or digest in self._waits

    def of(self, digest: Digest) -> list[PendingReplication]:
        """The open debts for these bytes."""
        return [self.open[key] for key in self._by_digest.get(digest)]

    def on_holding(self, holding: Holding) -> list[PendingReplication]:
        """A holding was committed: count it. Returns the debts that are still open, to be planned anew."""
        still_open = [pending for pending in self.of(holding.digest) if self._hears(pending, holding)]
        self._answer_waits(holding.digest)
        return still_open

    def _hears(self, pending: PendingReplication, holding: Holding) -> bool:
        """Count a holding for one debt; whether it is still open."""
        self._count(pending, holding)
        if not holding.present or holding.store in pending.receipts:
            pending.unask(holding.node)
        return not self.settle_if_durable(pending)

    def on_have(self, node: NodeId, record: Record) -> list[PendingReplication]:
        """A peer that was offered this record says that its store has the bytes: what it states counts, from now on.
        Returns what `on_holding` does, for what it stated before."""
        member, pending = self.members.row(node), self.open.get(record.key)
        if member is None or pending is None or pending.knowing is None:
            return []
        pending.stated = tuple(other for other in pending.stated if other != node)
        store = self.members.peers[node].store if node in self.members.sessions else member.store
        if store in pending.knowing:  # a mate of its store has answered
            return []
        pending.knowing += (store,)
        stated = [holding for holding in self.copies_of(record.digest) if holding.store == store]
        still_open = all(self._hears(pending, holding) for holding in stated)
        self._answer_waits(record.digest)
        return [pending] if stated and still_open else []

    def settle_if_durable(self, pending: PendingReplication) -> bool:
        if not self._is_durable(pending.record, pending.receipts, pending.copies, 0):
            return False
        self.drop(pending.record.key)
        self.settled(pending)
        return True

    def recount(self, *, at_once: bool = True) -> None:
        """Eligibility changed (a node came or went, the hosts file changed): some debts may now be settled.

        At once as many as one event may cost; the rest follows with the ticks.
        """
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
        """Count the receipts again if the origin's store has changed, because that store is never a receipt."""
        store = self.origin_store(pending.record)
        if store != pending.origin_store:
            pending.origin_store, pending.receipts = store, {}
            for holding in self.copies_of(pending.record.digest):
                self._count(pending, holding)

    def pool_of(self, record: Record, copies: int = 0, domains: int = 0) -> Pool:
        needed = copies or self.ctx.min_copies(record)
        return pool(record.ranked_by, self.candidates_of(record), needed, domains, self.ctx.kind(record.name))

    def candidates_of(self, record: Record) -> PlacementCandidates:
        """The stores whose receipts count for a record: the origin's does not, ours does when it is another's."""
        return self.members.candidates(self.origin_store(record), record.kind)

    def own_bytes(self) -> int:
        """Of what was accepted here and has no copy anywhere else."""
        return sum(pending.record.size for pending in self.open.values() if pending.own and not pending.receipts)

    def released_with(self, record: Record) -> tuple[Record, ...]:
        """What our log need not answer for any more, now that a version is safe or goes: under its other name it may be
        owed still."""
        return tuple(entry for entry in logged_as(record) if entry.key not in self.open)

    @property
    def is_alone(self) -> bool:
        """Whether this node is all of its fleet: then nothing ever becomes durable."""
        return not self.members.peers and all(node == self.ctx.node for node in self.ctx.fleet.hosts)

    def rests_outside(self, record: Record) -> bool:
        """Whether it is as safe as it can become, so that its bytes need not stay here for a copy to be made."""
        return self.is_alone and self.backups.has(record)

    def was_sent(self, record: Record) -> bool:
        """Whether another store has its bytes, by the manifest: one that counts, or that got them since it was made.

        A debt that a start has found in the log has no receipts yet, though it may have been settled: a release is not
        synced, and the receipts before it are.
        """
        others = (holding for holding in self.copies_of(record.digest) if holding.store != self.ctx.store)
        return any(holding.seq > record.hlc or self.members.counts(holding.node, holding.store) for holding in others)

    def has_pending(self, digest: Digest) -> bool:
        """Whether these bytes were accepted here and are at risk, under whichever name."""
        withheld = any(pending.record.digest == digest for pending in self._withheld.values())
        return withheld or any(pending.own for pending in self.of(digest))

    def own_open(self) -> list[PendingReplication]:
        """All that was accepted here and is at risk, what is withheld too."""
        return [*(pending for pending in self.open.values() if pending.own), *self._withheld.values()]

    def origin_store(self, record: Record) -> StoreId:
        """Where the origin's own copy lies, which is no receipt; b"" while nothing else is known of it."""
        if record.origin == self.ctx.node:
            return self.ctx.store
        member = self.members.row(record.origin)
        return member.store if member else b""

    def _count(self, pending: PendingReplication, holding: Holding) -> None:
        if holding.store in (pending.origin_store, self.without) or holding.node == pending.record.origin:
            return  # (of an origin that was just heard of, the store is not known)
        if holding.present and pending.knowing is not None and holding.store not in pending.knowing:
            self._doubt(pending, holding)
        elif holding.present:
            pending.receipts[holding.store] = self._candidate(holding)
        else:
            pending.stated = tuple(node for node in pending.stated if node != holding.node)
            if not any(h.store == holding.store for h in self.copies_of(holding.digest)):
                pending.receipts.pop(holding.store, None)

    def copies_of(self, digest: Digest) -> list[Holding]:
        """Who holds a digest. What a node said that is gone does not count once a mate of its store who is there has
        said that the store has it no more."""
        statements = self.ctx.catalog.statements(digest)
        denied = {h.store: h.seq for h in statements if not h.present and self.members.is_alive(h.node)}
        return [
            h for h in statements if h.present and (h.seq > denied.get(h.store, 0) or self.members.is_around(h.node))
        ]

    def _doubt(self, pending: PendingReplication, holding: Holding) -> None:
        """It may not know this record: it is asked."""
        if holding.node not in pending.stated:
            pending.stated += (holding.node,)
        if holding.node not in self.members.sessions:
            self.out_of_reach(pending, holding.node)

    def out_of_reach(self, pending: PendingReplication, node: NodeId) -> None:
        """There is no session with it: what it states is asked for by way of others (see indirect_queries.py)."""
        if node in pending.stated:
            self.unreached.setdefault(node, {})[pending.record.key] = None

    def _candidate(self, holding: Holding) -> PlacementCandidate:
        member = self.members.row(holding.node)
        if member is None:
            host = self.ctx.fleet.host(holding.node)
            return PlacementCandidate(
                holding.node, holding.store, self.ctx.fleet.domain(holding.node), host.ephemeral, host.role
            )
        return PlacementCandidate(holding.node, holding.store, member.domain, member.ephemeral, member.role)

    # --- waits ---

    def receipts(self, record: Record) -> dict[StoreId, PlacementCandidate]:
        """The receipts of any record, at risk here or not, from committed holdings."""
        if record.key in self.open:
            return self.counting(self.open[record.key].receipts)
        pending = PendingReplication(record, False, self.origin_store(record))
        for holding in self.copies_of(record.digest):
            self._count(pending, holding)
        return self.counting(pending.receipts)

    def counting(self, receipts: dict[StoreId, PlacementCandidate]) -> dict[StoreId, PlacementCandidate]:
        """Of these receipts, those of nodes that are there or not away for long: a dead disk is no copy.

        Asked at each use, since time alone takes a node out. Retention then keeps more, and never drops more.
        """
        if all(self.members.counts(candidate.node, store) for store, candidate in receipts.items()):
            return receipts
        return {store: candidate for store, candidate in receipts.items() if self.members.counts(candidate.node, store)}

    def durable_by(self, record: Record, holdings: Collection[Holding], copies: int = 0) -> bool:
        """As `enough(record, copies, 0)`, for a caller that has the present holdings. No if a holder is gone while a
        node of its store is alive: that node may have denied the copy, and these holdings do not show it."""
        if any(not self.members.is_around(h.node) and self.members.counts(h.node, h.store) for h in holdings):
            return False
        pending = PendingReplication(record, False, self.origin_store(record))
        for holding in holdings:
            self._count(pending, holding)
        return self._is_durable(record, pending.receipts, copies, 0)

    def enough(self, record: Record, copies: int, domains: int) -> bool:
        return self._is_durable(record, self.receipts(record), copies, domains)

    def stays_durable(self, record: Record, copies: int = 0) -> bool:
        """Whether a version is durable without the nodes that may end because they were just audited."""
        receipts = {
            store: candidate
            for store, candidate in self.receipts(record).items()
            if not self.members.may_end(candidate.node)
        }
        return self._is_durable(record, receipts, copies, 0)

    def _is_durable(
        self, record: Record, receipts: dict[StoreId, PlacementCandidate], copies: int, domains: int
    ) -> bool:
        """K over d, the cheap parts of the question first: most are asked while receipts are still missing, or when
        there are so many, so far apart, that no other store can make a difference."""
        needed = copies or self.ctx.min_copies(record)
        if len(receipts) < needed:
            return False
        receipts = self.counting(receipts)
        lasting = [candidate for candidate in receipts.values() if not candidate.ephemeral]
        if len(lasting) >= needed and len({candidate.domain for candidate in lasting}) >= max(domains, needed):
            return True
        candidates = self.candidates_of(record)
        return durable(receipts, unranked(candidates, needed, domains), candidates, domains)

    def wait(self, wait: Wait) -> None:
        """Answer now, or when enough receipts are committed, or with an error at the deadline (see `tick`)."""
        if self.enough(wait.record, wait.copies, wait.domains):
            self._answer(wait, NO_REASON)
        elif len(self._wait_digest) >= WAITS_MAX:
            self._answer(wait, Reason(Code.AGENT_BUSY, f"{WAITS_MAX} requests wait already; ask again later"))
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
        """Go on counting anew; answer the waits whose time is over."""
        self._recount_some()
        for waits in list(self._waits.values()):
            for wait in list(waits.values()):
                if wait.deadline_ms and self.ctx.now_ms >= wait.deadline_ms:
                    self.cancel(wait.request)
                    self._answer(wait, self._too_late(wait))

    def waiting(self) -> int:
        return len(self._wait_digest)

    def why(self, pending: PendingReplication, around: Pool) -> Reason:
        """Why an artifact is at risk: who has no room is told from who cannot be reached. `around`: the stores that may
        hold it now."""
        if pending.withheld:
            return NOT_RECORDED
        if not around.enough:
            closed = sorted(node for node, row in self.members.alive.items() if not (row.accepting or row.excluded))
            if not closed:
                why = f"only {len(around.candidates)} eligible stores of the {around.copies} needed are reachable"
                return Reason(Code.NOT_ENOUGH_NODES, why)
            return Reason(
                Code.PEER_NOT_ACCEPTING,
                f"{', '.join(closed)}: online but not accepting replicas (disk limit reached, or draining; see "
                f"`spore recommend`); {len(around.candidates)} of the {around.copies} stores needed have space",
            )
        if pending.asked:
            return Reason(Code.IN_PROGRESS, f"being sent to {', '.join(sorted(pending.asked))}")
        return pending.last_refusal() if pending.refused else QUEUED

    def _too_late(self, wait: Wait) -> Reason:
        pending = self.open.get(wait.record.key)
        around = self.pool_of(wait.record, wait.copies, wait.domains)
        have = len(self.receipts(wait.record))
        why = f" ({self.why(pending, around)})" if pending else ""
        # Released clients match this wording.
        text = f"{wait.record.name} has {have} of {around.copies} receipts{why}; it stays accepted here"
        return Reason(Code.TIMEOUT, text)

    def _answer_waits(self, digest: Digest) -> None:
        for wait in list(self._waits.get(digest, {}).values()):
            if self.enough(wait.record, wait.copies, wait.domains):
                self.cancel(wait.request)
                self._answer(wait, NO_REASON)

    def _answer(self, wait: Wait, error: Reason) -> None:
        have = len(self.receipts(wait.record))
        self.ctx.emit(Answer(wait.request, error, wait.record, copies=have, durable=not error))
