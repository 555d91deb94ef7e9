"""Who counts as one writer: the nodes that share a store, for each replaces the others' files by saving its own.

A writer bears one name everywhere: the first of its NFS group. A host whose mount failed writes into a store of its
own, whatever the hosts file says, and counts for itself; nodes that share a root nobody declared count as one. Of a
node that nobody has heard from, only the hosts file tells.
"""

from __future__ import annotations

from protocol.fleet import Fleet
from protocol.values import NodeId, StoreId


class Writers:
    """Knows in which store each node writes, and so who writes for whom."""

    def __init__(self) -> None:
        self._stores: dict[NodeId, StoreId] = {}
        self._sharing: dict[StoreId, dict[NodeId, None]] = {}

    def know(self, node: NodeId, store: StoreId) -> None:
        """A node said where its files lie."""
        before = self._stores.get(node, b"")
        if store != before:
            self._stores[node] = store
            self._sharing.get(before, {}).pop(node, None)
            self._sharing.setdefault(store, {})[node] = None

    def of(self, node: NodeId, fleet: Fleet) -> NodeId:
        """The name of the writer that a node is, or is part of."""
        sharing = self._sharing.get(self._stores.get(node, b""), ())
        if len(sharing) == 1:  # nearly always
            return self._first(node, fleet)
        return min((self._first(root_peer, fleet) for root_peer in sharing), default=fleet.host(node).nfs_group or node)

    def _first(self, node: NodeId, fleet: Fleet) -> NodeId:
        """The first name of its group, unless that host has another store."""
        first = fleet.host(node).nfs_group or node
        return first if self._stores.get(first, self._stores[node]) == self._stores[node] else node
