"""An in-memory cache of manifest lookups, which avoids about nine queries in ten.

The core is the manifest's only writer, so `committed` keeps the cache correct by applying each durable batch as
storage/manifest/writes.py does. An entry is evicted if the effect of a batch on it cannot be determined here.

A lookup by digest may already include some uncommitted batches. Applying those again is harmless, because batches are
applied in order and the last one wins. The state of a name or path *before* a batch must be exact, since it tells which
digests the batch affects. A lookup by name or path is therefore not cached while a batch that changes it is in flight
(`begin`). The cache is cleared after a failed commit or a rejected row.

Memory: five tables of at most `TABLE_BYTES`. Most entries are smaller than they count, so all take about 10 MB
during a burst. Unused entries expire, or the dropped rows of a busy stream would keep the tables full.
"""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import filterfalse
from typing import Any

from protocol.caching import BoundedCache
from protocol.catalog import STATEMENTS_MAX, Catalog, Dated, StoredPage
from protocol.sketch.sketch import Sketch
from protocol.values import (
    Batch,
    Digest,
    Holding,
    HoldingKey,
    Member,
    NodeId,
    Place,
    Record,
    RecordKey,
    State,
    StoreId,
    memory_of,
    newer,
)

KEPT_MAX = 8_192  # entries per table: the number of small artifacts that a burst has in flight
ENTRY_BYTES = 2_048  # the least that an entry counts, so that empty results do not fill a table
TABLE_BYTES = KEPT_MAX * ENTRY_BYTES  # or the parts of ten large databases, which each of their snapshots looks up
GENERATION_MS = 60_000  # an entry stays this long after its last use, and so from one pruning to the next
ROW_BYTES = 400  # of a holding or a place
ANSWER_ROWS_MAX = 16  # an artifact has few copies and versions; longer results are not cached
LONG_ANSWERS_MAX = 4  # except the files of a few contents that many names have, such as empty marker files


def _bytes_of_records(records: tuple[Record, ...]) -> int:
    return max(ENTRY_BYTES, sum(map(memory_of, records)))


def _bytes_of_rows(rows: tuple[object, ...]) -> int:
    return max(ENTRY_BYTES, ROW_BYTES * len(rows))


