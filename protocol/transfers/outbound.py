"""Pushes pending artifacts to their target stores, and handles refusals and failures.

A push is Offer → Take → Upload → Receipt. Small artifacts are batched; a large one has its own offer, so that it never
delays them. The large parts of saves wait for their turn (`protocol.streams.upload_order`), and so do the large
versions of one name (`version_order`).

After a refusal or failure, the next eligible store is tried at once and the first is retried later.

The offer costs a round trip. Sending the content at once would save it, but waste bandwidth on every refusal.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace
from itertools import accumulate, islice

from protocol.chunks import CHUNK_BYTES
from protocol.composites import INHERITED_MARK
from protocol.context import Context
from protocol.effects import Abandon, ReadAgain, Upload
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import PRIORITIES, Priority
from protocol.gossip.members import Membership
from protocol.links.tables import forget_oldest
from protocol.messages import (
    BUSY,
    FETCHING,
    HAVE,
    WRONG_BYTES,
    Offer,
    Pieces,
    Receipt,
    Take,
    Unreachable,
    UploadRequest,
    refusal_in,
    refusal_reason,
)
from protocol.names import is_composite
from protocol.placement.ranking import counted, counting_candidates, lacking, pool, targets, unranked
from protocol.replication.exposure import Exposure, is_urgent, measure
from protocol.replication.pending import PendingReplication, ReplicationBacklog, SpaceRefusal
from protocol.replication.save_parts import MINOR_RATIO, is_save_part
from protocol.replication.save_times import newest_first
from protocol.shares.records import is_shared
from protocol.transfers.egress_capacity import EgressCapacity
from protocol.transfers.forwarding import Forwarding
from protocol.transfers.indirect_queries import IndirectQueries
from protocol.transfers.pieces import Layout
from protocol.transfers.uplink import Uplink
from protocol.transfers.version_order import upload_waits
from protocol.values import Digest, Holding, NodeId, OfferItem, Record, RecordKey, size_of_all

SMALL_BYTES = 1 << 20  # artifacts of up to one chunk are batched
BATCH_BYTES = 8 << 20  # per offer of small artifacts: 0.2 s at 400 Mbit/s, so that receipts keep flowing
BATCH_COUNT = 1_000  # small artifacts per offer: one group commit at the receiver
OFFERS_PER_PEER = 4  # open batches per peer: they overlap, so that neither side idles during an fsync
LARGE_PER_PEER = 2  # large offers beside those
FORWARDED_PER_PEER = 3  # further offers of a guest, which the peer downloads from another holder
OVERTAKERS_EXAMINED = 64  # the newest queued artifacts, among which one may overtake far larger uploads
OUT_OF_TURN_BYTES = 16 << 20  # a part up to this size, such as a pack of logs, overtakes even if its save must wait
ASKED_PER_PEER = 64  # with this many open offers, a receiver's limit, upload requests are ignored; it retries
TAKE_MS_MAX = 30_000  # an offer unanswered for this long was lost
PULL_MS_MAX = 60_000  # a receiver that reports no progress for this long has stopped downloading
RECEIPT_MS_MAX = 120_000  # from the last byte to the receipt: fsync of a large file on a slow disk
RECEIPT_DUE_MS = 5_000  # from a gossiped holding to its receipt, which is sent first
BUSY_MS = 500  # a busy receiver is asked again after this
REFUSED_MS = 10_000  # any other refusal or failure
NO_SPACE_MS, NO_SPACE_STEP_MS = 1_000, 200  # a part that lacks space is retried soon at first: history makes space
DOUBT_MS = 600_000  # minimum interval between rehashes of a digest, since the receiver's memory may be at fault
DOUBTED_MAX = 1_000
GIVEN_UP_MAX = 256  # closed offers remembered for late receipts
NO_SESSION = Reason(Code.PEER_UNREACHABLE, "this node is not connected to the peer")
REPLANS_MAX = 1_000  # pending replications replanned per event: 30 ms of work
UPLOAD_BYTES_PER_SECOND_MIN = 2_048  # below the rate at which a receiver closes a connection as stalled


@dataclass(slots=True)
class Outgoing:
    transfer: int
    peer: NodeId
    records: list[Record]
    deadline_ms: int
    large: bool
    since_ms: int  # when it was offered or, once accepted, when it was accepted
    asked: bool = False  # it answers an `UploadRequest`, so no pending replication depends on it
    uploading: bool = False
    fetching: bool = False  # the receiver downloads it piece by piece and reports its progress
    arrived: bool = False  # the upload is complete, and the receipt is outstanding
    priority: Priority = "normal"
    overtakes: bool = False  # it is sent beside far larger uploads, above the limits for offers
    forwarded: bool = False  # a guest has asked the peer to download it from another holder
    left_bytes: int = 0  # to be sent; an upload is measured only during a flush
    queued_again: list[RecordKey] = field(default_factory=list)  # while it was open, for example after a retraction

    @property
    def is_counted(self) -> bool:
        """Whether the limits for offers apply. A member may answer a forwarded one by asking for an upload."""
        return not self.overtakes and (self.uploading or not self.forwarded)

    @property
    def taken(self) -> bool:
        return self.uploading or self.fetching

    @property
    def uses_uplink(self) -> bool:
        return not self.arrived and (self.uploading or (self.fetching and not self.forwarded))

    @property
    def keys(self) -> list[RecordKey]:
        return [record.key for record in self.records]

    @property
    def route(self) -> tuple[NodeId, Digest]:
        """Identifies the transfer to the driver, which does not know the number of a peer's download."""
        return self.peer, self.records[0].digest


