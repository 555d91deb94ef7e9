"""The manifest's writing connection. It writes rows on the event loop and waits for the disk in a thread.

SQLite releases and reacquires the GIL several times per row. Next to a busy thread, 768 rows take half as long on the
loop as in a separate thread. Rows are therefore written on the loop, many per statement, in slices that let other tasks
run. COMMIT, ROLLBACK and a contended BEGIN run in a dedicated thread. The interface is a subset of aiosqlite's.
"""

# ruff: noqa: S608 - statements are put together from this package's own constants; values are always bound

import asyncio
import re
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import batched, chain
from pathlib import Path
from typing import Any

from storage.manifest.rows import Row

SLICE_ROWS = 1_000  # at most 25 ms of work per loop iteration; under load an iteration takes longer anyway
FEW_ROWS = 8  # fewer rows are not worth yielding to the loop
ROWS_PER_STATEMENT = 256  # 2,560 parameters for records; SQLite allows 32,766
ROWS_PER_TURN = 2_048  # rows per statement in the thread, which waits for the GIL after each statement
KEYED = re.compile(r"INSERT INTO (\w+) \((\w+), (\w+), (\w+)")
INSERTED = re.compile(r"VALUES (\(\?(?:, \?)*\))")
WAITING = ("BEGIN", "COMMIT", "ROLLBACK")  # statements that may wait for a lock or the disk


# Without this adapter, `sqlite3` looks up two missing methods on every bytes parameter.
sqlite3.register_adapter(bytes, bytes)


class RowWriter:
    """The manifest's writing connection. The caller's lock must ensure that only one task uses it at a time."""

    def __init__(self, path: Path, timeout_seconds: float) -> None:
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="manifest")
        self._database = sqlite3.connect(path, timeout=timeout_seconds, isolation_level=None, check_same_thread=False)
        self._patient = f"PRAGMA busy_timeout={int(timeout_seconds * 1000)}"

    @property
    def in_transaction(self) -> bool:
        return self._database.in_transaction

    async def execute(self, statement: str, parameters: Sequence[Any] = ()) -> None:
        if statement.startswith("BEGIN") and self._begins_at_once(statement):
            return
        if statement.startswith(WAITING):
            await self._in_thread(lambda: self._database.execute(statement, parameters))
        else:
            self._database.execute(statement, parameters)

    def _begins_at_once(self, statement: str) -> bool:
        """Try to begin without waiting. This fails only if another process holds the lock."""
        self._database.execute("PRAGMA busy_timeout=0")
        try:
            self._database.execute(statement)
        except sqlite3.OperationalError:
            return False
        finally:
            self._database.execute(self._patient)
        return True

    async def execute_fetchall(self, statement: str, parameters: Sequence[Any] = ()) -> list[Any]:
        return self._database.execute(statement, parameters).fetchall()

    async def executemany(self, statement: str, rows: Iterable[Row], new: list[Row] | None = None) -> None:
        """Execute a statement for many rows, batching INSERTs and yielding to the loop after each slice.

        Rows with new keys are appended to `new`. Triggers report all other changes (see counters.py).
        """
        all_new = True
        for part in batched(rows, SLICE_ROWS, strict=False):
            if new is None:
                self._write(statement, part)
            elif all_new and (all_new := self._insert_new(statement, part)):
                new += part
            else:
                new += self._insert_mixed(statement, part)
            if len(part) > FEW_ROWS:
                await asyncio.sleep(0)

    async def in_thread[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Run slow work that returns few rows in the connection's thread."""
        return await self._in_thread(lambda: work(self._database))

    async def put_beside(self, puts: Iterable[tuple[str, Sequence[Row]]], meanwhile: Callable[[], None]) -> None:
        """Insert rows in the connection's thread while the callback `meanwhile` runs in the calling thread."""
        await self._in_thread(lambda: [self._write(*put, ROWS_PER_TURN) for put in puts], meanwhile)

    def _write(self, statement: str, rows: Sequence[Row], together: int = ROWS_PER_STATEMENT) -> int:
        """Write rows and return the number changed, not counting triggers."""
        marks = INSERTED.search(statement)
        if marks is None:
            return self._database.executemany(statement, rows).rowcount
        begin, row_marks, end = statement[: marks.start(1)], marks[1], statement[marks.end(1) :]
        at = changed = 0
        while at < len(rows):  # batches are powers of two, so that few distinct statements are prepared
            count = min(together, 1 << ((len(rows) - at).bit_length() - 1))
            several = f"{begin}{', '.join([row_marks] * count)}{end}"
            fields = list(chain.from_iterable(rows[at : at + count]))
            changed += self._database.execute(several, fields).rowcount
            at += count
        return changed

    def _insert_new(self, statement: str, rows: Sequence[Row]) -> bool:
        """Insert the rows if all are new (each changes one row and no trigger fires); else roll back."""
        self._database.execute("SAVEPOINT slice")
        before = self._database.total_changes
        all_new = self._write(statement, rows) == len(rows) == self._database.total_changes - before
        if not all_new:
            self._database.execute("ROLLBACK TO slice")
        self._database.execute("RELEASE slice")
        return all_new

    def _insert_mixed(self, statement: str, rows: Sequence[Row]) -> list[Row]:
        known = self._known_keys(statement, rows)
        new = {row[:3]: row for row in reversed(rows) if row[:3] not in known}  # the first row of each key wins
        inserted = list(new.values())
        self._write(statement, inserted)
        self._write(statement, [row for row in rows if new.get(row[:3]) is not row])
        return inserted

    def _known_keys(self, statement: str, rows: Sequence[Row]) -> set[Row]:
        """Return the rows' keys (their first three columns) that exist in the INSERT's table."""
        found = KEYED.match(statement)
        assert found is not None, "the tables whose new rows are counted have keys of three columns"
        table, *columns = found.groups()
        # Pad to a power of two: `sqlite3` keeps 128 prepared statements, and one of these takes up to half a megabyte.
        count = 1 << (len(rows) - 1).bit_length()
        padding = [rows[-1]] * (count - len(rows))
        marks = ", ".join(["(?, ?, ?)"] * count)
        alike = " AND ".join(f"{column} = asked.column{number}" for number, column in enumerate(columns, 1))
        asked = f"SELECT {', '.join(columns)} FROM (VALUES {marks}) AS asked CROSS JOIN {table} ON {alike}"
        return set(self._database.execute(asked, [field for row in (*rows, *padding) for field in row[:3]]))

    async def close(self) -> None:
        await self._in_thread(self._database.close)
        self._thread.shutdown(wait=True)

    async def _in_thread[T](self, work: Callable[[], T], meanwhile: Callable[[], None] = lambda: None) -> T:
        """Run work in the thread. A cancelled caller still waits for it, so the connection is never shared."""
        running = asyncio.get_running_loop().run_in_executor(self._thread, work)
        try:
            meanwhile()
            return await asyncio.shield(running)
        except BaseException:
            await wait_out(running)
            raise


async def wait_out(running: asyncio.Future[Any]) -> None:
    """Wait for work on the connection, even if the caller is cancelled again, as by a halt and then a stop."""
    while not running.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([running])
