"""Verifies death reports from a node that has just returned, instead of believing them.

When a partition heals, each half counts the other as dead. If those reports spread, every node would count as dead
everywhere for some seconds. A peer's death reports within a minute of its return are therefore flooded as questions.
The subject refutes the report, and any node that knows of the death or of a later incarnation answers. An unanswered
report is believed.
"""

from collections.abc import Callable
from dataclasses import dataclass

from protocol.swim.claims import NO_PEER, Claim, Standing
from protocol.swim.dissemination import Dissemination
from protocol.swim.state import SwimState
from protocol.values import NodeId

RETURNED_MS = 60_000  # a peer that joined or returned this recently may have stale reports
ANSWER_MS = 20_000  # 2 s to flood a question, a stall of 5 s, and the refutation's way back


@dataclass(frozen=True, slots=True)
class Question:
    """A death report that is not believed yet."""

    claim: Claim
    due_ms: int  # when the report is believed if no node has answered, in running time


class StaleReports:
    """Tracks the death reports that are being verified, at most one per node."""

    __slots__ = ("_apply_claim", "_dissemination", "_open", "state")

    def __init__(
        self, state: SwimState, dissemination: Dissemination, apply_claim: Callable[[Claim, NodeId], None]
    ) -> None:
        self.state = state
        self._apply_claim = apply_claim  # takes a claim and its sender
        self._dissemination = dissemination
        self._open: dict[NodeId, Question] = {}  # by the node that is reported dead

    def needs_verification(self, claim: Claim, peer: NodeId) -> bool:
        """Whether a claim reports the death of a live node, and comes from a peer that is or recently was down."""
        view = self.state.view
        reporter = view.get(peer)
        if claim.standing is not Standing.DEAD or reporter is None or not view.is_alive(claim.node):
            return False
        has_just_returned = reporter.since_ms > 0 and self.state.now_ms - reporter.since_ms < RETURNED_MS
        return has_just_returned or not reporter.is_alive

    def verify(self, claim: Claim, peer: NodeId) -> None:
        """Start verifying a death report by forwarding it to our ring neighbours, once per incarnation."""
        belief = self.state.view.get(claim.node)
        if belief is None or claim.incarnation < belief.incarnation or not belief.is_alive:
            return
        known = self._open.get(claim.node)
        if known is None or known.claim.incarnation < claim.incarnation:
            self._open[claim.node] = Question(claim, self.state.running_ms + ANSWER_MS)
            self._dissemination.queue_question(claim, peer)

    def expire(self) -> None:
        """Drop the death reports that were confirmed or refuted, and accept those that nobody answered in time."""
        for node, question in list(self._open.items()):
            belief = self.state.view.get(node)
            if belief is None or not belief.is_alive or belief.incarnation > question.claim.incarnation:
                del self._open[node]
            elif self.state.running_ms >= question.due_ms:
                del self._open[node]
                self._apply_claim(question.claim, NO_PEER)
