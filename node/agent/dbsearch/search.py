"""Runs one query over the cluster's databases, each on one node that holds it.

If a holder fails, the next is asked, and after the last an older version is tried. A database that could not be queried
is reported as such, and never as lacking the key.
"""

import asyncio
import math
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from itertools import batched
from typing import TYPE_CHECKING

from node.agent.dbsearch.queries import DIGESTS_MAX, QueryFailedError, ask
from node.base.render.text import abridged
from node.sqlite.copies import TIME_IS_UP, Copies, QueryResult, RowQuery
from protocol.errors import NO_REASON, Code, Reason, reason_of
from protocol.names import called, is_composite
from protocol.retention.versions.removals import standing
from protocol.values import NodeId, Record

if TYPE_CHECKING:
    from node.context.context import AgentContext

NODES_AT_ONCE = 32  # connections per search
FETCHES_AT_ONCE = 2  # each needs staging space
REASONS_MAX = 3  # holders named in one explanation

Fetch = Callable[[Record, RowQuery, float], Awaitable[QueryResult]]


@dataclass(slots=True)
class Database:
    """One database in a search. `record` is the queried version, or the newest. `why` says why the newest failed."""

    record: Record
    question: RowQuery
    result: QueryResult | None = None
    why: Reason = NO_REASON
    tried: dict[NodeId, Reason] = field(default_factory=dict)  # holders that failed for this version


class Search:
    """Runs one query across the cluster's databases. `fetch`, if given, downloads one and queries it locally."""

    def __init__(self, context: AgentContext, copies: Copies, seconds: float, fetch: Fetch | None) -> None:
        self._context = context
        self._copies = copies
        self._until = time.monotonic() + seconds if seconds else math.inf
        self._fetch = fetch
        self._connections = asyncio.Semaphore(NODES_AT_ONCE)
        self._fetches = asyncio.Semaphore(FETCHES_AT_ONCE)
        self.not_asked: dict[NodeId, Reason] = {}  # holders that were needed and did not respond

    @property
    def _seconds(self) -> float:
        return self._until - time.monotonic()

    async def through(self, databases: Sequence[Database]) -> None:
        """Query each database, falling back to older versions. Sets `result`, and `why` if the newest failed."""
        newest = [database.record for database in databases]
        left = await self._versions(databases)
        for database in left:
            database.why = self._why(database)
        while left := [database for database in left if self._seconds > 0 and self._go_back(database)]:
            left = await self._versions(left)
        for database, record in zip(databases, newest, strict=True):
            if database.result is None:
                database.record = record

    def holders(self, record: Record) -> list[NodeId]:
        """Return the holders of a version, live nodes first."""
        nodes = {held.node for held in self._context.manifest.holdings(record.digest)}
        return sorted(nodes, key=lambda node: (not self._context.core.members.is_alive(node), node))

    async def _versions(self, databases: Sequence[Database]) -> list[Database]:
        """Query the selected version of each database. Return the databases that no node could query."""
        for database in databases:
            database.result = self._copies.counted(database.record.digest, database.question)
        while self._seconds > 0 and (assignments := self._assign(databases)):
            await asyncio.gather(*(self._ask(node, question, its) for (node, question), its in assignments.items()))
        await asyncio.gather(*(self._fetched(database) for database in databases if database.result is None))
        return [database for database in databases if database.result is None]

    def _assign(self, databases: Sequence[Database]) -> dict[tuple[NodeId, RowQuery], list[Database]]:
        """Assign each database to this node if it has a copy, and otherwise to the least loaded node that has one."""
        assignments: defaultdict[tuple[NodeId, RowQuery], list[Database]] = defaultdict(list)
        load = Counter[NodeId]()
        for database in databases:
            if database.result is None and (nodes := self._candidates(database)):
                if is_composite(database.record.name):  # its writer would have to assemble it first
                    nodes = [node for node in nodes if node != database.record.origin] or nodes
                node = self._context.node if self._context.node in nodes else min(nodes, key=load.__getitem__)
                load[node] += database.record.size
                assignments[node, database.question].append(database)
        return assignments

    def _candidates(self, database: Database) -> list[NodeId]:
        """List the untried nodes that store this version, or else its writer, which may have it only in its WAL."""
        holders, origin = self.holders(database.record), database.record.origin
        may_have_it = not holders or self._context.core.members.is_alive(origin)
        return self._left(database, holders) or self._left(database, [origin] * may_have_it)

    def _left(self, database: Database, nodes: list[NodeId]) -> list[NodeId]:
        for node in nodes:
            if node not in database.tried and (why := self.not_asked.get(node) or self._obstacle(node)):
                database.tried[node] = self.not_asked[node] = why
        return [node for node in nodes if node not in database.tried]

    def _obstacle(self, node: NodeId) -> Reason:
        if node == self._context.node:
            return NO_REASON
        if not self._context.core.members.is_alive(node):
            return Reason(Code.PEER_UNREACHABLE, "it is down")
        return NO_REASON if self._context.address_of(node) else Reason(Code.PEER_UNREACHABLE, "it only dials out")

    async def _ask(self, node: NodeId, question: RowQuery, databases: list[Database]) -> None:
        async with self._connections:
            for page in batched(databases, DIGESTS_MAX, strict=False):
                if node in self.not_asked or self._seconds <= 0:
                    return
                try:
                    answers = await self._answers(node, question, page)
                except QueryFailedError as error:
                    self.not_asked[node] = reason_of(error)
                    return
                for database, result in zip(page, answers, strict=True):
                    self._take(database, node, result)

    async def _answers(self, node: NodeId, question: RowQuery, page: Sequence[Database]) -> list[QueryResult]:
        context, digests = self._context, [database.record.digest for database in page]
        if node == context.node:
            return await self._copies.look(digests, question, self._seconds)
        if (address := context.address_of(node)) is None:
            raise QueryFailedError("it accepts no inbound connections")
        return await ask(context.contexts, node, address, digests, question, max(0.0, self._seconds))

    def _take(self, database: Database, node: NodeId, result: QueryResult) -> None:
        if result.state == "failed":
            database.tried[node] = result.why
        else:
            database.result = result
            self._copies.remember(database.record.digest, database.question, result)

    async def _fetched(self, database: Database) -> None:
        if self._fetch is None or not any(map(self._context.core.members.is_alive, database.tried)):
            return
        async with self._fetches:
            if self._seconds > 0:
                result = await self._fetch(database.record, database.question, self._seconds)
                self._take(database, self._context.node, result)

    def _why(self, database: Database) -> Reason:
        reasons = [f"{node}: {why}" for node, why in database.tried.items() if why != TIME_IS_UP]
        shown = abridged(reasons, "and {} more", REASONS_MAX)
        late = [TIME_IS_UP] if self._seconds <= 0 or len(reasons) < len(database.tried) else []
        return Reason(Code.TIMEOUT if late else Code.UNAVAILABLE, "; ".join([*late, *shown]))

    def _go_back(self, database: Database) -> bool:
        """Switch to the previous version, if any. A dead node may have replicated all versions except its last."""
        name = called(database.record.name)
        view = self._context.core.streams
        versions = [*view.snapshots(name), *standing(self._context.manifest.versions(name))]  # a small one has both
        versions.sort(key=lambda version: version.order, reverse=True)
        earlier = (version for version in versions if version.order < database.record.order)
        older = next((each for each in earlier if not is_composite(each.name) or view.is_available(each)), None)
        if older is not None:
            database.record, database.tried = older, {}
        return older is not None
