"""The core's read-only view of the manifest: bounded look-ups by key, of committed rows only.

`storage.manifest` implements it over SQLite, `simulations.fakes.manifest` over dictionaries; one contract suite
tests both.
The core asks through `recent`, which remembers.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple, Protocol

from protocol.sketch.sketch import Sketch
from protocol.values import Digest, Holding, HoldingKey, Member, NodeId, Place, Record, RecordKey, StoreId

VERSIONS_MAX = 256  # versions of one name looked at at once; retention keeps far fewer
SHARERS_MAX = 256  # records looked at that share one digest
MANY_ROWS_MAX = 20_000  # rows of one look-up for many keys: 100 ms of work; a message names 2,000 keys at most
HOLDERS_MAX = 4096  # holdings looked at for one digest: more than any fleet has stores

Holders = tuple[tuple[NodeId, StoreId], ...]  # of present holdings, sorted


class StoredPage(NamedTuple):
    """Contents of our own store. A content has one row for each origin and kind among its live records."""

    rows: list[tuple[Digest, NodeId, str, Holders]]  # sorted
    last: Digest | None  # where the next page begins; None at the end


class Catalog(Protocol):
    def record(self, key: RecordKey) -> Record | None: ...

    def versions(self, name: str) -> tuple[Record, ...]:
        """Versions of a name, tombstones included, newest first, at most `VERSIONS_MAX`."""
        ...

    def sharers(self, digest: Digest) -> tuple[Record, ...]:
        """Live records with this digest, in key order; of more than `SHARERS_MAX` any so many."""
        ...

    def holding(self, key: HoldingKey) -> Holding | None: ...

    def holdings(self, digest: Digest) -> tuple[Holding, ...]:
        """Present holdings of a digest, ordered by (node, store), at most `HOLDERS_MAX`."""
        ...

    def statements(self, digest: Digest) -> tuple[Holding, ...]:
        """What was last said of a digest, withdrawals too, ordered by (node, store), at most `HOLDERS_MAX`."""
        ...

    def below(self, prefix: str, limit: int) -> tuple[Record, ...]:
        """Records whose names begin with this and a "/", in key order, at most so many."""
        ...

    def versions_of(self, names: Collection[str]) -> dict[str, tuple[Record, ...]] | None:
        """`versions` of many names at once; None where that is more than `MANY_ROWS_MAX` rows."""
        ...

    def statements_of(self, digests: Collection[Digest]) -> dict[Digest, tuple[Holding, ...]] | None:
        """`statements` of many digests at once; None where that is more than `MANY_ROWS_MAX` rows."""
        ...

    def places_at(self, paths: Collection[str]) -> dict[str, Place]:
        """`place` of many paths at once, without those where there is none."""
        ...

    def member(self, node: NodeId) -> Member | None: ...

    def members(self) -> tuple[Member, ...]:
        """Every known member, ordered by node."""
        ...

    def places(self, digest: Digest) -> tuple[Place, ...]:
        """Where our own store has a digest, ordered by path."""
        ...

    def places_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Place, ...]] | None:
        """`places` of many digests at once; None where that is more than `MANY_ROWS_MAX` rows."""
        ...

    def stored(self, after: Digest, limit: int) -> StoredPage:
        """The next `limit` digests that have a place here. Begin with b""."""
        ...

    def held_in(self, store: StoreId, digests: Collection[Digest]) -> list[Digest]:
        """Those of the digests of which a store has a present holding, sorted."""
        ...

    def place(self, path: str) -> Place | None: ...

    def sketch(self) -> Sketch:
        """Of all committed rows: records, present holdings, members (see fingerprints.py). Only to be read."""
        ...
