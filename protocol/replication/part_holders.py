"""Decides whether the holders of a new snapshot's older parts know of that snapshot.

Another node may retire an epoch on the condition that it has no later index. A holder that is cut off from the writer
applies that retirement, and deletes parts that the writer still counts. A holder that knows the later index keeps
them. A new index is therefore durable only once the holders of its parts have answered an offer of it. Placement
usually chooses those holders anyway.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field

from protocol.gossip.members import Membership
from protocol.values import NodeId, StoreId

# Failure detection takes less time, so gossip has brought the index to a holder that is still alive after this long.
GOSSIPED_MS = 30_000

Holders = tuple[tuple[NodeId, StoreId], ...]  # the remote copies of one part


@dataclass(slots=True)
class PartHolders:
    """The holders of the parts of one index. Most parts have the same holders, so there are few groups."""

    groups: tuple[Holders, ...]
    since_ms: int
    answered: set[NodeId] = field(default_factory=set)

    def awaited(self, members: Membership, copies: int, asked: Collection[NodeId] = ()) -> list[NodeId]:
        """Return the holders whose answer is needed before each part has `copies` copies that will stay.

        The nodes in `asked` are assumed to answer.
        """
        awaited: dict[NodeId, None] = {}
        for group in self.groups:
            counted = {node: store for node, store in group if members.counts(node, store)}
            silent = [node for node in counted if node not in asked and not self._knows_index(members, node)]
            staying = {store for node, store in counted.items() if node not in silent}
            if len(staying) < copies and not (staying and _is_only_failure(members, silent)):
                awaited |= dict.fromkeys(filter(members.is_around, silent))
        return list(awaited)

    def _knows_index(self, members: Membership, node: NodeId) -> bool:
        is_gossiped = members.ctx.now_ms - self.since_ms >= GOSSIPED_MS
        return node in self.answered or (is_gossiped and members.is_alive(node))


def _is_only_failure(members: Membership, silent: Sequence[NodeId]) -> bool:
    """Whether one holder is down and every other node is in contact, so that a crash does not delay each snapshot.

    A node alone cannot take over a stream, because it prunes another writer's epoch only after a durable snapshot.
    """
    if len(silent) != 1 or members.is_alive(silent[0]):
        return False
    return all(node in silent or members.is_alive(node) or members.has_left(node) for node in members.peers)
