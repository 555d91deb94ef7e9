"""The egress scheduler, which decides which piece of which transfer is sent next. Times are monotonic seconds.

Rate limits are nested token buckets: the node's, the destination provider's and the peer's. A piece is sent when all
its buckets have tokens, and may overdraw each by its own size. Pieces are small relative to the rate (`piece_bytes`),
so no five-second window exceeds 1.05 times a limit.

The order is start-time fair queueing (Goyal, Vin and Cheng, SIGCOMM 1996) on two levels: priorities share the uplink by
`WEIGHTS`, and transfers within a priority share equally. A priority gets its share regardless of the number of other
transfers, unused shares are redistributed, and the lowest never starves. A new critical transfer is served next.

A sender requests its next piece only after the last one was sent, and may be late by a thread switch. The scheduler
therefore waits up to `HOLD_SECONDS` for a priority that it has just served. No bandwidth is lost, because tokens
accumulate meanwhile. The wait ends when the bucket is half full, so that a slow receiver delays nobody.
"""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import count

from protocol.fleet import Bandwidth, Fleet, Priority, matches_any
from protocol.values import NodeId

WEIGHTS: dict[Priority, int] = {"low": 1, "normal": 2, "high": 4, "critical": 36}  # critical gets 36/43 or more
BURST_SECONDS = 0.2  # keeps a link busy between wake-ups without a noticeable burst
RATE_BYTES_PER_SECOND_MIN = 64 << 10  # a shared stream below this would appear stalled (64 KiB in 30 s)
PIECE_BYTES_MAX = 1 << 20  # one chunk; our bulk streams send pieces of 64 KiB anyway
PIECE_BYTES_MIN = 2 << 10
PIECES_PER_SECOND = 64  # at a low limit: an overdraft of one piece is 0.3% of a five-second window
HOLD_SECONDS = 0.02  # a sending thread returns within a few interpreter switches
CREDIT_PIECES = 4  # how far a late priority or transfer may catch up
UNLIMITED = float("inf")
FLOWS_MAX = 4_096  # transfers remembered per priority; above this, idle ones are forgotten


@dataclass(frozen=True, slots=True)
class Flow:
    """Identifies one transfer to one peer."""

    peer: NodeId = ""
    provider: str = ""
    priority: Priority = "normal"
    transfer: int = 0


@dataclass(frozen=True, slots=True)
class Budgets:
    """Rate limits in payload bytes per second, from the hosts file and `spore limit`.

    `node` is None if unlimited. In `peers`, the first matching pattern applies.
    """

    node: float | None = None
    providers: tuple[tuple[str, float], ...] = ()
    peers: tuple[tuple[str, float], ...] = ()

    def of(self, flow: Flow) -> tuple[tuple[str, float], ...]:
        """Return the name and rate of each bucket that a flow draws from."""
        found = [] if self.node is None else [("node", self.node)]
        found += [(f"provider {name}", rate) for name, rate in self.providers if name == flow.provider]
        found += [(f"peer {flow.peer}", rate) for pattern, rate in self.peers if matches_any((pattern,), flow.peer)][:1]
        return tuple((name, max(rate, RATE_BYTES_PER_SECOND_MIN)) for name, rate in found if rate != UNLIMITED)

    def slowest(self, flow: Flow) -> float:
        """Return the lowest limit that applies to a flow."""
        return min((rate for _, rate in self.of(flow)), default=UNLIMITED)


def budgets_of(
    fleet: Fleet,
    node: NodeId,
    env: Mapping[str, str] | None = None,
    stated: Mapping[str, Bandwidth] | None = None,
    is_urgent: bool = False,
) -> Budgets:
    """Return a node's rate limits. `stated` has the values of `spore limit` by node, which override all others."""
    routing, said = fleet.routing_for(node), stated or {}
    limits = [*((peer, limit) for peer, limit in sorted(said.items()) if peer != node), *routing.peer_limits]
    own = said[node].bytes_per_second if node in said else fleet.egress_bytes_per_second(node, env, is_urgent)
    return Budgets(
        own,
        tuple((name, limit.bytes_per_second or UNLIMITED) for name, limit in routing.provider_limits),
        tuple((pattern, limit.bytes_per_second or UNLIMITED) for pattern, limit in limits),
    )


