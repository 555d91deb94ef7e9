"""Lets a read see the routine rows that are still waiting in the batches of this node and of others.

The reading node floods `Hurry` over the rings. Each node sends its batch ahead of that message, and forwards rows
without a pause for the next `HURRY_MS`. It answers once its own neighbours have answered (Chang's echo algorithm,
1982). The answers take the slowest path through the fleet twice, while the rows take the fastest. The reading node then
commits its deferred rows. Further reads need only that commit for as long as the fleet does not pause.
"""

from collections.abc import Callable
from dataclasses import dataclass

from protocol.effects import SetTimer
from protocol.errors import NO_REASON, Code, Reason
from protocol.events import Refresh
from protocol.gossip.batching import HURRY_MS, PAUSE_MS
from protocol.gossip.rumors import Rumors
from protocol.messages import Hurry
from protocol.values import Batch, NodeId

BARRIER = "barrier"  # the token of the timer that ends the wait for answers
ANSWERS_MS_MAX = 2_000  # a machine that has just vanished never answers, and the rows take the other ring
RENEW_MS = HURRY_MS - ANSWERS_MS_MAX  # a steady reader floods again before any node resumes its pauses
IDLE_MS = 3 * PAUSE_MS  # the first rows after a pause are never delayed, so no batch exists after this much silence
REMEMBERED_MS = 60_000  # a session ends before it delays a duplicate for this long
FLOODS_MAX = 10_000  # remembered at once; a further one is answered without being forwarded
INCOMPLETE = Reason(Code.TIMEOUT, "not all nodes answered in time, so this result may lack their newest artifacts")

Read = Callable[[], None]


@dataclass(slots=True)
class Flood:
    """One `Hurry` that this node has forwarded."""

    source: NodeId  # the peer that gets our answer, or this node if it began the flood
    awaited: set[NodeId]  # the neighbours that have not answered
    began_ms: int


class ReadBarrier:
    """Delays this node's reads until the batches have arrived, and relays the floods of other readers."""

    def __init__(self, rumors: Rumors) -> None:
        self.rumors = rumors
        self.ctx = rumors.ctx
        self._floods: dict[Hurry, Flood] = {}  # the oldest first
        self._own = Hurry(self.ctx.node, -HURRY_MS)  # this node's last flood; its number is the time of its start
        self._is_flooding = False  # whether that flood still waits for answers
        self._has_timed_out = False  # whether the last wait ended without all answers, and they are still missing
        self._reads: list[Read] = []  # those that wait for that flood

    def is_needed(self, now_ms: int) -> bool:
        """Whether any node may have routine rows that this node has not committed."""
        return now_ms - self.rumors.batches.last_row_ms < IDLE_MS

    def on_refresh(self, event: Refresh) -> None:
        """Answer a read. The error `INCOMPLETE` does not prevent the read, but its user must be told."""

        def answer() -> None:
            is_complete = event.local or not self._has_timed_out or not self.is_needed(self.ctx.now_ms)
            self.ctx.answer(event.request, NO_REASON if is_complete else INCOMPLETE)

        if event.local:
            self._commit_for([answer])
        else:
            self.after_batches(answer)

    def after_batches(self, read: Read) -> None:
        """Call `read` once the rows in the fleet's batches are committed here."""
        self.rumors.batches.note_reader()
        self._reads.append(read)
        self.flood()
        if not self._is_flooding:
            self._finish()

    def flood(self) -> None:
        """Ask the fleet for its batches, unless it has none or still follows our last request."""
        now_ms = self.ctx.now_ms
        if not self.is_needed(now_ms) or now_ms - self._own.number < RENEW_MS:
            return
        self._is_flooding = True
        self._own = Hurry(self.ctx.node, now_ms)
        self.ctx.emit(SetTimer(BARRIER, now_ms + ANSWERS_MS_MAX))
        self._forward(self._own, self.ctx.node)

    def on_hurry(self, peer: NodeId, message: Hurry) -> None:
        question = Hurry(message.reader, message.number)
        flood = self._floods.get(question)
        if not message.answer:
            if flood is None and len(self._floods) < FLOODS_MAX:
                self._forward(question, peer)
            else:
                self._answer(question, peer)
        elif flood is not None and peer in flood.awaited:
            flood.awaited.remove(peer)
            if not flood.awaited:
                self._answer(question, flood.source)

    def _forward(self, question: Hurry, source: NodeId) -> None:
        self.rumors.batches.hurry()
        self.rumors.flush()
        neighbours = self.rumors.members.neighbours()
        self._floods[question] = Flood(source, set(neighbours), self.ctx.now_ms)
        for neighbour in neighbours:
            self.ctx.send(neighbour, question)
        if not neighbours:
            self._answer(question, source)

    def _answer(self, question: Hurry, source: NodeId) -> None:
        if source in self.rumors.members.sessions:
            self.ctx.send(source, Hurry(question.reader, question.number, answer=True))
        elif source == self.ctx.node and question == self._own:
            self._has_timed_out = False
            self._finish()

    def on_timer(self) -> None:
        if self._is_flooding:
            self._has_timed_out = True
            self._finish()

    def _finish(self) -> None:
        """End the wait for the fleet's answers."""
        self._is_flooding = False
        if self._reads:
            self._commit_for(self._reads)
            self._reads = []

    def _commit_for(self, reads: list[Read]) -> None:
        """Commit the deferred rows, and then answer the reads. They proceed even if the disk takes no writes."""

        def answer(error: str = "") -> None:
            for read in reads:
                read()

        self.rumors.commit_deferred()
        if self.ctx.is_committing(self.ctx.last_commit):
            self.ctx.commit(Batch(), answer, answer)
        else:
            answer()

    def tick(self) -> None:
        if self.rumors.batches.has_follower:
            self.flood()
        oldest_ms = self.ctx.now_ms - REMEMBERED_MS
        while self._floods:
            question = next(iter(self._floods))
            if self._floods[question].began_ms > oldest_ms:
                break
            del self._floods[question]
