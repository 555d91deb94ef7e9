"""A cache of row fingerprints for all simulated nodes, which share the same immutable row objects.

The cache is keyed by `id`, and keeps each row alive so that its id is not reused.
"""

from functools import lru_cache

from protocol.sketch.fingerprints import cluster_key, holding_fingerprint, member_fingerprint, record_fingerprint
from protocol.values import Holding, Member, Record

KEPT_MAX = 200_000  # about 30 MB without the rows; a full cache is cleared

Row = Record | Holding | Member


class Fingerprints:
    def __init__(self, cluster: str) -> None:
        self.key = cluster_key(cluster)
        self._known: dict[int, tuple[int, Row]] = {}

    @staticmethod
    @lru_cache(maxsize=4)
    def of_cluster(cluster: str) -> Fingerprints:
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
