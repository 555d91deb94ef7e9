"""Chooses the stores that replicate an artifact, as a pure function of state that every node has.

An artifact needs K remote copies (`copies`) that are unlikely to fail together, and few copies should move when the
cluster changes. `pool` ranks the stores, `targets` picks from that ranking, and `durable` judges the resulting copies.

A store is eligible if its node is alive, accepting, not excluded, and receives the artifact's kind. The ranking is:

1. Persistent stores before ephemeral ones, which count only if fewer than K persistent stores are eligible.
2. Stores whose role gets a copy anyway, so that their copy is one of the K.
3. Rendezvous hashing (Thaler and Ravishankar, 1996), so that a store that joins or leaves moves only its own share.

The first K are spread over as many failure domains as exist. Priorities order transfers, but do not affect placement.
"""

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

    node: NodeId  # the node that receives copies for the store
    store: StoreId  # the nodes on one shared root have the same store, and so hold one copy
    domain: str  # the failure domain: stores in the same one may fail together
    ephemeral: bool  # whether the machine may vanish at any time
    role: str = ""  # the node's role, by which a kind selects its receivers


class CandidateTable:
    """One candidate for each store, with cached aggregates that every placement needs."""

    def __init__(self, candidates: Iterable[PlacementCandidate]) -> None:
        self.by_store = {candidate.store: candidate for candidate in candidates}
        self._last_view: dict[StoreId, PlacementCandidates] = {}  # the last result of `without`, by its argument

    @cached_property
    def persistent(self) -> CandidateTable:
        """The table without ephemeral candidates; the same object if there are none."""
        persistent = [candidate for candidate in self.by_store.values() if not candidate.ephemeral]
        return CandidateTable(persistent) if len(persistent) < len(self.by_store) else self

    @cached_property
    def domains(self) -> Counter[str]:
        """The number of candidates in each domain."""
        return Counter([candidate.domain for candidate in self.by_store.values()])

    @cached_property
    def roles(self) -> dict[str, None]:
        return dict.fromkeys([candidate.role for candidate in self.by_store.values()])

    def without(self, store: StoreId) -> PlacementCandidates:
        """Return the candidates without one store. The last result is cached, since origins repeat."""
        view = self._last_view.get(store)
        if view is None:
            view = PlacementCandidates(self, omitted=self.by_store.get(store))
            self._last_view = {store: view}
        return view

    def updated(self, candidates: Mapping[StoreId, PlacementCandidate | None]) -> CandidateTable:
        """Return a table with the candidates of these stores replaced, or removed if None."""
        merged = {**self.by_store, **candidates}
        return CandidateTable(candidate for candidate in merged.values() if candidate is not None)


class PlacementCandidates:
    """An unordered view of the eligible stores that may omit one: the store of an artifact's origin."""

    has_lanes = False  # see lanes.py, whose subclass overrides the last four methods

    def __init__(self, table: CandidateTable, omitted: PlacementCandidate | None = None) -> None:
        self._table = table  # shared by all views, so that omitting a store copies nothing
        self._omitted = omitted  # the origin's entry in that table, if it has one

    def __len__(self) -> int:
        return len(self._table.by_store) - (self._omitted is not None)

    def __iter__(self) -> Iterator[PlacementCandidate]:
        return (candidate for candidate in self._table.by_store.values() if candidate is not self._omitted)

    def at(self, store: StoreId) -> PlacementCandidate | None:
        """Return a store's candidate, or None if the store is omitted or not eligible."""
        candidate = self._table.by_store.get(store)
        return None if candidate is self._omitted else candidate

    @cached_property
    def persistent(self) -> PlacementCandidates:
        """The same view without the ephemeral candidates."""
        table = self._table.persistent
        if table is self._table:
            return self
        return PlacementCandidates(table) if self._omitted is None else table.without(self._omitted.store)

    @cached_property
    def domains(self) -> int:
        """The number of distinct domains."""
        omits_whole_domain = self._omitted is not None and self._table.domains[self._omitted.domain] == 1
        return len(self._table.domains) - omits_whole_domain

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
    """The stores that may count for one artifact, and the copies that the artifact needs."""

    candidates: tuple[PlacementCandidate, ...]  # best first; empty in a result of `unranked`
    copies: int  # the required number of remote copies
    domains: int  # the number of failure domains that those copies must span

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
    for member in sorted(members, key=lambda member: member.node):
        if member.accepting and not member.excluded and receives(member.node):
            candidates.setdefault(member.store, candidate_of(member))
    return CandidateTable(candidates.values())


def eligible(members: Iterable[Member], own_store: StoreId) -> PlacementCandidates:
    """Return the stores of these members that may hold a remote copy of an artifact from `own_store`."""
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
    order = _StoreOrder(digest, counted.roles, kind)
    ranked = sorted(counted, key=order.rank)
    arranged = candidates.arranged(ranked, order.tier, copies)
    return Pool(tuple(arranged), copies, domains or domains_needed(counted, copies))


def unranked(candidates: PlacementCandidates, copies: int, domains: int = 0) -> Pool:
    """Return the numbers of copies and failure domains required, without the cost of ranking the stores."""
    if not domains:
        counted = counting_candidates(candidates, copies)
        domains = domains_needed(counted, copies)
    return Pool((), copies, domains)


