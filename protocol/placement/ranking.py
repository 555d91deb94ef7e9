"""Chooses the stores that replicate an artifact, as a pure function of state that every node has.

A store is eligible if its node is alive, accepting, not excluded, and receives the artifact's kind. The ranking is:

1. Persistent stores before ephemeral ones, which count only if fewer than K persistent stores are eligible.
2. Stores whose role gets a copy anyway, so that their copy is one of the K.
3. Rendezvous hashing (Thaler and Ravishankar, 1996), so that a store that joins or leaves moves only its own share.

The first K are spread over as many failure domains as exist. Priorities order transfers, but do not affect placement.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from typing import NamedTuple

from protocol.fleet import Kind
from protocol.values import Digest, Member, NodeId, StoreId


class PlacementCandidate(NamedTuple):
    """A store as placement sees it, with the node that receives for it."""

    node: NodeId
    store: StoreId
    domain: str
    ephemeral: bool
    role: str = ""


class CandidateTable:
    """One candidate for each store, with cached aggregates that every placement needs."""

    def __init__(self, candidates: Iterable[PlacementCandidate]) -> None:
        self.by_store = {candidate.store: candidate for candidate in candidates}
        self._latest: tuple[StoreId, PlacementCandidates] | None = None

    @cached_property
    def persistent(self) -> CandidateTable:
        """The table without ephemeral candidates; the same object if there are none."""
        lasting = [candidate for candidate in self.by_store.values() if not candidate.ephemeral]
        return CandidateTable(lasting) if len(lasting) < len(self.by_store) else self

    @cached_property
    def domains(self) -> Counter[str]:
        """The number of candidates in each domain."""
        return Counter([candidate.domain for candidate in self.by_store.values()])

    @cached_property
    def roles(self) -> dict[str, None]:
        return dict.fromkeys([candidate.role for candidate in self.by_store.values()])

    def without(self, store: StoreId) -> PlacementCandidates:
        """Return the candidates without one store. The last result is cached, since origins repeat."""
        if self._latest is None or self._latest[0] != store:
            self._latest = (store, PlacementCandidates(self, self.by_store.get(store)))
        return self._latest[1]

    def updated(self, candidates: Mapping[StoreId, PlacementCandidate | None]) -> CandidateTable:
        """Return a table with the candidates of these stores replaced, or removed if None."""
        return CandidateTable(c for c in {**self.by_store, **candidates}.values() if c is not None)


class PlacementCandidates:
    """An unordered view of the eligible stores that may omit one: the store of an artifact's origin."""

    has_lanes = False  # see lanes.py, whose subclass overrides the last four methods

    def __init__(self, table: CandidateTable, but: PlacementCandidate | None = None) -> None:
        self._table, self._but = table, but

    def __len__(self) -> int:
        return len(self._table.by_store) - (self._but is not None)

    def __iter__(self) -> Iterator[PlacementCandidate]:
        return (candidate for candidate in self._table.by_store.values() if candidate is not self._but)

    def at(self, store: StoreId) -> PlacementCandidate | None:
        candidate = self._table.by_store.get(store)
        return None if candidate is self._but else candidate

    @cached_property
    def persistent(self) -> PlacementCandidates:
        table = self._table.persistent
        if table is self._table:
            return self
        return PlacementCandidates(table) if self._but is None else table.without(self._but.store)

    @cached_property
    def domains(self) -> int:
        """The number of distinct domains."""
        alone = self._but is not None and self._table.domains[self._but.domain] == 1
        return len(self._table.domains) - alone

    @property
    def roles(self) -> Collection[str]:
        """The roles that occur, including that of the omitted store."""
        return self._table.roles

    def admitted(self, holder: PlacementCandidate) -> PlacementCandidate | None:
        """Return what a holder's copy counts as, or None if it does not count."""
        return holder

    def countable(self, receipts: Iterable[PlacementCandidate], copies: int) -> Iterable[PlacementCandidate]:
        """Return the receipts that may count together towards a number of copies."""
        return receipts

    def survives_job(self, holders: Iterable[PlacementCandidate]) -> bool:
        """Whether these copies are enough with regard to the job that wrote them, whose hosts may die together."""
        return True

    def arranged(
        self, ranked: list[PlacementCandidate], tier: Callable[[PlacementCandidate], object], copies: int
    ) -> list[PlacementCandidate]:
        """Return the final order of ranked stores. Those with the same `tier` are equally suitable."""
        return ranked


@dataclass(frozen=True, slots=True)
class Pool:
    """The stores that may count for one artifact, best first, and the copies and domains that it needs."""

    candidates: tuple[PlacementCandidate, ...]
    copies: int
    domains: int

    @property
    def enough(self) -> bool:
        return len(self.candidates) >= self.copies


def candidate_of(member: Member) -> PlacementCandidate:
    return PlacementCandidate(member.node, member.store, member.domain, member.ephemeral, member.role)


def candidate_table(
    members: Iterable[Member], receives: Callable[[NodeId], bool] = lambda node: True
) -> CandidateTable:
    """Return one candidate for each eligible store. In an NFS group, the first member in name order receives."""
    candidates: dict[StoreId, PlacementCandidate] = {}
    for member in sorted(members, key=lambda m: m.node):
        if member.accepting and not member.excluded and receives(member.node):
            candidates.setdefault(member.store, candidate_of(member))
    return CandidateTable(candidates.values())


def eligible(members: Iterable[Member], own_store: StoreId) -> PlacementCandidates:
    return candidate_table(members).without(own_store)


