"""Explains the placement of one artifact: which nodes should hold it, and why the others were skipped.

It repeats the decision of `ranking` for `spore plan NAME` (the current fleet) and `spore plan --hosts FILE` (a
hypothetical one). It is pure, so all nodes with the same state give the same explanation.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from hashlib import blake2b

from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import PRIORITIES, Fleet, Kind, Priority
from protocol.placement.lanes import LaneCandidates, in_filter
from protocol.placement.ranking import PlacementCandidate, Pool, eligible, pool, targets, wanted_by_role
from protocol.values import STORE_BYTES, Digest, Member, NodeId, StoreId

OF_THE_JOB = Reason(Code.NOT_SELECTED, "it is a host of the job that wrote this checkpoint; such hosts fail together")


@dataclass(frozen=True, slots=True)
class NodeView:
    """One node as input to a plan: its member row, and what others know about it."""

    member: Member
    alive: bool = True
    left: bool = False
    receives: bool = True  # the hosts file lets it receive this kind
    priority: Priority = "normal"
    pinned: bool = False
    holds: bool = False  # its store has the data now

    @property
    def eligible(self) -> bool:
        return self.alive and self.receives and self.member.accepting and not self.member.excluded


@dataclass(frozen=True, slots=True)
class Holder:
    """A store that should hold the artifact, and its receiving node. `counts`: its copy counts for durability."""

    node: NodeId
    store: StoreId
    domain: str
    role: str
    counts: bool
    holds: bool
    why: Reason


@dataclass(frozen=True, slots=True)
class Refused:
    """A node that was skipped, with the reason."""

    node: NodeId
    why: Reason


@dataclass(frozen=True, slots=True)
class Plan:
    """An artifact's placement: the chosen nodes, the skipped nodes, and whether enough stores are eligible."""

    holders: tuple[Holder, ...]
    others: tuple[Refused, ...]
    copies: int
    domains: int
    enough: bool


def plan(
    digest: Digest,
    kind: Kind,
    copies: int,
    views: Collection[NodeView],
    origin: NodeId,
    origin_store: StoreId,
    job_nodes: str = "",
    lane: int = 0,
) -> Plan:
    """Return the nodes that should store an artifact, and the reason why each other node was skipped.

    `job_nodes` and `lane` are those of a part of a multi-host checkpoint.
    """
    known = {view.member.node: view for view in views}
    can = [view.member for view in views if view.eligible and view.member.node != origin]
    candidates = eligible(can, origin_store)
    around = pool(
        digest, LaneCandidates(candidates, job_nodes, lane, copies) if job_nodes else candidates, copies, 0, kind
    )
    first = targets(around.candidates, copies, around.domains)
    chosen = _own(known, origin, origin_store) + _targets(known, first, kind) + _further(known, candidates, first, kind)
    holding = {holder.node for holder in chosen}
    skipped = sorted(known.keys() - holding)
    others = tuple(
        Refused(node, OF_THE_JOB if in_filter(job_nodes, node) else _why_not(known, node, around, first, chosen, kind))
        for node in skipped
    )
    return Plan(tuple(chosen), others, copies, around.domains, around.enough)


def candidates_of(fleet: Fleet, members: Collection[Member], kind: str) -> list[NodeView]:
    """Return the placement inputs of these members for one artifact kind, assuming that all are alive."""
    return [
        NodeView(m, receives=fleet.receives(m.node, kind), priority=fleet.host(m.node).sync_priority) for m in members
    ]


def hypothetical(fleet: Fleet) -> list[Member]:
    """Return a live, accepting member for every host in a hosts file."""
    return [_hypothetical_member(fleet, node) for node in sorted(fleet.hosts)]


def _hypothetical_member(fleet: Fleet, node: NodeId) -> Member:
    host = fleet.host(node)
    store = blake2b((host.nfs_group or node).encode(), digest_size=STORE_BYTES).digest()
    return Member(
        node,
        1,
        role=host.role,
        provider=host.provider or "",
        domain=fleet.domain(node),
        store=store,
        ephemeral=host.ephemeral,
        excluded=host.excluded,
        accepting=True,
    )


