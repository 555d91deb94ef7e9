"""The manifest's only writer. Transactions are serial, atomic, and durable on return.

A row that SQLite rejects is stored in the table `quarantine` and reported, and the other rows are committed. A disk
failure raises `ManifestFailedError` and applies nothing.

Rows are written on the event loop, many per statement, because a thread would lose the GIL several times per row. Only
the steps that can block run in a thread.
"""

# ruff: noqa: S608 - statements are put together from this package's own constants; values are always bound

import asyncio
import sqlite3
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from protocol.errors import Code, SporeError
from protocol.messages import TableRows
from protocol.values import Batch, Hlc
from storage.manifest.counters import CLEAR_NOTES, READ_NOTES, SCHEMA, ChangeCounter
from storage.manifest.file import REBUILD, SET_FACT
from storage.manifest.lookups import ThreadLookups
from storage.manifest.row_writer import RowWriter, wait_out
from storage.manifest.rows import same_digest
from storage.manifest.sketch_store import CLEAR_TAIL, LAST_NOTE, NOTE, SAVE, SketchStore
from storage.manifest.snapshot_pages import sift
from storage.manifest.writes import ADD_HOLDING, ADD_RECORD, PUT_HOLDING, PUT_RECORD, single_rows, statements

QUARANTINE_ROWS_MAX = 1_000  # the newest rows are kept: enough to diagnose a peer that sends bad rows
ROW_TEXT_MAX = 4_096  # fits a record with the longest name and full metadata
MESSAGE_ROW_MAX = 300  # characters of a row in a log message
WRITER_CACHE_KIB = 1_024  # the inner pages of the indexes; the kernel caches the rest
SPILL_KIB = 4_096  # a transaction that changes more pages spills into SQLite's log, which is only slower
TABLES_CACHE_KIB = 24_576  # during snapshot sync, which touches the whole index of a million digests
LOG_BYTES_KEPT = 64 << 20  # SQLite truncates its log to this size at a checkpoint
CHECKPOINT_PAGES = 4_000  # 8 or 16 MB: digests are random, so a page can be rewritten several times per checkpoint


# Exceptions that are caused by a bad row, not by the disk.
_POISON = (
    sqlite3.IntegrityError,
    sqlite3.DataError,
    sqlite3.InterfaceError,
    sqlite3.ProgrammingError,
    ArithmeticError,
    AttributeError,
    TypeError,
    ValueError,
)

_LAST_HLC = "SELECT value FROM facts WHERE key = 'last_hlc'"
_CLEAR_FACT = "DELETE FROM facts WHERE key = ?"
_ADD_TOTAL = (
    "INSERT INTO totals (kind, artifacts, bytes) VALUES (?, ?, ?) ON CONFLICT (kind) DO UPDATE "
    "SET artifacts = artifacts + excluded.artifacts, bytes = bytes + excluded.bytes"
)
_PUT_CHUNKS = (
    "INSERT INTO chunks (digest, leaves) VALUES (?, ?) ON CONFLICT (digest) DO UPDATE SET leaves = excluded.leaves"
)
_DROP_CHUNKS = (
    "DELETE FROM chunks WHERE digest = ?1 AND NOT EXISTS (SELECT 1 FROM places WHERE digest = ?1) "
    f"AND NOT EXISTS (SELECT 1 FROM records WHERE {same_digest('digest', '?1')} AND state = 0)"
)
_LAST_WITHDRAWN = (
    "SELECT max(seq) FROM (SELECT seq FROM holdings WHERE present = 0 AND seq > ? AND seq < ? ORDER BY seq LIMIT ?)"
)
_FORGET_WITHDRAWN = (
    "DELETE FROM holdings WHERE present = 0 AND seq > ? AND seq <= ? AND (seq < ? OR NOT EXISTS "
    f"(SELECT 1 FROM records WHERE {same_digest('records.digest', 'holdings.digest')} AND state = 0))"
)
FORGOTTEN_ROWS = 1_000  # examined per transaction: about ten milliseconds
_PUT_ASIDE = "INSERT INTO quarantine (row, reason) VALUES (?, ?) ON CONFLICT DO NOTHING"
_TRIM_ASIDE = (
    "DELETE FROM quarantine WHERE id <= (SELECT id FROM quarantine ORDER BY id DESC "
    f"LIMIT 1 OFFSET {QUARANTINE_ROWS_MAX})"
)


class ManifestFailedError(SporeError):
    """A transaction could not be written, and nothing of it was applied."""

    code = Code.MANIFEST_ERROR


@dataclass(frozen=True, slots=True)
class Quarantined:
    row: object
    reason: str


