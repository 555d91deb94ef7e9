"""One test interface for both catalogs, the agent's over SQLite and the simulator's, and sample rows."""

import inspect
import tempfile
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from hypothesis import strategies as st

from protocol.catalog import Catalog
from protocol.messages import Prints
from protocol.sketch.cells import Cells
from protocol.sketch.fingerprints import cluster_key, holding_fingerprint, member_fingerprint, record_fingerprint
from protocol.sketch.sketch import Sketch
from protocol.values import NO_DIGEST, Batch, Digest, Holding, HoldingKey, Member, Place, Record, RecordKey, Rows, State
from simulations.engine.manifest import CELLS, MemoryCatalog
from storage.manifest.manifest import Manifest, Page

CLUSTER = "contract"
NODE = "alpha"
D1, D2, D3 = (bytes([number]) * 32 for number in (1, 2, 3))
S1, S2, S3 = (bytes([number]) * 16 for number in (1, 2, 3))


class Actor:
    """A catalog, with the operations that change it."""

    def __init__(self, catalog: Manifest | MemoryCatalog) -> None:
        self.catalog: Catalog = catalog
        self._both = catalog

    async def apply(self, *batches: Batch) -> None:
        outcome = self._both.apply(batches)
        if inspect.isawaitable(outcome):
            assert (await outcome).refused == ()

    async def scan(self, after: tuple[str, int, str], limit: int) -> tuple[Page, bool]:
        outcome = self._both.scan(after, limit)
        return await outcome if isinstance(outcome, Coroutine) else outcome

    async def pages(self, page_rows: int) -> list[Rows]:
        pages = self._both.rows_pages(page_rows)
        if isinstance(pages, AsyncIterator):
            return [page async for page in pages]
        return list(pages)

    async def rows_of(self, fingerprints: list[int]) -> list[object]:
        if isinstance(self._both, MemoryCatalog):
            found = [self._both.rows_of(fingerprints)]
        else:
            found = [rows async for rows in self._both.set_diff.rows_of(fingerprints)]
        return [row for rows in found for row in (*rows.records, *rows.holdings, *rows.members)]

    async def fingerprint_pages(self) -> list[Prints]:
        if isinstance(self._both, MemoryCatalog):
            return list(self._both.fingerprint_pages(10))
        return [page async for page in self._both.set_diff.fingerprint_pages()]

    async def compare(self, page: Prints) -> tuple[Rows, tuple[int, ...]]:
        if isinstance(self._both, MemoryCatalog):
            return self._both.compare(page)
        return await self._both.set_diff.compare(page)

    def last_hlc(self) -> int:
        return self._both.last_hlc()


@asynccontextmanager
async def over_sqlite() -> AsyncIterator[Actor]:
    with tempfile.TemporaryDirectory() as folder:
        manifest = await Manifest.open(Path(folder) / "manifest.db", cluster=CLUSTER, node=NODE)
        try:
            yield Actor(manifest)
        finally:
            await manifest.close()


@asynccontextmanager
async def in_memory() -> AsyncIterator[Actor]:
    yield Actor(MemoryCatalog(CLUSTER, NODE))


def record(name: str = "model/a.pth", hlc: int = 100, origin: str = "alpha", **changes: Any) -> Record:
    return replace(Record(name, hlc, origin, D1, D2, 10), **changes)


def holding(digest: Digest = D1, node: str = "alpha", store: bytes = S1, seq: int = 1, present: bool = True) -> Holding:
    return Holding(node, store, digest, seq, present)


def place(path: str, digest: Digest = D1, **changes: Any) -> Place:
    return replace(Place(path, digest, 1, 2, 10, 1_700_000_000_000_000_000), **changes)


def put(*rows: Record | Holding | Member | Place) -> Batch:
    return Batch(
        Rows(
            tuple(row for row in rows if isinstance(row, Record)),
            tuple(row for row in rows if isinstance(row, Holding)),
            tuple(row for row in rows if isinstance(row, Member)),
        ),
        tuple(row for row in rows if isinstance(row, Place)),
    )


