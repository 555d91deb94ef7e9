"""Explains the placement of one artifact: which nodes should hold it, and why the others were skipped.

A ranking by hash does not show an operator why a node lacks a file, or which setting would change that. This module
repeats the decision of `ranking` with a reason for each node, for `spore plan NAME` (the current fleet) and
`spore plan --hosts FILE` (a hypothetical one). All nodes with the same state give the same explanation.
"""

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
    alive: bool = True  # the failure detector counts it as alive
    left: bool = False  # it is down because it left on purpose
    receives: bool = True  # the hosts file lets it receive this kind
    priority: Priority = "normal"  # its `sync_priority`, which only orders the holders
    pinned: bool = False  # a pin requests a copy on it
    holds: bool = False  # its store has the data now

    @property
    def eligible(self) -> bool:
        return self.alive and self.receives and self.member.accepting and not self.member.excluded


@dataclass(frozen=True, slots=True)
class Holder:
    """A store that should hold the artifact."""

    node: NodeId  # the node that receives for the store
    store: StoreId
    domain: str  # the store's failure domain
    role: str
    counts: bool  # whether its copy counts for durability
    holds: bool  # whether it has the data now
    why: Reason  # why it was chosen


@dataclass(frozen=True, slots=True)
class SkippedNode:
    """A node that was skipped, with the reason."""

    node: NodeId
    why: Reason


@dataclass(frozen=True, slots=True)
class Plan:
    """An artifact's placement: the chosen nodes, the skipped nodes, and whether enough stores are eligible."""

    holders: tuple[Holder, ...]  # the origin, then the copies that count, then the extra copies
    others: tuple[SkippedNode, ...]  # the remaining nodes, in name order
    copies: int  # the required number of remote copies
    domains: int  # the number of failure domains that those copies must span
    enough: bool  # whether at least `copies` stores are eligible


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
    by_node = {view.member.node: view for view in views}
    members = [view.member for view in views if view.eligible and view.member.node != origin]
    candidates = eligible(members, origin_store)
    in_lane = LaneCandidates(candidates, job_nodes, lane, copies) if job_nodes else candidates
    ranked = pool(digest, in_lane, copies, kind=kind)
    replicas = targets(ranked.candidates, copies, ranked.domains)

    chosen = _origin_holder(by_node, origin, origin_store)
    chosen += _replica_holders(by_node, replicas, kind)
    chosen += _extra_holders(by_node, candidates, replicas, kind)

    holding = {holder.node for holder in chosen}
    skipped = []
    for node in sorted(by_node.keys() - holding):
        why = OF_THE_JOB if in_filter(job_nodes, node) else _why_skipped(by_node[node], ranked, replicas, chosen, kind)
        skipped.append(SkippedNode(node, why))
    return Plan(tuple(chosen), tuple(skipped), copies, ranked.domains, ranked.enough)


def candidates_of(fleet: Fleet, members: Collection[Member], kind: str) -> list[NodeView]:
    """Return the placement inputs of these members for one artifact kind, assuming that all are alive."""
    return [
        NodeView(member, receives=fleet.receives(member.node, kind), priority=fleet.host(member.node).sync_priority)
        for member in members
    ]


def hypothetical(fleet: Fleet) -> list[Member]:
    """Return a live, accepting member for every host in a hosts file."""
    return [_hypothetical_member(fleet, node) for node in sorted(fleet.hosts)]


def _hypothetical_member(fleet: Fleet, node: NodeId) -> Member:
    host = fleet.host(node)
    store = blake2b((host.nfs_group or node).encode(), digest_size=STORE_BYTES).digest()
    return Member(
        node,
        seq=1,
        role=host.role,
        provider=host.provider or "",
        domain=fleet.domain(node),
        store=store,
        ephemeral=host.ephemeral,
        excluded=host.excluded,
        accepting=True,
    )


def _origin_holder(by_node: dict[NodeId, NodeView], origin: NodeId, store: StoreId) -> list[Holder]:
    """Return the origin as a holder, unless it is excluded or does not receive the kind."""
    own = by_node.get(origin)
    if own is None or own.member.excluded or not own.receives:
        return []
    why = Reason(Code.SELECTED, "it is the origin; its copy does not count as a replica")
    return [_holder(own, store, why)]


