"""The manifest: a node's SQLite database of records, holdings, members and local locations.

It has four connections: the event loop's reader for bounded lookups (`ManifestReader`), the writer, an aiosqlite reader
for scans and CLI queries, and a locked reader for worker threads (`thread_catalog`). Each transaction is atomic, and
durable when `apply` returns.
"""

# ruff: noqa: S608 - statements are put together from this package's own column lists; values are always bound

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import cast

import aiosqlite

from protocol.messages import TableRows
from protocol.names import FOLDER_KIND
from protocol.sketch.fingerprints import cluster_key
from protocol.sketch.sketch import Sketch
from protocol.values import COPIES_ASKED, Batch, Digest, Hlc, Holding, NodeId, Place, Record, Rows
from storage.manifest.counters import ChangeCounter
from storage.manifest.file import prepare
from storage.manifest.lookups import BUSY_SECONDS, ManifestReader, ThreadLookups, connect_reader, listed_record
from storage.manifest.queries import Queries
from storage.manifest.row_writer import RowWriter
from storage.manifest.rows import (
    HOLDING_COLUMNS,
    MEMBER_COLUMNS,
    RECORD_COLUMNS,
    RECORD_WIDTH,
    Row,
    holding_of,
    member_of,
    meta_has,
    record_of,
)
from storage.manifest.set_diff import SetDiff
from storage.manifest.sketch_store import SketchStore
from storage.manifest.writer import Applied, ManifestFailedError, Writer

__all__ = ["Manifest", "ManifestFailedError", "Page"]

PAGE_ROWS_MAX = 1_000  # rows converted at once on the event loop: a few milliseconds

Page = tuple[tuple[Record, tuple[Holding, ...]], ...]
START = ("", -1, "")  # sorts before every record key

# The caller sorts the result. SQLite would write a copy of each record per holding to a temporary file.
_SCAN = (
    f"WITH page AS (SELECT {RECORD_COLUMNS} FROM records WHERE (name, hlc, origin) > (?, ?, ?) "
    "ORDER BY name, hlc, origin LIMIT ?) "
    "SELECT page.*, held.digest, held.node, held.store, held.seq, held.present FROM page "
    "LEFT JOIN holdings AS held ON held.digest = page.digest AND held.present = 1"
)
# `likeness` is NULL for a record that must be returned. It has only the part of a path that differs from the name.
# With min(), the other columns come from the row of the minimum: https://sqlite.org/lang_select.html#bareagg
_SCAN_DISTINCT = f"""
WITH page AS (
    SELECT rowid AS id, name, hlc, origin, digest, replace(name, '{FOLDER_KIND}/', '') AS called,
        state = 0 AND hlc < ?5 AND NOT instr(name, '~')
        AND NOT {meta_has(COPIES_ASKED)} AS plain
    FROM records WHERE (name, hlc, origin) > (?1, ?2, ?3) ORDER BY name, hlc, origin LIMIT ?4
), compared AS (
    SELECT id, hlc, CASE WHEN plain AND called NOT GLOB 'spore*' AND name < (SELECT max(name) FROM page)
        AND (SELECT count(*) FROM records WHERE name = page.name) = 1
    THEN substr(called, 1, instr(called, '/')) || origin || '/' || (
        SELECT CASE WHEN count(*) > 1 THEN group_concat(node || hex(store)) END
        FROM holdings WHERE digest = page.digest AND present = 1
    ) || (
        SELECT CASE count(*) WHEN 0 THEN '' WHEN 1 THEN max(CASE WHEN path GLOB '.spore/*' THEN '.'
            WHEN instr(called, path) THEN '<' || replace(called, path, '')
            ELSE '>' || replace(path, substr(called, instr(called, '/')), '') END) END
        FROM (SELECT path FROM places WHERE digest = page.digest LIMIT 2)
    ) END AS likeness FROM page
), chosen AS (
    SELECT {RECORD_COLUMNS}, omitted FROM (
        SELECT id, min(hlc), count(*) - 1 AS omitted FROM compared GROUP BY coalesce(likeness, id)
    ) CROSS JOIN records ON records.rowid = id
)
SELECT chosen.*, held.digest, held.node, held.store, held.seq, held.present FROM chosen
LEFT JOIN holdings AS held ON held.digest = chosen.digest AND held.present = 1
"""
_RECORD_PAGE = (
    f"SELECT {RECORD_COLUMNS} FROM records WHERE (name, hlc, origin) > (?, ?, ?) ORDER BY name, hlc, origin LIMIT ?"
)
_DESCRIBED_PAGE = (
    f"SELECT {RECORD_COLUMNS} FROM records WHERE (name, hlc, origin) > (?, ?, ?) AND (name GLOB 'spore*' "
    "OR state <> 0 OR EXISTS (SELECT 1 FROM places WHERE digest = records.digest)) ORDER BY name, hlc, origin LIMIT ?"
)
_HOLDING_PAGE = (
    f"SELECT {HOLDING_COLUMNS} FROM holdings WHERE (digest, node, store) > (?, ?, ?) "
    "ORDER BY digest, node, store LIMIT ?"
)
_MEMBER_PAGE = f"SELECT {MEMBER_COLUMNS} FROM members WHERE node > ? ORDER BY node LIMIT ?"
_NEWEST_BELOW = (
    f"SELECT {RECORD_COLUMNS} FROM records WHERE rowid IN (SELECT rowid FROM records WHERE name > ? AND name < ? "
    "ORDER BY hlc DESC, origin DESC LIMIT ?) ORDER BY hlc DESC, origin DESC"
)


