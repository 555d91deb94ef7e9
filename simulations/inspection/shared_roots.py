"""Checks that a copy on a shared root can be served after the node that stored it was destroyed."""

from collections.abc import Sequence

from protocol.values import Holding
from simulations.fakes.node import SimNode


def unserved_copies(living: Sequence[SimNode]) -> list[str]:
    """Describe the copies that count because their root has a running node, although no such node announces them."""
    problems = []
    for node in living:
        if not node.store.shared or node.core.ctx.excluded:
            continue
        members = {other.name for other in living if other.store.store == node.store.store}
        for held in node.disk.catalog.tables.holdings.values():
            if held.store == node.store.store and held.node not in members and _is_unserved(node, held, members):
                problems.append(f"{held.node} is gone, and no node on its root serves {held.digest.hex()[:12]}")
    return problems


def _is_unserved(node: SimNode, held: Holding, members: set[str]) -> bool:
    copies = node.core.backlog.copies_of(held.digest)
    counts = held in copies and bool(node.disk.catalog.sharers(held.digest))
    return counts and not any(copy.node in members for copy in copies)
