"""Asking through a third node whether a store that cannot be reached holds an artifact for its own sake.

Only who has answered for a record counts as a holder of it (see pending.py), and between two nodes there may be no way:
both only dial out, or a firewall stands between them. Then one that reaches both passes the question on, and the answer
back.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import islice

from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.messages import IndirectQuery
from protocol.replication.pending import ReplicationBacklog
from protocol.values import NodeId, Record

ASK_MS = 2_000  # a question or its answer may be lost, or not know a way: the next one goes another
KEYS_MAX = 1_000  # in a question: 100 kB
WAYS = 2  # nodes that are to pass a question on, at one time


class IndirectQueries:
    """Asks for what `ReplicationBacklog.unreached` names; answers, and passes on, what others ask."""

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

    def _ask(self, node: NodeId) -> None:
        keys = self.backlog.unreached[node]
        for key in [key for key in keys if key not in self.backlog.open]:
            del keys[key]
        if not keys or node in self.members.sessions:  # then it is asked itself
            del self.backlog.unreached[node]
            self._due_ms.pop(node, None)
            return
        self._due_ms[node] = self.ctx.now_ms + ASK_MS
        asked = tuple(islice(keys, KEYS_MAX))
        for key in asked:
            keys[key] = keys.pop(key)  # behind the others, for the next question
        ways = sorted(self.members.sessions)
        for turn in range(self._turn, self._turn + min(WAYS, len(ways))):
            self.ctx.send(ways[turn % len(ways)], IndirectQuery(self.ctx.node, node, asked, answer=False))
        self._turn += WAYS

    def on_indirect_query(self, peer: NodeId, inquiry: IndirectQuery) -> None:
        """A question or an answer: for us, or to be passed on, once, to whom it is for."""
        by, to = inquiry.asker, inquiry.asked
        if inquiry.answer:
            by, to = to, by
        if to != self.ctx.node:
            if peer == by and self.members.connect(to):
                self.ctx.send(to, inquiry)
        elif inquiry.answer:
            self._answered(inquiry)
        else:
            records = [self.ctx.catalog.record(key) for key in inquiry.keys]
            held = tuple(record.key for record in records if record is not None and self.ctx.holds(record.digest))
            if held:
                self.ctx.send(peer, replace(inquiry, keys=held, answer=True))

    def _answered(self, inquiry: IndirectQuery) -> None:
        asked = self.backlog.unreached.get(inquiry.asked, {})
        for key in inquiry.keys:
            asked.pop(key, None)
            pending = self.backlog.open.get(key)
            if pending is not None:
                self.answered(inquiry.asked, pending.record)
        if asked:
            self._ask(inquiry.asked)
