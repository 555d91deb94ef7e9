"""Placement: which stores an artifact's bytes go to, as a pure function of facts that every node has.

Eligible is a store whose node is alive, accepting, not excluded, and receives the artifact's kind. Persistent stores
come before ephemeral ones, which count only when fewer than K persistent ones are eligible; then the stores that the
kind's roles want anyhow, so that their copy is one of the K; then rendezvous hashing (Thaler and Ravishankar, 1996: one
store joining or leaving moves only its own share). The first K are spread over as many domains as there are. Need and
priority order transfers and change nothing here. `explanation` says the same with reasons.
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
    """A store as placement sees it, with the node that receives for it. Every node has one for every store."""

    node: NodeId
    store: StoreId
    domain: str
    ephemeral: bool
    role: str = ""


class CandidateTable:
    """A seat for each store, and what is asked of all of them for each artifact, worked out once."""

    def __init__(self, candidates: Iterable[PlacementCandidate]) -> None:
        self.by_store = {candidate.store: candidate for candidate in candidates}
        self._latest: tuple[StoreId, PlacementCandidates] | None = None

    @cached_property
    def persistent(self) -> CandidateTable:
        """Itself where all are."""
        lasting = [candidate for candidate in self.by_store.values() if not candidate.ephemeral]
        return CandidateTable(lasting) if len(lasting) < len(self.by_store) else self

    @cached_property
    def domains(self) -> Counter[str]:
        """With how many seats each has."""
        return Counter([candidate.domain for candidate in self.by_store.values()])

    @cached_property
    def roles(self) -> dict[str, None]:
        return dict.fromkeys([candidate.role for candidate in self.by_store.values()])

    def without(self, store: StoreId) -> PlacementCandidates:
        """The same ones for the same store, as long as no other is asked for: artifacts come many from one origin."""
        if self._latest is None or self._latest[0] != store:
            self._latest = (store, PlacementCandidates(self, self.by_store.get(store)))
        return self._latest[1]

    def changed(self, candidates: Mapping[StoreId, PlacementCandidate | None]) -> CandidateTable:
        """With these seats instead of what their stores had; None takes it from them."""
        return CandidateTable(
            candidate for candidate in {**self.by_store, **candidates}.values() if candidate is not None
        )


class PlacementCandidates:
    """The seats of a table in any order, perhaps but one: artifacts come from everywhere, and each is judged without
    the store of its origin."""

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
        """Over how many they lie."""
        alone = self._but is not None and self._table.domains[self._but.domain] == 1
        return len(self._table.domains) - alone

    @property
    def roles(self) -> Collection[str]:
        """Those that occur, that of the store left out among them."""
        return self._table.roles


@dataclass(frozen=True, slots=True)
class Pool:
    """The stores that may count for one artifact, best first, and over how many domains K of them must lie."""

    candidates: tuple[PlacementCandidate, ...]
    copies: int
    domains: int

    @property
    def enough(self) -> bool:
        return len(self.candidates) >= self.copies


def candidate_of(member: Member) -> PlacementCandidate:
    return PlacementCandidate(member.node, member.store, member.domain, member.ephemeral, member.role)


def seated(members: Iterable[Member], receives: Callable[[NodeId], bool] = lambda node: True) -> CandidateTable:
    """One seat for each eligible store. Of an NFS group, the member first in name order receives."""
    candidates: dict[StoreId, PlacementCandidate] = {}
    for member in sorted(members, key=lambda m: m.node):
        if member.accepting and not member.excluded and receives(member.node):
            candidates.setdefault(member.store, candidate_of(member))
    return CandidateTable(candidates.values())


def eligible(members: Iterable[Member], own_store: StoreId) -> PlacementCandidates:
    """The same without the origin's store, for one artifact."""
    return seated(members).without(own_store)


def wanted_by_role(kind: Kind, role: str) -> bool:
    """Whether the kind's strategy gives every store of this role a copy, beyond the K that make it durable."""
    if kind.strategy == "broadcast":
        return not kind.roles or role in kind.roles
    return kind.strategy == "hybrid" and role in kind.roles


def pool(
    digest: Digest, candidates: PlacementCandidates, copies: int, domains: int = 0, kind: Kind | None = None
) -> Pool:
    """Rank the eligible seats for one artifact. `domains` 0 asks for min(copies, domains there are)."""
    counted = counting_candidates(candidates, copies)
    return Pool(
        tuple(sorted(counted, key=_order(digest, counted, kind))), copies, domains or domains_needed(counted, copies)
    )