class CatalogCache:
    """A `Catalog` that caches the lookups of another."""

    def __init__(self, catalog: Catalog, current_nodes: Callable[[], Collection[NodeId]]) -> None:
        self._catalog = catalog
        self._versions: BoundedCache[str, tuple[Record, ...]] = BoundedCache(TABLE_BYTES, _bytes_of_records)
        self._statements: BoundedCache[Digest, tuple[Holding, ...]] = BoundedCache(TABLE_BYTES, _bytes_of_rows)
        # The statements of these digests are too many to prefetch.
        self._crowded: BoundedCache[Digest, bool] = BoundedCache(TABLE_BYTES, lambda flag: ENTRY_BYTES)
        self.current_nodes = current_nodes  # all but the gone rentals
        self._sharers: BoundedCache[Digest, tuple[Record, ...]] = BoundedCache(TABLE_BYTES, _bytes_of_records)
        self._places: BoundedCache[Digest, tuple[Place, ...]] = BoundedCache(TABLE_BYTES, _bytes_of_rows)
        self._many_places: dict[Digest, list[Place]] = {}  # the longer results, which are never truncated
        self._at: BoundedCache[str, tuple[Place, ...]] = BoundedCache(TABLE_BYTES, _bytes_of_rows)  # one place, or none
        self._changing: dict[str, int] = {}  # the number of in-flight batches that change each name or path
        self._folders: dict[str, tuple[dict[str, Any], set[str]]] = {}  # see `parsed_below`; with the changed names
        self._generation = 0
        self.resets = 0  # how often the manifest has changed in an unknown way

    # --- lookups ---

    def record(self, key: RecordKey) -> Record | None:
        versions = self._versions.get(key.name)
        if versions is None:
            return self._catalog.record(key)
        for version in versions:  # a generator is three times slower, and this runs ten times per artifact
            if version.key == key:
                return version
        return None

    def versions(self, name: str) -> tuple[Record, ...]:
        return _lookup(self._versions, name, self._catalog.versions, name not in self._changing)

    def sharers(self, digest: Digest) -> tuple[Record, ...]:
        return _lookup(self._sharers, digest, self._catalog.sharers)

    def statements(self, digest: Digest) -> tuple[Holding, ...]:
        """Return the announcements for a digest. If there are very many, only those of gone rentals are left out."""
        first = _lookup(self._statements, digest, self._catalog.statements)
        if len(first) < STATEMENTS_MAX:
            return first
        self._crowded.put(digest, True)
        return tuple(dict.fromkeys((*first, *self.statements_by(digest, self.current_nodes()))))

    def statements_by(self, digest: Digest, nodes: Collection[NodeId]) -> tuple[Holding, ...]:
        return self._catalog.statements_by(digest, nodes)

    def holding(self, key: HoldingKey) -> Holding | None:
        statements = () if self._crowded.get(key.digest) else self.statements(key.digest)
        for holding in statements:
            if holding.node == key.node and holding.store == key.store:
                return holding
        return self._catalog.holding(key) if self._crowded.get(key.digest) else None

    def holdings(self, digest: Digest) -> tuple[Holding, ...]:
        return tuple([holding for holding in self.statements(digest) if holding.present])

    def places(self, digest: Digest) -> tuple[Place, ...]:
        if digest in self._many_places:
            return tuple(self._many_places[digest])
        places = _lookup(self._places, digest, self._catalog.places)
        if len(places) > ANSWER_ROWS_MAX:
            if len(self._many_places) >= LONG_ANSWERS_MAX:
                del self._many_places[next(iter(self._many_places))]
            self._many_places[digest] = list(places)
        return places

    def place(self, path: str) -> Place | None:
        found = _lookup(self._at, path, self._load_place, path not in self._changing)
        return found[0] if found else None

    def _load_place(self, path: str) -> tuple[Place, ...]:
        place = self._catalog.place(path)
        return () if place is None else (place,)

    def below(self, prefix: str, limit: int) -> tuple[Record, ...]:
        return self._catalog.below(prefix, limit)

    def parsed_below[Answer](self, prefix: str, limit: int, parse: Callable[[Record], Answer | None]) -> list[Answer]:
        """Parse the newest live record of each name below a prefix, and leave out None. Only changed names are read.

        All calls for one prefix must pass the same pure function. The names of batches in flight are read too, because
        a catch-up ends as soon as the manifest has the rows, which is before `committed` is called.
        """
        if prefix not in self._folders:
            self._folders[prefix] = {}, {each.name for each in self.below(prefix, limit)}
        parsed, changed = self._folders[prefix]
        changed.update(name for name in self._changing if name.startswith(f"{prefix}/"))
        for name in sorted(changed):
            parsed.pop(name, None)
            versions = self._catalog.versions(name)
            if versions and versions[0].state is State.LIVE and (answer := parse(versions[0])) is not None:
                parsed[name] = answer
        changed.clear()
        return [*parsed.values()]

    def oldest(self, prefix: str, after: Dated, before_ms: int, limit: int) -> list[Dated]:
        return self._catalog.oldest(prefix, after, before_ms, limit)

    def held_after(self, after: Digest, limit: int) -> list[tuple[Digest, bool]]:
        return self._catalog.held_after(after, limit)

    def stored(self, after: Digest, limit: int) -> StoredPage:
        return self._catalog.stored(after, limit)

    def held_in(self, store: StoreId, digests: Collection[Digest]) -> list[Digest]:
        return self._catalog.held_in(store, digests)

    def member(self, node: NodeId) -> Member | None:
        return self._catalog.member(node)

    def members(self) -> tuple[Member, ...]:
        return self._catalog.members()

    def sketch(self) -> Sketch:
        return self._catalog.sketch()

    # --- multi-key lookups ---

    def expect(
        self,
        names: Collection[str] = (),
        digests: Collection[Digest] = (),
        paths: Collection[str] = (),
        placed: Collection[Digest] = (),
        shared: Collection[Digest] = (),
    ) -> None:
        """Prefetch in bulk: versions of `names`, holders of `digests`, and local files by path or digest (`placed`).

        `shared` names the digests whose live records are needed. A single key is not prefetched.
        """
        still = self._changing
        _prefetch(self._versions, (name for name in names if name not in still), self._catalog.versions_of)
        _prefetch(self._statements, filterfalse(self._crowded.get, digests), self._catalog.statements_of)
        _prefetch(self._places, placed, self._catalog.places_among)
        _prefetch(self._sharers, shared, self._catalog.sharers_among)
        _prefetch(self._at, (path for path in paths if path not in still), self._load_places)

    def drop_statements(self, digests: Iterable[Digest]) -> None:
        """Evict the cached holdings of digests that will not be looked up again soon."""
        for digest in digests:
            self._statements.drop(digest)

    def versions_of(self, names: Collection[str]) -> dict[str, tuple[Record, ...]] | None:
        return self._catalog.versions_of(names)

    def sharers_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Record, ...]] | None:
        return self._catalog.sharers_among(digests)

    def checksums_of(self, digests: Collection[Digest]) -> dict[Digest, int]:
        return self._catalog.checksums_of(digests)

    def statements_of(self, digests: Collection[Digest]) -> dict[Digest, tuple[Holding, ...]] | None:
        return self._catalog.statements_of(digests)

    def places_among(self, digests: Collection[Digest]) -> dict[Digest, tuple[Place, ...]] | None:
        return self._catalog.places_among(digests)

    def places_at(self, paths: Collection[str]) -> dict[str, Place]:
        return self._catalog.places_at(paths)

    def _load_places(self, paths: Collection[str]) -> dict[str, tuple[Place, ...]] | None:
        found = self._catalog.places_at(paths)
        return {path: (found[path],) if path in found else () for path in paths}

    # --- updates ---

    def begin(self, batch: Batch) -> None:
        """Stop caching the names and paths that a batch changes until `committed` or `ended` is called for it."""
        for label in _labels(batch):
            self._changing[label] = self._changing.get(label, 0) + 1

    def ended(self, batch: Batch) -> None:
        """Note that a batch is no longer in flight, without applying it."""
        for label in _labels(batch):
            left = self._changing.pop(label) - 1
            if left:
                self._changing[label] = left

    def tick(self, now_ms: int) -> None:
        """Evict the entries that have not been used for a whole generation."""
        generation = now_ms // GENERATION_MS
        if generation != self._generation:
            self._generation = generation
            for table in (self._versions, self._statements, self._sharers, self._places, self._at):
                table.age()

    def forget(self) -> None:
        self.resets += 1
        self._folders = {}
        for table in (self._versions, self._statements, self._sharers, self._places, self._many_places, self._at):
            table.clear()

    def committed(self, batch: Batch) -> None:
        """Update the cache with a committed batch, deletions first, as the manifest does."""
        self.ended(batch)
        for prefix, (_, changed) in self._folders.items():
            changed.update(name for name in _labels(batch) if name.startswith(f"{prefix}/"))
        for key in batch.forget_records:
            self._drop_record(key)
        for path in batch.forget_places:
            self._put_place(path, None)
        for forgotten in batch.forget_holdings:
            self._drop_withdrawn(forgotten)
        for record in batch.rows.records:
            self._put_record(record)
        for holding in batch.rows.holdings:
            self._put_holding(holding)
        for place in batch.places:
            self._put_place(place.path, place)

    def _drop_record(self, key: RecordKey) -> None:
        before = self._versions.get(key.name)
        if before is None:
            self._sharers.clear()  # the record's digest is unknown here
            return
        for version in before:
            if version.key == key:
                self._sharers.drop(version.digest)
        _keep(self._versions, key.name, tuple(version for version in before if version.key != key))

    def _put_record(self, record: Record) -> None:
        before = self._versions.get(record.name)
        if before is None:
            self._sharers.clear() if record.state is not State.LIVE else self._sharers.drop(record.digest)
            return
        if not before:
            self._versions.put(record.name, (record,))
            self._share(record)
            return
        key = record.key
        ours = next((version for version in before if version.key == key), None)
        if ours is not None and record.state <= ours.state:
            return
        others = [version for version in before if version is not ours]
        ranked = sorted([*others, record], key=lambda version: version.order, reverse=True)
        _keep(self._versions, record.name, tuple(ranked))
        if ours is not None:
            self._sharers.drop(ours.digest)
        self._share(record)

    def _share(self, record: Record) -> None:
        before = self._sharers.get(record.digest)
        if before is not None and record.state is State.LIVE:
            others = [sharer for sharer in before if sharer.key != record.key]
            _keep(self._sharers, record.digest, tuple(sorted([*others, record], key=lambda r: r.key)))

    def _put_holding(self, holding: Holding) -> None:
        before = self._statements.get(holding.digest)
        if before is None:
            return
        if not before:  # a fast path for a third of the rows that a new node receives
            self._statements.put(holding.digest, (holding,))
            return
        ours = next((h for h in before if h.node == holding.node and h.store == holding.store), None)
        if newer(ours, holding):
            others = [statement for statement in before if statement is not ours]
            ordered = sorted([*others, holding], key=lambda h: (h.node, h.store))
            _keep(self._statements, holding.digest, tuple(ordered))

    def _drop_withdrawn(self, key: HoldingKey) -> None:
        before = self._statements.get(key.digest)
        if before is not None:
            _keep(self._statements, key.digest, tuple(h for h in before if h.present or h.key != key))

    def _put_place(self, path: str, place: Place | None) -> None:
        for digest, many in self._many_places.items():
            index = bisect_left(many, path, key=lambda each: each.path)
            if index < len(many) and many[index].path == path:
                del many[index]
            if place is not None and place.digest == digest:
                many.insert(index, place)
        before = self._at.get(path)
        if before is None:
            self._places.clear()  # the path's previous digest is unknown here
        for old in before or ():
            self._change_places(old.digest, path, None)
        self._at.put(path, () if place is None else (place,))
        if place is not None:
            self._change_places(place.digest, path, place)

    def _change_places(self, digest: Digest, path: str, place: Place | None) -> None:
        before = self._places.get(digest)
        if before is not None:
            others = [other for other in before if other.path != path]
            added = others if place is None else [*others, place]
            _keep(self._places, digest, tuple(sorted(added, key=lambda p: p.path)))


