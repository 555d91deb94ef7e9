"""Remembers what the programs of a what-if run have written, and reads from the disks when it arrived where."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from math import inf

from protocol.fleet import Kind
from protocol.values import Digest, NodeId
from simulations.checks.expected_paths import is_consumer
from simulations.checks.oracle import Oracle


@dataclass(frozen=True, slots=True)
class FileState:
    """A version or a snapshot, whose own digest is the last. It contains or replaces the earlier states of its file."""

    digests: tuple[Digest, ...]
    written_ms: tuple[int, ...]  # the times of the writes since the previous state


@dataclass(slots=True, eq=False)
class WrittenFile:
    origin: NodeId
    kind: Kind
    states: list[FileState] = field(default_factory=list)
    unsaved_ms: list[int] = field(default_factory=list)  # the times of the writes that are in no state yet
    is_live: bool = False  # a database or a log
    is_refused: bool = False  # its last snapshot did not fit on the disk

    def save(self, digests: tuple[Digest, ...], writes: int) -> None:
        """Add a state that has the first `writes` of the unsaved writes."""
        self.states.append(FileState(digests, tuple(self.unsaved_ms[:writes])))
        del self.unsaved_ms[:writes]

    def delays_ms(self, arrival_ms: Callable[[Digest, float], float]) -> Iterator[float]:
        """Yield the time from each write until a whole state with it had arrived; infinite if none has."""
        yield from [inf] * len(self.unsaved_ms)
        first_ms = inf
        for state in reversed(self.states):
            first_ms = min(first_ms, max(arrival_ms(digest, inf) for digest in state.digests))
            for written_ms in state.written_ms:
                yield first_ms - written_ms


@dataclass(frozen=True, slots=True)
class Lag:
    """The time from the writes of a kind until the hosts of a role had them. Without a role: until they were durable.

    Each write counts once for each host. The times cover those that have `arrived`.
    """

    kind: str
    role: str | None
    arrived: int
    missing: int
    median_seconds: float | None
    max_seconds: float | None


class Deliveries:
    def __init__(self, oracle: Oracle) -> None:
        self.oracle = oracle
        self.files: list[WrittenFile] = []
        self.refused: Counter[NodeId] = Counter()  # the writes that did not fit on their own host's disk

    def add(self, origin: NodeId, kind: Kind) -> WrittenFile:
        self.files.append(WrittenFile(origin, kind))
        return self.files[-1]

    def readers(self, file: WrittenFile) -> Iterator[NodeId]:
        """Yield the surviving hosts that the hosts file promises a copy, other than those on the writer's root."""
        oracle, fleet, kind = self.oracle, self.oracle.fleet, file.kind
        if kind.publishers and fleet.host(file.origin).role not in kind.publishers:
            return
        for name, host in (*fleet.hosts.items(), *fleet.joined.items()):
            is_wanted = is_consumer(host, kind)
            if is_wanted and name not in oracle.gone and oracle.stores[name] is not oracle.stores[file.origin]:
                yield name

    def lags(self) -> tuple[Lag, ...]:
        durable_ms = self._durable_ms()
        delays_ms: dict[tuple[str, str], list[float]] = defaultdict(list)
        for file in self.files:
            delays_ms[file.kind.name, ""] += file.delays_ms(durable_ms.get)
            for reader in self.readers(file):
                role = self.oracle.fleet.host(reader).role
                delays_ms[file.kind.name, role] += file.delays_ms(self.oracle.stores[reader].held_since.get)
        return tuple(_lag(kind, role, delays) for (kind, role), delays in sorted(delays_ms.items()))

    def _durable_ms(self) -> dict[Digest, int]:
        """Return when each content had its remote copies and its writer, if it lived that long, had the receipts."""
        oracle = self.oracle
        durable_ms = {}
        for promise in oracle.promises.values():
            record = promise.record
            holders = (store for store in oracle.distinct_stores() if record.digest in store.held_since)
            own = oracle.stores[record.origin]
            copied_ms = sorted(store.held_since[record.digest] for store in holders if store is not own)
            needed = oracle.needed(record)
            if len(copied_ms) >= needed:
                durable_ms[record.digest] = max(copied_ms[needed - 1], oracle.released_ms.get(record.key, 0))
        return durable_ms


def _lag(kind: str, role: str, delays_ms: list[float]) -> Lag:
    seconds = sorted(delay_ms / 1000 for delay_ms in delays_ms if delay_ms < inf)
    arrived = len(seconds)
    median = seconds[arrived // 2] if seconds else None
    return Lag(kind, role or None, arrived, len(delays_ms) - arrived, median, max(seconds, default=None))
