"""An in-memory version of the node's SQLite metadata database, `storage.manifest`. One test suite covers both.

All iteration is in sorted or insertion order, so a seed gives the same trace everywhere. `snapshot` and `restore`
simulate machine images.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Collection, Iterable, Iterator, Sequence
from copy import copy
from dataclasses import dataclass, field, fields
from functools import lru_cache
from itertools import chain
from zlib import crc32

from protocol.catalog import MANY_ROWS_MAX, SHARERS_MAX, STATEMENTS_MAX, VERSIONS_MAX, Dated, StoredPage
from protocol.clock import written_ms
from protocol.messages import Prints
from protocol.sketch.cells import places_of, seed_of, tag_of
from protocol.sketch.fingerprints import PREFIX_BYTES, PREFIXES
from protocol.sketch.sketch import Sketch
from protocol.values import (
    NO_DIGEST,
    Batch,
    Digest,
    Holding,
    HoldingKey,
    Member,
    NodeId,
    Place,
    Record,
    RecordKey,
    Rows,
    State,
    StoreId,
    newer,
)
from simulations.engine.fingerprints import Fingerprints, Row

PAGE_ROWS_MAX = 1_000  # as in the agent's manifest
BUCKET_BITS = 14  # low bits of the 24-bit prefix to ignore, which gives a thousand buckets
LAST_PAGE = (PREFIXES, PREFIXES + 1)  # for rows without content
CELLS = 512  # resolves 300 differences; a thousand nodes with 16,384 cells each would need 260 MB

Page = tuple[tuple[Record, tuple[Holding, ...]], ...]


class SharedSketch(Sketch):
    """A set-reconciliation sketch whose hash positions are cached across all simulated nodes, for speed."""

    __slots__ = ()

    def _find(self, item: int) -> tuple[int, list[int]]:
        return _found(self.key, len(self), item)


@lru_cache(maxsize=1 << 17)  # about 60 MB when full
def _found(key: int, cells: int, item: int) -> tuple[int, list[int]]:
    seed = seed_of(item, key)
    return tag_of(seed), places_of(seed, cells)


@dataclass(slots=True)
class Tables:
    """The committed state. Values are immutable, so a shallow copy is a snapshot."""

    records: dict[RecordKey, Record] = field(default_factory=dict)
    names: dict[str, tuple[RecordKey, ...]] = field(default_factory=dict)
    sharers: dict[Digest, tuple[RecordKey, ...]] = field(default_factory=dict)  # live records only
    holdings: dict[HoldingKey, Holding] = field(default_factory=dict)
    statements: dict[Digest, tuple[HoldingKey, ...]] = field(default_factory=dict)
    holders: dict[Digest, tuple[HoldingKey, ...]] = field(default_factory=dict)  # present holdings only
    members: dict[NodeId, Member] = field(default_factory=dict)
    places: dict[str, Place] = field(default_factory=dict)
    paths: dict[Digest, tuple[str, ...]] = field(default_factory=dict)
    prints: dict[int, Row] = field(default_factory=dict)  # rows by fingerprint
    last_hlc: int = 0

    def copy(self) -> Tables:
        return Tables(*(copy(getattr(self, each.name)) for each in fields(self)))


class MemoryCatalog:
    """A node's metadata tables in dictionaries, with the same lookups and write rules as the SQLite manifest."""

    def __init__(self, cluster: str, node: NodeId, cells: int = CELLS) -> None:
        self._fingerprints = Fingerprints.of_cluster(cluster)
        self._node = node
        self._tables = Tables()
        self._sketch = SharedSketch(self._fingerprints.key, cells)
        self._sorted: list[RecordKey] | None = None  # the sorted record keys; None after a change
        self._names: list[str] = []  # sorted
        self._buckets: dict[int, dict[int, Row]] | None = None  # rows by prefix bucket; built on the first comparison

    # Snapshots

    def snapshot(self) -> Tables:
        return self._tables.copy()

    @property
    def tables(self) -> Tables:
        """The committed tables themselves, not a copy: the next write changes them."""
        return self._tables

    def restore(self, tables: Tables) -> None:
        """Reset to a snapshot, which remains usable."""
        self._tables = tables.copy()
        self._names = sorted(tables.names)
        self._sorted = self._buckets = None
        self._sketch = SharedSketch(self._fingerprints.key, len(self._sketch))
        self._sketch.apply(list(tables.prints))

    def adopt(self, other: MemoryCatalog) -> None:
        """Copy another catalog's state, to initialize many identical nodes quickly."""
        self._tables, self._sketch = other._tables.copy(), other._sketch.copy()
        self._names = other._names[:]
        self._sorted = self._buckets = None
        own = self._tables.members.get(self._node)
        self._tables.last_hlc = own.seq if own is not None else 0

    # Lookups

    def record(self, key: RecordKey) -> Record | None:
        return self._tables.records.get(RecordKey(*key))

    def versions(self, name: str) -> tuple[Record, ...]:
        keys = self._tables.names.get(name)
        if keys is None:
            return ()
        return tuple([self._tables.records[key] for key in reversed(keys[-VERSIONS_MAX:])])

    def sharers(self, digest: Digest) -> tuple[Record, ...]:
        return tuple(self._tables.records[key] for key in self._tables.sharers.get(digest, ())[:SHARERS_MAX])

    def holding(self, key: HoldingKey) -> Holding | None:
        return self._tables.holdings.get(HoldingKey(*key))

    def holdings(self, digest: Digest) -> tuple[Holding, ...]:
        return tuple(self._tables.holdings[key] for key in self._tables.holders.get(digest, ()))

    def statements(self, digest: Digest) -> tuple[Holding, ...]:
        keys = self._tables.statements.get(digest, ())[:STATEMENTS_MAX]
        return tuple(self._tables.holdings[key] for key in keys)

    def statements_by(self, digest: Digest, nodes: Collection[NodeId]) -> tuple[Holding, ...]:
        keys = self._tables.statements.get(digest, ())
        return tuple(self._tables.holdings[key] for key in keys if key.node in nodes)

    def below(self, prefix: str, limit: int) -> tuple[Record, ...]:
        first = bisect_left(self._names, f"{prefix}/")
        end = bisect_left(self._names, f"{prefix}0")  # the character after the slash
        keys = [key for name in self._names[first:end] for key in self._tables.names[name]]
        return tuple(self._tables.records[key] for key in keys[:limit])

    def oldest(self, prefix: str, after: Dated, before_ms: int, limit: int) -> list[Dated]:
        records = self.below(prefix, len(self._tables.records))
        old = [record for record in records if record.state is State.LIVE and written_ms(record.hlc) < before_ms]
        dated = sorted(Dated(written_ms(record.hlc), self._fingerprints.of(record), record.name) for record in old)
        return [each for each in dated if each > after][:limit]

    def held_after(self, after: Digest, limit: int) -> list[tuple[Digest, bool]]:
        digests = sorted(digest for digest in self._tables.statements if digest > after)
        return [(digest, digest in self._tables.sharers) for digest in digests[:limit]]

    def versions_of(self, names: Collection[str]) -> dict[str, tuple[Record, ...]] | None:
        return _bounded({name: self.versions(name) for name in names})

    def sharers_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Record, ...]] | None:
        return _bounded({digest: self.sharers(digest) for digest in digests})

    def checksums_of(self, digests: Collection[Digest]) -> dict[Digest, int]:
        keys = {digest: ["\0".join(map(str, record.key)) for record in self.sharers(digest)] for digest in digests}
        return {digest: sum(crc32(key.encode()) for key in keys[digest]) for digest in digests}

    def statements_of(self, digests: Collection[Digest]) -> dict[Digest, tuple[Holding, ...]] | None:
        return _bounded({digest: self.statements(digest) for digest in digests})

    def places_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Place, ...]] | None:
        return _bounded({digest: self.places(digest) for digest in digests})

    def stored(self, after: Digest, limit: int) -> StoredPage:
        digests = sorted({place.digest for place in self._tables.places.values() if place.digest > after})[:limit]
        holders = {digest: tuple(sorted((h.node, h.store) for h in self._present(digest))) for digest in digests}
        records = (self._tables.records[key] for digest in digests for key in self._tables.sharers.get(digest, ()))
        rows = sorted({(r.digest, r.origin, r.kind, holders[r.digest]) for r in records})
        return StoredPage(rows, digests[-1] if len(digests) == limit else None)

    def held_in(self, store: StoreId, digests: Collection[Digest]) -> list[Digest]:
        return sorted({digest for digest in digests if any(h.store == store for h in self._present(digest))})

    def places_at(self, paths: Collection[str]) -> dict[str, Place]:
        return {path: self._tables.places[path] for path in paths if path in self._tables.places}

    def member(self, node: NodeId) -> Member | None:
        return self._tables.members.get(node)

    def members(self) -> tuple[Member, ...]:
        return tuple(self._tables.members[node] for node in sorted(self._tables.members))

    def places(self, digest: Digest) -> tuple[Place, ...]:
        return tuple(self._tables.places[path] for path in self._tables.paths.get(digest, ()))

    def place(self, path: str) -> Place | None:
        return self._tables.places.get(path)

    def sketch(self) -> Sketch:
        return self._sketch

    def last_hlc(self) -> int:
        return self._tables.last_hlc

    # Batches

    def apply(self, batches: Sequence[Batch]) -> None:
        """Commit batches in order, each with its deletions first."""
        for batch in batches:
            for key in batch.forget_records:
                self._drop_record(RecordKey(*key))
            for path in batch.forget_places:
                self._drop_place(path)
            for forgotten in batch.forget_holdings:
                self._drop_withdrawn(HoldingKey(*forgotten))
            for member in batch.forget_members:
                self._drop_member(member)
            for record in batch.rows.records:
                self._put_record(record)
            for holding in batch.rows.holdings:
                self._put_holding(holding)
            for member in batch.rows.members:
                self._put_member(member)
            for place in batch.places:
                self._drop_place(place.path)
                self._tables.places[place.path] = place
                _insert(self._tables.paths, place.digest, place.path)

    def _put_record(self, record: Record) -> None:
        ours = self._tables.records.get(record.key)
        if ours is not None and record.state <= ours.state:
            return
        self._drop_record(record.key)
        self._tables.records[record.key] = record
        if record.name not in self._tables.names:
            insort(self._names, record.name)
        _insert(self._tables.names, record.name, record.key)
        if record.state is State.LIVE:
            _insert(self._tables.sharers, record.digest, record.key)
        self._note(record)
        self._stamp(record.origin, record.hlc)
        self._sorted = None

    def _drop_record(self, key: RecordKey) -> None:
        record = self._tables.records.pop(key, None)
        if record is None:
            return
        _remove(self._tables.names, record.name, key)
        if record.name not in self._tables.names:
            del self._names[bisect_left(self._names, record.name)]
        _remove(self._tables.sharers, record.digest, key)
        self._inject(record)
        self._sorted = None

    def _put_holding(self, holding: Holding) -> None:
        ours = self._tables.holdings.get(holding.key)
        if not newer(ours, holding):
            return
        self._tables.holdings[holding.key] = holding
        if ours is None:
            _insert(self._tables.statements, holding.digest, holding.key)
        self._stamp(holding.node, holding.seq)
        was = ours is not None and ours.present
        if holding.present == was:
            return
        if holding.present:
            self._note(holding)
            _insert(self._tables.holders, holding.digest, holding.key)
        else:
            self._inject(holding)
            _remove(self._tables.holders, holding.digest, holding.key)

    def _drop_withdrawn(self, key: HoldingKey) -> None:
        ours = self._tables.holdings.get(key)
        if ours is not None and not ours.present:
            del self._tables.holdings[key]
            _remove(self._tables.statements, key.digest, key)

    def _drop_member(self, member: Member) -> None:
        ours = self._tables.members.get(member.node)
        if ours is not None and ours.seq <= member.seq:
            self._inject(self._tables.members.pop(member.node))

    def _put_member(self, member: Member) -> None:
        ours = self._tables.members.get(member.node)
        if newer(ours, member):
            if ours is not None:
                self._inject(ours)
            self._note(member)
            self._tables.members[member.node] = member
            self._stamp(member.node, member.seq)

    def _drop_place(self, path: str) -> None:
        place = self._tables.places.pop(path, None)
        if place is not None:
            _remove(self._tables.paths, place.digest, path)

    def _note(self, row: Row) -> None:
        fingerprint = self._fingerprints.of(row)
        self._tables.prints[fingerprint] = row
        if self._buckets is not None:
            self._buckets.setdefault(_bucket_of(row), {})[fingerprint] = row
        self._sketch.add(fingerprint)

    def _inject(self, row: Row) -> None:
        fingerprint = self._fingerprints.of(row)
        del self._tables.prints[fingerprint]
        if self._buckets is not None:
            del self._buckets[_bucket_of(row)][fingerprint]
        self._sketch.remove(fingerprint)

    def _stamp(self, node: NodeId, hlc: int) -> None:
        if node == self._node:
            self._tables.last_hlc = max(self._tables.last_hlc, hlc)

    # Pages

    def scan(self, after: tuple[str, int, str], limit: int) -> tuple[Page, bool]:
        if self._sorted is None:
            self._sorted = sorted(self._tables.records)
        start = bisect_right(self._sorted, RecordKey(*after))
        records = [self._tables.records[key] for key in self._sorted[start : start + limit]]
        page = tuple((record, self._present(record.digest)) for record in records)
        return page, start + limit >= len(self._sorted)

    def _present(self, digest: Digest) -> tuple[Holding, ...]:
        return tuple(self._tables.holdings[key] for key in self._tables.holders.get(digest, ()))

    def rows_pages(self, page_rows: int = PAGE_ROWS_MAX) -> Iterator[Rows]:
        for member_page in _pages(self._tables.members, page_rows):
            yield Rows(members=member_page)
        for holding_page in _pages(self._tables.holdings, page_rows):
            yield Rows(holdings=holding_page)
        for record_page in _pages(self._tables.records, page_rows):
            yield Rows(records=record_page)

    # Set differences

    def rows_of(self, fingerprints: Iterable[int]) -> Rows:
        prints = self._tables.prints
        return _rows([prints[fingerprint] for fingerprint in fingerprints if fingerprint in prints])

    def fingerprint_pages(self, page_rows: int = PAGE_ROWS_MAX) -> Iterator[Prints]:
        """Yield all fingerprints in ascending order, in contiguous pages."""
        printed = sorted((_page_of(row), fingerprint) for fingerprint, row in self._tables.prints.items())
        step = max(1, PREFIXES * page_rows // (len(printed) + 1))
        for first, end in [*((at, min(at + step, PREFIXES)) for at in range(0, PREFIXES, step)), LAST_PAGE]:
            within = slice(bisect_left(printed, (first, 0)), bisect_left(printed, (end, 0)))
            yield Prints(first, end, tuple(fingerprint for _, fingerprint in printed[within]))

    def compare(self, page: Prints) -> tuple[Rows, tuple[int, ...]]:
        """Compare with a peer's page of row hashes. Return the rows that it lacks, and the hashes missing here."""
        theirs = dict.fromkeys(page.fingerprints)
        ours = self._tables.prints
        if self._buckets is None:
            self._buckets = {}
            for fingerprint, row in ours.items():
                self._buckets.setdefault(_bucket_of(row), {})[fingerprint] = row
        near = range(page.first >> BUCKET_BITS, (page.end - 1 >> BUCKET_BITS) + 1)
        known = chain.from_iterable(self._buckets[bucket].items() for bucket in near if bucket in self._buckets)
        missing = [row for fingerprint, row in known if fingerprint not in theirs]
        missing = [row for row in missing if page.first <= _page_of(row) < page.end]
        return _rows(missing), tuple(fingerprint for fingerprint in theirs if fingerprint not in ours)


def _bucket_of(row: Row) -> int:
    return _page_of(row) >> BUCKET_BITS


def _page_of(row: Row) -> int:
    """Return the digest prefix by which a row is paged. Rows without live content sort after all prefixes."""
    gone = isinstance(row, Record) and row.state is not State.LIVE
    if isinstance(row, Member) or gone or row.digest == NO_DIGEST:
        return PREFIXES
    return int.from_bytes(row.digest[:PREFIX_BYTES], "big")


def _rows(rows: Sequence[Row]) -> Rows:
    return Rows(
        tuple(row for row in rows if isinstance(row, Record)),
        tuple(row for row in rows if isinstance(row, Holding)),
        tuple(row for row in rows if isinstance(row, Member)),
    )


def _bounded[Indexed: (str, bytes), Value](
    answers: dict[Indexed, tuple[Value, ...]],
) -> dict[Indexed, tuple[Value, ...]] | None:
    return answers if sum(map(len, answers.values())) <= MANY_ROWS_MAX else None


def _pages[Key: (RecordKey, HoldingKey, str), Value](
    table: dict[Key, Value], page_rows: int
) -> Iterator[tuple[Value, ...]]:
    keys = sorted(table)
    for start in range(0, len(keys), page_rows):
        yield tuple(table[key] for key in keys[start : start + page_rows])


def _insert[Indexed: (str, bytes), Key: (RecordKey, HoldingKey, str)](
    index: dict[Indexed, tuple[Key, ...]], at: Indexed, key: Key
) -> None:
    """Add a key to an index entry, which is a short sorted tuple so that snapshots can share it."""
    keys = list(index[at]) if at in index else []
    insort(keys, key)
    index[at] = tuple(keys)


def _remove[Indexed: (str, bytes), Key: (RecordKey, HoldingKey, str)](
    index: dict[Indexed, tuple[Key, ...]], at: Indexed, key: Key
) -> None:
    """Remove a key from an index entry if it is there, and delete an empty entry."""
    if at in index:
        index[at] = tuple(entry for entry in index[at] if entry != key)
        if not index[at]:
            del index[at]