def _labels(batch: Batch) -> Iterator[str]:
    """Yield the names and paths that a batch changes. If a name equals a path, the only cost is a cache miss."""
    for key in batch.forget_records:
        yield key.name
    yield from batch.forget_places
    for record in batch.rows.records:
        yield record.name
    for place in batch.places:
        yield place.path


def _lookup[Key, Answer](
    kept: BoundedCache[Key, tuple[Answer, ...]],
    key: Key,
    look_up: Callable[[Key], tuple[Answer, ...]],
    keep: bool = True,
) -> tuple[Answer, ...]:
    answer = kept.get(key)
    if answer is None:
        answer = look_up(key)
        if keep:
            _keep(kept, key, answer)
    return answer


def _keep[Key, Answer](kept: BoundedCache[Key, tuple[Answer, ...]], key: Key, answer: tuple[Answer, ...]) -> None:
    """Cache a result unless it is long: a long one may be truncated, and then batches cannot keep it correct."""
    if len(answer) <= ANSWER_ROWS_MAX:
        kept.put(key, answer)
    else:
        kept.drop(key)


def _prefetch[Key, Answer](
    kept: BoundedCache[Key, tuple[Answer, ...]],
    keys: Iterable[Key],
    look_up: Callable[[Collection[Key]], dict[Key, tuple[Answer, ...]] | None],
) -> None:
    """Load the uncached keys, at most as many as the table holds without evicting them again."""
    unknown = [key for key in dict.fromkeys(keys) if kept.get(key) is None][: KEPT_MAX // 2]
    if len(unknown) > 1:
        for key, answer in (look_up(unknown) or {}).items():
            _keep(kept, key, answer)
