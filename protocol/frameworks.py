"""Groups nodes into writers. Nodes that share a store are one writer, because they overwrite each other's files.

A writer has the same name on every node: the first name in its NFS group. A host whose mount failed writes into its own
store and is a separate writer, whatever the hosts file says. Nodes that share a root without a declared group are one
writer. For a node that has never been heard from, the hosts file decides.
"""

from __future__ import annotations

from protocol.fleet import Fleet
from protocol.values import NodeId, StoreId


class Writers:
    def __init__(self) -> None:
        self._stores: dict[NodeId, StoreId] = {}
        self._sharing: dict[StoreId, dict[NodeId, None]] = {}

    def know(self, node: NodeId, store: StoreId) -> None:
        before = self._stores.get(node, b"")
        if store != before:
            self._stores[node] = store
            self._sharing.get(before, {}).pop(node, None)
            self._sharing.setdefault(store, {})[node] = None

    def of(self, node: NodeId, fleet: Fleet) -> NodeId:
        """Return the name that a node's writes count under. Nodes that share a store all get the same name."""
        sharing = self._sharing.get(self._stores.get(node, b""), ())
        if len(sharing) == 1:  # nearly always
            return self._first(node, fleet)
        return min((self._first(root_peer, fleet) for root_peer in sharing), default=fleet.host(node).nfs_group or node)

    def _first(self, node: NodeId, fleet: Fleet) -> NodeId:
        """Return the first name in a node's NFS group, or the node itself if that host has a different store."""
        first = fleet.host(node).nfs_group or node
        return first if self._stores.get(first, self._stores[node]) == self._stores[node] else node
