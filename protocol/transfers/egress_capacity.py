"""Computes the upload rate that the per-peer and per-provider limits allow to the current placement candidates."""

from protocol.context import Context
from protocol.fleet import Routing
from protocol.gossip.members import Membership
from protocol.links.egress import UNLIMITED, Budgets, Flow, budgets_of
from protocol.placement.ranking import PlacementCandidates, counting_candidates
from protocol.values import NodeId


class EgressCapacity:
    """Upload rates to peers, in bytes per second. Each `rate` argument is this node's own limit, or None."""

    def __init__(self, ctx: Context, members: Membership) -> None:
        self._ctx = ctx
        self._members = members
        self._routing: Routing | None = None  # the rates are recomputed when this or `_candidates` changes
        self._candidates: PlacementCandidates | None = None
        self._each: dict[NodeId, float] = {}
        self._together = UNLIMITED

    def together(self, rate: int | None) -> int | None:
        """Return the combined upload rate that the limits allow to all peers that can take replicas."""
        self._refresh()
        return _least(rate, self._together)

    def widest(self, rate: int | None) -> int | None:
        """Return the highest upload rate allowed to any one peer. At shutdown, a first copy is sent to one peer."""
        self._refresh()
        return _least(rate, max(self._each.values(), default=UNLIMITED))

    def towards(self, peer: NodeId) -> float:
        self._refresh()
        return self._each.get(peer, UNLIMITED)

    def _refresh(self) -> None:
        routing = self._ctx.routing
        limited = routing.peer_limits or routing.provider_limits
        candidates = (
            counting_candidates(self._members.candidates(self._ctx.store), routing.min_copies) if limited else None
        )
        if routing is not self._routing or candidates is not self._candidates:
            self._routing, self._candidates = routing, candidates
            self._add_up([self._flow(candidate.node) for candidate in candidates or ()])

    def _add_up(self, flows: list[Flow]) -> None:
        budgets = budgets_of(self._ctx.fleet, self._ctx.node)
        shared, single = Budgets(providers=budgets.providers), Budgets(peers=budgets.peers)
        self._each = {flow.peer: min(shared.slowest(flow), single.slowest(flow)) for flow in flows}
        providers: dict[str, float] = {}
        for flow in flows:
            so_far = providers.get(flow.provider, 0.0) + self._each[flow.peer]
            providers[flow.provider] = min(so_far, shared.slowest(flow))
        self._together = sum(providers.values()) or UNLIMITED

    def _flow(self, peer: NodeId) -> Flow:
        row = self._members.row(peer)
        return Flow(peer, self._ctx.fleet.host(peer).provider or (row.provider if row else ""))


def _least(rate: int | None, limit: float) -> int | None:
    return rate if limit == UNLIMITED or (rate is not None and rate <= limit) else int(limit)
