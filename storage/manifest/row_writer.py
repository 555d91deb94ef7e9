"""The writing connection of the manifest: rows on the loop's thread in slices, what may wait for the disk in a thread.

Every row that SQLite steps through gives up the interpreter several times and must win it back: beside a busy thread a
group of 768 rows takes half as long here as through a thread of its own. So rows are put many to a statement. Slices
let other work in. COMMIT, ROLLBACK and a BEGIN that has to wait for the lock run in a thread of this connection's own.

It has the part of aiosqlite's interface that `writer` uses; scans and questions stay with aiosqlite.
"""

# ruff: noqa: S608 - statements are put together from this package's own constants; values are always bound

from __future__ import annotations

import asyncio
import re
import sqlite3
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, islice
from pathlib import Path
from typing import Any, TypeVar

from storage.manifest.rows import Row

SLICE_ROWS = 1_000  # 25 ms of work at most between two turns of the loop; a turn under load takes longer than a slice
FEW_ROWS = 8  # take less time than a turn of the loop
ROWS_PER_STATEMENT = 256  # 2,560 parameters for records; SQLite takes 32,766
ROWS_PER_TURN = 2_048  # the same in the thread, which waits for the interpreter after each statement
KEYED = re.compile(r"INSERT INTO (\w+) \((\w+), (\w+), (\w+)")
INSERTED = re.compile(r"VALUES (\(\?(?:, \?)*\))")
WAITING = ("BEGIN", "COMMIT", "ROLLBACK")  # statements that may wait for a lock or the disk

T = TypeVar("T")

# Bytes are bound as they are, with or without this. Without, `sqlite3` first asks each for two methods in vain.
sqlite3.register_adapter(bytes, bytes)


class RowWriter:
    """Used by one task at a time; the manifest's lock sees to that."""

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
        """Begin without a thread, as nearly always, unless another process has the lock."""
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
        """As sqlite3's, many rows to a statement where it is an INSERT, with a turn of the loop after each slice.

        Those under whose keys there was nothing come to `new`. Of all others the triggers tell (see counters.py).
        """
        waiting, all_new = iter(rows), True
        while part := list(islice(waiting, SLICE_ROWS)):
            if new is None:
                self._write(statement, part)
            elif all_new and (all_new := self._insert_new(statement, part)):
                new += part
            else:
                new += self._insert_mixed(statement, part)
            if len(part) > FEW_ROWS:
                await asyncio.sleep(0)

    async def in_thread(self, work: Callable[[sqlite3.Connection], T]) -> T:
        """Whatever takes long and hands out few rows."""
        return await self._in_thread(lambda: work(self._database))

    async def put_beside(self, puts: Iterable[tuple[str, Sequence[Row]]], meanwhile: Callable[[], None]) -> None:
        """Put rows in the thread, each by its statement, and do other work in this one."""
        await self._in_thread(lambda: [self._write(*put, ROWS_PER_TURN) for put in puts], meanwhile)

    def _write(self, statement: str, rows: Sequence[Row], together: int = ROWS_PER_STATEMENT) -> int:
        """How many rows it changed, those of triggers left out."""
        marks = INSERTED.search(statement)
        if marks is None:
            return self._database.executemany(statement, rows).rowcount
        begin, row_marks, end = statement[: marks.start(1)], marks[1], statement[marks.end(1) :]
        at = changed = 0
        while at < len(rows):  # powers of two: few texts, each prepared once
            count = min(together, 1 << ((len(rows) - at).bit_length() - 1))
            several = f"{begin}{', '.join([row_marks] * count)}{end}"
            fields = list(chain.from_iterable(rows[at : at + count]))
            changed += self._database.execute(several, fields).rowcount
            at += count
        return changed

    def _insert_new(self, statement: str, rows: list[Row]) -> bool:
        """Put these rows if all of them are new, as they nearly always are, else none: new are as many as were changed,
        when no trigger has written anything."""
        self._database.execute("SAVEPOINT slice")
        before = self._database.total_changes
        all_new = self._write(statement, rows) == len(rows) == self._database.total_changes - before
        if not all_new:
            self._database.execute("ROLLBACK TO slice")
        self._database.execute("RELEASE slice")
        return all_new

    def _insert_mixed(self, statement: str, rows: list[Row]) -> list[Row]:
        """Put these rows; which of them are new."""
        known = self._known_keys(statement, rows)
        new = {row[:3]: row for row in reversed(rows) if row[:3] not in known}  # of several under a key the first
        self._write(statement, list(new.values()))
        self._write(statement, [row for row in rows if new.get(row[:3]) is not row])
        return list(new.values())

    def _known_keys(self, statement: str, rows: list[Row]) -> set[Row]:
        """Which of these rows' keys, their first three columns, are in the table that an INSERT is for."""
        found = KEYED.match(statement)
        assert found is not None, "the tables whose new rows are counted have keys of three columns"
        table, *columns = found.groups()
        marks = ", ".join(["(?, ?, ?)"] * len(rows))
        alike = " AND ".join(f"{column} = asked.column{number}" for number, column in enumerate(columns, 1))
        asked = f"SELECT {', '.join(columns)} FROM (VALUES {marks}) AS asked CROSS JOIN {table} ON {alike}"
        return set(self._database.execute(asked, [field for row in rows for field in row[:3]]))

    async def close(self) -> None:
        await self._in_thread(self._database.close)
        self._thread.shutdown(wait=True)

    async def _in_thread(self, work: Callable[[], T], meanwhile: Callable[[], None] = lambda: None) -> T:
        """A cancelled caller still waits for the thread: the connection is never used by two at once."""
        running = asyncio.get_running_loop().run_in_executor(self._thread, work)
        try:
            meanwhile()
            return await asyncio.shield(running)
        except BaseException:
            await asyncio.wait([running])
            raise
