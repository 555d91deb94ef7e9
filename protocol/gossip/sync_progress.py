"""Records what the comparisons of anti-entropy have proved about this node's rows.

Some decisions, such as acquiring a lease or expiring incomplete data, are wrong if the node has missed a row. They
cannot wait until two nodes have equal rows, because that may never happen in a busy cluster. This module tracks a
weaker fact for each peer: the node has received the rows that the peer had at some earlier time.
"""

from collections.abc import Callable, Collection, Container, Iterable
from typing import Any, NamedTuple

from protocol.context import Context
from protocol.sketch.fingerprints import cluster_key, holding_fingerprint, record_fingerprint
from protocol.values import NodeId, Record, Rows

UP_TO_DATE_MS = 3_600_000  # many gossip intervals, and far less than the age at which incomplete data expires
OBSOLETE_MAX = 100_000  # bounds the memory for obsolete records; above this, all are forgotten


class Difference(NamedTuple):
    """The rows that only one side had in a comparison."""

    compared_ms: int
    fingerprints: Collection[int]


def keep_only(peers: Container[NodeId], *tables: dict[NodeId, Any]) -> None:
    """Delete the entries of all other nodes from these tables."""
    for table in tables:
        for node in [node for node in table if node not in peers]:
            del table[node]


class SyncProgress:
    """The results of the latest comparisons, by peer. Rows are identified by their fingerprints."""

    def __init__(self, ctx: Context) -> None:
        self.ctx = ctx
        self.obsolete: set[int] = set()  # the received records that retention drops, which are not awaited

        # Every comparison updates these fields.
        self._missing: dict[NodeId, set[int]] = {}  # the rows of the last comparison that the peer has yet to send
        self._complete_ms: dict[NodeId, int] = {}  # when none of those rows was missing any more
        self._behind_ms: dict[NodeId, int] = {}  # when the peer has since seemed to have rows that we lack

        # Only the comparisons of a catch-up update these fields.
        self.level_ms: dict[NodeId, int] = {}  # we have all the rows that the peer had at this time
        self._awaited: dict[NodeId, Difference] = {}  # the peer's rows whose arrival advances `level_ms`
        self._only_ours: dict[NodeId, Difference] = {}  # the rows that the peer lacked

    def is_up_to_date(self, peers: Iterable[NodeId], is_lost: Callable[[NodeId], bool]) -> bool:
        """Whether we recently had all rows of each of these peers, and no peer has shown us a missing row since.

        A lost peer will send no more rows. A later comparison with another peer has found those that it passed on.
        """
        recent_ms = self.ctx.now_ms - UP_TO_DATE_MS
        compared = [self._complete_ms.get(peer, 0) for peer in peers]
        complete_ms = min(compared, default=0)
        latest_ms = max(compared, default=0)
        behind = (at_ms for peer, at_ms in self._behind_ms.items() if at_ms >= latest_ms or not is_lost(peer))
        behind_ms = max(behind, default=0)
        return behind_ms < recent_ms < complete_ms

    def is_unconfirmed(self, peer: NodeId) -> bool:
        """Whether a peer would keep `is_up_to_date` false until the next comparison with it."""
        return peer in self._behind_ms or self._complete_ms.get(peer, 0) <= self.ctx.now_ms - UP_TO_DATE_MS

    def peers_with(self, records: Collection[Record], since_ms: int) -> set[NodeId]:
        """Return the peers that lacked none of our committed `records` in a catch-up after `since_ms`."""
        wanted = self._fingerprints(records)
        return {
            peer
            for peer, only_ours in self._only_ours.items()
            if only_ours.compared_ms >= since_ms and wanted.isdisjoint(only_ours.fingerprints)
        }

    def lacked_holdings(self, peer: NodeId, records: Iterable[Record]) -> bool:
        """Whether a peer may have been unaware of a copy of these records in its last comparison of a catch-up."""
        if peer not in self._only_ours:
            return True
        key = cluster_key(self.ctx.fleet.cluster)
        holdings = (holding for record in records for holding in self.ctx.catalog.holdings(record.digest))
        wanted = {holding_fingerprint(key, holding) for holding in holdings}
        return not wanted.isdisjoint(self._only_ours[peer].fingerprints)

    def is_behind(self, peer: NodeId, since_ms: int) -> bool:
        """Whether a comparison after `since_ms` has shown that a peer has rows which have not arrived."""
        return self.level_ms.get(peer, -1) < since_ms <= self._behind_ms.get(peer, -1)

    def mark_behind(self, peer: NodeId) -> None:
        """Note that a peer seems to have rows that we lack."""
        self._behind_ms[peer] = self.ctx.now_ms

    def on_sketches_differ(self, peer: NodeId) -> None:
        """Assume that we lack unknown rows of a peer, until `set_missing` names them."""
        self.mark_behind(peer)
        self._missing.pop(peer, None)

    def set_missing(self, peer: NodeId, missing: set[int]) -> None:
        """Record which of a peer's rows have yet to arrive."""
        self._missing[peer] = missing
        if not missing:
            del self._missing[peer]
            self._complete_ms[peer] = self.ctx.now_ms
            self._behind_ms.pop(peer, None)

    def on_catch_up_result(self, peer: NodeId, lacking: set[int], only_ours: Collection[int]) -> None:
        """Advance `level_ms` after a comparison. `lacking` are the peer's rows that we still expect to accept."""
        now_ms = self.ctx.now_ms
        self._only_ours[peer] = Difference(now_ms, only_ours)
        earlier = self._awaited.pop(peer, None)
        if not lacking:
            self.level_ms[peer] = now_ms
        elif earlier is None:
            self._awaited[peer] = Difference(now_ms, lacking)
        elif lacking.isdisjoint(earlier.fingerprints):  # the awaited rows have arrived, and only newer ones are missing
            self.level_ms[peer] = earlier.compared_ms
            self._awaited[peer] = Difference(now_ms, lacking)
        else:
            self._awaited[peer] = earlier

    def stop_awaiting(self, peer: NodeId) -> None:
        self._awaited.pop(peer, None)

    def on_obsolete(self, record: Record) -> None:
        """Note a received record that retention drops. Catching up need not wait until the peer has dropped it too."""
        if len(self.obsolete) >= OBSOLETE_MAX:
            self.obsolete.clear()
        self.obsolete |= self._fingerprints([record])

    def on_routine_rows(self, peer: NodeId, rows: Rows) -> None:
        """Note received rows that were known or routine. In a busy fleet, every comparison finds some of those."""
        if peer not in self._missing:
            return
        key = cluster_key(self.ctx.fleet.cluster)
        missing = self._missing[peer]
        missing -= self._fingerprints(rows.records)
        missing -= {holding_fingerprint(key, holding) for holding in rows.holdings}
        self.set_missing(peer, missing)

    def forget_peers(self, kept: Container[NodeId]) -> None:
        keep_only(kept, self._complete_ms, self._behind_ms, self.level_ms, self._awaited)

    def forget_catch_up(self) -> None:
        """Free the results that `peers_with` reads, once their catch-up is over."""
        self._only_ours = {}

    def forget_fingerprints(self) -> None:
        """Free the missing and obsolete rows. The next comparisons find those that still matter."""
        self.obsolete.clear()
        self._missing = {}

    def _fingerprints(self, records: Iterable[Record]) -> set[int]:
        key = cluster_key(self.ctx.fleet.cluster)
        return {record_fingerprint(key, record) for record in records}