@dataclass(slots=True)
class Bucket:
    """A token bucket. Tokens are bytes, and may be negative."""

    rate: float
    tokens: float
    filled_at: float

    def fill(self, now: float, rate: float) -> None:
        """Add the tokens earned since the last fill, then switch to `rate`."""
        self.tokens = min(self.tokens + (now - self.filled_at) * self.rate, rate * BURST_SECONDS)
        self.rate, self.filled_at = rate, now

    def ready_at(self, now: float, tokens: float = 0.0) -> float:
        """Return when the bucket will exceed `tokens` if nothing draws from it."""
        return now if self.tokens > tokens else now + (tokens - self.tokens) / self.rate + 1e-6


@dataclass(frozen=True, slots=True)
class SendRequest:
    ticket: int
    flow: Flow
    size_bytes: int


@dataclass(slots=True)
class FlowQueue:
    """The queued pieces of one transfer."""

    asks: deque[SendRequest] = field(default_factory=deque)
    finish: float = 0.0  # virtual finish time, in bytes served


@dataclass(slots=True)
class PriorityClass:
    """The transfers of one priority, and its virtual time among the priorities."""

    weight: int
    order: int  # breaks ties in favour of the higher priority
    finish: float = 0.0  # virtual finish time, in bytes divided by weight
    virtual: float = 0.0  # virtual time of its transfers
    served_at: float = -1e9
    waiting: int = 0
    queues: dict[Flow, FlowQueue] = field(default_factory=dict)


