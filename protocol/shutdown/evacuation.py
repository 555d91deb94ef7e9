"""Schedules the final flush against a deadline, after a stop request or a preemption notice.

The ordinary queues are suspended. Artifacts at risk are sent in this order: fewest copies first, then by the kind's
priority, then one save after another (see `upload_order`), then smallest first. Every first copy thus precedes any
second copy. Only `WINDOW_MS` of uplink time is offered at once, so that started transfers finish and the order holds.
Offers are spread over several persistent peers, so that a dead or slow peer delays only its share, which is then
reassigned. A transfer that cannot finish in time is tried last, or abandoned in favour of those that can.

The schedule is updated after every event and at least every `STEP_MS`. It ends with a report (`Farewell`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from hashlib import blake2b
from heapq import heapify, heappop, heappush

from protocol.composites import count_artifacts, is_index
from protocol.context import Context
from protocol.effects import SetTimer
from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import PRIORITIES, WATCH_KIND
from protocol.gossip.members import Membership
from protocol.messages import Farewell, Receipt, RowsMessage, Saved, Unsafe
from protocol.names import called, is_composite
from protocol.placement.lanes import JOB_DOMAIN
from protocol.placement.ranking import PlacementCandidate
from protocol.replication.pending import NOT_RECORDED, PendingReplication, ReplicationBacklog
from protocol.shares.records import is_shared
from protocol.shutdown.in_flight import InFlightOffer, InFlightOffers
from protocol.transfers.outbound import BATCH_BYTES, BATCH_COUNT, OFFERS_PER_PEER, SMALL_BYTES, Outbound, Outgoing
from protocol.values import NodeId, Record, RecordKey, Rows

PLAN = "plan"  # the token of the evacuation's timer
PEERS_MAX = 8  # more receivers would only divide the uplink
WINDOW_MS = 750  # uplink time in flight at once, so that started transfers finish
BATCH_MS = 250  # uplink time per offer of small artifacts, so that receipts arrive continuously
STEP_MS = 100  # the longest interval between updates of the schedule
SETTLE_MS = 300  # from the last byte to the receipt: one fsync on a busy disk
TAKE_MS_MAX = 2_000  # an offer that is unanswered for this long is reassigned,
TAKE_SHARE = 6  # or for this fraction of the time left, since a four-second notice cannot wait two
UNSYNCED_PER_PEER = 16  # unacknowledged uploads per peer: a slow disk must not idle the uplink
SLOW_TIMES = 2  # an upload that takes this many times its estimate is reassigned if another peer is available
AVOID_TIMES = 4  # a peer that did not answer gets no offers for this many offer timeouts
EXAMINED_MAX = 500  # pending replications examined per offer: a few milliseconds
RECORDS_MAX = 2_000  # records sent again before any data: one message
RECORD_BYTES = 300  # the size of one record on the wire
RECORDS_SHARE = 50  # sending records again may use this fraction of the uplink
UNSAFE_MAX = 1_000  # artifacts listed in the report; the others are only counted
FIT_BYTES_PER_SECOND = 16 << 20  # the assumed upload rate without a measurement or a limit
LAST_TURN = 1 << 30  # of a part whose save has no index yet

Rank = tuple[int, int, int, int, RecordKey]  # safety, priority, the save's turn, size


class Evacuation:
    """Takes over the upload schedule to save as much data as possible before a shutdown deadline."""

    def __init__(self, ctx: Context, members: Membership, backlog: ReplicationBacklog, outbound: Outbound) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.outbound = outbound
        self.turns: Callable[[], dict[RecordKey, int]] = dict  # set to `upload_order.turns`
        self.active = False
        self.deadline_ms = 0
        self.flights = InFlightOffers()
        self._take_ms = TAKE_MS_MAX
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
        self._begun: dict[RecordKey, tuple[NodeId, int]] = {}  # the peer with a partial upload, and its bytes

    # --- start and end ---

    def begin(self, deadline_ms: int) -> None:
        """Start the evacuation, or change its deadline."""
        self.deadline_ms = deadline_ms
        self._take_ms = max(1, min(TAKE_MS_MAX, self._left_ms() // TAKE_SHARE))
        if self.active:
            return
        self.active = True
        self.flights.begin(self.ctx.now_ms)
        own = [pending for pending in self.backlog.own_open() if not pending.withheld]
        self._counted, self._share = set(), next((p.record for p in own if is_shared(p.record)), None)
        self._began = (self._count("", (p.record for p in own)), sum(pending.record.size for pending in own))
        self._tell_records(own)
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
            self._saved, self._avoided_until_ms, self._begun, self._unconfirmed = {}, {}, {}, {}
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

    def _tell_records(self, own: list[PendingReplication]) -> None:
        """Send peers the records of at-risk artifacts before any data, as the newest may not be announced yet."""
        rate = self.outbound.uplink_rate()
        space = RECORDS_MAX if rate is None else rate * self._left_ms() // (1000 * RECORDS_SHARE * RECORD_BYTES)
        newest = sorted((pending.record for pending in own), key=lambda record: record.order, reverse=True)
        rows = Rows(records=tuple(newest[: min(RECORDS_MAX, space)]))
        if rows:
            for peer in self.members.neighbours():
                self.ctx.send(peer, RowsMessage(rows))

    def _adopt(self) -> None:
        """Keep the running uploads that finish soon. Abandon the others, which resume later in the new order."""
        under_way = [
            (peer, t, o) for peer in sorted(self.outbound.lanes) for t, o in self.outbound.lanes[peer].offers.items()
        ]
        rate, sharing = self.outbound.uplink_rate(), max(1, sum(offer.taken for _, _, offer in under_way))
        for peer, transfer, offer in under_way:
            gone = 0 if rate is None else (self.ctx.now_ms - offer.since_ms) * rate // (1000 * sharing)
            soon = rate is None or (sum(r.size for r in offer.records) - gone) * sharing * 1000 < rate * WINDOW_MS
            if offer.taken and soon:
                self._keep(peer, transfer, offer, gone)
                continue
            self.outbound.abandon(peer, transfer, NO_REASON)  # it may be offered to this peer again at once
            if offer.taken and len(offer.records) == 1:
                self._remember(offer.records[0].key, peer, gone)

    def _remember(self, key: RecordKey, peer: NodeId, there_bytes: int) -> None:
        """Remember how many bytes a peer has from an abandoned upload, so that it can be resumed there."""
        if there_bytes >= SMALL_BYTES:
            self._begun[key] = (peer, there_bytes)

    def _keep(self, peer: NodeId, transfer: int, offer: Outgoing, gone_bytes: int) -> None:
        size = sum(record.size for record in offer.records)
        flight = InFlightOffer(peer, tuple(r.key for r in offer.records), size, offer.since_ms, offer.since_ms)
        flight.expected_ms, flight.gone_bytes = self._duration_ms(size) + self.ctx.now_ms - offer.since_ms, gone_bytes
        self.flights.of[transfer] = flight

    # --- updating the schedule ---

    def step(self) -> None:
        """Update the running transfers, and start new ones until enough data is in flight to fill the uplink."""
        if not self.active:
            return
        self.flights.move(self.ctx.now_ms, self.outbound.uplink_rate())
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
        sizes = [record.size for record in records]
        count, size = self._saved.get(peer, (0, 0))
        self._saved[peer] = (count + self._count(peer, records), size + sum(sizes))
        self.flights.on_receipt(receipt.transfer, sum(sizes), self.ctx.now_ms)

    def _update_flights(self) -> None:
        """Update the in-flight offers from `Outbound`, and requeue the records that were refused or have finished."""
        for transfer, flight in list(self.flights.of.items()):
            offer = self.outbound.find(flight.peer, transfer)
            kept = {record.key: None for record in offer.records} if offer is not None else {}
            back = [key for key in flight.keys if key not in kept]
            if offer is None:
                del self.flights.of[transfer]
            elif back:
                flight.keys = tuple(kept)
                flight.size_bytes = sum(record.size for record in offer.records)
            if offer is not None and offer.taken and not flight.taken_ms:
                self.flights.on_take(flight, self.ctx.now_ms, self._duration_ms(self.flights.left_bytes()))
            if offer is not None and offer.arrived and not flight.arrived_ms:
                flight.arrived_ms = self.ctx.now_ms
            self._requeue(back)

    def _requeue(self, keys: Iterable[RecordKey]) -> None:
        for key in keys:
            pending = self.backlog.open.get(key)
            if pending is not None and pending.own:
                self._enqueue(pending)

    def _abandon_stalled(self) -> None:
        """Abandon uploads that cannot finish in time, and late transfers that a responsive peer could take instead.

        If all peers are late, this machine or the network is slow, so none is abandoned for lateness.
        """
        late = {transfer: why for transfer, flight in self.flights.of.items() if (why := self._is_late(flight))}
        slow = {self.flights.of[transfer].peer for transfer in late}
        able = [candidate for candidate in self._peers() if candidate.node not in slow]
        others = bool(late) and any(not self._saved or self._answers(candidate.node) for candidate in able)
        sent = sum(self.flights.of[transfer].size_bytes for transfer in late if self.flights.of[transfer].taken_ms)
        others &= self._duration_ms(sent) <= self._left_ms()  # otherwise restarting would finish even later
        for transfer, flight in list(self.flights.of.items()):
            if others and transfer in late:
                self._abandon(transfer, flight, late[transfer], avoid=True)
            elif self._hopeless(flight):
                self._abandon(transfer, flight, Reason(Code.TIMEOUT, "the upload would miss the deadline"), avoid=False)

    def _answers(self, node: NodeId) -> bool:
        """Whether a peer has answered an offer during this evacuation."""
        return node in self._saved or any(flight.taken_ms for flight in self.flights.to(node))

    def _is_late(self, flight: InFlightOffer) -> Reason:
        if self.flights.waits_too_long(flight, self.ctx.now_ms, self._take_ms):
            return Reason(Code.TIMEOUT, "the peer did not answer in time")
        too_slow = flight.taken_ms and not flight.arrived_ms and self._is_too_slow(flight)
        return Reason(Code.TIMEOUT, "the upload to this peer is too slow") if too_slow else NO_REASON

    def _is_too_slow(self, flight: InFlightOffer) -> bool:
        """Whether an upload takes far longer than expected, or later uploads of several times its size have finished.

        With an evenly shared uplink, each other upload would transfer about its size in the same time.
        """
        elapsed_ms = self.ctx.now_ms - flight.taken_ms
        others = max(1, sum(1 for other in self.flights.of.values() if other.taken_ms) - 1)
        overtaken = elapsed_ms >= self._take_ms and flight.overtaken_bytes >= SLOW_TIMES * flight.size_bytes * others
        return overtaken or elapsed_ms >= flight.expected_ms * SLOW_TIMES + self._take_ms // 2

    def _hopeless(self, flight: InFlightOffer) -> bool:
        """Whether a large upload cannot finish in time even with the whole uplink, while others are waiting."""
        if flight.size_bytes <= SMALL_BYTES or flight.despite_estimate or not (flight.taken_ms and self._order):
            return False
        return self._duration_ms(flight.left_bytes) > self._left_ms()

    def _abandon(self, transfer: int, flight: InFlightOffer, why: Reason, *, avoid: bool) -> None:
        if avoid:
            self._avoided_until_ms[flight.peer] = self.ctx.now_ms + AVOID_TIMES * self._take_ms
        if len(flight.keys) == 1 and flight.taken_ms:
            self._remember(flight.keys[0], flight.peer, flight.size_bytes - flight.left_bytes)
        if flight.taken_ms:
            self._unconfirmed |= dict.fromkeys(flight.keys, flight.peer)
        del self.flights.of[transfer]
        if avoid and not flight.arrived_ms:
            self.flights.credit(flight.gone_bytes)  # the bytes estimated for a stalled upload went to the others
        self.outbound.abandon(flight.peer, transfer, why)
        self._requeue(flight.keys)

    # --- offering ---

    def _fill(self) -> None:
        peers = self._peers()
        self._reconsider()
        idle = {candidate.node: candidate for candidate in peers}
        while idle and self._window_open():
            candidate = idle[
                min(idle, key=lambda node: (self._load(node), -self.outbound.egress_capacity.towards(node), node))
            ]
            records = [] if self._is_full(candidate.node) else self._gather(candidate, peers)
            if records:
                self._offer(candidate, records)
            else:
                del idle[candidate.node]
        if peers and not self.flights.of and self._late:
            self._offer_anyway(peers)

    def _load(self, node: NodeId) -> int:
        """Return a peer's unacknowledged bytes, so that a peer with a slow disk gets fewer offers."""
        return sum(flight.size_bytes for flight in self.flights.to(node))

    def _is_full(self, node: NodeId) -> bool:
        flights = self.flights.to(node)
        return len(flights) >= UNSYNCED_PER_PEER or sum(not f.arrived_ms for f in flights) >= OFFERS_PER_PEER

    def _reconsider(self) -> None:
        """Requeue deferred artifacts that can now be sent before the deadline, because other uploads have ended."""
        while self._late:
            size, key = self._late[0]
            pending = self.backlog.open.get(key)
            if pending is not None and not self._fits(pending, size):
                return
            heappop(self._late)
            if pending is not None:
                self._enqueue(pending)

    def _offer(self, candidate: PlacementCandidate, records: list[Record], *, despite_estimate: bool = False) -> None:
        first = any(not pending.receipts for record in records for pending in self.backlog.of(record.digest))
        transfer = self.outbound.offer_now(candidate.node, records, "critical" if first else "normal")
        size = sum(record.size for record in records)
        keys = tuple(record.key for record in records)
        there_bytes = size - sum(self._missing_bytes(candidate, self.backlog.open[key]) for key in keys)
        self.flights.of[transfer] = InFlightOffer(
            candidate.node, keys, size, self.ctx.now_ms, gone_bytes=there_bytes, despite_estimate=despite_estimate
        )
        self._requeue(record.key for record in records)  # for the next copy

    def _offer_anyway(self, peers: list[PlacementCandidate]) -> None:
        """Use an idle uplink for an artifact that is estimated to miss the deadline: the estimate may be wrong."""
        size, key = heappop(self._late)
        pending = self.backlog.open.get(key)
        candidate = next((c for c in peers if pending is not None and self._suits(c, pending, peers)), None)
        if pending is not None and candidate is not None:
            self._offer(candidate, [pending.record], despite_estimate=True)
        elif pending is not None:
            heappush(self._late, (size, key))

    def _gather(self, candidate: PlacementCandidate, peers: list[PlacementCandidate]) -> list[Record]:
        """The next artifacts for one peer: many small ones, or a single large one."""
        records: list[Record] = []
        aside: list[Rank] = []
        size = 0
        batch_bytes = self._batch_bytes()
        for _ in range(EXAMINED_MAX):
            pending = self._next()
            if pending is None:
                break
            entry = (self._safety(pending), *self._worth(pending), pending.record.key)
            large = pending.record.size > SMALL_BYTES
            if records and (large or size + pending.record.size > batch_bytes or len(records) >= BATCH_COUNT):
                aside.append(entry)
                break
            if entry[0] and self._endangered():
                aside.append(entry)
                break
            if not self._suits(candidate, pending, peers):
                aside.append(entry)
            elif not self._fits(pending, size + self._missing_bytes(candidate, pending)):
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
        return sum(1 for node in pending.asked if all(c.node != node for c in pending.receipts.values()))

    def _worth(self, pending: PendingReplication) -> tuple[int, int, int]:
        kind = self.ctx.kind(pending.record.name)
        turn = self._turns.get(pending.record.key, LAST_TURN if pending.awaits_turn() else 0)
        return (PRIORITIES.index(kind.priority) if kind else len(PRIORITIES), turn, pending.record.size)

    # --- peers ---

    def _peers(self) -> list[PlacementCandidate]:
        """Return the receivers: persistent stores, and ephemeral ones only if those are fewer than `min_copies`.

        Peers that recently timed out are included only if no other peer answers, so that the uplink does not idle.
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
        return [candidate for candidate in fit[:PEERS_MAX] if self.members.connect(candidate.node)]

    def _suits(
        self, candidate: PlacementCandidate, pending: PendingReplication, peers: list[PlacementCandidate]
    ) -> bool:
        """Whether this peer may have the next copy. The second copy goes to another domain, if there is one."""
        if not self._may_have(candidate, pending):
            return False
        outside = (other for other in peers if other.domain != JOB_DOMAIN)
        if candidate.domain == JOB_DOMAIN and any(self._may_have(other, pending) for other in outside):
            return False
        begun = self._begun.get(pending.record.key, (candidate.node, 0))[0]
        if begun != candidate.node and any(other.node == begun and self._may_have(other, pending) for other in peers):
            return False
        used = {s.domain for s in pending.receipts.values()} | {s.domain for s in peers if s.node in pending.asked}
        if not used or candidate.domain not in used:
            return True
        if len(pending.receipts) >= self.ctx.min_copies(pending.record):
            return False  # only another domain makes it durable
        return not any(other.domain not in used and self._may_have(other, pending) for other in peers)

    def _may_have(self, candidate: PlacementCandidate, pending: PendingReplication) -> bool:
        refused_until = pending.refused.get(candidate.node, (0, ""))[0]
        lacks = candidate.store not in pending.receipts and candidate.node not in pending.asked
        return lacks and refused_until <= self.ctx.now_ms

    # --- time and bytes ---

    def _left_ms(self) -> int:
        return max(0, self.deadline_ms - self.ctx.now_ms)

    def _duration_ms(self, size_bytes: int) -> int:
        rate = self.outbound.uplink_rate()
        return size_bytes * 1000 // (FIT_BYTES_PER_SECOND if rate is None else rate)

    def _fits(self, pending: PendingReplication, size_bytes: int) -> bool:
        """Whether this many more bytes can be sent in time. True if the uplink rate is unknown.

        A first copy only has to arrive: its receiver fsyncs it even if this node is gone by then.
        """
        if self.outbound.uplink_rate() is None:
            return True
        settle_ms = SETTLE_MS if pending.receipts else 0
        return self._duration_ms(self.flights.left_bytes() + size_bytes) + settle_ms <= self._left_ms()

    def _endangered(self) -> bool:
        """Whether one more stream, with an equal share of the uplink, would make a running one miss the deadline."""
        sending = [flight.left_bytes for flight in self.flights.of.values() if not flight.arrived_ms]
        return self._duration_ms(max(sending, default=0) * (len(sending) + 1)) + SETTLE_MS > self._left_ms()

    def _missing_bytes(self, candidate: PlacementCandidate, pending: PendingReplication) -> int:
        begun, there = self._begun.get(pending.record.key, ("", 0))
        return max(0, pending.record.size - (there if begun == candidate.node else 0))

    def _window_open(self) -> bool:
        rate = self.outbound.uplink_rate()
        window_ms = WINDOW_MS + min(self.flights.answer_ms, self._take_ms)  # covers the wait for answers
        return not self.flights.of or rate is None or self.flights.left_bytes() * 1000 < rate * window_ms

    def _batch_bytes(self) -> int:
        rate = self.outbound.uplink_rate()
        return BATCH_BYTES if rate is None else min(BATCH_BYTES, rate * BATCH_MS // 1000)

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
        unsafe_bytes, lost_bytes = sum(p.record.size for p in own), sum(p.record.size for p in lost)
        unsafe_count, lost_count = (count_artifacts(p.record for p in some) for some in (own, lost))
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
            rate = self.outbound.uplink_rate() or 0
            return Reason(Code.TIMEOUT, f"it did not fit into the time left at {rate} bytes per second")
        if pending.refused:
            return pending.last_refusal()
        return Reason(Code.TIMEOUT, "it was still queued at the deadline")


def _one_per_stream(backlog: list[PendingReplication]) -> list[PendingReplication]:
    """Keep every version, but only the first part of each stream."""
    first: dict[object, PendingReplication] = {}
    for pending in backlog:
        record = pending.record
        first.setdefault(called(record.name) if is_composite(record.name) else record.key, pending)
    return list(first.values())