def prints_of(*rows: Record | Holding | Member) -> list[int]:
    """Return the fingerprints of these rows, without retracted holdings."""
    key = cluster_key(CLUSTER)
    prints = [record_fingerprint(key, row) for row in rows if isinstance(row, Record)]
    prints += [holding_fingerprint(key, row) for row in rows if isinstance(row, Holding) and row.present]
    return prints + [member_fingerprint(key, row) for row in rows if isinstance(row, Member)]


def recount(*rows: Record | Holding | Member) -> Cells:
    """Compute the sketch of these rows from scratch."""
    sketch = Sketch(cluster_key(CLUSTER), CELLS)
    sketch.apply(prints_of(*rows))
    return sketch.cells(0, CELLS)


def cells_of(actor: Actor) -> Cells:
    return actor.catalog.sketch().cells(0, CELLS)


NUMBERED = [bytes([number * 6]) * 32 for number in range(40)]


few = st.integers(min_value=0, max_value=3)
names = st.sampled_from(["model/a", "model/a/b", "game/alpha/x", "game/beta/\u00fc", "npz/\U0001f600"])
nodes = st.sampled_from(["alpha", "beta"])
digests = st.sampled_from([NO_DIGEST, D1, D2])
stores = st.sampled_from([S1, S2])
metas = st.sampled_from([(), (("k", "v"),), (("n", 1), ("m", -(1 << 62)))])
keys = st.builds(RecordKey, names, few, nodes)
records = st.builds(
    Record,
    names,
    few,
    nodes,
    digests,
    digests,
    few,
    few,
    st.sampled_from(State),
    st.sampled_from(["cluster", "peers"]),
    metas,
)
holdings = st.builds(Holding, nodes, stores, digests, few, st.booleans())
members = st.builds(Member, nodes, few, role=st.sampled_from(["worker", "training"]), store=stores)
paths = st.sampled_from(["a", "a/b", "b"])
places = st.builds(Place, paths, digests, few, few, few, few, st.booleans())


def some(rows: st.SearchStrategy[Any]) -> st.SearchStrategy[tuple[Any, ...]]:
    return st.lists(rows, max_size=6).map(tuple)


rows_of_all = st.builds(Rows, some(records), some(holdings), some(members))
stated = some(holdings.map(lambda row: row.key))
batches_strategy = st.builds(Batch, rows_of_all, some(places), some(keys), some(paths), stated)
groups = st.lists(st.lists(batches_strategy, max_size=4), min_size=1, max_size=4)


def answers(catalog: Catalog) -> list[object]:
    """Return a catalog's result for every lookup that the random histories can affect."""
    all_names = ["model/a", "model/a/b", "game/alpha/x", "game/beta/\u00fc", "npz/\U0001f600"]
    found: list[object] = [
        catalog.sketch().cells(0, CELLS),
        catalog.members(),
        [catalog.member(node) for node in ("alpha", "beta")],
    ]
    found += [catalog.versions(name) for name in all_names]
    found += [catalog.versions_of(all_names), catalog.statements_of([D1, D2, D3]), catalog.places_at(["a", "b"])]
    found += [catalog.places_among([D1, D2, D3]), catalog.sharers_among([D1, D2, D3])]
    found += [catalog.checksums_of([D1, D2, D3, D1])]
    found += [catalog.stored(after, limit) for after in (b"", D1) for limit in (1, 100)]
    stores = sorted({holding.store for digest in (D1, D2, D3) for holding in catalog.statements(digest)})
    found += [catalog.held_in(store, [D1, D2, D3]) for store in stores]
    found += [catalog.below(prefix, limit) for prefix in ("model", "model/a", "game") for limit in (1, 100)]
    found += [catalog.place(path) for path in ("a", "a/b", "b")]
    for digest in (NO_DIGEST, D1, D2):
        found += [
            catalog.statements(digest),
            catalog.sharers(digest),
            catalog.holdings(digest),
            catalog.places(digest),
        ]
        found += [catalog.holding(HoldingKey(digest, node, store)) for node in ("alpha", "beta") for store in (S1, S2)]
    return found
