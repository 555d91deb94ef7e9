"""Tracks suspected nodes, and declares them dead after a timeout.

As in Lifeguard, the timeout starts long, shrinks with each independent confirmation, grows slowly with the fleet, and
is scaled by local health. Unlike the paper, only a node that got no answer itself times a suspicion out. A node that
merely hears of one probes the suspect.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from protocol.swim.claims import Claim, Claims, Standing
from protocol.swim.dissemination import Dissemination
from protocol.swim.state import SwimState
from protocol.swim.view import Belief
from protocol.values import NodeId

SUSPICION_MS_BASE = 4_000  # a 5 s stall is suspected after 1 s at the earliest, and ends within this
SUSPICION_MS_STEP = 600  # added for each doubling of the fleet, since claims travel further
SUSPICION_STRETCH = 2  # unconfirmed, a suspicion lasts twice as long: the accuser may be the one cut off
CONFIRMATIONS = 2  # the other two of the three probers
SHRINK = (0.0, 0.63, 1.0)  # Lifeguard: log(confirmations + 1) / log(3)
ACCUSERS_MAX = 8  # the three probers and nodes whose sessions closed; more add nothing


@dataclass(slots=True)
class Suspicion:
    incarnation: int
    accusers: dict[NodeId, None] = field(default_factory=dict)
    own_since_ms: int | None = None  # in running time; None: only other nodes got no answer


class Suspicions:
    """All suspicions this node has or has heard of: at most one for each node it knows."""

    __slots__ = ("_dissemination", "_suspicions", "hear", "swim_state")

    def __init__(
        self, swim_state: SwimState, dissemination: Dissemination, hear: Callable[[Claim, NodeId], None]
    ) -> None:
        self.swim_state = swim_state
        self.hear = hear
        self._dissemination = dissemination
        self._suspicions: dict[NodeId, Suspicion] = {}

    def on_unanswered(self, node: NodeId) -> None:
        """Suspect a node after a failed probe, and notify the suspect and its other probers."""
        suspicion = self._suspect(node, self.swim_state.node)
        if suspicion is None:
            return
        if suspicion.own_since_ms is None:
            suspicion.own_since_ms = self.swim_state.lived_ms
        accusation = Claims(self.swim_state.about(node))
        for hearer in (node, *self.swim_state.rings.probers(node, self.swim_state.lives)):
            self.swim_state.say(hearer, accusation)

    def on_accusation(self, claim: Claim, peer: NodeId) -> bool:
        """Record another node's suspicion. Returns whether we should probe the suspect."""
        entry = self.swim_state.view.get(claim.node)
        if entry is not None and claim.incarnation < entry.incarnation:
            self._dissemination.tell(peer, (claim.node,))  # it has been refuted already
            return False
        if entry is None or claim.incarnation > entry.incarnation:  # a suspect was alive at that incarnation
            self.hear(Claim(claim.node, Standing.ALIVE, claim.incarnation, claim.instance), peer)
        suspicion = self._suspect(claim.node, claim.by)
        return suspicion is not None and suspicion.own_since_ms is None

    def _suspect(self, node: NodeId, by: NodeId) -> Suspicion | None:
        """Add an accuser to a node's current suspicion and return it, or None if the node is not alive."""
        entry = self.swim_state.view.get(node)
        if entry is None or not entry.lives:
            return None
        claim = Claim(node, Standing.SUSPECT, entry.incarnation, entry.instance, by)
        changed = self.swim_state.view.merge(claim, self.swim_state.now_ms)
        if changed is not None:
            self.swim_state.note(node, *changed, f"no answer to {by}")
        suspicion = self._suspicions.get(node)
        if suspicion is None or suspicion.incarnation != entry.incarnation:
            suspicion = self._suspicions[node] = Suspicion(entry.incarnation)
        if len(suspicion.accusers) < ACCUSERS_MAX:
            suspicion.accusers[by] = None
        return suspicion

    def on_belief_changed(self, node: NodeId, old: Belief | None, new: Belief) -> None:
        """End a suspicion once the node refutes it or dies. Its probers are sent a refutation first."""
        suspicion = self._suspicions.get(node)
        if suspicion is not None and (new.incarnation > suspicion.incarnation or not new.lives):
            del self._suspicions[node]
        if old is not None and old.standing is Standing.SUSPECT and new.standing is Standing.ALIVE:
            for prober in self.swim_state.rings.probers(node, self.swim_state.lives):
                self._dissemination.tell(prober, (node,))

    def unverified(self) -> list[NodeId]:
        """Return the nodes that only others suspect, and that we must still probe."""
        return [node for node, suspicion in self._suspicions.items() if suspicion.own_since_ms is None]

    def expire(self) -> None:
        """Declare the suspects dead that have not refuted in time."""
        for node, suspicion in list(self._suspicions.items()):
            since_ms, entry = suspicion.own_since_ms, self.swim_state.view.get(node)
            if since_ms is None or entry is None:
                continue
            if self.swim_state.lived_ms - since_ms >= self._timeout_ms(node, suspicion):
                self.hear(Claim(node, Standing.DEAD, suspicion.incarnation, entry.instance), "")

    def _timeout_ms(self, node: NodeId, suspicion: Suspicion) -> int:
        """Return how long a suspect has to refute: longer if we are slow, and down to half as others confirm."""
        least_ms = SUSPICION_MS_BASE + SUSPICION_MS_STEP * (self.swim_state.view.alive + 1).bit_length()
        possible = min(CONFIRMATIONS, len(self.swim_state.rings.probers(node, self.swim_state.lives)) - 1)
        confirmed = len([accuser for accuser in suspicion.accusers if accuser != self.swim_state.node])
        shrunk = SHRINK[min(CONFIRMATIONS, confirmed)] if confirmed < possible else 1.0
        timeout_ms = least_ms * (SUSPICION_STRETCH - (SUSPICION_STRETCH - 1) * shrunk)
        return int(timeout_ms * (1 + self.swim_state.health))