@dataclass(slots=True)
class PeerQueue:
    """The queued artifacts and open offers for one peer."""

    small: deque[RecordKey] = field(default_factory=deque)
    large: deque[RecordKey] = field(default_factory=deque)
    offers: dict[int, Outgoing] = field(default_factory=dict)
    examined: tuple[int, ...] = ()  # the state in which none of `large` could be offered

    @property
    def keys(self) -> dict[RecordKey, None]:
        """The artifacts that are offered or queued, each once."""
        offered = [key for offer in self.offers.values() for key in offer.keys]
        return dict.fromkeys([*offered, *self.small, *self.large])

    def counted(self) -> list[Outgoing]:
        return [offer for offer in self.offers.values() if offer.is_counted]


def upload_timeout_ms(size_bytes: int) -> int:
    """Return how long the slowest upload of this size may take, up to its receipt."""
    return RECEIPT_MS_MAX + size_bytes * 1000 // UPLOAD_BYTES_PER_SECOND_MIN


def _counted_large(offers: Iterable[Outgoing]) -> list[Outgoing]:
    return [offer for offer in offers if offer.large and offer.is_counted]


def _may_forward(lane: PeerQueue) -> bool:
    return sum(offer.forwarded for offer in lane.offers.values()) < FORWARDED_PER_PEER


