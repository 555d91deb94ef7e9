"""Keeps the built-in disk limits from costing the only copy of some data.

Data *has no other copy* while no persistent store besides its origin's counts as a holder. A node accepts such data
beyond the built-in limits (`Routing.only_copy_cap_percent`), although its member row says that it accepts no replicas.
A sender uses one such node as the last resort, once no eligible persistent store takes the data. The copy is then an
ordinary one: it counts like any other, and is evicted only after other holders have confirmed theirs.
"""

from collections.abc import Collection, Mapping

from protocol.errors import NO_REASON, Code, Reason
from protocol.fleet import Routing
from protocol.gossip.members import Membership
from protocol.placement.ranking import CandidateTable, PlacementCandidate, PlacementCandidates, candidate_of
from protocol.values import Member, NodeId

NEVER_REFUSED = (0, NO_REASON)


def lacks_lasting_copy(receipts: Collection[PlacementCandidate]) -> bool:
    """Whether a version has no other copy. Copies on ephemeral nodes may all vanish at once, and so do not count."""
    return all(holder.ephemeral for holder in receipts)


def room_bytes(row: Member, routing: Routing, is_only_copy: bool = False) -> int:
    """Return the bytes that fit on a node's disk according to its member row. It is negative above a limit."""
    percent = routing.only_copy_cap_percent if is_only_copy else routing.disk_cap_percent
    min_free_bytes = routing.own_min_free_bytes if is_only_copy else routing.min_free_bytes
    return min(int(row.capacity_bytes * percent / 100), row.capacity_bytes - min_free_bytes) - row.used_bytes


def is_at_cap(row: Member, routing: Routing, size_bytes: int = 0) -> bool:
    """Whether a node's disk usage explains that it accepts no replicas. It may also be draining, or lack inodes."""
    is_capped = 100 * row.used_bytes >= routing.disk_resume_percent * row.capacity_bytes
    return is_capped or row.capacity_bytes - row.used_bytes - size_bytes < routing.min_free_bytes


def is_last_resort(members: Membership, row: Member) -> bool:
    """Whether a node accepts no replicas, but may accept data that has no other copy. Only its answer can tell."""
    if row.accepting or row.excluded or not row.capacity_bytes:  # a failed store states no capacity
        return False
    routing = members.ctx.fleet.routing_for(row.node)
    if row.ephemeral and not is_at_cap(row, routing):  # it has probably been preempted
        return False
    return room_bytes(row, routing, is_only_copy=True) > room_bytes(row, routing)


def last_resorts(members: Membership, kind: str = "") -> list[PlacementCandidate]:
    """Return the other stores that may accept a kind's data only if that has no other copy, in name order."""
    rows = [row for row in members.alive.values() if is_last_resort(members, row) and row.store != members.ctx.store]
    return sorted(candidate_of(row) for row in rows if members.ctx.fleet.receives(row.node, kind))


def with_last_resort(
    members: Membership,
    kind: str,
    eligible: PlacementCandidates,
    receipts: Collection[PlacementCandidate],
    refusals: Mapping[NodeId, tuple[int, Reason]],
) -> PlacementCandidates:
    """Return the eligible stores of a pending version, and one more if it would otherwise get no copy.

    An ephemeral store, or one that has refused before, is added only if no other store has or may take the version.
    """
    resorts = last_resorts(members, kind) if lacks_lasting_copy(receipts) else ()
    if not resorts:
        return eligible
    refused = {node: refusal for node, refusal in refusals.items() if refusal[1].code is not Code.QUEUED}
    willing = [candidate for candidate in eligible if candidate.node not in refused]
    if not all(candidate.ephemeral for candidate in willing):
        return eligible

    # The stores are tried in turn. One that lacks room stays a candidate, because old saves may give way there.
    chosen = min(resorts, key=lambda each: (refused.get(each.node, NEVER_REFUSED)[0], each.ephemeral))
    until_ms, why = refused.get(chosen.node, NEVER_REFUSED)
    is_unavailable = until_ms > members.ctx.now_ms and not why.limit
    is_needless = (chosen.ephemeral or why) and (willing or receipts)
    if is_unavailable or is_needless:
        return eligible
    return PlacementCandidates(CandidateTable([*eligible, chosen]))
