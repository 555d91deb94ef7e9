"""Schedules the final flush against a deadline, after a stop request or a preemption notice.

The ordinary queues are suspended. Artifacts at risk are sent in this order: fewest copies first, then by the kind's
priority, then one save after another (see `upload_order`), then smallest first. No second copy is offered while a
first one is on its way, and `first_copies` pauses those that already run. Only `WINDOW_MS` of uplink time is offered at
once, so that started transfers finish and the order holds. Offers are spread over several persistent peers, so that a
dead or slow peer delays only its share, which is then reassigned. An artifact that cannot finish in time is tried last.

The schedule is updated after every event and at least every `STEP_MS`. It ends with a report (`Farewell`).
"""

from collections import Counter
from collections.abc import Callable, Iterable
from hashlib import blake2b
from heapq import heapify, heappop, heappush

from protocol.composites import artifact_key, count_artifacts, is_index
from protocol.context import Context
from protocol.effects import SetTimer
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import PRIORITIES, WATCH_KIND
from protocol.gossip.members import Membership
from protocol.messages import Farewell, Receipt, RowsMessage, Saved, Unsafe
from protocol.multimap import grouped
from protocol.names import called, is_composite
from protocol.placement.lanes import JOB_DOMAIN
from protocol.placement.ranking import PlacementCandidate
from protocol.replication.only_copies import last_resorts
from protocol.replication.pending import NOT_RECORDED, PendingReplication, ReplicationBacklog
from protocol.replication.save_parts import MINOR_RATIO
from protocol.shares.records import is_shared
from protocol.shutdown.first_copies import NOISE, PLAN, STEP_MS, TIMEOUT_MS_MAX, FirstCopies, timeout_ms
from protocol.shutdown.in_flight import InFlightOffer, InFlightOffers
from protocol.transfers.outbound import BATCH_BYTES, BATCH_COUNT, OFFERS_PER_PEER, SMALL_BYTES, Outbound, Outgoing
from protocol.values import Digest, NodeId, Record, RecordKey, Rows, size_of_all

PEERS_MAX = 8  # more receivers would only divide the uplink
WINDOW_MS = 750  # uplink time in flight at once, so that started transfers finish
BATCH_MS = 250  # uplink time per offer of small artifacts, so that receipts arrive continuously
UNSYNCED_PER_PEER = 16  # unacknowledged uploads per peer: a slow disk must not idle the uplink
SLOW_TIMES = 2  # an upload is reassigned once each of the others has delivered this many times its size
AVOID_TIMES = 4  # a peer that did not answer gets no offers for this many offer timeouts
EXAMINED_MAX = 500  # pending replications examined per offer: a few milliseconds
RECORDS_MAX = 2_000  # records sent again before any data: one message
RECORD_BYTES = 300  # the size of one record on the wire
RECORDS_SHARE = 50  # sending records again may use this fraction of the uplink
UNSAFE_MAX = 1_000  # artifacts listed in the report; the others are only counted
START_BYTES_PER_SECOND = 1 << 20  # sizes the first offers, before anything is measured
BYTES_PER_SECOND_MIN = 256 << 10  # smaller offers would mostly wait for round trips
LAST_TURN = 1 << 30  # of a part whose save has no index yet

Rank = tuple[int, int, int, int, RecordKey]  # safety, priority, the save's turn, size