def wanted_by_role(kind: Kind, role: str) -> bool:
    """Whether the kind's strategy gives every store of this role a copy, regardless of `min_copies`."""
    if kind.strategy == "broadcast":
        return not kind.roles or role in kind.roles
    return kind.strategy == "hybrid" and role in kind.roles


def pool(
    digest: Digest, candidates: PlacementCandidates, copies: int, domains: int = 0, kind: Kind | None = None
) -> Pool:
    """Rank the candidates for one artifact. If `domains` is 0, require min(copies, existing domains)."""
    counted = counting_candidates(candidates, copies)
    order = _order(digest, counted, kind)
    ranked = candidates.arranged(sorted(counted, key=order), lambda candidate: order(candidate)[:2], copies)
    return Pool(tuple(ranked), copies, domains or domains_needed(counted, copies))


def unranked(candidates: PlacementCandidates, copies: int, domains: int = 0) -> Pool:
    """Return the numbers of copies and failure domains required, without the cost of ranking the stores."""
    return Pool((), copies, domains or domains_needed(counting_candidates(candidates, copies), copies))


def _order(
    digest: Digest, counted: PlacementCandidates, kind: Kind | None
) -> Callable[[PlacementCandidate], tuple[bool, bool, bytes]]:
    """Return the sort key that ranks candidates for one artifact, lowest first."""
    later = {role: kind is not None and not wanted_by_role(kind, role) for role in counted.roles}
    return lambda candidate: (candidate.ephemeral, later[candidate.role], weight(digest, candidate.store))


def is_target(
    store: StoreId, digest: Digest, candidates: PlacementCandidates, copies: int, kind: Kind | None = None
) -> bool:
    """Whether a store is one of the `copies` best-ranked stores, which should replicate this digest.

    Every node calls this for every record, so it stops as soon as it has found enough better stores in enough domains.
    """
    counted = counting_candidates(candidates, copies)
    own = counted.at(store)
    if own is None:
        return False
    order, domains = _order(digest, counted, kind), domains_needed(counted, copies)
    rank, better, used = order(own), 0, dict[str, None]()
    for candidate in () if candidates.has_lanes else counted:
        if order(candidate) < rank:
            better += 1
            used[candidate.domain] = None
            if better >= copies and len(used) >= domains:
                return False
    around = pool(digest, candidates, copies, domains, kind)
    return any(candidate.store == store for candidate in targets(around.candidates, copies, domains))


def counting_candidates(candidates: PlacementCandidates, copies: int) -> PlacementCandidates:
    """Return the persistent stores, or all eligible stores if fewer than `copies` are persistent."""
    return candidates.persistent if len(candidates.persistent) >= copies else candidates


def domains_needed(counted: PlacementCandidates, copies: int) -> int:
    """Return how many failure domains the copies must span: all that exist, but at most `copies`."""
    return min(copies, counted.domains)


def targets(
    ranked: Sequence[PlacementCandidate], copies: int, domains: int, have: Sequence[PlacementCandidate] = ()
) -> list[PlacementCandidate]:
    """Return the candidates still needed, in addition to `have`, for `copies` stores over `domains` domains.

    It follows the ranking, but skips a candidate in a used domain if the remaining copies are needed for the missing
    domains. It adds a copy if the existing ones span too few domains.
    """
    held = {candidate.store for candidate in have}
    used = {candidate.domain for candidate in have}
    missing = lacking(copies, domains, have)
    chosen: list[PlacementCandidate] = []
    for candidate in ranked:
        if len(chosen) == missing:
            break
        must_spread = domains - len(used) >= missing - len(chosen)
        if candidate.store not in held and not (must_spread and candidate.domain in used):
            chosen.append(candidate)
            used.add(candidate.domain)
    for candidate in ranked:  # too few domains exist: reach the number of copies anyway
        if len(held) + len(chosen) >= copies:
            break
        if candidate.store not in held and candidate not in chosen:
            chosen.append(candidate)
    return chosen


def lacking(copies: int, domains: int, have: Sequence[PlacementCandidate]) -> int:
    """Return how many stores must be added to `have` to reach the required copies and failure domains."""
    return max(copies - len({c.store for c in have}), domains - len({c.domain for c in have}), 0)


def durable(
    receipts: Mapping[StoreId, PlacementCandidate],
    around: Pool,
    candidates: PlacementCandidates,
    explicit_domains: int = 0,
) -> bool:
    """Whether these remote copies reach the number of copies and failure domains that `around` requires."""
    counting = counted(receipts, around, candidates)
    if not candidates.survives_job(counting):
        return False
    needed = explicit_domains or around.domains
    if not explicit_domains and len(candidates.persistent) < around.copies and not any(c.ephemeral for c in counting):
        # Full persistent stores make up K, so ephemeral receipts do not count. Then their domains are not required.
        needed = min(needed, len({candidate.domain for candidate in (*counting, *candidates.persistent)}))
    return len(counting) >= around.copies and len({candidate.domain for candidate in counting}) >= needed


def counted(
    receipts: Mapping[StoreId, PlacementCandidate], around: Pool, candidates: PlacementCandidates
) -> list[PlacementCandidate]:
    """Return the receipts that count: ephemeral nodes' only if there are too few persistent stores for all copies."""
    countable = list(candidates.countable(receipts.values(), around.copies))
    others = [r for r in countable if not r.ephemeral and candidates.persistent.at(r.store) is None]
    all_count = len(candidates.persistent) + len({receipt.store for receipt in others}) < around.copies
    return [candidate for candidate in countable if all_count or not candidate.ephemeral]


def weight(digest: Digest, store: StoreId | NodeId) -> bytes:
    """Return the rendezvous hash of a store or node for one digest."""
    return blake2b(digest + (store.encode() if isinstance(store, str) else store), digest_size=8).digest()
