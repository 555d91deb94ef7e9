"""Tracks suspected nodes, and declares them dead after a timeout.

A node that fails a probe may only be stalled. It therefore stays alive as a suspect, and has time to refute that.

As in Lifeguard, the timeout starts long, shrinks with each independent confirmation, grows slowly with the fleet, and
is scaled by local health. Unlike the paper, only a node that got no answer itself times a suspicion out. A node that
merely hears of one probes the suspect.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from protocol.swim.claims import NO_PEER, Claim, Claims, Standing
from protocol.swim.dissemination import Dissemination
from protocol.swim.state import SwimState
from protocol.swim.view import Transition
from protocol.values import NodeId

SUSPICION_MS_BASE = 4_000  # a 5 s stall is suspected after 1 s at the earliest, and ends within this
SUSPICION_MS_STEP = 600  # added for each doubling of the fleet, since claims travel further
SUSPICION_STRETCH = 2  # unconfirmed, a suspicion lasts twice as long: the accuser may be the one cut off
CONFIRMATIONS = 2  # the other two of the three probers
CONFIDENCE = (0.0, 0.63, 1.0)  # Lifeguard: log(confirmations + 1) / log(3)
ACCUSERS_MAX = 8  # the three probers and nodes whose sessions closed; more add nothing


@dataclass(slots=True)
class Suspicion:
    """The evidence that one node has failed."""

    incarnation: int  # the suspected incarnation; a higher one refutes the suspicion
    accusers: dict[NodeId, None] = field(default_factory=dict)  # the nodes whose probes have failed
    own_since_ms: int | None = None  # when our own probe first failed, in running time; None until then


class Suspicions:
    """All suspicions this node has or has heard of: at most one for each node it knows."""

    __slots__ = ("_apply_claim", "_dissemination", "_suspicions", "state")

    def __init__(
        self, state: SwimState, dissemination: Dissemination, apply_claim: Callable[[Claim, NodeId], None]
    ) -> None:
        self.state = state
        self._apply_claim = apply_claim  # takes a claim and its sender
        self._dissemination = dissemination
        self._suspicions: dict[NodeId, Suspicion] = {}  # by suspect

    def on_unanswered(self, node: NodeId) -> None:
        """Suspect a node after a failed probe, and notify the suspect and its other probers."""
        suspicion = self._suspect(node, self.state.node)
        if suspicion is None:
            return
        if suspicion.own_since_ms is None:
            suspicion.own_since_ms = self.state.running_ms
        accusation = Claims(self.state.accusations_against(node))
        probers = self.state.rings.probers(node, self.state.is_alive)
        for recipient in (node, *probers):
            self.state.send(recipient, accusation)

    def on_accusation(self, claim: Claim, peer: NodeId) -> bool:
        """Record another node's suspicion. Returns whether we should probe the suspect."""
        belief = self.state.view.get(claim.node)
        if belief is not None and claim.incarnation < belief.incarnation:
            self._dissemination.send_claims(peer, (claim.node,))  # it has been refuted already
            return False
        if belief is None or claim.incarnation > belief.incarnation:  # a suspect was alive at that incarnation
            self._apply_claim(Claim(claim.node, Standing.ALIVE, claim.incarnation, claim.instance), peer)
        suspicion = self._suspect(claim.node, claim.by)
        return suspicion is not None and suspicion.own_since_ms is None

    def _suspect(self, node: NodeId, by: NodeId) -> Suspicion | None:
        """Add an accuser to a node's current suspicion and return it, or None if the node is not alive."""
        belief = self.state.view.get(node)
        if belief is None or not belief.is_alive:
            return None
        claim = Claim(node, Standing.SUSPECT, belief.incarnation, belief.instance, by)
        transition = self.state.view.merge(claim, self.state.now_ms)
        if transition is not None:
            self.state.report_change(node, transition, f"no answer to {by}")
        suspicion = self._suspicions.get(node)
        if suspicion is None or suspicion.incarnation != belief.incarnation:
            suspicion = Suspicion(belief.incarnation)
            self._suspicions[node] = suspicion
        if len(suspicion.accusers) < ACCUSERS_MAX:
            suspicion.accusers[by] = None
        return suspicion

    def on_transition(self, node: NodeId, transition: Transition) -> None:
        """End a suspicion once the node refutes it or dies. A refutation is forwarded to the node's probers at once."""
        new = transition.new
        suspicion = self._suspicions.get(node)
        if suspicion is not None and (new.incarnation > suspicion.incarnation or not new.is_alive):
            del self._suspicions[node]
        if transition.old_standing is Standing.SUSPECT and new.standing is Standing.ALIVE:
            for prober in self.state.rings.probers(node, self.state.is_alive):
                self._dissemination.send_claims(prober, (node,))

    def unverified(self) -> list[NodeId]:
        """Return the nodes that only others suspect, and that we must still probe."""
        return [node for node, suspicion in self._suspicions.items() if suspicion.own_since_ms is None]

    def expire(self) -> None:
        """Declare the suspects dead that have not refuted in time."""
        for node, suspicion in list(self._suspicions.items()):
            since_ms = suspicion.own_since_ms
            belief = self.state.view.get(node)
            if since_ms is None or belief is None:
                continue
            if self.state.running_ms - since_ms >= self._timeout_ms(node, suspicion):
                death = Claim(node, Standing.DEAD, suspicion.incarnation, belief.instance)
                self._apply_claim(death, NO_PEER)

    def _timeout_ms(self, node: NodeId, suspicion: Suspicion) -> int:
        """Return how long a suspect has to refute: longer if we are slow, and down to half as others confirm."""
        state = self.state
        cluster_size = state.view.alive + 1
        shortest_ms = SUSPICION_MS_BASE + SUSPICION_MS_STEP * cluster_size.bit_length()

        # A small cluster has fewer probers, and the timeout must not wait for confirmations that cannot come.
        probers = state.rings.probers(node, state.is_alive)
        expected = min(CONFIRMATIONS, len(probers) - 1)
        confirmations = sum(accuser != state.node for accuser in suspicion.accusers)
        confidence = CONFIDENCE[confirmations] if confirmations < expected else 1.0

        stretch = SUSPICION_STRETCH - (SUSPICION_STRETCH - 1) * confidence
        return int(shortest_ms * stretch * (1 + state.health))
