"""Has the holders confirm the copies that `spore wait` is about to report.

It asks the questions of an audit, but counts by the rules of replication, and sends no copies.
"""

from collections.abc import Collection

from protocol.effects import Answer
from protocol.errors import Code, Reason
from protocol.events import CheckHolders
from protocol.messages import Confirmed
from protocol.names import called
from protocol.placement.ranking import PlacementCandidate
from protocol.replication.pending import ReplicationBacklog
from protocol.shutdown.confirmations import Confirmations
from protocol.swim.claims import Standing
from protocol.values import Digest, NodeId, Record

UNREACHED_MS = 10_000  # a holder that accepts no dial for this long, and that nobody suspects, is behind a firewall
REVIEW_MS = 250  # between reviews while no answer arrives


class HolderCheck:
    """One round of questions. `Audits` feeds it answers."""

    def __init__(self, event: CheckHolders, number: int, backlog: ReplicationBacklog) -> None:
        self.event = event
        self.backlog = backlog
        self.ctx = backlog.ctx
        self.members = backlog.members
        self.questions = Confirmations(self.ctx, self.members, number, ())
        self._began_ms = self.ctx.now_ms
        self._due_ms = 0
        self._open = [record for record in event.records if event.copies or not backlog.is_backed_up(record)]
        self._holders = {record.key: self._live_holders(record) for record in self._open}
        self._asked: set[tuple[NodeId, Digest]] = set()
        self._held: dict[tuple[NodeId, Digest], bool] = {}  # the answers
        self._unasked: set[NodeId] = set()
        self._counts: list[int] = []
        if lacking := [record for record in self._open if not self._suffice(record, self._holders[record.key])]:
            self._open = lacking[:1]  # the check fails without a question
        elif not event.fresh:
            self._ask(self.members.sessions)

    def _live_holders(self, record: Record) -> dict[NodeId, PlacementCandidate]:
        """Return a record's receipts by the node to ask: the holder or, if that is down, a node on the same root."""
        holders = {}
        for store, receipt in self.backlog.receipts(record).items():
            row = self.members.alive.get(receipt.node)
            if store == self.ctx.store:
                holders[self.ctx.node] = receipt
            elif row is not None and row.store == store:
                holders[receipt.node] = receipt
            elif root_peers := [node for node, other in self.members.alive.items() if other.store == store]:
                holders[root_peers[0]] = receipt
        return holders

    def _suffice(self, record: Record, nodes: Collection[NodeId]) -> bool:
        receipts = {each.store: each for node, each in self._holders[record.key].items() if node in nodes}
        return self.backlog.is_durable_with(record, receipts, self.event.copies, self.event.domains)

    def _ask(self, nodes: Collection[NodeId]) -> None:
        for record in self._open:
            for node in self._holders[record.key]:
                if node in nodes and (node, record.digest) not in self._asked:
                    self._asked.add((node, record.digest))
                    self.questions.ask(node, record.digest)

    def on_confirmed(self, node: NodeId, answer: Confirmed) -> None:
        if self.questions.accept(node, answer):
            held = set(answer.held)
            for digest in answer.asked:
                self._held[node, digest] = digest in held
            self._due_ms = 0

    def _is_out_of_reach(self, node: NodeId) -> bool:
        """Whether only other nodes are in contact with a holder."""
        if node in self.members.sessions or self.members.standing(node) is not Standing.ALIVE:
            return False
        if not self.members.can_be_reached(node):
            return True
        since_ms = self.members.peers[node].first_dial_ms or self._began_ms
        has_tried = self.questions.is_silent(node) or 0 < self.event.deadline_ms <= self.ctx.now_ms
        return has_tried and self.ctx.now_ms - since_ms >= UNREACHED_MS

    def step(self) -> Answer | None:
        """Return the result, or None while answers are outstanding."""
        if self.ctx.now_ms < self._due_ms:
            self.questions.send()
            return None
        self._due_ms = self.ctx.now_ms + REVIEW_MS
        while self._open:
            record = self._open[-1]
            alive = filter(self.members.is_alive, self._holders[record.key])
            possible = {node for node in alive if self._held.get((node, record.digest), True)}
            confirmed = {node for node in possible if node == self.ctx.node or (node, record.digest) in self._held}
            if not self._suffice(record, possible):
                return self._refusal(record, possible)
            if not (self.event.fresh or self._suffice(record, confirmed)):
                if not all(map(self._is_out_of_reach, sorted(possible - confirmed))):
                    return self._await_answers(record, confirmed, possible - confirmed)
                self._unasked |= possible - confirmed
            self._counts.append(len(possible))
            self._open.pop()
        copies = min(self._counts, default=0)
        unasked = tuple(sorted(self._unasked))
        return Answer(self.event.request, record=self.event.records[-1], copies=copies, durable=True, unasked=unasked)

    def _await_answers(self, record: Record, confirmed: set[NodeId], others: set[NodeId]) -> Answer | None:
        """Dial a record's other holders if the connected ones are not enough. Refuses at the deadline."""
        if 0 < self.event.deadline_ms <= self.ctx.now_ms:
            return self._refusal(record, confirmed)
        awaited = {node for node in others if (node, record.digest) in self._asked}
        expected = {node for node in awaited if not self.questions.is_silent(node)}
        if awaited != others and not self._suffice(record, confirmed | expected):
            self._ask(others)
        self.questions.send()
        return None

    def _refusal(self, record: Record, counted: set[NodeId]) -> Answer:
        missing = {receipt.node for receipt in self.backlog.receipts(record).values()} - counted
        detail = f" (no confirmation from {', '.join(sorted(missing)[:3])})" if missing else ""
        why = f"{called(record.name)} has too few copies{detail}; it stays accepted here"
        return Answer(self.event.request, Reason(Code.TIMEOUT, why))
