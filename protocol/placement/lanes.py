"""Places the parts of a checkpoint that several hosts write at once.

Ordinary placement would cause two problems:

- The hosts of a job tend to die together. They therefore hold copies for each other only if other stores are too few.
- The hosts upload at the same moment, and would compete for the holders' downlinks. The other stores are therefore
  divided into disjoint groups, and a part's *lane* number selects one group. Hosts share no holder while there are
  enough holders, and a checkpoint is on at most one group per host.

A record has no space for the names of all hosts, so it describes them with a Bloom filter, `job_nodes`.
"""

from collections.abc import Callable, Collection, Iterable
from functools import lru_cache
from hashlib import blake2b
from itertools import groupby

from protocol.placement.ranking import CandidateTable, PlacementCandidate, PlacementCandidates, count_domains, targets

JOB_DOMAIN = "\0job"  # the failure domain of a job's hosts; no real one has this name
HASHES = 8  # the bits that one name sets in the filter
HASH_BYTES = 4  # the hash bytes that select one of those bits
BITS_PER_DIGIT = 4  # the filter is hexadecimal text
DIGITS_PER_NODE = 8  # 32 bits, with which one in 170,000 other nodes is taken for a host
DIGITS_MIN = 16  # the size for two nodes
DIGITS_MAX = 800  # a record's metadata is limited; with 400 hosts, one in 40 other nodes is left out


def filter_of(names: Collection[str], digits_max: int = DIGITS_MAX) -> str:
    """Return a Bloom filter of names, in hexadecimal. For a job's nodes, a false positive only costs one holder."""
    ideal_digits = DIGITS_PER_NODE * len(set(names))
    digits = min(digits_max, max(DIGITS_MIN, ideal_digits))
    bits = 0
    for name in names:
        bits |= _mask(name, digits)
    return f"{bits:0{digits}x}"


@lru_cache(maxsize=4096)  # placement asks about every member for every part
def in_filter(text: str, name: str) -> bool:
    """Whether a result of `filter_of` has a name. Malformed text has none."""
    try:
        bits = int(text, 16)
    except ValueError:
        return False
    mask = _mask(name, len(text))
    return bits > 0 and (bits & mask) == mask


def _mask(name: str, digits: int) -> int:
    """Return the bits that a name sets in a filter of this length."""
    hashed = blake2b(name.encode(errors="replace"), digest_size=HASH_BYTES * HASHES).digest()
    mask = 0
    for start in range(0, len(hashed), HASH_BYTES):
        number = int.from_bytes(hashed[start : start + HASH_BYTES])
        position = number % (BITS_PER_DIGIT * digits)
        mask |= 1 << position
    return mask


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
        stores = list(eligible)
        outside = [candidate for candidate in stores if not in_filter(job_nodes, candidate.node)]
        self._job_nodes = job_nodes  # the Bloom filter of the job's hosts
        self._lane = lane  # selects the group of stores
        self._outside = len(outside)  # the number of eligible stores outside the job
        self._needs_hosts = self._outside < copies  # whether the hosts must hold some of the copies
        self._needs_outside_copy = has_others  # whether copies on the hosts alone are not durable
        super().__init__(CandidateTable(self._admit_all(stores)))

    @property
    def has_only_hosts(self) -> bool:
        return not self._outside

    def survives_job(self, holders: Iterable[PlacementCandidate]) -> bool:
        if not (self._job_nodes and self._needs_outside_copy):
            return True
        return any(not in_filter(self._job_nodes, holder.node) for holder in holders)

    def admitted(self, holder: PlacementCandidate) -> PlacementCandidate | None:
        if self.has_only_hosts or not in_filter(self._job_nodes, holder.node):
            return holder
        if self._needs_hosts:
            return holder._replace(domain=JOB_DOMAIN, ephemeral=True)
        return None

    def _admit_all(self, holders: Iterable[PlacementCandidate]) -> list[PlacementCandidate]:
        return [holder for holder in map(self.admitted, holders) if holder is not None]

    def countable(self, receipts: Iterable[PlacementCandidate], copies: int) -> list[PlacementCandidate]:
        """Return the receipts from outside the job, and those of as many hosts as the other stores cannot replace."""
        admitted = self._admit_all(receipts)
        hosts = [receipt for receipt in admitted if receipt.domain == JOB_DOMAIN]
        outside = [receipt for receipt in admitted if receipt.domain != JOB_DOMAIN]
        copies_on_hosts = max(0, copies - self._outside)
        return outside + hosts[:copies_on_hosts]

    def arranged(
        self, ranked: list[PlacementCandidate], tier: Callable[[PlacementCandidate], object], copies: int
    ) -> list[PlacementCandidate]:
        """Put the hosts last. In the tier that has more stores than are needed, put this lane's group first."""
        arranged: list[PlacementCandidate] = []
        outside_first = sorted(ranked, key=lambda candidate: candidate.domain == JOB_DOMAIN)
        for _, members in groupby(outside_first, lambda candidate: (candidate.domain == JOB_DOMAIN, tier(candidate))):
            stores = tuple(members)
            needed = copies - len(arranged)
            if 0 < needed < len(stores):
                grouped = _in_groups(stores, needed)
                start = (self._lane * needed) % len(stores)
                stores = grouped[start:] + grouped[:start]
            arranged += stores
        return arranged


@lru_cache(maxsize=16)  # the result is the same for all parts of a job until its members change
def _in_groups(ranked: tuple[PlacementCandidate, ...], size: int) -> tuple[PlacementCandidate, ...]:
    """Reorder stores into consecutive groups of `size`, each over as many failure domains as are left."""
    grouped: list[PlacementCandidate] = []
    remaining = list(ranked)
    while remaining:
        domains = min(size, count_domains(remaining))
        group = targets(remaining, size, domains)
        grouped += group
        remaining = [candidate for candidate in remaining if candidate not in group]
    return tuple(grouped)


@lru_cache(maxsize=16)  # each step of a part's replication asks again
def in_lane(eligible: PlacementCandidates, job_nodes: str, lane: int, copies: int, has_others: bool) -> LaneCandidates:
    """Return cached `LaneCandidates`."""
    return LaneCandidates(eligible, job_nodes, lane, copies, has_others)
