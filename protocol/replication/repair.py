"""Repairs artifacts that were durable and have lost copies, the most endangered first.

The origin repairs while it is alive and has the data. Otherwise the first live holder by a hash of digest and node
does, so that all nodes agree and the work is spread. Repair starts after a grace period, or at once if the node is
lost (`Membership.gone_ms`). It uses a share of the egress limit, and less while new artifacts are at risk here. A
started repair is an ordinary pending replication.

Repair has its own queue, so that a new artifact never waits behind a hundred thousand repairs.
"""

from collections.abc import Callable, Iterable
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from protocol.clock import stamp_ms
from protocol.context import Context
from protocol.gossip.members import REPAIR_GRACE_MS, Membership
from protocol.names import is_composite
from protocol.placement.ranking import weight
from protocol.replication.pending import ReplicationBacklog
from protocol.replication.policy import Policy
from protocol.values import ROTATED_MARK, Holding, Record, RecordKey

QUEUE_MAX = 100_000  # queued artifacts; the next sweep finds the rest
OPEN_MAX = 256  # concurrent repairs: enough to keep every peer busy, few enough not to delay new data
SHARE = 0.5  # of the egress limit
SHARE_BESIDE_FRESH = 0.125  # the same while a new artifact is at risk here
UNLIMITED_BYTES_PER_SECOND = 100_000_000  # assumed for a node without an egress limit
BURST_SECONDS = 2.0


class Danger(NamedTuple):
    """The sort key of the repair queue: the fewest copies first, then the smallest artifact."""

    copies: int  # in stores that count, including the origin's
    lasting: int  # those in persistent stores
    size: int
    key: RecordKey


class Repair:
    """A rate-limited priority queue of repairs."""

    def __init__(
        self, ctx: Context, members: Membership, backlog: ReplicationBacklog, policy: Policy,
        can_send: Callable[[Record], bool],
        enqueue: Callable[[Record, int], None],
    ) -> None:  # fmt: skip
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.policy = policy
        self.can_send = can_send
        self.enqueue = enqueue
        self._queue: list[Danger] = []
        self._waiting: dict[RecordKey, Record] = {}
        self._open: dict[RecordKey, None] = {}  # the pending replications that repair opened
        self._tokens = 0.0  # bytes that may be repaired now; negative after a large artifact
        self._filled_ms = 0

    def is_ours(self, record: Record) -> bool:
        """Whether this node is responsible for restoring a version's missing copies."""
        if not self.can_send(record):
            return False
        if record.origin == self.ctx.node:
            is_disposable = is_composite(record.name) and ROTATED_MARK in record.meta
            return not (is_disposable and self.backlog.is_backed_up(record))  # a repair would hold its space for good
        if self.members.gone_ms(record.origin) < REPAIR_GRACE_MS and not self._abandoned(record):
            return False
        holders = [h.node for h in self.working_copies(record) if self.members.is_alive(h.node)]
        ranked = sorted(holders, key=lambda node: (self.members.is_ephemeral(node), weight(record.digest, node)))
        if not ranked:  # an excluded member announces no copies, and may have the last one
            return self.ctx.excluded and self.ctx.scope is None
        return ranked[0] == self.ctx.node

    def _abandoned(self, record: Record) -> bool:
        """Whether the origin has had time to replicate a version and has no holding, so it may have lost its file.

        A timestamp far in the future counts as old, because a surplus copy is safer than a missing one.
        """
        if abs(self.ctx.now_ms - stamp_ms(record.hlc)) < REPAIR_GRACE_MS:
            return False
        return not any(h.node == record.origin for h in self.working_copies(record))

    def working_copies(self, record: Record) -> list[Holding]:
        """The holdings of a version, without those of stores that have failed or were replaced."""
        return self.members.counted(self.ctx.catalog.holdings(record.digest))

    def add(self, record: Record, holdings: Iterable[Holding]) -> None:
        """Queue an under-replicated artifact that this node is responsible for."""
        if record.key in self._waiting or record.key in self.backlog.open or len(self._waiting) >= QUEUE_MAX:
            return
        there = {h.store: h.node for h in holdings if h.present and self.members.counts(h.node, h.store)}
        lasting = sum(not self.members.is_ephemeral(node) for node in there.values())
        self._waiting[record.key] = record
        heappush(self._queue, Danger(len(there), lasting, record.size, record.key))

    def waiting(self) -> int:
        return len(self._waiting)

    def own_waiting(self) -> list[Record]:
        """Return this node's own artifacts in the queue. They are at risk, although not in the backlog yet."""
        return [record for record in self._waiting.values() if record.origin == self.ctx.node]

    def take_own(self) -> list[Record]:
        """Dequeue and return this node's own artifacts for a flush, except those dropped meanwhile."""
        own = self.own_waiting()
        for record in own:
            del self._waiting[record.key]
        self._queue = [danger for danger in self._queue if danger.key in self._waiting]
        heapify(self._queue)
        return [record for record in own if self.ctx.knows_record(record)]

    def worst(self, count: int) -> list[tuple[Danger, Record]]:
        """Return the most endangered queued artifacts, for display."""
        return [(danger, self._waiting[danger.key]) for danger in sorted(self._queue)[:count]]

    def pump(self) -> None:
        """Start as many repairs as the rate limit allows."""
        self._refill()
        for pending in [p for p in self.backlog.open.values() if p.knowing is None]:  # opened by a repair or a drain
            if not self.ctx.places(pending.record.digest):  # our copy is gone: another holder repairs it
                self.backlog.drop(pending.record.key)
        self._open = {key: None for key in self._open if key in self.backlog.open}
        while self._queue and self._tokens >= 0 and len(self._open) < OPEN_MAX:
            danger = heappop(self._queue)
            record = self._waiting.pop(danger.key)
            if not self._still_needed(record):
                continue
            self.enqueue(record, self.policy.series.copies_needed(record))
            if record.key in self.backlog.open:
                self._open[record.key] = None
                self._tokens -= record.size

    def _still_needed(self, record: Record) -> bool:
        known = self.ctx.knows_record(record) and not self.ctx.deleted(record)
        return known and self.can_send(record) and not self.policy.enough(record)

    def _refill(self) -> None:
        rate = self._bytes_per_second()
        passed_ms = max(0, self.ctx.now_ms - self._filled_ms) if self._filled_ms else int(BURST_SECONDS * 1000)
        self._filled_ms = self.ctx.now_ms
        self._tokens = min(self._tokens + rate * passed_ms / 1000, rate * BURST_SECONDS)

    def _bytes_per_second(self) -> float:
        egress = self.ctx.fleet.egress_bytes_per_second(self.ctx.node) or UNLIMITED_BYTES_PER_SECOND
        fresh = any(pending.own and pending.record.key not in self._open for pending in self.backlog.open.values())
        return egress * (SHARE_BESIDE_FRESH if fresh else SHARE)
