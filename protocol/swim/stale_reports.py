"""Verifies death reports from a node that has just returned, instead of believing them.

When a partition heals, each half counts the other as dead. If those reports spread, every node would count as dead
everywhere for some seconds. A peer's death reports within a minute of its return are therefore flooded as questions.
The subject refutes the report, and any node that knows of the death or of a later incarnation answers. An unanswered
report is believed.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from protocol.swim.claims import Claim, Standing
from protocol.swim.dissemination import Dissemination
from protocol.swim.state import SwimState
from protocol.values import NodeId

RETURNED_MS = 60_000  # a peer that joined or returned this recently may have stale reports
ANSWER_MS = 20_000  # 2 s to flood a question, a stall of 5 s, and the refutation's way back


@dataclass(frozen=True, slots=True)
class Question:
    """A death report that is not believed yet."""

    claim: Claim
    due_ms: int  # in running time


class StaleReports:
    """Tracks the death reports that are being verified, at most one per node."""

    __slots__ = ("_dissemination", "_open", "hear", "swim_state")

    def __init__(
        self, swim_state: SwimState, dissemination: Dissemination, hear: Callable[[Claim, NodeId], None]
    ) -> None:
        self.swim_state = swim_state
        self.hear = hear
        self._dissemination = dissemination
        self._open: dict[NodeId, Question] = {}

    def doubts(self, claim: Claim, peer: NodeId) -> bool:
        """Whether a peer's death report must be verified before it is believed."""
        entry = self.swim_state.view.get(peer)
        if claim.standing is not Standing.DEAD or entry is None or not self.swim_state.view.lives(claim.node):
            return False
        return not entry.lives or 0 < entry.since_ms > self.swim_state.now_ms - RETURNED_MS

    def ask(self, claim: Claim, peer: NodeId) -> None:
        """Start verifying a death report by forwarding it to our ring neighbours, once per incarnation."""
        entry = self.swim_state.view.get(claim.node)
        if entry is None or claim.incarnation < entry.incarnation or not entry.lives:
            return
        known = self._open.get(claim.node)
        if known is None or known.claim.incarnation < claim.incarnation:
            self._open[claim.node] = Question(claim, self.swim_state.lived_ms + ANSWER_MS)
            self._dissemination.question(claim, peer)

    def expire(self) -> None:
        """Drop the death reports that were confirmed or refuted, and accept those that nobody answered in time."""
        for node, question in list(self._open.items()):
            entry = self.swim_state.view.get(node)
            if entry is None or not entry.lives or entry.incarnation > question.claim.incarnation:
                del self._open[node]
            elif self.swim_state.lived_ms >= question.due_ms:
                del self._open[node]
                self.hear(question.claim, "")