class Egress:
    """Schedules sends under rate limits. Queue a piece with `ask`; call `grant` then and at `wake_at` to send."""

    def __init__(self, budgets: Budgets | None = None) -> None:
        self.budgets = budgets or Budgets()
        self._buckets: dict[str, Bucket] = {}
        self._ranks = {name: PriorityClass(weight, -weight) for name, weight in WEIGHTS.items()}
        self._tickets = count(1)
        self._virtual = 0.0
        self._loans: list[tuple[float, float]] = []  # (until, bytes per second) reserved for other programs

    # --- requests ---

    def piece_bytes(self, flow: Flow) -> int:
        slowest = self.budgets.slowest(flow)
        return int(max(PIECE_BYTES_MIN, min(PIECE_BYTES_MAX, slowest / PIECES_PER_SECOND)))

    def ask(self, flow: Flow, size_bytes: int) -> int:
        """Queue a request to send `size_bytes`, and return a ticket number that `grant` returns on its turn."""
        rank = self._ranks[flow.priority]
        queue = rank.queues.setdefault(flow, FlowQueue(finish=rank.virtual))
        credit = CREDIT_PIECES * size_bytes
        if not rank.waiting:
            rank.finish = max(rank.finish, self._virtual - credit / rank.weight)
        if not queue.asks:
            queue.finish = max(queue.finish, rank.virtual - credit)
        ask = SendRequest(next(self._tickets), flow, size_bytes)
        queue.asks.append(ask)
        rank.waiting += 1
        return ask.ticket

    def withdraw(self, flow: Flow, ticket: int) -> None:
        rank = self._ranks[flow.priority]
        queue = rank.queues.get(flow)
        if queue is None:
            return
        for ask in queue.asks:
            if ask.ticket == ticket:
                queue.asks.remove(ask)
                rank.waiting -= 1
                return

    # --- granting ---

    def grant(self, now: float) -> list[int]:
        """Return the tickets whose pieces may be sent now."""
        granted = []
        while (ask := self._next(now)) is not None:
            granted.append(self._serve(ask, now))
        return granted

    def wake_at(self, now: float) -> float | None:
        """Return when to call `grant` again, or None if nothing is queued."""
        times = [self._ready_at(queue.asks[0].flow, now) for _, queue in self._waiting()]
        node = self._buckets.get("node")
        if times and node is not None:  # the scheduler may be waiting for a late sender (`_held`)
            times += [node.ready_at(now, self._half(node)), *self._holds()]
        return min((time for time in times if time > now), default=now if times else None)

    def _waiting(self) -> list[tuple[PriorityClass, FlowQueue]]:
        return [(rank, queue) for rank in self._ranks.values() for queue in rank.queues.values() if queue.asks]

    def _next(self, now: float) -> SendRequest | None:
        """Return the next piece by fair queueing, among the transfers that no limit blocks."""
        ready = [(rank, queue) for rank, queue in self._waiting() if self._affords(queue.asks[0].flow, now)]
        if not ready:
            return None
        rank = min((rank for rank, _ in ready), key=lambda r: (r.finish, r.order))
        if self._held(rank, now):
            return None
        queues = [queue for own, queue in ready if own is rank]
        return min(queues, key=lambda queue: (queue.finish, queue.asks[0].ticket)).asks[0]

    def _affords(self, flow: Flow, now: float) -> bool:
        return all(bucket.tokens > 0 for bucket in self._of(flow, now))

    def _held(self, rank: PriorityClass, now: float) -> bool:
        """Whether to wait briefly for another priority class whose turn it is and whose sender is about to return."""
        node = self._buckets.get("node")
        if node is None or node.tokens > self._half(node):
            return False
        return any(
            other.finish < rank.finish and not other.waiting and now - other.served_at < HOLD_SECONDS
            for other in self._ranks.values()
        )

    def _half(self, bucket: Bucket) -> float:
        return bucket.rate * BURST_SECONDS / 2

    def _ready_at(self, flow: Flow, now: float) -> float:
        return max((bucket.ready_at(now) for bucket in self._of(flow, now)), default=now)

    def _holds(self) -> list[float]:
        return [rank.served_at + HOLD_SECONDS for rank in self._ranks.values() if not rank.waiting]

    def _serve(self, ask: SendRequest, now: float) -> int:
        rank = self._ranks[ask.flow.priority]
        queue = rank.queues[ask.flow]
        queue.asks.popleft()
        for bucket in self._of(ask.flow, now):
            bucket.tokens -= ask.size_bytes
        counted_bytes = min(ask.size_bytes, self.piece_bytes(ask.flow))  # it may predate a lower limit
        self._virtual = max(self._virtual, rank.finish)
        rank.finish += counted_bytes / rank.weight
        rank.virtual = max(rank.virtual, queue.finish)
        queue.finish += counted_bytes
        rank.served_at = now
        rank.waiting -= 1
        if len(rank.queues) > FLOWS_MAX or (not rank.waiting and len(rank.queues) > 1):
            rank.queues = {flow: kept for flow, kept in rank.queues.items() if kept.asks or kept.finish > rank.virtual}
        return ask.ticket

    # --- limits ---

    def change(self, budgets: Budgets) -> None:
        """Apply new rate limits, also to queued sends. Tokens carry over; the fair-queueing state is reset."""
        self.budgets = budgets
        for rank in self._ranks.values():
            rank.finish = self._virtual
            for queue in rank.queues.values():
                queue.finish = rank.virtual

    def lend(self, share: float, size_bytes: int, now: float) -> float | None:
        """Reserve a share of the remaining rate for as long as another program needs to send `size_bytes`.

        Returns the rate that the program must not exceed, or None for unlimited.
        """
        self._loans = [(until, rate) for until, rate in self._loans if until > now]
        if self.budgets.node is None:
            return None
        rate = max(self._node_rate(now) * share, RATE_BYTES_PER_SECOND_MIN)
        self._loans.append((now + size_bytes / rate, rate))
        return rate

    def _node_rate(self, now: float) -> float:
        assert self.budgets.node is not None
        lent = sum(rate for until, rate in self._loans if until > now)
        return max(self.budgets.node - lent, RATE_BYTES_PER_SECOND_MIN)

    def _of(self, flow: Flow, now: float) -> list[Bucket]:
        found = []
        for name, stated in self.budgets.of(flow):
            rate = self._node_rate(now) if name == "node" else stated
            bucket = self._buckets.get(name)
            if bucket is None:
                bucket = self._buckets[name] = Bucket(rate, rate * BURST_SECONDS, now)
            bucket.fill(now, rate)
            found.append(bucket)
        return found
