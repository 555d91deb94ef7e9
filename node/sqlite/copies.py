"""Queries the immutable database copies that this node stores. It never opens a live database."""

import asyncio
import os
import re
import sqlite3
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal, NamedTuple

from node.base.files.stability import has_log
from node.sqlite.checks import load_schema
from node.sqlite.row_sample import quoted
from node.sqlite.snapshot import NotADatabaseError, connect_at_rest
from protocol.caching import BoundedCache
from protocol.errors import NO_REASON, Code, Reason, SporeError, code_of
from protocol.values import Digest
from storage.blobstore.blobs import Blob, FileBlob, InlineBlob, whole
from storage.blobstore.blobstore import BlobStore
from storage.errors import FileGoneError
from storage.portable.sqlite_files import SQLITE_MAGIC

AT_ONCE = 2  # concurrent queries; replication has priority on the disk
COUNTS_BYTES = 10 << 20  # half of it holds 20,000 cached row counts
COUNT_BYTES = 256
ANY_SIZE = 1 << 62
COUNTED_BYTES_MAX = 4 << 20  # for a search: counting such a database takes a millisecond
KEY_CHARACTERS_MAX = 256  # also for table and column names; keeps a request below 16 KiB
TIME_IS_UP = Reason(Code.TIMEOUT, "the time was up before it was looked into")  # sent to peers, which compare the text

_INTEGER = re.compile(r"-?[0-9]{1,19}")
# Views and virtual tables are excluded, because they would run code from the file.
_TABLE = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name = ? COLLATE NOCASE"
_COLUMN = "SELECT 1 FROM pragma_table_xinfo(?) WHERE name = ? COLLATE NOCASE"
_SIZE = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"

# Opens the database of a stream's snapshot in a thread. Its argument says when to stop.
Opener = Callable[[Callable[[], bool]], AbstractContextManager[sqlite3.Connection]]


@dataclass(frozen=True, slots=True)
class RowQuery:
    """A query for a table's row count and, if `key` is set, for whether the column contains it.

    A count reads the whole table, so a database of more than `counted_bytes_max` gets none.
    """

    table: str
    column: str
    key: str | None = None
    counted_bytes_max: int = ANY_SIZE


class QueryResult(NamedTuple):
    """The result for one database. `skipped` means that no copy has the table; after `failed`, another copy may work.
    `rows` is None if the key was not found, or the rows were not counted.
    """

    state: Literal["done", "skipped", "failed"]
    has_key: bool = False
    rows: int | None = None
    why: Reason = NO_REASON


class _NotAtRest(SporeError):
    code = Code.FILE_IN_USE