def _own(known: dict[NodeId, NodeView], origin: NodeId, store: StoreId) -> list[Holder]:
    own = known.get(origin)
    if own is None or own.member.excluded or not own.receives:
        return []
    return [_holder(own, store, False, Reason(Code.SELECTED, "it is the origin; its copy does not count as a replica"))]


def _targets(known: dict[NodeId, NodeView], first: Sequence[PlacementCandidate], kind: Kind) -> list[Holder]:
    found = []
    for candidate in first:
        role = f", and the kind wants every {candidate.role} node" if wanted_by_role(kind, candidate.role) else ""
        lasting = "it is ephemeral, but persistent nodes are too few" if candidate.ephemeral else "it is persistent"
        why = Reason(Code.SELECTED, f"one of the copies that make it durable: {lasting}{role}")
        found.append(_holder(known[candidate.node], candidate.store, True, why))
    return sorted(found, key=lambda holder: PRIORITIES.index(known[holder.node].priority))


def _further(
    known: dict[NodeId, NodeView],
    candidates: Iterable[PlacementCandidate],
    first: Sequence[PlacementCandidate],
    kind: Kind,
) -> list[Holder]:
    """Return the nodes that get an extra copy, beyond `min_copies`, because of the kind's strategy or a pin."""
    taken = {candidate.store for candidate in first}
    found = []
    for candidate in candidates:
        view = known[candidate.node]
        if candidate.store in taken:
            continue
        if wanted_by_role(kind, candidate.role):
            found.append(_holder(view, candidate.store, False, _by_strategy(kind, candidate.role)))
        elif view.pinned:
            found.append(_holder(view, candidate.store, False, Reason(Code.PINNED, "it is pinned there")))
    return sorted(found, key=lambda holder: (PRIORITIES.index(known[holder.node].priority), holder.node))


def _by_strategy(kind: Kind, role: str) -> Reason:
    why = f"the kind wants every {role} node" if kind.roles else "the kind is broadcast to every node"
    return Reason(Code.SELECTED, why)


def _holder(view: NodeView, store: StoreId, counts: bool, why: Reason) -> Holder:
    member = view.member
    return Holder(member.node, store, member.domain, member.role, counts, view.holds, why)


def _why_not(
    known: dict[NodeId, NodeView],
    node: NodeId,
    around: Pool,
    first: Sequence[PlacementCandidate],
    chosen: Sequence[Holder],
    kind: Kind,
) -> Reason:
    view = known[node]
    if ineligible := _cannot(view, kind):
        return ineligible
    root_peers = [holder.node for holder in chosen if holder.store == view.member.store]
    if root_peers:
        return Reason(Code.SHARED_ROOT, f"it shares the store of {root_peers[0]}, which holds the copy for both")
    stores = [candidate.store for candidate in around.candidates]
    if view.member.store not in stores:
        return Reason(Code.NOT_SELECTED, f"it is ephemeral, and {around.copies} or more persistent stores are eligible")
    return Reason(Code.NOT_SELECTED, _outranked(view.member, stores.index(view.member.store), around, first, kind))


def _cannot(view: NodeView, kind: Kind) -> Reason:
    if view.member.excluded:
        return Reason(Code.EXCLUDED, "it is excluded from sync")
    if not view.receives:
        return Reason(Code.EXCLUDED, f"it does not receive the kind {kind.name}")
    if view.left:
        return Reason(Code.PEER_LEAVING, "it said goodbye")
    if not view.alive:
        return Reason(Code.PEER_UNREACHABLE, "it is down")
    return NO_REASON if view.member.accepting else Reason(Code.PEER_NOT_ACCEPTING, "its disk is at its cap, or failed")


def _outranked(member: Member, before: int, around: Pool, first: Sequence[PlacementCandidate], kind: Kind) -> str:
    """Return why an eligible node was not chosen."""
    if kind.strategy == "pull":
        return "further copies of this kind are made on request only: use `spore get` or `spore pin`"
    roles = f"its role {member.role} is not among {', '.join(kind.roles)}; " if kind.roles else ""
    if before < len(first) and member.domain in {candidate.domain for candidate in first}:
        return f"{roles}its domain {member.domain} has a copy already, and copies must span {around.domains} domains"
    return f"{roles}{before} stores come before it, and {around.copies} make it durable"