class Outbound:
    """Offers and uploads under-replicated artifacts to the peers that should store them."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        parts_in_turn: Callable[[], set[RecordKey]],
        last_transfer: int,
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.lanes: defaultdict[NodeId, PeerQueue] = defaultdict(PeerQueue)
        self.uplink = Uplink()
        self.egress_capacity = EgressCapacity(ctx, members)
        self.indirect_queries = IndirectQueries(ctx, members, backlog, self._answered)
        self.forwarding = Forwarding(ctx, members, self.uplink)
        self.parts_in_turn = parts_in_turn  # see `upload_order`
        self._in_turn: set[RecordKey] = set()  # its last result, for at most one tick
        self._ticks = 0
        self.held = False  # True while an evacuation decides what is offered; nothing is queued here then
        self._transfer = last_transfer
        self._unplanned: dict[RecordKey, None] = {}
        self._abandoned: deque[tuple[NodeId, int]] = deque(maxlen=GIVEN_UP_MAX)  # offers abandoned in an evacuation
        self._given_up: dict[int, list[Record]] = {}  # recently closed offers, whose receipts may still arrive
        self._replan_succeeded = False  # the last replan found at least one target
        self._doubted: dict[Digest, int] = {}  # when each digest was last rehashed after a receiver's complaint
        self._refusal_listeners: list[Callable[[NodeId, Record, Reason, bool], None]] = []

    # --- planning ---

    def plan(self, pending: PendingReplication) -> None:
        """Choose peers for the copies that an artifact still lacks, and queue an offer to each."""
        part_holders = self.backlog.awaited_holders(pending)
        if self.held:  # an evacuation needs their answers too
            self._ask_holders(pending, part_holders)
            return
        # Every trainer holds a database's earlier parts. The answers of the placement's targets are then enough.
        needs_all = len(part_holders) + len(pending.receipts) <= self.ctx.min_copies(pending.record)
        self._ask_holders(pending, part_holders if needs_all else ())
        self._ask_holders(pending, pending.stated)
        self._ask_targets(pending)
        if not needs_all:
            self._ask_holders(pending, self.backlog.awaited_holders(pending, pending.asked))

    def _ask_targets(self, pending: PendingReplication) -> None:
        """Queue offers to the best-ranked stores, until the receipts and the open offers would be enough."""
        now = self.ctx.now_ms
        copies = pending.copies or self.ctx.min_copies(pending.record)
        candidates = self.backlog.candidates_of(pending.record)
        needed = unranked(candidates, copies)
        receipts = counted(self.backlog.counting(pending.receipts), needed, candidates)
        have = receipts + [c for c in counting_candidates(candidates, copies) if c.node in pending.asked]
        can_send = INHERITED_MARK not in pending.record.meta or self.backlog.has_bytes(pending.record.digest)
        awaited = set[NodeId]()
        if can_send and lacking(copies, needed.domains, have):  # if enough stores are asked, skip the ranking
            busy = {node for node, (until, _) in pending.refused.items() if until > now}
            kind = self.ctx.kind(pending.record.name)
            around = pool(pending.record.ranked_by, candidates, copies, needed.domains, kind)
            if is_shared(pending.record):  # a busy store may be receiving the same file from another host
                awaited = {node for node in busy if pending.refused[node][1] == BUSY}
            ranked = [c for c in around.candidates if c.node not in busy - awaited and c.store != self.ctx.store]
            chosen = targets(ranked, copies, needed.domains, have)
            if not (chosen or pending.asked):
                self.indirect_queries.ask_to_fetch(pending, around.candidates)
            if chosen and self._awaits_first_copy(pending, chosen[0].node):
                chosen = [] if pending.asked else chosen[:1]
            for candidate in chosen:
                if candidate.node not in awaited:
                    self._queue(pending, candidate.node)
        if awaited or not pending.asked:
            self._unplanned[pending.record.key] = None

    def _awaits_first_copy(self, pending: PendingReplication, target: NodeId) -> bool:
        """Whether a guest uploads an artifact to one holder, and asks the others only once that holder has it."""
        first = pending.asked[0] if pending.asked else target
        return not pending.receipts and self.forwarding.uploads_once(pending, first)

    def _ask_holders(self, pending: PendingReplication, holders: Iterable[NodeId]) -> None:
        """Queue offers to nodes that must acknowledge the record: they store its content, or parts that it needs."""
        for node in holders:
            waits = node in pending.asked or pending.refused.get(node, (0, ""))[0] > self.ctx.now_ms
            if node in self.members.alive and not waits and not self._bars(node, [pending.record]):
                self._queue(pending, node)

    def _queue(self, pending: PendingReplication, node: NodeId) -> None:
        pending.ask(node)
        lane = self.lanes[node]
        (lane.small if pending.record.size <= SMALL_BYTES else lane.large).append(pending.record.key)

    def replan(self) -> None:
        """Retry choosing peers for a batch of artifacts that have none: a node may be back, or a backoff over."""
        if self.held or not self._unplanned or not self.members.alive:  # a full peer may be a holder to ask
            return
        keys = list(islice(self._unplanned, REPLANS_MAX))
        for key in keys:
            del self._unplanned[key]
        records = [pending.record for pending in self._open_among(keys)]
        for record in newest_first(self.ctx, records):
            self.plan(self.backlog.open[record.key])
        self._replan_succeeded = any(key not in self._unplanned for key in keys)

    def _open_among(self, keys: Iterable[RecordKey]) -> Iterator[PendingReplication]:
        """Yield the replications that are still pending when their turn comes."""
        return filter(None, map(self.backlog.open.get, keys))

    def _offers_to(self, peer: NodeId) -> dict[int, Outgoing]:
        """Return a peer's open offers by transfer, without creating its queue."""
        return self.lanes[peer].offers if peer in self.lanes else {}

    def replan_all(self) -> None:
        """Choose target peers again for all under-replicated artifacts: one batch now, the rest later."""
        self._unplanned |= dict.fromkeys(self.backlog.open)
        self.replan()

    # --- used by shutdown/evacuation.py and user requests ---

    def hold(self) -> None:
        """Suspend normal uploads and clear their queues, to free the uplink for an evacuation before shutdown."""
        self.held = True
        for peer, lane in self.lanes.items():
            for pending in self._open_among((*lane.small, *lane.large)):
                pending.unask(peer)
            lane.small.clear()
            lane.large.clear()

    def release(self) -> None:
        self.held = False
        self.replan_all()

    def offer_now(self, peer: NodeId, records: list[Record], priority: Priority) -> Outgoing:
        """Offer pending records at once, bypassing the queues."""
        for record in records:
            self.backlog.open[record.key].ask(peer)
        lane = self.lanes[peer]
        self._offer(peer, lane, records)
        lane.offers[self._transfer].priority = priority
        return lane.offers[self._transfer]

    def offer_to(self, peer: NodeId, records: list[Record]) -> list[Record]:
        """Offer artifacts to a peer, durable or not, within its limit of open offers. Returns those offered."""
        lane = self.lanes[peer]
        offered: list[Record] = []
        small = [record for record in records if record.size <= SMALL_BYTES]
        fitting = sum(size <= BATCH_BYTES for size in accumulate(record.size for record in small[:BATCH_COUNT]))
        batches = [small[:fitting]] if small else []
        batches += [[record] for record in records if record.size > SMALL_BYTES][:LARGE_PER_PEER]
        for batch in batches[: max(OFFERS_PER_PEER - len(lane.offers), 0)]:
            self._offer(peer, lane, batch)
            offered += batch
        return offered

    def is_offering(self, peer: NodeId, record: Record) -> bool:
        return any(record in offer.records for offer in self._offers_to(peer).values())

    def offers(self) -> list[Outgoing]:
        return [offer for lane in self.lanes.values() for offer in lane.offers.values()]

    def open_offers(self) -> set[tuple[NodeId, Digest]]:
        """Return (receiver, digest) for every artifact in an unfinished offer."""
        return {(offer.peer, record.digest) for offer in self.offers() for record in offer.records}

    def when_refused(self, then: Callable[[NodeId, Record, Reason, bool], None]) -> None:
        """Register a callback for an offered record that was refused (last argument True) or did not arrive (False)."""
        self._refusal_listeners.append(then)

    def abandon(self, peer: NodeId, transfer: int, why: Reason) -> None:
        """Cancel an offer and its upload. If `why` is given, briefly back off from offering them to that peer."""
        offer = self._close(peer, transfer)
        if offer is None:
            return
        if self.held:
            self._abandoned.append((peer, transfer))
        if offer.uploading:
            self.ctx.emit(Abandon(transfer, why or "the upload is being rescheduled"))
        for pending in () if offer.asked else self._open_among(offer.keys):
            pending.unask(peer)
            if why:
                pending.refused[peer] = (self.ctx.now_ms + BUSY_MS, why)

    def stop_barred(self) -> None:
        """Cancel the offers to peers that are now excluded, or no longer accept that kind of artifact.

        Uploads that a peer requested continue, because an excluded node may still run `spore get`.
        """
        for peer in sorted(self.lanes):
            lane = self.lanes[peer]
            barred = [t for t, offer in lane.offers.items() if not offer.asked and self._bars(peer, offer.records)]
            for transfer in barred:
                self.abandon(peer, transfer, Reason(Code.EXCLUDED, f"{peer} may no longer store this artifact"))
            for queue in (lane.small, lane.large):
                for pending in self._open_among([*queue]):
                    if self._bars(peer, [pending.record]):
                        queue.remove(pending.record.key)
                        pending.unask(peer)

    def _bars(self, peer: NodeId, records: list[Record]) -> bool:
        member = self.members.row(peer)
        excluded = member is not None and member.excluded
        return excluded or not all(self.ctx.fleet.receives(peer, record.kind) for record in records)

    def _urgent(self) -> bool:
        """Whether this ephemeral node's unreplicated data nears what it could upload after a preemption notice."""
        notice, rate = self.ctx.notice_seconds, self.uplink_rate()
        if not self.members.own.ephemeral or not is_urgent(self.backlog.bytes, notice, rate):
            return False  # the total is cheap, so `own_bytes` is computed only if it can matter
        return is_urgent(self.backlog.own_bytes(), notice, rate)

    def uplink_rate(self) -> int | None:
        """Return the uplink rate in bytes per second, from the limits and measurements."""
        return self.egress_capacity.together(self.uplink.rate(self.ctx.egress_bytes_per_second, self.ctx.now_ms))

    def survival(self, is_outside: Callable[[Record], bool] = lambda record: False) -> Exposure:
        """Count the data that would be lost if this node died now, and how much fits in a preemption notice period."""
        own = [pending for pending in self.backlog.own_open() if not is_outside(pending.record)]
        notice, rate = self.ctx.notice_seconds, self.uplink_rate()
        placeable = [p for p in own if (notice or not p.record.size) and len(self.backlog.candidates_of(p.record))]
        takeable = measure(placeable, notice, self.egress_capacity.widest(rate))
        return replace(
            measure(own, notice, rate),
            savable_artifacts=takeable.savable_artifacts,
            savable_bytes=takeable.savable_bytes,
        )

    # --- offering ---

    def pump(self) -> None:
        """Send queued offers within each peer's limit. When idle, retry the artifacts that have no target peer."""
        if self._replan_succeeded and not any(lane.small or lane.large for lane in self.lanes.values()):
            self.replan()
        for node in sorted([node for node, lane in self.lanes.items() if lane.small or lane.large], key=self._rank):
            if self.members.connect(node):
                self._pump_lane(node, self.lanes[node])
            elif not self.members.can_be_reached(node):
                self.session_down(node)  # it cannot be dialled and has no reason to dial us: try other nodes

    def _pump_lane(self, node: NodeId, lane: PeerQueue) -> None:
        while lane.small and sum(not (offer.large or offer.asked) for offer in lane.counted()) < OFFERS_PER_PEER:
            self._offer(node, lane, self._gather(lane))
        while lane.large and lane.examined != self._state_of(lane):
            if not self._offer_large(node, lane):
                lane.examined = self._state_of(lane)

    def _state_of(self, lane: PeerQueue) -> tuple[int, ...]:
        """Return numbers of which one changes whenever a waiting large artifact may have become ready."""
        offers = len(self.offers())
        return self._ticks, self._transfer, offers, len(lane.large), len(self.backlog.open)

    def _offer_large(self, node: NodeId, lane: PeerQueue) -> bool:
        """Offer one large artifact, and return whether any was ready."""
        while lane.large and lane.large[0] not in self.backlog.open:
            lane.large.popleft()
        running = _counted_large(lane.offers.values())
        has_slot = len(lane.counted()) < OFFERS_PER_PEER and len(running) < LARGE_PER_PEER and self._may_start(node)
        pending = self._next_in_turn(node, lane) if has_slot else None
        is_extra = pending is None
        pending = pending or self._next_extra(node, lane)
        if pending is None:
            return False
        lane.large.remove(pending.record.key)
        pending.tried_ms = pending.tried_ms or self.ctx.now_ms
        forwarded = self.forwarding.has_source(pending)
        self._offer(node, lane, [pending.record], forwarded=forwarded)
        lane.offers[self._transfer].overtakes = is_extra and not forwarded
        return True

    def _next_in_turn(self, node: NodeId, lane: PeerQueue) -> PendingReplication | None:
        pending = self._first_ready(node, lane)
        if pending is None and lane.large:
            self._in_turn = self.parts_in_turn()
            pending = self._first_ready(node, lane)
        return pending

    def _first_ready(self, node: NodeId, lane: PeerQueue) -> PendingReplication | None:
        for pending in self._open_among(lane.large):
            if self.forwarding.has_source(pending) and not _may_forward(lane):
                continue
            is_in_turn = pending.record.key in self._in_turn or not pending.awaits_turn()
            if is_in_turn and not self._awaits_version(node, pending):
                return pending
        return None

    def _awaits_version(self, node: NodeId, pending: PendingReplication) -> bool:
        routes = {offer.route for offer in self.offers() if offer.large}
        return upload_waits(self.backlog, pending, node, routes)

    def _next_extra(self, node: NodeId, lane: PeerQueue) -> PendingReplication | None:
        """Return an artifact that need not wait for the running uploads: it is far smaller, or a holder forwards it."""
        running = _counted_large(lane.offers.values()) or _counted_large(self.offers())
        bytes_max = min((offer.records[0].size for offer in running), default=0) // MINOR_RATIO
        if any(offer.overtakes for offer in lane.offers.values()):
            bytes_max = 0
        for pending in self._open_among(islice(reversed(lane.large), OVERTAKERS_EXAMINED)):
            if self.forwarding.has_source(pending):
                if _may_forward(lane) and not self._awaits_version(node, pending):
                    return pending
            elif pending.record.size <= (min(bytes_max, OUT_OF_TURN_BYTES) if pending.awaits_turn() else bytes_max):
                return pending
        return None

    def _rank(self, node: NodeId) -> tuple[int, NodeId]:
        """Hosts of a higher `sync_priority` are served first."""
        return (PRIORITIES.index(self.ctx.fleet.host(node).sync_priority), node)

    def _may_start(self, node: NodeId) -> bool:
        """Whether `max_concurrent_syncs` allows another large offer. Critical hosts are exempt."""
        is_exempt = self.ctx.fleet.host(node).sync_priority == "critical"
        return is_exempt or len(_counted_large(self.offers())) < self.ctx.routing.max_concurrent_syncs

    def _gather(self, lane: PeerQueue) -> list[Record]:
        """Take the next batch of small artifacts, without those in an open offer, whose upload a new one would end."""
        in_flight = {record.key: offer for offer in lane.offers.values() if not offer.asked for record in offer.records}
        queue = lane.small
        records: list[Record] = []
        size = 0
        while queue and len(records) < BATCH_COUNT and size < BATCH_BYTES:
            key = queue.popleft()
            if key in in_flight:
                in_flight[key].queued_again.append(key)
            elif pending := self.backlog.open.get(key):
                records.append(pending.record)
                size += pending.record.size
        return records

    def _can_be_pulled(self, record: Record) -> bool:
        """Whether a receiver may download a version. Without any source it would wait, and keep an upload slot."""
        return self.backlog.has_source(record.digest) and bool(self.members.own.address)

    def _offer(
        self,
        node: NodeId,
        lane: PeerQueue,
        records: list[Record],
        answers: int = 0,
        forwarded: bool = False,
    ) -> None:
        if not records:
            return
        self._transfer += 1
        large = records[0].size > SMALL_BYTES
        now = self.ctx.now_ms
        deadline = now + TAKE_MS_MAX
        outgoing = Outgoing(self._transfer, node, records, deadline, large, now, bool(answers), forwarded=forwarded)
        outgoing.priority = "high" if self._urgent() else "normal"
        outgoing.left_bytes = size_of_all(records)
        lane.offers[self._transfer] = outgoing
        parcels = tuple(map(OfferItem, records))
        is_upload = outgoing.asked or self.held
        pull = large and not is_upload and self._can_be_pulled(records[0])
        self.ctx.send(node, Offer(self._transfer, parcels, answers, pull or forwarded))

    def on_upload_request(self, peer: NodeId, ask: UploadRequest) -> None:
        """Offer the requested digests that we hold.

        An evacuation needs the uplink. Once our own data has a copy, we still hand over what only rentals hold.
        """
        if self.held and (self.members.is_ephemeral(peer) or self.backlog.own_bytes()):
            return
        lane = self.lanes[peer]
        records = []
        for digest in ask.digests:
            sharers = self.ctx.catalog.sharers(digest)
            if sharers and self.ctx.holds(digest) and not (self.held and self._has_lasting_copy(digest)):
                records.append(sharers[0])
        batches = [[record for record in records if record.size <= SMALL_BYTES]]
        batches += [[record] for record in records if record.size > SMALL_BYTES]
        for batch in batches[: max(ASKED_PER_PEER - len(lane.offers), 0)]:
            self._offer(peer, lane, batch, ask.transfer)

    def _has_lasting_copy(self, digest: Digest) -> bool:
        return not self.members.are_ephemeral(self.backlog.counting_copies(digest))

    # --- answers ---

    def on_take(self, peer: NodeId, take: Take) -> None:
        offer = self.find(peer, take.transfer)
        if offer is None or offer.uploading or len(take.refused) != len(offer.records):
            return
        if take.refused == (FETCHING,):
            offer.fetching, offer.deadline_ms = True, self.ctx.now_ms + PULL_MS_MAX
            offer.since_ms = self.ctx.now_ms
            self._note_taken(offer)
            return
        parcels = []
        kept = []
        for at, (record, refusal, missing) in enumerate(zip(offer.records, take.refused, take.missing, strict=True)):
            if not refusal:
                parcels.append(OfferItem(record, missing))
                kept.append(record)
                continue
            if refusal == HAVE:
                self.backlog.on_have(peer, record)
            elif refusal == BUSY:
                self._note_not_forwarded(offer, has_failed=False)
            else:
                self.backlog.on_answer(peer, record)
            self._refused(peer, record, refusal_in(take, at), offer)
        if not parcels:
            self._close(peer, take.transfer)
            return
        offer.records, offer.uploading, offer.since_ms = kept, True, self.ctx.now_ms
        self._note_taken(offer)
        size = size_of_all(kept)
        self.uplink.started(take.transfer, size, self.ctx.now_ms)
        offer.deadline_ms = self.ctx.now_ms + upload_timeout_ms(size)
        self.ctx.emit(Upload(take.transfer, peer, tuple(parcels), offer.priority))

    def _note_taken(self, offer: Outgoing) -> None:
        """Note that a peer has space for an offer, and that its data is on its way."""
        for pending in self._open_among(offer.keys):
            record = pending.record
            if offer.peer not in pending.taken_by:
                pending.taken_by += (offer.peer,)
            if pending.no_space:
                pending.no_space.pop(offer.peer, None)
            # A part whose file is lost is still offered, in case the disk returns. It must not keep its save's turn.
            if is_save_part(record) and pending.own and offer.is_counted and self.backlog.has_bytes(record.digest):
                pending.was_taken, pending.tried_ms = True, self.ctx.now_ms
                self.backlog.sending.note_sending(self.ctx.now_ms)

    def _note_not_forwarded(self, offer: Outgoing, has_failed: bool) -> None:
        pending = self.backlog.open.get(offer.records[0].key) if offer.forwarded else None
        if pending is not None:
            self.forwarding.on_refusal(pending, has_failed)

    def on_pieces(self, peer: NodeId, pieces: Pieces) -> None:
        """Extend the deadline of an offer whose receiver reports download progress."""
        for offer in self._offers_to(peer).values():
            if offer.fetching and offer.records[0].digest == pieces.digest:
                layout = Layout(offer.records[0].size)
                whole = pieces.have == layout.full
                missing_count = (layout.full & ~pieces.have).bit_count()
                offer.left_bytes = min(offer.left_bytes, missing_count * layout.piece_chunks * CHUNK_BYTES)
                offer.arrived = whole
                offer.deadline_ms = self.ctx.now_ms + (RECEIPT_MS_MAX if whole else PULL_MS_MAX)

    def on_holding(self, holding: Holding) -> None:
        """Shorten the wait for a peer's receipt once gossip shows that it has stored the artifact, from any source."""
        lane = self.lanes.get(holding.node) if holding.present else None
        if lane is None:
            return
        lane.examined = ()  # a first copy ends the turn of its version
        for offer in lane.offers.values():
            if offer.fetching and offer.records[0].digest == holding.digest:
                offer.deadline_ms = min(offer.deadline_ms, self.ctx.now_ms + RECEIPT_DUE_MS)

    def on_uploaded(self, transfer: int, error: str, unreachable: bool = False) -> None:
        """Handle the end of an upload: wait for the peer's receipt or, after an error, schedule a retry."""
        for offer in self.offers():
            if offer.transfer != transfer:
                continue
            if not error:
                offer.arrived, offer.deadline_ms = True, self.ctx.now_ms + RECEIPT_MS_MAX
                return
            if unreachable:
                self.ctx.send(offer.peer, Unreachable(transfer))
            self._fail(offer.peer, transfer, error)

    def on_receipt(self, peer: NodeId, receipt: Receipt) -> None:
        """Close an offer after its receipt, and replan the artifacts that did not arrive."""
        offer = self._offers_to(peer).pop(receipt.transfer, None)
        got = {holding.digest for holding in receipt.holdings}
        if offer is None:
            for record in self._given_up.pop(receipt.transfer, ()):  # a late receipt still counts
                if record.digest in got:
                    self._answered(peer, record)
            return
        sizes = [record.size for record in offer.records if record.digest in got]
        offer.arrived = bool(sizes)  # a receipt can overtake the end of its upload
        if offer.uploading:
            self.uplink.delivered(receipt.transfer, sum(sizes), self.ctx.now_ms)
        for pending in self._open_among(offer.queued_again):  # a receipt that is older than a retraction counts nothing
            pending.unask(peer)
            self._unplanned[pending.record.key] = None
        reasons = dict(receipt.failed)
        for record in offer.records:
            if record.digest in got:
                self._answered(peer, record)
            else:
                why = reasons.get(record.digest, "the peer's receipt did not list this artifact")
                self._doubt(record.digest, why)
                self._note_not_forwarded(offer, has_failed=True)
                self._refused(peer, record, refusal_reason(why, Code.TRANSFER_FAILED))

    def _answered(self, peer: NodeId, record: Record) -> None:
        """Count a peer's acknowledgement of a copy, and choose more peers if the artifact needs more copies."""
        unfinished = self.backlog.on_have(peer, record)
        pending = self.backlog.open.get(record.key)
        if pending is not None and peer in pending.asked and pending.has_receipt_of(peer):
            pending.unask(peer)  # its holding came first, so no later event would do this
            unfinished = [pending]
        for each in unfinished:
            self.plan(each)

    def _doubt(self, digest: Digest, why: str) -> None:
        """Rehash our files with this digest if a receiver reported wrong bytes, since one of them may be corrupt."""
        if WRONG_BYTES in why and self.ctx.now_ms >= self._doubted.get(digest, 0) + DOUBT_MS:
            self._doubted[digest] = self.ctx.now_ms
            forget_oldest(self._doubted, DOUBTED_MAX)
            self.ctx.emit(ReadAgain(digest))

    def on_return(self, peer: NodeId) -> None:
        """Let a reconnected peer be offered artifacts at once, by clearing the backoffs from its lost session."""
        for pending in self.backlog.open.values():
            if pending.refused.get(peer, (0, ""))[1] == NO_SESSION:
                del pending.refused[peer]

    def on_disk_recovered(self) -> None:
        """Ask again for the receipts that could not be committed while the disk was failing."""
        asked: dict[RecordKey, tuple[NodeId, ...]] = {}
        for peer, lane in self.lanes.items():
            for key in lane.keys:
                asked[key] = (*asked.get(key, ()), peer)
        for key, pending in self.backlog.open.items():
            pending.asked = asked.get(key, ())
        self.replan_all()

    def session_down(self, peer: NodeId) -> None:
        """Reassign everything that is queued for or in flight to a peer whose session closed or could not be opened."""
        lane = self.lanes.pop(peer, None)
        if lane is None:
            return
        for pending in self._open_among(lane.keys):
            pending.unask(peer)
            pending.refused[peer] = (self.ctx.now_ms + REFUSED_MS, NO_SESSION)
            self.backlog.out_of_reach(pending, peer)
            self.plan(pending)

    def tick(self) -> None:
        now = self.ctx.now_ms
        for peer in sorted(self.lanes):
            late = [t for t, offer in self.lanes[peer].offers.items() if now >= offer.deadline_ms]
            for transfer in late:
                self._fail(peer, transfer, Reason(Code.TIMEOUT, "no answer in time"))
        self._ticks, self._in_turn = self._ticks + 1, set()
        self._follow_large_offers()
        self._retract_abandoned()
        self.indirect_queries.tick()
        self.replan()

    def _follow_large_offers(self) -> None:
        """Note the parts that are on their way, and cancel the offers of those that are no longer needed."""
        for peer, lane in sorted(self.lanes.items()):
            for offer in [each for each in lane.offers.values() if each.large and not each.asked]:
                if self._is_obsolete(offer.records[0]):
                    self.abandon(peer, offer.transfer, NO_REASON)
                elif offer.taken:
                    self._note_taken(offer)

    def _is_obsolete(self, record: Record) -> bool:
        """Whether a part was retired, or was given up before any holder had it."""
        if not is_composite(record.name) or record.key in self.backlog.open:
            return False
        return not (self.ctx.knows_record(record) and self.backlog.has_source(record.digest))

    def _retract_abandoned(self) -> None:
        """After a preemption notice is cancelled, tell peers not to wait for the uploads aborted during it.

        A peer that still expects an upload refuses the same bytes from every node until its deadline.
        """
        while self._abandoned and not self.held:
            peer, transfer = self._abandoned.popleft()
            self.ctx.send(peer, Unreachable(transfer))

    def receivers(self) -> set[NodeId]:
        """Return the peers with an open offer."""
        return {peer for peer, lane in self.lanes.items() if lane.offers}

    def _fail(self, peer: NodeId, transfer: int, why: str) -> None:
        offer = self._close(peer, transfer)
        if offer is None:
            return
        self.ctx.report("warning", "push_failed", f"{len(offer.records)} artifacts did not reach {peer}: {why}")
        self._note_not_forwarded(offer, has_failed=True)
        for record in offer.records:
            self._refused(peer, record, refusal_reason(why, Code.TRANSFER_FAILED))

    def _refused(self, peer: NodeId, record: Record, why: Reason, answered: Outgoing | None = None) -> None:
        """Handle a refusal in the answer to an offer, or else a failed upload."""
        for tell in self._refusal_listeners:
            tell(peer, record, why, answered is not None)
        pending = self.backlog.open.get(record.key)
        if pending is None:
            return
        pending.unask(peer)
        wait = BUSY_MS if why in (BUSY, HAVE) or self.held else REFUSED_MS
        if is_composite(record.name) and why.limit:
            offered_ms = answered.since_ms if answered else self.ctx.now_ms
            pending.no_space = {**(pending.no_space or {}), peer: SpaceRefusal(self.ctx.now_ms, why, offered_ms)}
            pending.no_space_count += 1
            # Small parts are all offered at once, so a longer backlog waits longer to bound that traffic.
            batch_count = len(self.backlog.open) if record.size <= SMALL_BYTES else 0
            wait = min(wait, NO_SPACE_MS + NO_SPACE_STEP_MS * (pending.no_space_count + batch_count))
        pending.refused[peer] = (self.ctx.now_ms + wait, why)
        if why == BUSY or (why == HAVE and not pending.receipts):
            self._unplanned[pending.record.key] = None  # retry the same store a little later
        else:
            self.plan(pending)

    def find(self, peer: NodeId, transfer: int) -> Outgoing | None:
        return self._offers_to(peer).get(transfer)

    def _close(self, peer: NodeId, transfer: int) -> Outgoing | None:
        self.uplink.ended(transfer)
        offer = self._offers_to(peer).pop(transfer, None)
        if offer is not None:
            self._given_up[transfer] = offer.records
            forget_oldest(self._given_up, GIVEN_UP_MAX)
        return offer
