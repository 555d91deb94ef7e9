"""The member rows of the live nodes, and the placement candidates and other values that follow from them.

A node needs these values for every record, and computing one reads all rows. They are therefore cached until a node
comes up, goes down, or changes one of its `placement_fields`.
"""

from collections.abc import Collection, Iterable

from protocol.context import Context
from protocol.multimap import grouped
from protocol.placement.ranking import CandidateTable, candidate_of, candidate_table
from protocol.values import Member, NodeId, StoreId

CHANGED_STORES_MAX = 16  # above this, the candidate tables are rebuilt: 2 ms for a thousand stores


class LiveMembers:
    """The live nodes' rows. Call `invalidate` after adding or removing a row, or changing its `placement_fields`."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.own = Member(ctx.node, 0, store=ctx.store)  # our row, with the changes that are not advertised yet
        self.others: dict[NodeId, Member] = {}  # the rows of the other live members
        self._restricted_kinds: frozenset[str] = frozenset()  # the kinds that some host does not receive
        self._tables: dict[str, CandidateTable] = {}  # by restricted kind, or "" for the others; built on first use
        self._changed_stores: dict[StoreId, None] = {}  # the stores whose entries in those tables are outdated

        # Each of these caches is None until its next use.
        self._working_stores: frozenset[StoreId] | None = None
        self._nodes_by_shared_store: dict[StoreId, list[NodeId]] | None = None
        self._root_peers: tuple[NodeId, ...] | None = None
        self._policies_agree: bool | None = None

    def invalidate(self, *rows: Member | None) -> None:
        """Invalidate the caches after a node's liveness or row changed. `rows` are its old and new rows."""
        for row in rows:
            if row is not None:
                self._changed_stores[row.store] = None
        self._working_stores = None
        self._nodes_by_shared_store = None
        self._root_peers = None
        self._policies_agree = None

    def on_fleet_changed(self) -> None:
        """Clear all caches, because a new hosts file may change the kinds that hosts receive."""
        hosts = self.ctx.fleet.hosts.values()
        self._restricted_kinds = frozenset(kind for host in hosts for kind, takes in host.receive.items() if not takes)
        self._tables.clear()
        self.invalidate()

    def table(self, kind: str) -> CandidateTable:
        """Return the stores that may hold a kind now, including ours."""
        if self._changed_stores:
            self._refresh_tables()
        key = kind if kind in self._restricted_kinds else ""
        if key not in self._tables:
            self._tables[key] = self._build_table(self._rows, key)
        return self._tables[key]

    def working_stores(self) -> frozenset[StoreId]:
        """Return the stores of the live nodes, without those that have failed."""
        if self._working_stores is None:
            self._working_stores = frozenset(row.store for row in self._rows if not row.failed)
        return self._working_stores

    def root_peers(self) -> tuple[NodeId, ...]:
        """Return the other live nodes that have our store, in name order."""
        if self._root_peers is None:
            nodes = [node for node, row in self.others.items() if row.store == self.ctx.store]
            self._root_peers = tuple(sorted(nodes))
        return self._root_peers

    def root_peers_of(self, stores: Collection[StoreId]) -> frozenset[NodeId]:
        """Return the live nodes that share one of these stores with another live node, and so can read its files."""
        if self._nodes_by_shared_store is None:
            by_store = grouped(self.others, lambda node: self.others[node].store)
            self._nodes_by_shared_store = {store: nodes for store, nodes in by_store.items() if len(nodes) > 1}
        sharing: list[NodeId] = []
        for store in stores:
            sharing += self._nodes_by_shared_store.get(store, ())
        return frozenset(sharing)

    def policies_agree(self) -> bool:
        """Whether every live node that states a config hash has ours."""
        if self._policies_agree is None:
            agreeing = ("", self.own.policy_hash)
            self._policies_agree = all(row.policy_hash in agreeing for row in self.others.values())
        return self._policies_agree

    @property
    def _rows(self) -> list[Member]:
        return [*self.others.values(), self.own]

    def _build_table(self, rows: Iterable[Member], kind: str) -> CandidateTable:
        ctx = self.ctx
        guest = ctx.node if ctx.scope else ""  # if this node is a guest, it is no candidate
        return candidate_table(rows, lambda node: node != guest and ctx.fleet.receives(node, kind))

    def _refresh_tables(self) -> None:
        """Update the cached tables for the stores that changed, or clear them if many did."""
        changed = self._changed_stores
        self._changed_stores = {}
        if len(changed) > CHANGED_STORES_MAX:
            self._tables.clear()
            return
        rows = [row for row in self._rows if row.store in changed]
        for key, table in self._tables.items():
            still_eligible = self._build_table(rows, key).by_store
            self._tables[key] = table.updated(changed | still_eligible)  # the other changed stores map to None


def placement_fields(row: Member) -> tuple[object, ...]:
    """Return the fields of a member row that affect placement, counting of copies and retention, for comparison."""
    return (row.accepting, row.excluded, row.presence, row.policy_hash, row.failed, candidate_of(row))
