"""Checks the premise of every deletion of kept data for space: the refused data fits afterwards."""

from collections.abc import Collection, Iterable

from protocol.replication import only_copies
from protocol.replication.pending import PendingReplication, ReplicationBacklog
from protocol.values import NodeId, Record, distinct_bytes


def would_fit(
    backlog: ReplicationBacklog,
    nodes: Iterable[NodeId],
    wanted: Collection[Record],
    freed: Collection[Record],
    is_quota: bool = False,
) -> bool:
    """Whether deleting `freed` lets one of the refusing nodes take `wanted`, or all of them together.

    A guest's quota is common to all nodes, and counts content wherever it is stored.
    """
    members = backlog.members
    total_bytes = 0
    unplaced = {*wanted}
    for node in members.alive.keys() & nodes:
        stores = {row.store for row in members.alive.values() if is_quota or row.node == node} - {backlog.ctx.store}
        stored = {r for r in (*wanted, *freed) if any(held.store in stores for held in backlog.copies_of(r.digest))}
        lacking = {record for record in wanted if not (record in stored or _is_arriving(backlog, node, record))}
        room_bytes = _room_after(backlog, node, wanted, distinct_bytes(stored.intersection(freed)))
        if lacking and distinct_bytes(lacking) <= room_bytes:
            return True
        total_bytes += max(0, room_bytes)
        unplaced &= lacking
    return not is_quota and len(unplaced) > 1 and distinct_bytes(unplaced) <= total_bytes


def pending_among(backlog: ReplicationBacklog, records: Iterable[Record]) -> list[PendingReplication]:
    """Return the replications of these records that are under way."""
    return [backlog.open[record.key] for record in records if record.key in backlog.open]


def _is_arriving(backlog: ReplicationBacklog, node: NodeId, record: Record) -> bool:
    """Whether a node has reserved the space for a record already."""
    pending = backlog.open.get(record.key)
    return pending is not None and pending.was_taken and node in pending.asked and node not in (pending.no_space or ())


def _room_after(backlog: ReplicationBacklog, node: NodeId, wanted: Iterable[Record], freed_bytes: int) -> int:
    """Return a node's room after a deletion. Its last refusal for space is more exact than its member row."""
    row = backlog.members.alive[node]
    routing = backlog.ctx.fleet.routing_for(node)
    room_bytes = only_copies.room_bytes(row, routing)
    offered = (record for record in wanted if backlog.may_take(row, record))
    waiting = pending_among(backlog, offered)
    never = only_copies.NEVER_REFUSED
    refusals = ((each.no_space or each.refused).get(node, never)[:2] for each in waiting)
    _, refusal = max(((at_ms, why) for at_ms, why in refusals if why.limit), default=never)
    if refusal.room_bytes is not None:
        return freed_bytes + refusal.room_bytes
    if row.accepting:
        return freed_bytes + max(0, room_bytes)
    reopens = 100 * (row.used_bytes - freed_bytes) < routing.disk_resume_percent * row.capacity_bytes
    if routing.max_bytes is not None:  # it may have reached that limit
        room_bytes = min(0, room_bytes)
    return room_bytes + freed_bytes if reopens else 0