def _replica_holders(
    by_node: dict[NodeId, NodeView], replicas: Sequence[PlacementCandidate], kind: Kind
) -> list[Holder]:
    """Return the nodes whose copies make the artifact durable, in order of priority."""
    holders = []
    for candidate in replicas:
        role = f", and the kind wants every {candidate.role} node" if wanted_by_role(kind, candidate.role) else ""
        lasting = "it is ephemeral, but persistent nodes are too few" if candidate.ephemeral else "it is persistent"
        why = Reason(Code.SELECTED, f"one of the copies that make it durable: {lasting}{role}")
        holders.append(_holder(by_node[candidate.node], candidate.store, why, counts=True))
    return sorted(holders, key=lambda holder: PRIORITIES.index(by_node[holder.node].priority))


def _extra_holders(
    by_node: dict[NodeId, NodeView],
    candidates: Iterable[PlacementCandidate],
    replicas: Sequence[PlacementCandidate],
    kind: Kind,
) -> list[Holder]:
    """Return the nodes that get an extra copy, beyond `min_copies`, because of the kind's strategy or a pin."""
    taken = {candidate.store for candidate in replicas}
    holders = []
    for candidate in candidates:
        view = by_node[candidate.node]
        if candidate.store in taken:
            continue
        if wanted_by_role(kind, candidate.role):
            holders.append(_holder(view, candidate.store, _by_strategy(kind, candidate.role)))
        elif view.pinned:
            holders.append(_holder(view, candidate.store, Reason(Code.PINNED, "it is pinned there")))
    return sorted(holders, key=lambda holder: (PRIORITIES.index(by_node[holder.node].priority), holder.node))


def _by_strategy(kind: Kind, role: str) -> Reason:
    why = f"the kind wants every {role} node" if kind.roles else "the kind is broadcast to every node"
    return Reason(Code.SELECTED, why)


def _holder(view: NodeView, store: StoreId, why: Reason, counts: bool = False) -> Holder:
    member = view.member
    return Holder(member.node, store, member.domain, member.role, counts, view.holds, why)


def _why_skipped(
    view: NodeView,
    ranked: Pool,
    replicas: Sequence[PlacementCandidate],
    chosen: Sequence[Holder],
    kind: Kind,
) -> Reason:
    """Return the first reason that prevents a node from holding a copy."""
    if ineligible := _why_ineligible(view, kind):
        return ineligible
    root_peers = [holder.node for holder in chosen if holder.store == view.member.store]
    if root_peers:
        return Reason(Code.SHARED_ROOT, f"it shares the store of {root_peers[0]}, which holds the copy for both")
    stores = [candidate.store for candidate in ranked.candidates]
    if view.member.store not in stores:
        return Reason(Code.NOT_SELECTED, f"it is ephemeral, and {ranked.copies} or more persistent stores are eligible")
    rank = stores.index(view.member.store)
    return Reason(Code.NOT_SELECTED, _why_outranked(view.member, rank, ranked, replicas, kind))


def _why_ineligible(view: NodeView, kind: Kind) -> Reason:
    if view.member.excluded:
        return Reason(Code.EXCLUDED, "it is excluded from sync")
    if not view.receives:
        return Reason(Code.EXCLUDED, f"it does not receive the kind {kind.name}")
    if view.left:
        return Reason(Code.PEER_LEAVING, "it said goodbye")
    if not view.alive:
        return Reason(Code.PEER_UNREACHABLE, "it is down")
    if not view.member.accepting:
        return Reason(Code.PEER_NOT_ACCEPTING, "its disk is at its cap, or failed")
    return NO_REASON


def _why_outranked(member: Member, rank: int, ranked: Pool, replicas: Sequence[PlacementCandidate], kind: Kind) -> str:
    """Return why an eligible node was not chosen. `rank` is the number of better stores."""
    if kind.strategy == "pull":
        return "further copies of this kind are made on request only: use `spore get` or `spore pin`"
    roles = f"its role {member.role} is not among {', '.join(kind.roles)}; " if kind.roles else ""
    if rank < len(replicas) and member.domain in {candidate.domain for candidate in replicas}:
        return f"{roles}its domain {member.domain} has a copy already, and copies must span {ranked.domains} domains"
    return f"{roles}{rank} stores come before it, and {ranked.copies} make it durable"