def _page_of(rows: list[Row], holding_at: int) -> Page:
    """Group the rows of a join, each a record and possibly a holding, in key order."""
    by_key: dict[Row, tuple[Record, list[Holding]]] = {}
    for row in rows:
        key = row[:3]
        if key not in by_key:
            by_key[key] = (record_of(row[:RECORD_WIDTH]), [])
        if row[holding_at] is not None:
            by_key[key][1].append(holding_of(row[holding_at:]))
    page = [by_key[key] for key in sorted(by_key)]
    return tuple((record, tuple(sorted(holdings))) for record, holdings in page)


class Manifest(ManifestReader):
    """A node's SQLite index. Create it with `open`. Only `thread_catalog` may be used outside the event loop."""

    def __init__(
        self,
        path: Path,
        boot: int,
        reader: sqlite3.Connection,
        thread_catalog: ThreadLookups,
        writer: Writer,
        scanner: aiosqlite.Connection,
        sketch_store: SketchStore,
        cluster: str,
    ) -> None:
        super().__init__(reader)
        self.path = path
        self.boot = boot  # how often the file has been opened
        self.thread_catalog = thread_catalog
        self.queries = Queries(scanner)
        self._writer = writer
        self._scanner = scanner
        self._sketch_store = sketch_store
        self.set_diff = SetDiff(
            self._all, cluster_key(cluster), lambda: sketch_store.sketch.fold()[0], sketch_store.removed
        )
        self._closers = AsyncExitStack()

    @classmethod
    async def open(cls, path: Path, *, cluster: str, node: NodeId) -> Manifest:
        """Open, create or migrate the manifest of `node`. Raises `ManifestRejectedError` or `ManifestDamagedError`."""
        boot = await asyncio.to_thread(prepare, path, cluster, node)
        async with AsyncExitStack() as closers:
            writing = RowWriter(path, BUSY_SECONDS)
            closers.push_async_callback(writing.close)
            thread_catalog = ThreadLookups(closers.enter_context(closing(connect_reader(path, any_thread=True))))
            reader = closers.enter_context(closing(connect_reader(path)))
            # aiosqlite opens and closes its connection in its own thread.
            scanner = await closers.enter_async_context(
                aiosqlite.Connection(lambda: connect_reader(path), iter_chunk_size=64)
            )
            sketch_store = await asyncio.to_thread(SketchStore.load, path, cluster)
            writer = Writer(path, writing, ChangeCounter(cluster, node), thread_catalog, sketch_store)
            await writer.configure()
            manifest = cls(path, boot, reader, thread_catalog, writer, scanner, sketch_store, cluster)
            manifest._closers = closers.pop_all()
        return manifest

    async def close(self) -> None:
        """Commit pending chunk lists, mark the file clean and close all connections. Idempotent.

        Raises `ManifestFailedError` if the commit fails; the connections are closed anyway.
        """
        try:
            await self._writer.leave()
        finally:
            await self._closers.aclose()

    async def apply(self, batches: Sequence[Batch]) -> Applied:
        """Durably commit batches in one transaction, and report the rows that were rejected.

        Batches apply in order, each with its deletions first (see `writes`). Raises `ManifestFailedError` if the write
        fails; then nothing is applied.
        """
        return await self._writer.apply(batches)

    async def take(self, pages: Sequence[TableRows], more: bool = False) -> list[tuple[TableRows, TableRows]]:
        """Durably commit the new rows among a peer's validated pages, which contain none of this node's rows.

        Return (inserted rows, remaining rows) per page. A row remains if its name or key is already known; all remain
        if SQLite rejects any row. `more` keeps the larger cache for an immediate next call. Raises like `apply`.
        """
        return await self._writer.take(pages, more)

    async def forget_withdrawn(self, after: Hlc, before: Hlc, expired: Hlc) -> Hlc | None:
        """Examine a batch of retracted holdings between two timestamps. Return the next `after`, or None at the end.

        A row is deleted if no live record has its digest, or if it is older than `expired`. It only overrides older
        holdings of the same node. As with tombstones, no peer has such holdings after 120 days.
        """
        return await self._writer.forget_withdrawn(after, before, expired)

    def sketch(self) -> Sketch:
        """Return the set-reconciliation summary of all committed rows. Read-only, and for the event loop only."""
        return self._sketch_store.sketch

    def newest_below(self, prefix: str, limit: int) -> list[Record]:
        """Return the newest records below a prefix, newest first. SQLite reads only the keys of the others."""
        return list(map(listed_record, self._rows(_NEWEST_BELOW, f"{prefix}/", f"{prefix}0", limit)))

    # Facts

    def last_hlc(self) -> int:
        """Return the highest hybrid logical clock value of any row that this node wrote, or 0."""
        return int(self.fact("last_hlc") or 0)

    def scanned(self) -> bool:
        """Return whether the first scan has finished. Only after it does an unknown file count as new."""
        return self.fact("scanned") == "1"

    async def set_scanned(self) -> None:
        await self.set_fact("scanned", "1")

    async def set_fact(self, key: str, value: str | None) -> None:
        """Durably set a node-local key-value entry, or delete it with None. Raises `ManifestFailedError`."""
        await self._writer.set_fact(key, value)

    # Chunk lists and locations, for worker threads

    def load_leaves(self, digest: Digest) -> Sequence[Digest] | None:
        """Return a digest's chunk hashes, committed or queued; None if there are none. Thread-safe."""
        return self.thread_catalog.load_leaves(digest)

    def places_of(self, digest: Digest) -> tuple[Place, ...]:
        """Return the committed local locations of a digest. Thread-safe."""
        return self.thread_catalog.places(digest)

    # Pages

    async def scan(self, after: tuple[str, int, str], limit: int) -> tuple[Page, bool]:
        """Return up to `limit` records after a key, with their present holdings, and whether this is the last page.

        Begin with `START`. Raises `ManifestFailedError` if the file cannot be read.
        """
        page = _page_of(await self._all(_SCAN, (*after, limit + 1)), RECORD_WIDTH)
        return page[:limit], len(page) <= limit

    async def scan_distinct(self, after: tuple[str, int, str], limit: int, before: Hlc) -> tuple[Page, bool, int]:
        """Like `scan`, but omit old records that are like another (see `protocol.effects.Scan`), and count those."""
        rows = await self._all(_SCAN_DISTINCT, (*after, limit, before))
        page = _page_of(rows, RECORD_WIDTH + 1)
        omitted = sum({row[:3]: row[RECORD_WIDTH] for row in rows}.values())
        return page, len(page) + omitted < limit, omitted

    async def described_records(self, after: tuple[str, int, str], limit: int) -> tuple[Record, ...]:
        """Return a page of records for the root's catalog. It leaves out the files that only other nodes store."""
        return tuple(map(record_of, await self._all(_DESCRIBED_PAGE, (*after, limit))))

    async def rows_pages(self, page_rows: int = PAGE_ROWS_MAX) -> AsyncIterator[Rows]:
        """Yield all committed rows in pages, including withdrawn holdings.

        Records come last, so that the receiver knows their holders and does not consider them under-replicated. Each
        page is a separate read, so a slow receiver keeps no transaction open. Rows that are committed behind the cursor
        are missed here; gossip sends them.
        """
        after: tuple[object, ...] = ("",)
        while rows := await self._all(_MEMBER_PAGE, (*after, page_rows)):
            after = rows[-1][:1]
            yield Rows(members=tuple(map(member_of, rows)))
        after = (b"", "", b"")
        while rows := await self._all(_HOLDING_PAGE, (*after, page_rows)):
            after = rows[-1][:3]
            yield Rows(holdings=tuple(map(holding_of, rows)))
        after = START
        while rows := await self._all(_RECORD_PAGE, (*after, page_rows)):
            after = rows[-1][:3]
            yield Rows(records=tuple(map(record_of, rows)))

    async def _all(self, statement: str, parameters: Sequence[object] = ()) -> list[Row]:
        try:
            return cast(list[Row], await self._scanner.execute_fetchall(statement, parameters))
        except (sqlite3.Error, ValueError) as error:  # aiosqlite raises ValueError for a closed connection
            self._writer.needs_check = True
            raise ManifestFailedError(f"the manifest {self.path} cannot be read ({error}): check the disk") from error