@dataclass(frozen=True, slots=True)
class Applied:
    """The result of a commit: everything was applied except the `refused` rows."""

    refused: tuple[Quarantined, ...] = ()

    @property
    def quarantined(self) -> tuple[str, ...]:
        return tuple(
            f"a manifest row cannot be stored and is quarantined ({found.reason}): {ascii(found.row)[:MESSAGE_ROW_MAX]}"
            for found in self.refused
        )


@dataclass(eq=False)
class Writer:
    """Owns the writing connection. A lock keeps the transactions of concurrent tasks apart."""

    _path: Path
    _connection: RowWriter
    _counter: ChangeCounter
    _thread_catalog: ThreadLookups
    _sketch_store: SketchStore

    def __post_init__(self) -> None:
        self._writing = asyncio.Lock()
        self._open = True
        self.needs_check = False  # a disk error occurred, so the next start checks the file

    async def configure(self) -> None:
        """Configure the connection. Call this once, before the first transaction."""
        for pragma in (
            "synchronous=FULL",  # a commit must survive a power loss; group commit amortizes the fsync
            f"cache_size=-{WRITER_CACHE_KIB}",
            f"cache_spill=-{SPILL_KIB}",
            f"journal_size_limit={LOG_BYTES_KEPT}",
            f"wal_autocheckpoint={CHECKPOINT_PAGES}",
            "temp_store=MEMORY",
        ):
            await self._connection.execute(f"PRAGMA {pragma}")
        for statement in SCHEMA:
            await self._connection.execute(statement)

    async def apply(self, batches: Sequence[Batch]) -> Applied:
        """Commit batches in one transaction. Rows that SQLite rejects are quarantined and reported."""
        async with self._writing:
            self._check_open()
            try:
                await self._transaction(lambda: self._write(batches))
                return Applied()
            except _POISON:
                return Applied(tuple(await self._transaction(lambda: self._write_separately(batches))))

    async def take(self, pages: Sequence[TableRows], more: bool) -> list[tuple[TableRows, TableRows]]:
        """Commit the new rows of a peer's pages in one transaction. Return (inserted, remaining) rows per page."""
        async with self._writing:
            self._check_open()
            await self._connection.execute(f"PRAGMA cache_size=-{TABLES_CACHE_KIB}")
            sifted = []
            try:
                sifted = await self._transaction(lambda: self._take(pages))
            except _POISON:  # the caller retries through `apply`, which quarantines the bad row
                return [(TableRows(), page) for page in pages]
            finally:
                if not (sifted and more):
                    await self._connection.execute(f"PRAGMA cache_size=-{WRITER_CACHE_KIB}")
            return sifted

    async def set_fact(self, key: str, value: str | None) -> None:
        async with self._writing:
            self._check_open()
            await self._transaction(lambda: self._put_fact(key, value))

    async def forget_withdrawn(self, after: Hlc, before: Hlc, expired: Hlc) -> Hlc | None:
        async with self._writing:
            self._check_open()
            return await self._transaction(lambda: self._forget_withdrawn(after, before, expired))

    async def leave(self) -> None:
        """Commit pending chunk lists and mark the file clean, unless it is closed. Raises `ManifestFailedError`."""
        async with self._writing:
            if self._open:
                self._open = False
                await self._transaction(lambda: self._put_fact("clean", "0" if self.needs_check else "1"), leaving=True)

    def _check_open(self) -> None:
        if not self._open:
            raise ManifestFailedError(f"the manifest {self._path} is closed: nothing can be committed any more")

    async def _transaction[T](self, work: Callable[[], Awaitable[T]], leaving: bool = False) -> T:
        """Run `work` between BEGIN and COMMIT. Any exception, including cancellation, rolls back."""
        leaves = self._thread_catalog.waiting_leaves()
        saving = self._sketch_store.due(leaving)
        self._counter.begin(0)  # reset, in case BEGIN is interrupted
        try:
            await self._connection.execute("BEGIN IMMEDIATE")
            stamps = await self._connection.execute_fetchall(_LAST_HLC)
            self._counter.begin(int(stamps[0][0]) if stamps else 0)
            if saving:
                await self._connection.execute(SAVE, (self._sketch_store.sketch.to_bytes(),))
                await self._connection.execute(CLEAR_TAIL)
            result = await work()
            await self._settle()
            await self._connection.executemany(_PUT_CHUNKS, leaves.items())
            await self._connection.execute("COMMIT")
        except BaseException as error:
            await wait_out(rolling_back := asyncio.ensure_future(self._roll_back()))
            rolling_back.result()
            await self._sync_sketch(saving)
            if isinstance(error, sqlite3.Error) and not isinstance(error, _POISON):
                self.needs_check = True
                raise ManifestFailedError(self._message(error)) from error
            raise
        self._thread_catalog.leaves_committed(leaves)
        self._sketch_store.committed(self._counter.counts, saving)
        return result

    async def _sync_sketch(self, saving: bool) -> None:
        """Update the in-memory summary of row hashes if an interrupted transaction was committed after all."""
        counts = self._counter.counts
        try:
            last_note = (await self._connection.execute_fetchall(LAST_NOTE))[0][0]
        except sqlite3.Error:  # the disk is failing; the next start reloads the sketch
            self.needs_check = True
            return
        if counts.note and counts.note == last_note:
            self._sketch_store.committed(counts, saving)

    async def _roll_back(self) -> None:
        """Roll back, even if a cancelled BEGIN is still queued in the writer's thread."""
        try:
            await self._connection.execute("ROLLBACK")
        except sqlite3.Error:
            # Either no transaction is open (SQLite rolls back by itself on a full disk), or the disk failed again. The
            # caller reports the original error, and the next BEGIN shows whether it persists.
            return

    def _message(self, problem: sqlite3.Error) -> str:
        code = getattr(problem, "sqlite_errorname", "") or type(problem).__name__
        if code == "SQLITE_FULL":
            return f"the manifest {self._path} cannot grow, the disk is full: free space on its file system"
        if code.startswith(("SQLITE_CORRUPT", "SQLITE_NOTADB")):
            return f"the manifest {self._path} is damaged ({problem}): {REBUILD}"
        advice = "check the disk and its quota, then restart the agent"  # SQLite reports EDQUOT as an I/O error
        return f"the manifest {self._path} cannot be written ({code}: {problem}): {advice}"

    async def _write(self, batches: Sequence[Batch]) -> None:
        self._counter.stamp(batches)
        counted = {PUT_RECORD: self._counter.new_records, PUT_HOLDING: self._counter.new_holdings}
        for statement, rows in statements(batches):
            await self._connection.executemany(statement, rows, counted.get(statement))

    async def _take(self, pages: Sequence[TableRows]) -> list[tuple[TableRows, TableRows]]:
        """Insert a peer's new rows in SQLite's thread while this thread computes their hashes and totals."""
        sifted = []
        for page in pages:
            new, known = await self._connection.in_thread(partial(sift, page=page))
            puts = ((ADD_RECORD, new.records), (ADD_HOLDING, new.holdings))
            await self._connection.put_beside(puts, partial(self._counter.add_new, new))
            sifted.append((new, known))
        return sifted

    async def _write_separately(self, batches: Sequence[Batch]) -> list[Quarantined]:
        """Write the batches separately, then row by row, to isolate and quarantine the rows that SQLite rejects."""
        aside: list[Quarantined] = []
        for batch in batches:
            if await self._try([batch]) is None:
                continue
            for row, single in single_rows(batch):
                reason = await self._try([single])
                if reason is not None:
                    aside.append(Quarantined(row, reason))
        texts = ((ascii(found.row)[:ROW_TEXT_MAX], found.reason) for found in aside)
        await self._connection.executemany(_PUT_ASIDE, texts)
        await self._connection.execute(_TRIM_ASIDE)
        return aside

    async def _try(self, batches: Sequence[Batch]) -> str | None:
        """Write inside a savepoint. Return None on success; else roll back and return the reason."""
        await self._connection.execute("SAVEPOINT apart")
        mark = self._counter.mark()
        try:
            await self._write(batches)
        except _POISON as error:
            await self._connection.execute("ROLLBACK TO apart")
            self._counter.back_to(mark)
            return f"{type(error).__name__}: {ascii(str(error))[1:-1]}"[:ROW_TEXT_MAX]
        finally:
            if self._connection.in_transaction:
                await self._connection.execute("RELEASE apart")
        return None

    async def _settle(self) -> None:
        """Write the counters, and delete the chunk lists that nothing refers to."""
        notes = await self._connection.execute_fetchall(READ_NOTES)
        self._counter.add(notes[0][0])
        await self._connection.execute(CLEAR_NOTES)
        counts = self._counter.counts
        await self._connection.executemany(_DROP_CHUNKS, [(digest,) for digest in counts.loose])
        await self._connection.executemany(_ADD_TOTAL, [(kind, *change) for kind, change in counts.kinds.items()])
        if counts.added or counts.removed:
            await self._connection.execute(NOTE, self._sketch_store.note(counts))
        await self._connection.execute(SET_FACT, ("last_hlc", str(counts.last_hlc)))

    async def _forget_withdrawn(self, after: Hlc, before: Hlc, expired: Hlc) -> Hlc | None:
        rows = await self._connection.execute_fetchall(_LAST_WITHDRAWN, (after, before, FORGOTTEN_ROWS))
        last: Hlc | None = rows[0][0]
        await self._connection.execute(_FORGET_WITHDRAWN, (after, last, expired))
        return last

    async def _put_fact(self, key: str, value: str | None) -> None:
        if value is None:
            await self._connection.execute(_CLEAR_FACT, (key,))
        else:
            await self._connection.execute(SET_FACT, (key, value))