class _StoreOrder:
    """The sort keys of stores for one artifact, by the three rules at the top of this module. Lower is better."""

    def __init__(self, digest: Digest, roles: Iterable[str], kind: Kind | None) -> None:
        self._digest = digest
        # Whether a copy on each role would be in addition to those that the kind's strategy makes anyway.
        self._is_extra = {role: kind is not None and not wanted_by_role(kind, role) for role in roles}

    def tier(self, candidate: PlacementCandidate) -> tuple[bool, bool]:
        """Return the key by rules 1 and 2. The stores of one tier are equally suitable."""
        return candidate.ephemeral, self._is_extra[candidate.role]

    def rank(self, candidate: PlacementCandidate) -> tuple[bool, bool, bytes]:
        """Return the key by all three rules. `tier` is inlined, because this runs for every store and record."""
        return candidate.ephemeral, self._is_extra[candidate.role], weight(self._digest, candidate.store)


def is_target(
    store: StoreId, digest: Digest, candidates: PlacementCandidates, copies: int, kind: Kind | None = None
) -> bool:
    """Whether a store is one of the `copies` best-ranked stores, which should replicate this digest."""
    counted = counting_candidates(candidates, copies)
    own = counted.at(store)
    if own is None:
        return False
    domains = domains_needed(counted, copies)

    # Every node asks this for every record, and the answer is usually no. Enough better stores in enough domains prove
    # that without a full ranking. Lanes reorder the ranking, so this shortcut does not apply to them.
    if not candidates.has_lanes:
        order = _StoreOrder(digest, counted.roles, kind)
        own_rank = order.rank(own)
        better_stores = 0
        better_domains: dict[str, None] = {}
        for candidate in counted:
            if order.rank(candidate) < own_rank:
                better_stores += 1
                better_domains[candidate.domain] = None
                if better_stores >= copies and len(better_domains) >= domains:
                    return False

    ranked = pool(digest, candidates, copies, domains, kind).candidates
    return any(candidate.store == store for candidate in targets(ranked, copies, domains))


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
    held_stores = {candidate.store for candidate in have}
    used_domains = {candidate.domain for candidate in have}
    missing = lacking(copies, domains, have)
    chosen: list[PlacementCandidate] = []
    for candidate in ranked:
        if len(chosen) == missing:
            break
        must_spread = domains - len(used_domains) >= missing - len(chosen)
        if candidate.store not in held_stores and not (must_spread and candidate.domain in used_domains):
            chosen.append(candidate)
            used_domains.add(candidate.domain)
    for candidate in ranked:  # too few domains exist: reach the number of copies anyway
        if len(held_stores) + len(chosen) >= copies:
            break
        if candidate.store not in held_stores and candidate not in chosen:
            chosen.append(candidate)
    return chosen


def lacking(copies: int, domains: int, have: Sequence[PlacementCandidate]) -> int:
    """Return how many stores must be added to `have` to reach the required copies and failure domains."""
    missing_copies = copies - len({candidate.store for candidate in have})
    missing_domains = domains - count_domains(have)
    return max(missing_copies, missing_domains, 0)


def count_domains(candidates: Iterable[PlacementCandidate]) -> int:
    return len({candidate.domain for candidate in candidates})


def durable(
    receipts: Mapping[StoreId, PlacementCandidate],
    required: Pool,
    candidates: PlacementCandidates,
    explicit_domains: int = 0,
) -> bool:
    """Whether these remote copies reach the required numbers of copies and failure domains."""
    counting = counted(receipts, required, candidates)
    if not candidates.survives_job(counting):
        return False
    needed = explicit_domains or required.domains
    includes_ephemeral = len(candidates.persistent) < required.copies
    if includes_ephemeral and not explicit_domains and not any(receipt.ephemeral for receipt in counting):
        # `required` includes the domains of ephemeral stores. But persistent stores that are now full can make up K
        # copies, and then no ephemeral receipt counts. Only the domains of persistent stores can be required.
        persistent_domains = count_domains((*counting, *candidates.persistent))
        needed = min(needed, persistent_domains)
    return len(counting) >= required.copies and count_domains(counting) >= needed


def counted(
    receipts: Mapping[StoreId, PlacementCandidate], required: Pool, candidates: PlacementCandidates
) -> list[PlacementCandidate]:
    """Return the receipts that count: ephemeral nodes' only if there are too few persistent stores for all copies."""
    countable = list(candidates.countable(receipts.values(), required.copies))
    persistent = [receipt for receipt in countable if not receipt.ephemeral]
    # A store that is no longer eligible, for example because it is full, still has its copy.
    ineligible = {receipt.store for receipt in persistent if candidates.persistent.at(receipt.store) is None}
    persistent_stores = len(candidates.persistent) + len(ineligible)
    return persistent if persistent_stores >= required.copies else countable


def weight(digest: Digest, store: StoreId | NodeId) -> bytes:
    """Return the rendezvous hash of a store or node for one digest."""
    identity = store.encode() if isinstance(store, str) else store
    return blake2b(digest + identity, digest_size=8).digest()