class Evacuation:
    """Takes over the upload schedule to save as much data as possible before a shutdown deadline."""

    def __init__(
        self,
        ctx: Context,
        members: Membership,
        backlog: ReplicationBacklog,
        outbound: Outbound,
        turns: Callable[[], dict[RecordKey, int]],
        downloaded: Callable[[Digest, NodeId, int], int],
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.outbound = outbound
        self.turns = turns  # see `upload_order`
        self.downloaded = downloaded  # see `Swarms.bytes_of`
        self.active = False
        self.deadline_ms = 0
        self.flights = InFlightOffers()
        self.first_copies = FirstCopies(outbound, self._worth)
        self._take_ms = TIMEOUT_MS_MAX
        self._raced_ms = 0  # the last race for which another peer was tried
        self._began: tuple[int, int] = (0, 0)  # all artifacts and bytes that were at risk during the evacuation
        self._saved: dict[NodeId, tuple[int, int]] = {}  # artifacts and bytes acknowledged by each peer
        self._counted: set[tuple[NodeId, str]] = set()  # the streams in `_saved` by peer, and in `_began` under ""
        self._order: list[Rank] = []  # a heap
        self._turns: dict[RecordKey, int] = {}  # of the large parts of saves
        self._has_new_save = False  # since `_turns` was computed
        self._queued: dict[RecordKey, int] = {}  # each key's current safety; other heap entries are stale
        self._share: Record | None = None  # a pending part of a multi-host checkpoint
        self._late: list[tuple[int, RecordKey]] = []  # a heap by size of the artifacts that do not fit the time left
        self._avoided_until_ms: dict[NodeId, int] = {}
        self._unconfirmed: dict[RecordKey, NodeId] = {}  # the receiver of an abandoned upload, which may have it

    # --- start and end ---

    def begin(self, deadline_ms: int) -> None:
        """Start the evacuation, or change its deadline."""
        if deadline_ms != self.deadline_ms:
            self._take_ms = timeout_ms(deadline_ms - self.ctx.now_ms)
        self.deadline_ms = deadline_ms
        if self.active:
            return
        self.active = True
        self.flights = InFlightOffers()
        own = [pending for pending in self.backlog.own_open() if not pending.withheld]
        records = [pending.record for pending in own]
        self._counted = set()
        self._share = next(filter(is_shared, records), None)
        self._began = (self._count("", records), size_of_all(records))
        for pending in own:  # the receipts of gone rentals would make an only copy look replicated
            pending.receipts = self.backlog.counting(pending.receipts)
        self._tell_records(records)
        self.outbound.hold()
        self._adopt()
        self._queued = {pending.record.key: self._safety(pending) for pending in own if self._wants(pending)}
        self._turns = self.turns()
        self._sort()

    def _sort(self) -> None:
        queued = [self.backlog.open[key] for key in self._queued if key in self.backlog.open]
        self._order = [(self._queued[p.record.key], *self._worth(p), p.record.key) for p in queued]
        self._queued = {key: safety for safety, _, _, _, key in self._order}
        heapify(self._order)

    def _follow_new_save(self) -> None:
        """Give the parts of a save that was committed during the evacuation their turn."""
        self._has_new_save = False
        turns = self._turns | self.turns()
        if turns != self._turns:
            self._turns = turns
            self._sort()

    def end(self) -> None:
        """Return to the ordinary queues after a notice was cancelled."""
        if self.active:
            self.active = False
            self.flights.of.clear()
            self._order, self._queued, self._late, self._turns = [], {}, [], {}
            self._saved, self._avoided_until_ms, self._unconfirmed = {}, {}, {}
            for pending in self.backlog.open.values():
                self.backlog.count_copies(pending)  # a holder whose receipt `begin` has dropped may return
            self.outbound.release()

    def enqueue(self, pending: PendingReplication) -> None:
        """Add a pending replication that was opened during the evacuation."""
        if self.active and pending.own:
            self._began = (self._began[0] + self._count("", [pending.record]), self._began[1] + pending.record.size)
            record = pending.record
            self._has_new_save |= is_index(record.name) and (record.kind == WATCH_KIND or is_shared(record))
            self._enqueue(pending)

    def _count(self, peer: NodeId, records: Iterable[Record]) -> int:
        """Return how many artifacts these records add to a total, in which a stream counts once."""
        names, before = [record.name for record in records], len(self._counted)
        self._counted.update((peer, called(name)) for name in names if is_composite(name))
        return len(self._counted) - before + sum(not is_composite(name) for name in names)

    def on_more_copies(self, pending: PendingReplication) -> None:
        """Requeue an artifact that gained a receipt and is still at risk."""
        if self.active and pending.own:
            self._enqueue(pending)

    def _tell_records(self, records: list[Record]) -> None:
        """Send peers the records of at-risk artifacts before any data, as the newest may not be announced yet."""
        rate = self.outbound.uplink_rate()
        space = RECORDS_MAX if rate is None else rate * self._left_ms() // (1000 * RECORDS_SHARE * RECORD_BYTES)
        newest = sorted(records, key=lambda record: record.order, reverse=True)
        rows = Rows(records=tuple(newest[: min(RECORDS_MAX, space)]))
        if rows:
            for peer in self.members.neighbours():
                self.ctx.send(peer, RowsMessage(rows))

    def _adopt(self) -> None:
        """Keep the running uploads of large artifacts at risk, and one short batch for each small artifact."""
        covered: set[RecordKey] = set()
        for offer in sorted(self.outbound.offers(), key=lambda offer: (not offer.arrived, offer.transfer)):
            pending = [self.backlog.open.get(key) for key in offer.keys]
            own = [each for each in pending if each is not None and each.own]
            firsts = {each.record.key for each in own if not each.receipts}
            is_short = offer.left_bytes <= SMALL_BYTES and len(firsts - covered) == len(pending)
            if offer.uploading and own and (offer.large or offer.arrived or is_short):
                covered |= firsts
                offer.asked = False
                for each in own:
                    each.ask(offer.peer)
                self._track(offer, is_first=bool(firsts)).taken_ms = self.ctx.now_ms
            else:
                self.outbound.abandon(offer.peer, offer.transfer, NO_REASON)  # it may be offered again at once

    def _track(self, offer: Outgoing, is_first: bool) -> InFlightOffer:
        keys = tuple(offer.keys)
        size = size_of_all(offer.records)
        flight = self.flights.of[offer.transfer] = InFlightOffer(offer, keys, size, self.ctx.now_ms, is_first)
        return flight

    # --- updating the schedule ---

    def step(self) -> None:
        """Update the running transfers, and start new ones until enough data is in flight to fill the uplink."""
        if not self.active:
            return
        self._update_flights()
        self._abandon_stalled()
        if self._has_new_save:
            self._follow_new_save()
        self._fill()
        if self.flights.of:
            self.ctx.emit(SetTimer(PLAN, self.ctx.now_ms + STEP_MS))

    def on_receipt(self, peer: NodeId, receipt: Receipt) -> None:
        """Add a peer's receipt to the evacuation's totals. Call this before `Outbound` closes the offer."""
        offer = self.outbound.find(peer, receipt.transfer) if self.active else None
        if offer is None or offer.asked:
            return
        got = {holding.digest for holding in receipt.holdings}
        records = [record for record in offer.records if record.digest in got]
        got_bytes = size_of_all(records)
        count, size = self._saved.get(peer, (0, 0))
        self._saved[peer] = (count + self._count(peer, records), size + got_bytes)
        self.flights.on_receipt(receipt.transfer, got_bytes, self.ctx.now_ms)

    def _update_flights(self) -> None:
        """Update the in-flight offers from `Outbound`, and requeue the records that were refused or have finished."""
        for transfer, flight in list(self.flights.of.items()):
            offer = self.outbound.find(flight.peer, transfer)
            if offer is None:
                del self.flights.of[transfer]
                self._requeue(flight.keys)
                continue
            kept = dict.fromkeys(offer.keys)
            back = [key for key in flight.keys if key not in kept]
            if back:
                flight.keys = tuple(kept)
                flight.size_bytes = size_of_all(offer.records)
            if offer.taken and not flight.taken_ms:
                self.flights.on_take(flight, self.ctx.now_ms)
            if offer.arrived and not flight.arrived_ms:
                flight.arrived_ms = self.ctx.now_ms
            self._requeue(back)

    def _requeue(self, keys: Iterable[RecordKey]) -> None:
        for key in keys:
            pending = self.backlog.open.get(key)
            if pending is not None and pending.own:
                self._enqueue(pending)

    def _abandon_stalled(self) -> None:
        """Abandon late transfers that a responsive peer could take instead, and spare ones that stay paused.

        If all peers are late, this machine or the network is slow, so none is abandoned for lateness.
        """
        late = {transfer: why for transfer, flight in self.flights.of.items() if (why := self._is_late(flight))}
        slow = {self.flights.of[transfer].peer for transfer in late}
        alive = self.members.alive
        able = [peer.node for peer in self._peers() if peer.node not in slow and alive[peer.node].accepting]
        others = any(not self._saved or self._answers(node) for node in able)
        for transfer, flight in list(self.flights.of.items()):
            if others and transfer in late:
                self._avoid(flight.peer)
                self._abandon(flight, late[transfer])
            elif self._is_spare(flight):
                self._abandon(flight, NO_REASON)

    def _is_spare(self, flight: InFlightOffer) -> bool:
        """Whether a further copy stays paused and has little to lose. Its open connection costs some bandwidth."""
        sending = self.first_copies.sending.get(flight.offer.transfer)
        if sending is None or not sending.is_paused or sending in self.first_copies.leaders:
            return False
        sent_bytes = flight.size_bytes - sending.left_bytes
        return self.ctx.now_ms - sending.since_ms >= self._take_ms and sent_bytes < SMALL_BYTES

    def _answers(self, node: NodeId) -> bool:
        """Whether a peer has answered an offer during this evacuation."""
        return node in self._saved or any(flight.taken_ms for flight in self.flights.to(node))

    def _is_late(self, flight: InFlightOffer) -> Reason:
        if self.flights.waits_too_long(flight, self.ctx.now_ms, self._take_ms):
            return Reason(Code.TIMEOUT, "the peer did not answer in time")
        return Reason(Code.TIMEOUT, "the upload to this peer is too slow") if self._is_too_slow(flight) else NO_REASON

    def _is_too_slow(self, flight: InFlightOffer) -> bool:
        """Whether to start a transfer again elsewhere. A large first copy is never given up, but gets a rival."""
        sending = self.first_copies.sending.get(flight.offer.transfer)
        if sending is None or sending.is_paused or (sending.is_first and flight.offer.large):
            flight.overtaken_bytes = 0
            return False
        others = max(1, len(self.first_copies.sending) - 1)
        is_overtaken = flight.overtaken_bytes >= SLOW_TIMES * flight.size_bytes * others
        restart_ms = flight.size_bytes * (others + 1) * 1000 // max(1, self.first_copies.best_rate)
        is_too_late = restart_ms < self._left_ms() < sending.needed_ms / NOISE
        is_measured = self.ctx.now_ms - sending.since_ms >= self._take_ms
        is_barely_begun = 4 * sending.left_bytes > 3 * flight.size_bytes
        return sending.is_stalled or (is_measured and is_barely_begun and (is_overtaken or is_too_late))

    def _avoid(self, peer: NodeId) -> None:
        self._avoided_until_ms[peer] = self.ctx.now_ms + AVOID_TIMES * self._take_ms

    def _abandon(self, flight: InFlightOffer, why: Reason) -> None:
        if flight.taken_ms:
            self._unconfirmed |= dict.fromkeys(flight.keys, flight.peer)
        del self.flights.of[flight.offer.transfer]
        self.outbound.abandon(flight.peer, flight.offer.transfer, why)
        self._requeue(flight.keys)

    def _running(self) -> list[InFlightOffer]:
        """Return the offers that use the uplink, or are about to."""
        idle = {t for t, each in self.first_copies.sending.items() if each.is_paused or each.is_stalled}
        unsent = [flight for t, flight in self.flights.of.items() if not (flight.arrived_ms or t in idle)]
        return [flight for flight in unsent if not self.flights.waits_too_long(flight, self.ctx.now_ms, self._take_ms)]

    # --- offering ---

    def _fill(self) -> None:
        peers = self._peers()
        self._reconsider()
        self._offer_rivals(peers)
        idle = {candidate.node: candidate for candidate in peers}
        while idle:
            candidate = idle[min(idle, key=self._preference)]
            records = self._gather(candidate, peers)
            if records:
                self._offer(candidate.node, records, is_first=not self._safety(self.backlog.open[records[0].key]))
            else:
                del idle[candidate.node]

    def _offer_rivals(self, peers: list[PlacementCandidate]) -> None:
        """Offer a first copy to one more peer if its transfers have stalled, or if a race has begun."""
        first_copies = self.first_copies
        served = {flight.keys[0] for flight in self._running()}
        stalled = [each for each in first_copies.sending.values() if each.is_stalled and each.offer.large]
        needy = [each for each in stalled if each.is_first and each.offer.records[0].key not in served]
        if self._raced_ms != first_copies.raced_ms:
            self._raced_ms = first_copies.raced_ms
            needy += first_copies.hopeless[:1]
        for each in needy:
            pending = first_copies.without_copy(each.offer)
            able = [peer.node for peer in peers if all(self._may_have(peer, one) for one in pending)]
            if pending and able:
                self._avoid(each.offer.peer)
                self._offer(min(able, key=self._preference), [one.record for one in pending], is_first=True)
                return

    def _preference(self, node: NodeId) -> tuple[int, float, NodeId]:
        return self._load(node), -self.outbound.egress_capacity.towards(node), node

    def _load(self, node: NodeId) -> int:
        """Return a peer's unacknowledged bytes, so that a peer with a slow disk gets fewer offers."""
        return sum(flight.size_bytes for flight in self.flights.to(node))

    def _has_room(self, node: NodeId, size_bytes: int, is_first: bool) -> bool:
        """Whether a peer may get another offer now.

        The window leaves out the busiest other peer, which may be slow, and transfers that are far larger or hopeless.
        """
        running = self._running()
        if not is_first and any(flight.is_first for flight in running):
            return False
        alike = [flight for flight in self.flights.to(node) if flight.is_first == is_first]
        unsent_count = sum(not (flight.arrived_ms or (flight.offer.large and flight.taken_ms)) for flight in alike)
        if len(alike) >= UNSYNCED_PER_PEER or unsent_count >= OFFERS_PER_PEER:
            return False
        hopeless = {each.offer.transfer for each in self.first_copies.hopeless}
        ahead: Counter[NodeId] = Counter()
        for flight in running:
            is_far_larger = flight.size_bytes > size_bytes * MINOR_RATIO or size_bytes <= SMALL_BYTES
            is_overtaken = flight.offer.large and (is_far_larger or flight.offer.transfer in hopeless)
            if flight.is_first == is_first and not is_overtaken:
                ahead[flight.peer] += flight.offer.left_bytes
        ahead_bytes = ahead.pop(node, 0) + ahead.total() - max(ahead.values(), default=0)
        window_ms = WINDOW_MS + min(self.flights.answer_ms, self._take_ms)  # covers the wait for answers
        return ahead_bytes * 1000 < self._rate() * window_ms

    def _reconsider(self) -> None:
        """Requeue deferred artifacts that can now be sent before the deadline, because other uploads have ended."""
        while self._late and self._late[0][0] <= self.first_copies.spare_bytes:
            self._requeue([heappop(self._late)[1]])

    def _offer(self, peer: NodeId, records: list[Record], is_first: bool) -> None:
        offer = self.outbound.offer_now(peer, records, "critical" if is_first else "normal")
        offer.left_bytes -= self.downloaded(records[0].digest, peer, records[0].size)
        self._requeue(self._track(offer, is_first).keys)  # for the next copy

    def _gather(self, candidate: PlacementCandidate, peers: list[PlacementCandidate]) -> list[Record]:
        """The next artifacts for one peer: many small ones, or a single large one."""
        records: list[Record] = []
        aside: list[Rank] = []
        size = 0
        batch_bytes = min(BATCH_BYTES, self._rate() * BATCH_MS // 1000)
        admitted: tuple[bool, bool] | None = None  # the sort of artifact for which the peer has room
        for _ in range(EXAMINED_MAX):
            pending = self._next()
            if pending is None:
                break
            entry = (self._safety(pending), *self._worth(pending), pending.record.key)
            large = pending.record.size > SMALL_BYTES
            sort = (large, not entry[0])
            is_full = size + pending.record.size > batch_bytes or len(records) >= BATCH_COUNT
            if not records and sort != admitted and self._has_room(candidate.node, pending.record.size, not entry[0]):
                admitted = sort
            if sort != admitted or (records and is_full):
                aside.append(entry)
                break
            if not self._suits(candidate, pending, peers):
                aside.append(entry)
            elif large and pending.record.size > self.first_copies.spare_bytes:
                heappush(self._late, (pending.record.size, pending.record.key))
            else:
                records.append(pending.record)
                size += pending.record.size
                if large:
                    break
        for entry in aside:
            self._queued[entry[4]] = entry[0]
            heappush(self._order, entry)
        return records

    def _next(self) -> PendingReplication | None:
        while self._order:
            safety, _, _, _, key = heappop(self._order)
            if self._queued.get(key) != safety:
                continue
            del self._queued[key]
            pending = self.backlog.open.get(key)
            if pending is None:
                continue
            if self._safety(pending) == safety:
                return pending
            self._enqueue(pending)
        return None

    def _enqueue(self, pending: PendingReplication) -> None:
        safety, key = self._safety(pending), pending.record.key
        if is_shared(pending.record):
            self._share = pending.record
        if self._wants(pending) and self._queued.get(key) != safety:
            self._queued[key] = safety
            heappush(self._order, (safety, *self._worth(pending), key))

    def _wants(self, pending: PendingReplication) -> bool:
        on_the_way, needed = self._on_the_way(pending), self.ctx.min_copies(pending.record)
        narrow = len(pending.receipts) >= needed and not on_the_way  # its copies span too few domains
        return narrow or len(pending.receipts) + on_the_way < needed

    def _safety(self, pending: PendingReplication) -> int:
        """Score an artifact's safety: 2 per stored remote copy, and 1 per open offer, whose receiver may stall."""
        return 2 * len(pending.receipts) + self._on_the_way(pending)

    def _on_the_way(self, pending: PendingReplication) -> int:
        return sum(not pending.has_receipt_of(node) for node in pending.asked)

    def _worth(self, pending: PendingReplication) -> tuple[int, int, int]:
        kind = self.ctx.kind(pending.record.name)
        turn = self._turns.get(pending.record.key, LAST_TURN if pending.awaits_turn() else 0)
        return (PRIORITIES.index(kind.priority) if kind else len(PRIORITIES), turn, pending.record.size)

    # --- peers ---

    def _peers(self) -> list[PlacementCandidate]:
        """Return the receivers: persistent stores, and ephemeral ones only if those are fewer than `min_copies`.

        Peers that recently timed out are included only if no other peer answers, so that the uplink does not idle.
        The last resorts get only the data that would otherwise have no copy.
        """
        candidates = [c for c in self.members.candidates(self.ctx.store) if c.node != self.ctx.node]
        if self._share is not None:  # the other hosts of its job may be about to end as well
            candidates = list(filter(None, map(self.backlog.candidates_of(self._share).admitted, candidates)))
        persistent = [candidate for candidate in candidates if not candidate.ephemeral]
        chosen = persistent if len(persistent) >= self.ctx.routing.min_copies else candidates
        ranked = sorted(chosen, key=lambda candidate: blake2b(self.ctx.store + candidate.store, digest_size=8).digest())
        ranked.sort(key=lambda candidate: candidate.domain == JOB_DOMAIN)
        now = self.ctx.now_ms
        fit = [candidate for candidate in ranked if self._avoided_until_ms.get(candidate.node, 0) <= now]
        fit = fit if any(self._answers(candidate.node) for candidate in fit) else ranked
        receivers = fit[:PEERS_MAX] + last_resorts(self.members)[:PEERS_MAX]
        return [candidate for candidate in receivers if self.members.connect(candidate.node)]

    def _suits(
        self, candidate: PlacementCandidate, pending: PendingReplication, peers: list[PlacementCandidate]
    ) -> bool:
        """Whether this peer may have the next copy. The second copy goes to another domain, if there is one."""
        if not self._may_have(candidate, pending):
            return False
        outside = (other for other in peers if other.domain != JOB_DOMAIN)
        if candidate.domain == JOB_DOMAIN and any(self._may_have(other, pending) for other in outside):
            return False
        if not self._safety(pending):
            able = (other for other in peers if self._may_have(other, pending))
            return self._head_start(candidate, pending.record) >= max(self._head_start(c, pending.record) for c in able)
        used = {s.domain for s in pending.receipts.values()} | {s.domain for s in peers if s.node in pending.asked}
        if not used or candidate.domain not in used:
            return True
        if len(pending.receipts) >= self.ctx.min_copies(pending.record):
            return False  # only another domain makes it durable
        return not any(other.domain not in used and self._may_have(other, pending) for other in peers)

    def _head_start(self, candidate: PlacementCandidate, record: Record) -> tuple[bool, int, bool]:
        """Rank a peer for a first copy: by the bytes that it has, and then by whether it can receive an upload."""
        is_dialable = bool(self.members.peers[candidate.node].address)
        return candidate.domain != JOB_DOMAIN, self.downloaded(record.digest, candidate.node, record.size), is_dialable

    def _may_have(self, candidate: PlacementCandidate, pending: PendingReplication) -> bool:
        refused_until = pending.refused.get(candidate.node, (0, ""))[0]
        lacks = candidate.store not in pending.receipts and candidate.node not in pending.asked
        row = self.members.alive[candidate.node]
        is_open = row.accepting or candidate in self.backlog.candidates_of(pending.record)
        return lacks and is_open and refused_until <= self.ctx.now_ms

    # --- time and bytes ---

    def _left_ms(self) -> int:
        return max(0, self.deadline_ms - self.ctx.now_ms)

    def _rate(self) -> int:
        """Return the bytes per second by which offers are sized."""
        assumed = min(START_BYTES_PER_SECOND, self.outbound.uplink_rate() or START_BYTES_PER_SECOND)
        return max(BYTES_PER_SECOND_MIN, self.first_copies.rate or assumed)

    # --- the report ---

    def farewell(self) -> Farewell | None:
        """Return the report of the evacuation, or None if nothing was at risk."""
        own = sorted(self.backlog.at_risk(), key=lambda pending: (len(pending.receipts), pending.record.key))
        withheld = [pending.record.size for pending in own if pending.withheld]
        count, size = self._began[0] + len(withheld), self._began[1] + sum(withheld)
        if not count:
            return None
        lost = [pending for pending in own if not self.backlog.counting(pending.receipts)]
        saved = tuple(Saved(peer, *self._saved[peer]) for peer in sorted(self._saved) if self._saved[peer][0])
        named = tuple(
            Unsafe(p.record.key, p.record.digest, p.record.size, len(p.receipts), self._why(p))
            for p in _one_per_stream(own)[:UNSAFE_MAX]
        )
        unsafe_count, unsafe_bytes = _totals(own)
        lost_count, lost_bytes = _totals(lost)
        return Farewell(count, size, saved, unsafe_count, unsafe_bytes, lost_count, lost_bytes, named)

    def _why(self, pending: PendingReplication) -> Reason:
        if self.ctx.logging(pending.record.digest, pending.record.name):
            return Reason(Code.TIMEOUT, "it was still being written to the WAL at the deadline")
        if pending.withheld:
            return NOT_RECORDED
        if not self.members.sessions:
            return Reason(Code.PEER_UNREACHABLE, "no peer could be reached")
        if len(pending.receipts) >= self.ctx.min_copies(pending.record):
            return Reason(Code.NOT_ENOUGH_DOMAINS, "its copies are in too few domains")
        if pending.asked:
            return Reason(Code.TIMEOUT, f"it was on its way to {', '.join(sorted(pending.asked))} at the deadline")
        if pending.record.key in self._unconfirmed:
            peer = self._unconfirmed[pending.record.key]
            return Reason(Code.UNCONFIRMED, f"it was sent to {peer}, which has not confirmed it")
        if any(key == pending.record.key for _, key in self._late[:UNSAFE_MAX]):
            rate = self.first_copies.best_rate
            return Reason(Code.TIMEOUT, f"it did not fit into the time left at {rate} bytes per second")
        if pending.refused:
            return pending.last_refusal()
        return Reason(Code.TIMEOUT, "it was still queued at the deadline")


def _totals(backlog: list[PendingReplication]) -> tuple[int, int]:
    """Return the number of artifacts, and their bytes."""
    records = [pending.record for pending in backlog]
    return count_artifacts(records), size_of_all(records)


def _one_per_stream(backlog: list[PendingReplication]) -> list[PendingReplication]:
    """Keep every version, but only the first part of each stream."""
    artifacts = grouped(backlog, lambda pending: artifact_key(pending.record))
    return [first for first, *_ in artifacts.values()]