def unranked(candidates: PlacementCandidates, copies: int, domains: int = 0) -> Pool:
    """How many copies, over how many domains: to count receipts nobody need be ranked."""
    return Pool((), copies, domains or domains_needed(counting_candidates(candidates, copies), copies))


def _order(
    digest: Digest, counted: PlacementCandidates, kind: Kind | None
) -> Callable[[PlacementCandidate], tuple[bool, bool, bytes]]:
    """What ranks these seats for one artifact: the least comes first."""
    later = {role: kind is not None and not wanted_by_role(kind, role) for role in counted.roles}
    return lambda candidate: (candidate.ephemeral, later[candidate.role], weight(digest, candidate.store))


def is_target(
    store: StoreId, digest: Digest, candidates: PlacementCandidates, copies: int, kind: Kind | None = None
) -> bool:
    """Whether a store is among the first K. Every node asks this of every record: it need not rank a thousand stores,
    for as soon as enough better ones are found, in enough domains, all K lie among these."""
    counted = counting_candidates(candidates, copies)
    own = counted.at(store)
    if own is None:
        return False
    order, domains = _order(digest, counted, kind), domains_needed(counted, copies)
    rank, better, used = order(own), 0, dict[str, None]()
    for candidate in counted:
        if order(candidate) < rank:
            better += 1
            used[candidate.domain] = None
            if better >= copies and len(used) >= domains:
                return False
    around = pool(digest, candidates, copies, domains, kind)
    return any(candidate.store == store for candidate in targets(around.candidates, copies, domains))


def counting_candidates(candidates: PlacementCandidates, copies: int) -> PlacementCandidates:
    """Those that may count for K copies: ephemeral ones only where persistent ones are too few."""
    return candidates.persistent if len(candidates.persistent) >= copies else candidates


def domains_needed(counted: PlacementCandidates, copies: int) -> int:
    """Over how many domains K copies are to lie: as many as there are, at most K."""
    return min(copies, counted.domains)


def targets(
    ranked: Sequence[PlacementCandidate], copies: int, domains: int, have: Sequence[PlacementCandidate] = ()
) -> list[PlacementCandidate]:
    """The seats still needed so that, with those in `have`, `copies` stores over `domains` domains hold.

    Goes down the ranking, and passes over a seat in a domain already used while the domains still missing would
    otherwise not find room among the copies left. Adds a copy when what is held lies in too few domains.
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
    for candidate in ranked:  # fewer domains than asked for: copies come first
        if len(held) + len(chosen) >= copies:
            break
        if candidate.store not in held and candidate not in chosen:
            chosen.append(candidate)
    return chosen


def lacking(copies: int, domains: int, have: Sequence[PlacementCandidate]) -> int:
    """How many more stores it takes at least."""
    return max(
        copies - len({candidate.store for candidate in have}),
        domains - len({candidate.domain for candidate in have}),
        0,
    )


def durable(
    receipts: Mapping[StoreId, PlacementCandidate],
    around: Pool,
    candidates: PlacementCandidates,
    explicit_domains: int = 0,
) -> bool:
    """Whether these receipts (the origin's store left out) make K over d; `around` is the pool of eligible seats."""
    counting = counted(receipts, around, candidates)
    needed = explicit_domains or around.domains
    if (
        not explicit_domains
        and len(candidates.persistent) < around.copies
        and not any(candidate.ephemeral for candidate in counting)
    ):
        # Full persistent stores make up K, so ephemeral receipts do not count. Then their domains are not required.
        needed = min(needed, len({candidate.domain for candidate in (*counting, *candidates.persistent)}))
    return len(counting) >= around.copies and len({candidate.domain for candidate in counting}) >= needed


def counted(
    receipts: Mapping[StoreId, PlacementCandidate], around: Pool, candidates: PlacementCandidates
) -> list[PlacementCandidate]:
    """The receipts that count: ephemeral ones only while persistent stores, eligible or holding, are fewer than K."""
    others = [r for r in receipts.values() if not r.ephemeral and candidates.persistent.at(r.store) is None]
    all_count = len(candidates.persistent) + len({receipt.store for receipt in others}) < around.copies
    return [candidate for candidate in receipts.values() if all_count or not candidate.ephemeral]


def weight(digest: Digest, store: StoreId | NodeId) -> bytes:
    """What ranks stores, or nodes, for one content: the same everywhere, and another order for each content."""
    return blake2b(digest + (store.encode() if isinstance(store, str) else store), digest_size=8).digest()
