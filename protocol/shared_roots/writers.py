"""Groups nodes into writers. Nodes that share a store are one writer, because they overwrite each other's files.

A writer has the same name on every node: the first name in its NFS group. A host whose mount failed writes into its own
store and is a separate writer, whatever the hosts file says. Nodes that share a root without a declared group are one
writer. For a node that has never been heard from, the hosts file decides.
"""

from protocol.fleet import Fleet
from protocol.values import NodeId, StoreId


class Writers:
    """Remembers the store that each node has reported, and derives the node's writer name from it."""

    def __init__(self) -> None:
        self._store_by_node: dict[NodeId, StoreId] = {}
        self._nodes_by_store: dict[StoreId, dict[NodeId, None]] = {}  # each value is an ordered set
        self._has_our_root: dict[NodeId, bool] = {}  # the outcome of the last search for each node's marker file

    def record_store(self, node: NodeId, store: StoreId) -> None:
        """Record the store that a node uses now. It changes when the node's mount fails or comes back."""
        if store != self._store_by_node.get(node, b""):
            self.forget(node)
            self._store_by_node[node] = store
            self._nodes_by_store.setdefault(store, {})[node] = None

    def record_root(self, node: NodeId, is_ours: bool) -> None:
        """Record whether a node with our store id has our root directory, or a copy of it."""
        self._has_our_root[node] = is_ours

    def shares_root(self, node: NodeId, fleet: Fleet) -> bool:
        """Whether a node with our store id writes to our directory. Until that is observed, the hosts file decides."""
        return self._has_our_root.get(node, bool(fleet.host(node).nfs_group))

    def forget(self, node: NodeId) -> None:
        self._has_our_root.pop(node, None)
        store = self._store_by_node.pop(node, None)
        if store is not None:
            del self._nodes_by_store[store][node]
            if not self._nodes_by_store[store]:
                del self._nodes_by_store[store]

    def nodes_on(self, store: StoreId) -> list[NodeId]:
        """Return the nodes whose last reported store is this one, including those that have left."""
        return list(self._nodes_by_store.get(store, ()))

    def writer_of(self, node: NodeId, fleet: Fleet) -> NodeId:
        """Return the name that a node's writes count under. Nodes that share a store all get the same name."""
        store = self._store_by_node.get(node, b"")
        sharing = self._nodes_by_store.get(store)
        if not sharing:  # the node has not reported a store, so the hosts file decides
            return fleet.root_name(node)
        if len(sharing) == 1:  # nearly always
            return self._group_name(node, fleet)
        return min(self._group_name(peer, fleet) for peer in sharing)

    def _group_name(self, node: NodeId, fleet: Fleet) -> NodeId:
        """Return the first name in a node's NFS group, or the node itself if that host has a different store."""
        first = fleet.root_name(node)
        store = self._store_by_node[node]
        return first if self._store_by_node.get(first, store) == store else node