class Copies:
    """Runs SQLite queries on this node's database replicas. Call it on the event loop; it reads in its own threads."""

    def __init__(
        self,
        blobstore: BlobStore,
        stopping: Callable[[], bool],
        opener_of: Callable[[Digest], Awaitable[Opener | None]],
    ) -> None:
        self._blobstore = blobstore
        self._stopping = stopping
        self.opener_of = opener_of  # see `node.capture.live`
        self._threads = ThreadPoolExecutor(AT_ONCE, thread_name_prefix="rows")
        self._counts: BoundedCache[tuple[Digest, RowQuery], QueryResult] = BoundedCache(
            COUNTS_BYTES, lambda _: COUNT_BYTES
        )

    def counted(self, digest: Digest, question: RowQuery) -> QueryResult | None:
        """Return a cached row count. Entries never expire, because a digest's content never changes."""
        return self._counts.get((digest, question))

    def remember(self, digest: Digest, question: RowQuery, result: QueryResult) -> None:
        if question.key is None and result.state != "failed":
            self._counts.put((digest, question), result)

    async def look(self, digests: Sequence[Digest], question: RowQuery, seconds: float) -> list[QueryResult]:
        """Query the local database copy for each digest, and return one result each, within `seconds`."""
        until, answers = time.monotonic() + seconds, []
        for digest in digests:
            result = self.counted(digest, question) or await self._look_up(digest, question, until)
            self.remember(digest, question, result)
            answers.append(result)
        return answers

    async def _look_up(self, digest: Digest, question: RowQuery, until: float) -> QueryResult:
        opener = await self.opener_of(digest) or partial(self._opened_stored, digest)
        return await self.look_through(opener, question, until - time.monotonic())

    async def look_into(self, blob: Blob, question: RowQuery, seconds: float) -> QueryResult:
        """Query a database that was downloaded for this search."""
        return await self.look_through(partial(self._opened, blob), question, seconds)

    async def look_through(self, opener: Opener, question: RowQuery, seconds: float) -> QueryResult:
        """Open a database in a thread, and query it within `seconds`."""
        until = time.monotonic() + seconds
        left = threading.Event()

        def stop() -> bool:
            return left.is_set() or self._stopping() or time.monotonic() > until

        try:
            async with asyncio.timeout(seconds):  # the threads may be busy with other queries
                loop = asyncio.get_running_loop()
                return await loop.run_in_executor(self._threads, self._query, opener, question, stop)
        except TimeoutError:
            return QueryResult("failed", why=TIME_IS_UP)
        finally:
            left.set()

    def _query(self, opener: Opener, question: RowQuery, stop: Callable[[], bool]) -> QueryResult:
        try:
            with opener(stop) as connection:
                return _answer(connection, question)
        except NotADatabaseError:
            return QueryResult("skipped", why=Reason(Code.UNSUPPORTED_FILE, "it is not a SQLite database"))
        except (sqlite3.Error, SporeError, OSError) as error:
            code = Code.DATA_DAMAGED if isinstance(error, sqlite3.Error) else code_of(error)
            return QueryResult(
                "failed", why=TIME_IS_UP if stop() else Reason(code, f"its copy cannot be read: {error}")
            )

    @contextmanager
    def _opened_stored(self, digest: Digest, stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
        blob = self._blobstore.open_blob(digest)
        if blob is None:
            raise FileGoneError("the file is missing")
        with closing(blob), self._opened(blob, stop) as connection:
            yield connection

    @contextmanager
    def _opened(self, blob: Blob, stop: Callable[[], bool]) -> Iterator[sqlite3.Connection]:
        """Open a blob as a database. On exit, raise if the file was modified or replaced during the query."""
        beginning = bytearray(len(SQLITE_MAGIC))
        blob.read_into(memoryview(beginning), 0)
        if beginning != SQLITE_MAGIC:
            blob.check()
            raise NotADatabaseError
        if isinstance(blob, InlineBlob):  # stored in the WAL; RHEL 9's SQLite lacks `deserialize`
            with tempfile.NamedTemporaryFile(prefix="spore-find-") as file:
                file.write(whole(blob))
                file.flush()
                with closing(connect_at_rest(Path(file.name), stop)) as connection:
                    yield connection
            return
        path = self._blobstore.store.root / blob.place.path if isinstance(blob, FileBlob) else None
        if path is None or has_log(str(path)):
            raise _NotAtRest("a program has it open")
        with closing(connect_at_rest(path, stop)) as connection:
            yield connection
        blob.check()
        if not os.path.samestat(os.fstat(blob.fileno()), os.stat(path)):
            raise _NotAtRest("a newer version replaced the file during the query")


def _answer(connection: sqlite3.Connection, question: RowQuery) -> QueryResult:
    table, column = question.table, question.column
    custom = load_schema(connection)
    if connection.execute(_TABLE, (table,)).fetchone() is None:
        return QueryResult("skipped", why=Reason(Code.NOT_FOUND, f"it has no table {table}"))
    if connection.execute(_COLUMN, (table, column)).fetchone() is None:
        return QueryResult("skipped", why=Reason(Code.NOT_FOUND, f"its table {table} has no column {column}"))
    if question.key is not None:
        forms = _forms(question.key)
        marks = ", ".join("?" * len(forms))
        compared = f"t.{quoted(column)}" + " COLLATE BINARY" * _mentions(connection, table, custom)
        search = f"SELECT 1 FROM {quoted(table)} AS t WHERE {compared} IN ({marks}) LIMIT 1"  # noqa: S608
        if connection.execute(search, forms).fetchone() is None:
            return QueryResult("done")
    (size_bytes,) = connection.execute(_SIZE).fetchone()
    if size_bytes > question.counted_bytes_max:
        return QueryResult("done", question.key is not None)
    (rows,) = connection.execute(f"SELECT count(*) FROM {quoted(table)}").fetchone()  # noqa: S608 - it is quoted
    return QueryResult("done", question.key is not None, rows)


def _mentions(connection: sqlite3.Connection, table: str, collations: Sequence[str]) -> bool:
    """Return whether a table's definition names one of these collations. Its keys can then only be matched exactly."""
    named = "SELECT 1 FROM sqlite_schema WHERE name = ? COLLATE NOCASE AND instr(lower(sql), lower(?))"
    return any(connection.execute(named, (table, collation)).fetchone() for collation in collations)


def _forms(key: str) -> list[object]:
    """Return the ways in which a key may be stored: as text, as an integer, or as the bytes of a hash or UUID."""
    forms: list[object] = [key, key.encode()]
    if _INTEGER.fullmatch(key) and str(number := int(key)) == key and number.bit_length() < 64:
        forms.append(number)
    with suppress(ValueError):
        forms += [binary] if len(binary := bytes.fromhex(key.replace("-", ""))) >= 8 else []
    return forms
