"""Decides how many copies a cluster can have, and which announced copies count when several nodes share one store.

Each question about this node's own copy of a digest has one answer:

| question | answer |
|---|---|
| Does our store count as a holder? | `Context.holds` |
| Can this node read the content, from a file or the WAL? | `ReplicationBacklog.has_bytes` |
| Has this node itself announced a copy, which only it can retract? | `Context.states` |
| Must this node retract a lost file, and keep a file that it no longer needs? | `Context.is_listed` |

They differ. An excluded node has bytes and announces none, and a small put is in the WAL before it is announced. On a
shared root, the store holds a peer's private file that this node cannot read.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from protocol.fleet import Fleet, Kind
from protocol.values import Holding, NodeId, StoreId


def possible_copies(fleet: Fleet, members: Iterable[NodeId], origin: NodeId, kind: str = "") -> int:
    """Return how many remote copies these members can store for an origin, if all are up and have space."""
    roots = {fleet.root_name(node) for node in members if fleet.receives(node, kind)}
    return len(roots - {fleet.root_name(origin)})


def required_copies(fleet: Fleet, members: Iterable[NodeId], origin: NodeId, kind: Kind | None) -> int:
    """Return how many remote copies make an artifact durable. It is never 0, even if the cluster can have none."""
    if possible_copies(fleet, members, origin) == 1 and not fleet.states_min_copies(kind, origin):
        return 1
    return fleet.min_copies(kind, origin) if kind else fleet.routing_for(origin).min_copies


class Liveness(Protocol):
    """The part of `Membership` that says whose statements are up to date."""

    def is_alive(self, node: NodeId) -> bool: ...

    def maintains(self, node: NodeId, store: StoreId) -> bool: ...


def counted_copies(statements: Sequence[Holding], liveness: Liveness | None) -> list[Holding]:
    """Return the announced copies of one digest, except those that are known to be gone.

    An absent node cannot retract its copy. That copy is gone if a live node on the same store has retracted it since.
    """
    announced = [statement for statement in statements if statement.present]
    if liveness is None or len(announced) == len(statements):
        return announced
    last_retraction: dict[StoreId, int] = {}
    for statement in statements:
        if not statement.present and liveness.is_alive(statement.node):
            last_retraction[statement.store] = max(statement.seq, last_retraction.get(statement.store, 0))
    counted = []
    for copy in announced:
        is_newer = copy.seq > last_retraction.get(copy.store, 0)
        if is_newer or liveness.maintains(copy.node, copy.store):
            counted.append(copy)
    return counted
