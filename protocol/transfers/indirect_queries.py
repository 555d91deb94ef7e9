"""Asks through a third node whether an unreachable store knows and holds a record.

A holder counts only after it has acknowledged the record (see replication/pending.py). Two nodes may have no direct
route, because both only dial out or a firewall separates them. A node that reaches both then forwards the query and its
answer.

A query also replaces the offer that such a store cannot get: if the record lacks copies, the store fetches it.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import islice

from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.messages import IndirectQuery
from protocol.placement.ranking import PlacementCandidate
from protocol.replication.pending import PendingReplication, ReplicationBacklog
from protocol.values import NodeId, Record

ASK_MS = 2_000  # a query may be lost or find no route, so it is repeated through other nodes
KEYS_MAX = 1_000  # per query: 100 kB
INTERMEDIARIES = 2  # nodes that forward one query
FETCH_MS = 30_000  # a store has this long to fetch an artifact before the next one is asked
FETCH_BYTES_PER_MS = 1_000  # and the time of a slow transfer, so that a large artifact gets no surplus copies


class IndirectQueries:
    """Asks unreachable nodes, through a third node, whether they store an artifact. Also answers and forwards."""

    def __init__(
        self, ctx: Context, members: Membership, backlog: ReplicationBacklog, answered: Callable[[NodeId, Record], None]
    ) -> None:
        self.ctx = ctx
        self.members = members
        self.backlog = backlog
        self.answered = answered
        self._due_ms: dict[NodeId, int] = {}
        self._turn = 0

    def tick(self) -> None:
        for node in list(self.backlog.unreached):
            if self.ctx.now_ms >= self._due_ms.get(node, 0):
                self._ask(node)

    def ask_to_fetch(self, pending: PendingReplication, ranked: Iterable[PlacementCandidate]) -> None:
        """Query the stores that we cannot dial, in turn, about an artifact that no other store accepts.

        The first call only starts the wait, because the best-ranked stores fetch without a query.
        """
        due_ms = pending.fetch_request_due_ms
        if self.ctx.now_ms < due_ms or self.ctx.scope is not None:
            return
        pending.fetch_request_due_ms = self.ctx.now_ms + FETCH_MS + pending.record.size // FETCH_BYTES_PER_MS
        lacking = (each.node for each in ranked if each.store not in (self.ctx.store, *pending.receipts))
        nodes = [node for node in lacking if not self.members.can_be_reached(node)]
        if due_ms and nodes:
            node = nodes[pending.fetch_requests % len(nodes)]
            pending.fetch_requests += 1
            self.backlog.unreached.setdefault(node, {})[pending.record.key] = None

    def _ask(self, node: NodeId) -> None:
        keys = self.backlog.unreached[node]
        for key in [key for key in keys if key not in self.backlog.open]:
            del keys[key]
        if not keys or node in self.members.sessions:  # a connected node is asked directly
            del self.backlog.unreached[node]
            self._due_ms.pop(node, None)
            return
        self._due_ms[node] = self.ctx.now_ms + ASK_MS
        asked = tuple(islice(keys, KEYS_MAX))
        for key in asked:
            del keys[key]
            if node in self.backlog.open[key].stated:  # a holder is asked until it answers
                keys[key] = None
        intermediaries = sorted(self.members.sessions)
        for turn in range(self._turn, self._turn + min(INTERMEDIARIES, len(intermediaries))):
            through = intermediaries[turn % len(intermediaries)]
            self.ctx.send(through, IndirectQuery(self.ctx.node, node, asked, answer=False))
        self._turn += INTERMEDIARIES

    def on_indirect_query(self, peer: NodeId, query: IndirectQuery, acknowledges: Callable[[Record], bool]) -> None:
        """Handle a query or answer that is addressed to us, or forward it by one hop."""
        by, to = query.asker, query.asked
        if query.answer:
            by, to = to, by
        if to != self.ctx.node:
            if peer == by and self.members.connect(to):
                self.ctx.send(to, query)
        elif query.answer:
            self._answered(query)
        else:
            held = tuple(record.key for record in self.records_asked_of_us(query) if acknowledges(record))
            if held:
                self.ctx.send(peer, replace(query, keys=held, answer=True))

    def records_asked_of_us(self, query: IndirectQuery) -> list[Record]:
        """Return the known versions in a query to this node. A node whose store is failing answers for none."""
        if query.answer or query.asked != self.ctx.node or self.members.is_store_failing:
            return []
        records = [self.ctx.catalog.record(key) for key in query.keys]
        return [record for record in records if record is not None]

    def _answered(self, query: IndirectQuery) -> None:
        asked = self.backlog.unreached.get(query.asked, {})
        count_before = len(asked)
        for key in query.keys:
            asked.pop(key, None)
            pending = self.backlog.open.get(key)
            if pending is not None:
                self.answered(query.asked, pending.record)
        if 0 < len(asked) < count_before:  # each intermediary brings an answer, so repeated ones would multiply
            self._ask(query.asked)
