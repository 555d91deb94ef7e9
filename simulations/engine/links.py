"""The latency and the current faults of the links between simulated nodes.

Latency is drawn once per pair of domains, and each message adds jitter. Sessions are ordered streams, like TCP. Packet
loss therefore appears as a delay (`packet_loss`) or, if retransmission fails, as a broken session (`loss`).
"""

from dataclasses import dataclass, field
from random import Random

from protocol.values import NodeId
from simulations.engine.rng import between

NEAR_MS = (1, 3)  # within a domain
FAR_MS = (10, 90)  # between domains: one continent to half the globe
RETRANSMIT_MS = (200, 1_600)  # TCP's first retransmission timeout, and its value after three doublings
BYTES_PER_MS = 12_500  # 100 Mbit/s for control messages


@dataclass(frozen=True, slots=True)
class Cut:
    """A network fault that drops packets from the nodes `here` to the nodes `there`, and back too if `both` is set."""

    here: dict[NodeId, None]
    there: dict[NodeId, None]
    both: bool = True

    def stops(self, a: NodeId, b: NodeId) -> bool:
        return (a in self.here and b in self.there) or (self.both and a in self.there and b in self.here)


@dataclass(slots=True)
class FaultState:
    """The current network faults. The defaults describe a healthy network."""

    loss: float = 0.0  # the chance that a message breaks its session
    packet_loss: float = 0.0  # the chance that a message waits for a retransmission
    sides: dict[NodeId, int] = field(default_factory=dict)  # a partition: nodes on different sides cannot communicate
    cuts: list[Cut] = field(default_factory=list)
    clogged: dict[tuple[NodeId, NodeId], int] = field(default_factory=dict)  # messages are delayed until this time
    deaf: dict[NodeId, None] = field(default_factory=dict)  # behind NAT: these nodes can only dial out
    walled: dict[NodeId, None] = field(default_factory=dict)  # temporarily behind a firewall

    def passes(self, a: NodeId, b: NodeId) -> bool:
        if self.sides and self.sides.get(a, 0) != self.sides.get(b, 0):
            return False
        return not any(cut.stops(a, b) for cut in self.cuts)

    def heal(self) -> None:
        self.loss = self.packet_loss = 0.0
        self.sides = {}
        self.cuts.clear()
        self.clogged.clear()
        self.walled.clear()


class Links:
    """Latency and bandwidth by domain. They depend on the seed, not on which nodes communicate first."""

    def __init__(self, seed: int | str, random: Random, equal_ms: int = 0, bytes_per_ms: int = BYTES_PER_MS) -> None:
        self.seed = seed
        self.random = random
        self.equal_ms = equal_ms  # a fixed latency, for measuring hops; 0 means random
        self.bytes_per_ms = bytes_per_ms
        self.domains: dict[NodeId, str] = {}
        self._base_ms: dict[tuple[str, str], int] = {}

    def latency_ms(self, a: NodeId, b: NodeId) -> int:
        """Draw the latency of one message, including jitter."""
        if self.equal_ms:
            return self.equal_ms
        base_ms = self.base_ms(self.domains[a], self.domains[b])
        return base_ms + between(self.random, 0, base_ms // 4 or 1)

    def base_ms(self, a: str, b: str) -> int:
        base_ms = self._base_ms.get((a, b))
        if base_ms is None:
            low, high = min(a, b), max(a, b)
            drawn = Random(f"{self.seed}/{low}/{high}")  # separate, so the order of first use does not matter
            base_ms = between(drawn, *(NEAR_MS if a == b else FAR_MS))
            self._base_ms[a, b] = self._base_ms[b, a] = base_ms
        return base_ms

    def mean_ms(self) -> float:
        """Return the mean latency between two random nodes."""
        counts: dict[str, int] = {}
        for domain in self.domains.values():
            counts[domain] = counts.get(domain, 0) + 1
        pairs = [(a, b, counts[a] * counts[b]) for a in counts for b in counts]
        total = sum(count for _, _, count in pairs)
        return self.equal_ms or sum(self.base_ms(a, b) * 1.125 * count for a, b, count in pairs) / max(1, total)
