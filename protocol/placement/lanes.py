"""Places the parts of a checkpoint that several hosts write at once.

The hosts of a job tend to die together, so they hold copies for each other only while other stores are too few. The
other stores are dealt into disjoint groups, and a part's lane selects one. Hosts therefore share no holder's downlink
while there are enough holders, and a checkpoint is on at most one group per host.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from hashlib import blake2b
from itertools import groupby

from protocol.placement.ranking import CandidateTable, PlacementCandidate, PlacementCandidates, targets

JOB_DOMAIN = "\0job"  # the failure domain of a job's hosts; no real one has this name
HASHES = 8
DIGITS_PER_NODE = 8  # 32 bits, with which one in 170,000 other nodes is taken for a host
DIGITS_MIN, DIGITS_MAX = 16, 800  # a record's metadata is limited; with 400 hosts, one in 40 other nodes is left out


def filter_of(names: Collection[str], digits_max: int = DIGITS_MAX) -> str:
    """Return a Bloom filter of names, in hexadecimal. For a job's nodes, a false positive only costs one holder."""
    digits = min(digits_max, max(DIGITS_MIN, DIGITS_PER_NODE * len(set(names))))
    return f"{sum({1 << bit for name in names for bit in _bits(name, 4 * digits)}):0{digits}x}"


@lru_cache(maxsize=4096)  # placement asks about every member for every part
def in_filter(text: str, name: str) -> bool:
    """Whether a result of `filter_of` has a name. Malformed text has none."""
    try:
        bits = int(text, 16)
    except ValueError:
        return False
    return bits > 0 and all(bits >> bit & 1 for bit in _bits(name, 4 * len(text)))


def _bits(name: str, count: int) -> list[int]:
    hashed = blake2b(name.encode(errors="replace"), digest_size=4 * HASHES).digest()
    return [int.from_bytes(hashed[at : at + 4]) % count for at in range(0, len(hashed), 4)]


class LaneCandidates(PlacementCandidates):
    """The stores for one lane of a job. There are three cases:

    - At least `copies` stores are outside the job. The job's hosts are no candidates, and their copies do not count.
    - Fewer are outside. The hosts make up the rest, as ephemeral stores of one failure domain.
    - None is outside. The hosts are ordinary candidates. If a store outside is only down or full (`has_others`), their
      copies are not durable without one there.
    """

    has_lanes = True

    def __init__(
        self, eligible: Iterable[PlacementCandidate], job_nodes: str, lane: int, copies: int, has_others: bool = False
    ) -> None:
        everyone = list(eligible)
        self._insufficient = job_nodes if has_others else ""
        self._lane, self._outside = lane, sum(not in_filter(job_nodes, candidate.node) for candidate in everyone)
        self._job_nodes, self._needs_hosts = job_nodes if self._outside else "", self._outside < copies
        super().__init__(CandidateTable(filter(None, map(self.admitted, everyone))))

    @property
    def has_only_hosts(self) -> bool:
        return not self._outside

    def survives_job(self, holders: Iterable[PlacementCandidate]) -> bool:
        return not self._insufficient or not all(in_filter(self._insufficient, holder.node) for holder in holders)

    def admitted(self, holder: PlacementCandidate) -> PlacementCandidate | None:
        if not in_filter(self._job_nodes, holder.node):
            return holder
        return holder._replace(domain=JOB_DOMAIN, ephemeral=True) if self._needs_hosts else None

    def countable(self, receipts: Iterable[PlacementCandidate], copies: int) -> list[PlacementCandidate]:
        admitted = list(filter(None, map(self.admitted, receipts)))
        hosts = [candidate for candidate in admitted if candidate.domain == JOB_DOMAIN]
        return [c for c in admitted if c.domain != JOB_DOMAIN] + hosts[: max(0, copies - self._outside)]

    def arranged(
        self, ranked: list[PlacementCandidate], tier: Callable[[PlacementCandidate], object], copies: int
    ) -> list[PlacementCandidate]:
        arranged: list[PlacementCandidate] = []
        outside_first = sorted(ranked, key=lambda candidate: candidate.domain == JOB_DOMAIN)
        for _, members in groupby(outside_first, lambda candidate: (candidate.domain == JOB_DOMAIN, tier(candidate))):
            equals, wanted = tuple(members), copies - len(arranged)
            if 0 < wanted < len(equals):
                start, equals = self._lane * wanted % len(equals), _dealt(equals, wanted)
                equals = equals[start:] + equals[:start]
            arranged += equals
        return arranged


@lru_cache(maxsize=16)  # the result is the same for all parts of a job until its members change
def _dealt(ranked: tuple[PlacementCandidate, ...], size: int) -> tuple[PlacementCandidate, ...]:
    """Reorder stores into consecutive groups of `size`, each over as many failure domains as are left."""
    dealt, left = list[PlacementCandidate](), list(ranked)
    while left:
        group = targets(left, size, min(size, len({candidate.domain for candidate in left})))
        dealt += group
        left = [candidate for candidate in left if candidate not in group]
    return tuple(dealt)


@lru_cache(maxsize=16)  # each step of a part's replication asks again
def in_lane(eligible: PlacementCandidates, job_nodes: str, lane: int, copies: int, has_others: bool) -> LaneCandidates:
    return LaneCandidates(eligible, job_nodes, lane, copies, has_others)
