"""The core's read-only view of the manifest: bounded lookups of committed rows by key.

`storage.manifest` implements it over SQLite and `simulations.engine.manifest` over dictionaries; one contract suite
tests both. The core reads it through `catalog_cache`.
"""

from collections.abc import Collection
from typing import NamedTuple, Protocol

from protocol.sketch.sketch import Sketch
from protocol.values import Digest, Holding, HoldingKey, Member, NodeId, Place, Record, RecordKey, StoreId

VERSIONS_MAX = 256  # versions of one name per lookup; retention keeps far fewer
SHARERS_MAX = 256  # records with the same digest per lookup
MANY_ROWS_MAX = 20_000  # rows per multi-key lookup: 100 ms of work; a message names 2,000 keys at most
STATEMENTS_MAX = 256  # of one digest per lookup; thousands of former rentals may have held one model

Holders = tuple[tuple[NodeId, StoreId], ...]  # from present holdings, sorted


class StoredPage(NamedTuple):
    """A page of the digests in our store, with one row for each origin and kind among a digest's live records."""

    rows: list[tuple[Digest, NodeId, str, Holders]]  # sorted
    last: Digest | None  # where the next page begins; None at the end


class Dated(NamedTuple):
    """A live record's position in the order of time."""

    written_ms: int  # see `clock.written_ms`
    serial: int  # orders the records of one millisecond; it differs between nodes
    name: str


class Catalog(Protocol):
    def record(self, key: RecordKey) -> Record | None: ...

    def versions(self, name: str) -> tuple[Record, ...]:
        """Versions of a name, tombstones included, newest first, at most `VERSIONS_MAX`."""
        ...

    def sharers(self, digest: Digest) -> tuple[Record, ...]:
        """Live records with this digest, in key order: an arbitrary `SHARERS_MAX` of them if there are more."""
        ...

    def holding(self, key: HoldingKey) -> Holding | None: ...

    def holdings(self, digest: Digest) -> tuple[Holding, ...]:
        """The unretracted announcements that nodes store a digest, by (node, store)."""
        ...

    def statements(self, digest: Digest) -> tuple[Holding, ...]:
        """The first `STATEMENTS_MAX` announcements that nodes store a digest, even retracted ones, by (node, store)."""
        ...

    def statements_by(self, digest: Digest, nodes: Collection[NodeId]) -> tuple[Holding, ...]:
        """All announcements of these nodes for a digest, by (node, store)."""
        ...

    def below(self, prefix: str, limit: int) -> tuple[Record, ...]:
        """Up to `limit` records whose names begin with `prefix` and a slash, in key order."""
        ...

    def oldest(self, prefix: str, after: Dated, before_ms: int, limit: int) -> list[Dated]:
        """Up to `limit` live records between two times, oldest first.

        `prefix` is a kind, or the two components with which the names of its directories or snapshots begin.
        """
        ...

    def held_after(self, after: Digest, limit: int) -> list[tuple[Digest, bool]]:
        """The next `limit` digests that have holdings, sorted, and whether a live record has each."""
        ...

    def versions_of(self, names: Collection[str]) -> dict[str, tuple[Record, ...]] | None:
        """The versions of each name, newest first, or None if that exceeds `MANY_ROWS_MAX` rows."""
        ...

    def sharers_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Record, ...]] | None:
        """The live records with each digest, as from `sharers`, or None if that exceeds `MANY_ROWS_MAX` rows."""
        ...

    def checksums_of(self, digests: Collection[Digest]) -> dict[Digest, int]:
        """For each digest, the sum of the CRC-32s of the keys of its `sharers`, whose fields are joined by NUL."""
        ...

    def statements_of(self, digests: Collection[Digest]) -> dict[Digest, tuple[Holding, ...]] | None:
        """Which nodes store or have retracted each digest, or None if that exceeds `MANY_ROWS_MAX` rows."""
        ...

    def places_at(self, paths: Collection[str]) -> dict[str, Place]:
        """The manifest's entry for the local file at each path. Unknown paths are omitted."""
        ...

    def member(self, node: NodeId) -> Member | None: ...

    def members(self) -> tuple[Member, ...]:
        """Every known member, ordered by node."""
        ...

    def places(self, digest: Digest) -> tuple[Place, ...]:
        """The files in our store that have this digest, ordered by path."""
        ...

    def places_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Place, ...]] | None:
        """The local files that have each digest, or None if that exceeds `MANY_ROWS_MAX` rows."""
        ...

    def stored(self, after: Digest, limit: int) -> StoredPage:
        """A page of up to `limit` locally stored digests that sort after `after`. Pass b"" for the first page."""
        ...

    def held_in(self, store: StoreId, digests: Collection[Digest]) -> list[Digest]:
        """Those of `digests` that `store` is recorded as holding, sorted."""
        ...

    def place(self, path: str) -> Place | None: ...

    def sketch(self) -> Sketch:
        """The summary of all committed rows that anti-entropy compares with a peer's. Callers must not modify it."""
        ...
