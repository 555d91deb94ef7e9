"""Fingerprints of rows, worked out once for all nodes of a process.

A row never changes, and a thousand simulated nodes share each. It is known by its identity, and kept, so that no other
takes its place in memory.
"""

from __future__ import annotations

from functools import lru_cache

from protocol.sketch.fingerprints import cluster_key, holding_fingerprint, member_fingerprint, record_fingerprint
from protocol.values import Holding, Member, Record

KEPT_MAX = 200_000  # about 30 MB beside the rows; beyond, they are worked out anew

Row = Record | Holding | Member


class Fingerprints:
    """The fingerprints of one cluster's rows."""

    def __init__(self, cluster: str) -> None:
        self.key = cluster_key(cluster)
        self._known: dict[int, tuple[int, Row]] = {}

    @staticmethod
    @lru_cache(maxsize=4)
    def of_cluster(cluster: str) -> Fingerprints:
        """The one that all nodes of a cluster use."""
        return Fingerprints(cluster)

    def of(self, row: Row) -> int:
        known = self._known.get(id(row))
        if known is None:
            if len(self._known) >= KEPT_MAX:
                self._known.clear()
            known = self._known[id(row)] = (self._work_out(row), row)
        return known[0]

    def _work_out(self, row: Row) -> int:
        if isinstance(row, Record):
            return record_fingerprint(self.key, row)
        if isinstance(row, Holding):
            return holding_fingerprint(self.key, row)
        return member_fingerprint(self.key, row)
