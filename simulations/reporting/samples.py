"""Samples a run at regular intervals. Sampling draws no random numbers, so it does not change the trace."""

from collections import Counter
from dataclasses import dataclass, field

from protocol.values import Record, State
from simulations.checks.oracle import Promise
from simulations.world import World

SAMPLES_MAX = 400  # more than a plot has pixels for; long runs are sampled less often
COMMIT_MS = 7  # the mean time of the group commit that precedes gossip at each hop


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement of the simulated cluster. Copy counts cover all accepted artifacts that retention keeps."""

    seconds: float
    up: int
    copies_mean: float
    copies_min: int
    control_bytes: int
    payload_bytes: int


@dataclass(slots=True)
class Samples:
    world: World
    every_ms: int = 0
    rows: list[Sample] = field(default_factory=list)

    def start(self) -> None:
        """Start sampling, at an interval that scales with the workload's duration. Convergence may take much longer."""
        self.every_ms = max(100, self.world.options.busy_ms // (SAMPLES_MAX // 2))
        self._take()

    def _take(self) -> None:
        if len(self.rows) < 4 * SAMPLES_MAX:
            self.rows.append(self._sample())
            self.world.schedule.after(self.every_ms, self._take)

    def _sample(self) -> Sample:
        copies = [self._copies(record) for record in wanted(self.world)]
        return Sample(
            self.world.schedule.now_ms / 1000,
            sum(node.up for node in self.world.listed_and_joined.values()),
            sum(copies) / len(copies) if copies else 0.0,
            min(copies, default=0),
            self.world.env.network.bytes,
            self.world.env.streams.payload_bytes,
        )

    def _copies(self, record: Record) -> int:
        """Count the stores that hold a version's content, and its origin if that has it only in its write-ahead log."""
        oracle, origin = self.world.oracle, record.origin
        held = sum(store.holds(record.digest) for store in oracle.distinct_stores())
        logged = origin not in oracle.gone and oracle.has_inline(oracle.disks[origin], record.digest)
        return held + (logged and not oracle.stores[origin].holds(record.digest))

    @property
    def delays_ms(self) -> Counter[int]:
        return self.world.oracle.delays_ms


def wanted(world: World) -> list[Record]:
    """Every accepted artifact that no newer version replaces."""
    promises: list[Promise] = list(world.oracle.promises.values())
    records = [world.oracle.newest_with(promise) for promise in promises]
    return [r for r in records if r.state is State.LIVE and not world.oracle.superseded(r)]


def theory(nodes: int, hop_ms: float) -> list[tuple[float, float]]:
    """Return the ideal (milliseconds, share of nodes reached) curve, in which the share doubles with each hop."""
    points = []
    known, hop = 1, 0
    while True:
        points.append((hop * hop_ms, min(1.0, known / nodes)))
        if known >= nodes:
            return points
        known, hop = known * 2, hop + 1


def hop_ms(world: World) -> float:
    return world.env.network.links.mean_ms() + COMMIT_MS
