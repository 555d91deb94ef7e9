"""Searches replicated SQLite databases for a key, and counts their rows."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial
from heapq import nlargest

from node.agent.agent import Agent
from node.agent.api import responses as r
from node.agent.api.live_reader import Segments
from node.agent.api.permissions import require_readable
from node.agent.api.reader import open_blob, release_blob
from node.agent.api.snapshots import in_one_piece, newest_record, visible_artifacts
from node.agent.dbsearch.queries import is_usable
from node.agent.dbsearch.search import Database, Search
from node.base.ipc.errors import EXIT_USAGE, ApiError
from node.base.ipc.routes import Seconds, Selector, command
from node.replicas.live import marks
from node.replicas.live.stored_pages import open_copy_of
from node.sqlite.copies import ANY_SIZE, COUNTED_BYTES_MAX, KEY_CHARACTERS_MAX, TIME_IS_UP, QueryResult, RowQuery
from protocol.clock import modified_ns
from protocol.errors import NO_REASON, Code, Reason
from protocol.names import called, is_folder, kind_in
from protocol.values import Record

PAGE = 500  # databases in memory at once; their holders are looked up in one loop iteration
ARRIVING_MAX = 8  # the newest snapshots of a stream may still be on their way
LISTED_MAX = 1_000  # for matching and for unsearched databases each; the others are only counted


@dataclass(slots=True)
class _Sums:
    """Accumulates the results of one `find` over all pages."""

    found: list[Database] = field(default_factory=list)
    found_count: int = 0
    searched: int = 0
    unsearched: list[r.NameReason] = field(default_factory=list)
    unsearched_count: int = 0
    skipped_count: int = 0
    skipped_why: str = ""  # the reason for one of the skipped databases

    def add(self, page: list[Database]) -> None:
        found = [database for database in page if database.result and database.result.has_key]
        self.found = nlargest(LISTED_MAX, [*self.found, *found], key=lambda d: (modified_ns(d.record), d.record.order))
        self.found_count += len(found)
        for database in page:
            if database.why or database.result is None:
                self.leave_out([{"name": called(database.record.name), "why": database.why}])
            elif database.result.state == "skipped":
                self.skipped_count += 1
                self.skipped_why = f"{database.record.name}: {database.result.why}"
            else:
                self.searched += 1

    def leave_out(self, databases: list[r.NameReason]) -> None:
        self.unsearched_count += len(databases)
        self.unsearched += databases[: LISTED_MAX - len(self.unsearched)]


@dataclass(frozen=True)
class FindHandler:
    """Handles the requests that search replicated SQLite databases for a key (`find`) and count rows (`counts`)."""

    agent: Agent

    @command  # Finds the databases that contain a row.
    async def find(
        self,
        key: str,  # the row's id; a number as its digits
        user: int,
        glob: Selector | None = None,
        rows: str = "",  # `TABLE.COLUMN`; none: each kind's setting
        fetch: bool = False,  # fetch databases that no holder can search
        timeout_seconds: Seconds = 60.0,  # Stop and list the unsearched databases; 0: no limit.
    ) -> r.Find:
        if not is_usable(key):
            raise ApiError(f"an id has 1 to {KEY_CHARACTERS_MAX} characters and must be valid text", EXIT_USAGE)
        search, sums = self._search(fetch, timeout_seconds), _Sums()
        questions = self._questions(rows, key)
        new = await self._without_version(questions, glob)  # first, so that a new snapshot is not missed
        async for page in self._searched(search, questions, glob, user):
            sums.add(page)
        sums.leave_out(new)
        if sums.skipped_count and not (sums.searched or sums.unsearched_count):
            where = "check --rows" if rows else "check `rows` of its kind in the hosts file"
            raise ApiError(f"no database has this table and column ({sums.skipped_why}); {where}", EXIT_USAGE)
        return {
            "key": key,
            "found": [_facts(search, database) for database in sums.found],
            "found_count": sums.found_count,
            "searched": sums.searched,
            "unsearched": sums.unsearched,
            "unsearched_count": sums.unsearched_count,
            "skipped_count": sums.skipped_count,
            "not_asked": r.node_reasons(search.not_asked),
            "complete": not sums.unsearched_count,
        }

    @command  # Counts the rows of each database.
    async def counts(
        self,
        user: int,
        glob: Selector | None = None,
        rows: str = "",  # as for `find`
        fetch: bool = False,  # as for `find`
        timeout_seconds: Seconds = 60.0,  # as for `find`
    ) -> AsyncIterator[r.DatabaseRow]:
        search = self._search(fetch, timeout_seconds)
        async for page in self._searched(search, self._questions(rows, None), glob, user):
            for database in page:
                skipped = database.result is not None and database.result.state == "skipped" and not database.why
                yield {**_facts(search, database), "skipped": skipped}

    def _search(self, fetch: bool, timeout_seconds: float) -> Search:
        return Search(self.agent, self.agent.copies, timeout_seconds, self._fetch if fetch else None)

    def _questions(self, rows: str, key: str | None) -> dict[str, RowQuery]:
        """Return the query for each kind. Raises ApiError if no table and column are configured or given."""
        kinds = self.agent.fleet.kinds
        named = {kind.name: rows or kind.rows or "" for kind in kinds if kind.rows or (rows and kind.snapshot)}
        if not named:
            raise ApiError(
                "no kind says which column holds the ids; add `game: {rows: games.id}` below `kinds:` in the "
                "hosts file, with your table and column, or give --rows games.id",
                EXIT_USAGE,
            )
        return {kind: _question(text, key) for kind, text in sorted(named.items())}

    async def _searched(
        self, search: Search, questions: dict[str, RowQuery], glob: str | None, user: int
    ) -> AsyncIterator[list[Database]]:
        """Search the selected databases, and yield them a page at a time in name order."""
        for pattern in [glob] if glob else [f"{kind}/*" for kind in questions]:
            async for listed in visible_artifacts(self.agent, pattern, PAGE):
                records = (self._searchable(each.record) for each in listed if each.record.kind in questions)
                page = [Database(record, questions[record.kind]) for record in records]
                await search.through([database for database in page if await self._may_read(database, user)])
                yield page

    def _searchable(self, record: Record) -> Record:
        """Return a database's newest snapshot that another node can search, or its whole version if that is newer."""
        if not marks.is_paged(record):
            return in_one_piece(self.agent, record)
        view = self.agent.core.streams
        arrived = (index for index in view.snapshots(called(record.name))[:ARRIVING_MAX] if view.remote_copies(index))
        snapshot = next(arrived, record)
        whole = in_one_piece(self.agent, record)
        return whole if whole.order > snapshot.order else snapshot

    async def _without_version(self, questions: dict[str, RowQuery], glob: str | None) -> list[r.NameReason]:
        """List this node's selected databases that have no snapshot yet. Such databases on other nodes are unknown."""
        return [
            {"name": name, "why": why}
            for name, why in sorted((await self.agent.ingestor.databases.unsaved()).items())
            if kind_in(name) in questions and fnmatchcase(name, glob or "*") and not newest_record(self.agent, name)
        ]

    async def _may_read(self, database: Database, user: int) -> bool:
        """Whether the database is a single file that the user may read. If not, stores the reason in `database.why`."""
        try:
            if is_folder(database.record.name):
                database.why = Reason(Code.UNSUPPORTED_FILE, "it is a directory, and only single files are searched")
            elif user:
                await require_readable(self.agent, in_one_piece(self.agent, database.record), user)
        except ApiError:
            database.why = Reason(Code.PERMISSION_DENIED, "it is a private file of another user here")
        return not database.why

    async def _fetch(self, record: Record, question: RowQuery, seconds: float) -> QueryResult:
        try:
            async with asyncio.timeout(seconds):
                if marks.is_paged(record):
                    return await self._fetch_snapshot(record, question, seconds)
                blob, staged = await open_blob(self.agent, record)
                try:
                    return await self.agent.copies.look_into(blob, question, seconds)
                finally:
                    release_blob(self.agent, record, blob, staged)
        except TimeoutError:
            return QueryResult("failed", why=TIME_IS_UP)
        except ApiError as error:
            return QueryResult("failed", why=Reason(error.code, f"it cannot be fetched: {error.message}"))

    async def _fetch_snapshot(self, index: Record, question: RowQuery, seconds: float) -> QueryResult:
        segments = Segments(self.agent, index)
        opener = partial(open_copy_of, self.agent.blobstore, await segments.open())
        with closing(segments):
            return await self.agent.copies.look_through(opener, question, seconds)


def _question(rows: str, key: str | None) -> RowQuery:
    table, _, column = rows.rpartition(".")
    if not (is_usable(table) and is_usable(column)):
        raise ApiError(f"{rows[:80]!r} names no table and column; write them as in games.id", EXIT_USAGE)
    return RowQuery(table, column, key, ANY_SIZE if key is None else COUNTED_BYTES_MAX)


def _facts(search: Search, database: Database) -> r.DatabaseRow:
    record, result = database.record, database.result
    return {
        "name": called(record.name),
        "digest": record.digest.hex(),
        "size": marks.size_of(record) if marks.is_paged(record) else record.size,
        "origin": record.origin,
        "modified_at": modified_ns(record) / 1e9,
        "newest": result is None or not database.why,
        "rows": result.rows if result else None,
        "holders": search.holders(record),
        "why": database.why or (result.why if result else NO_REASON),
    }
