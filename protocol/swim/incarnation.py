"""Refutes claims about this node, and detects twins: other machines that run with its identity.

Peers may wrongly believe that this node is suspect or dead. The node refutes such a claim by raising its incarnation
above the claim's. A restart also raises the incarnation, because its upper bits are the persisted boot number.

A claim may also say that another instance, a *rival*, is alive under our name. Either this node was restored from an
old disk image and its peers remember a later run, or a twin is running. One claim cannot distinguish these cases, so
the node raises its incarnation by `RIVAL_STEP`. If the rival's incarnation then rises too, the rival is running. A twin
that has just started stops. An older twin logs an error and raises its incarnation again.

A higher boot number does not decide between a clone and its original, because a clone has one after its first restart.
"""

from protocol.errors import SAME_TOKEN
from protocol.swim.claims import Claim, Standing, Twin
from protocol.swim.dissemination import Dissemination
from protocol.swim.state import SwimState

RIVAL_STEP = 64  # stale claims about one run differ by less than this: a refutation or two each
RIVALS_MAX = 8  # instances remembered; more clones than this means that the whole fleet was cloned
YOUNG_MS = 60_000  # a clone meets its original within seconds of the first session, plus 30 s for dials
CONTEST_MS = 10_000  # two old twins that meet after a partition outbid each other at most this often
CLONE_ADVICE = (
    f"To keep both, make {SAME_TOKEN}; then, on the copy, run `spore stop`, remove .spore/store from its "
    "root unless other hosts mount that root, and run `spore join TOKEN --anew --node NEW_NAME` and `spore start`"
)


class Incarnation:
    """Raises this node's incarnation in response to claims about it."""

    __slots__ = ("_contested_ms", "_deferred_claim", "_dissemination", "_rivals", "state", "yielded")

    def __init__(self, state: SwimState, dissemination: Dissemination) -> None:
        self.state = state
        self.yielded = False  # whether this machine must stop in favour of an older twin
        self._dissemination = dissemination
        self._rivals: dict[int, int] = {}  # the incarnation of each rival instance that we last outbid
        self._deferred_claim: Claim | None = None  # a twin's claim that waits for `CONTEST_MS` to pass
        self._contested_ms = -CONTEST_MS  # when we last outbid a running twin

    def on_claim(self, claim: Claim, peer: str) -> None:
        """Handle a claim about this node that `peer` has sent."""
        state = self.state
        if state.leaving or self.yielded:
            return
        if claim.incarnation < state.incarnation:
            self._dissemination.send_claims(peer, (state.node,))  # the peer's claim is outdated
        elif claim.standing is not Standing.ALIVE:
            self._refute(claim, peer)
        elif claim.instance not in (0, state.instance):
            self._on_rival(claim)
        elif claim.incarnation > state.incarnation:
            self._announce(claim.incarnation + 1, urgent=True)

    def _refute(self, claim: Claim, peer: str) -> None:
        """Refute a claim that we are suspect or dead, and lengthen our timeouts, since we may have been slow."""
        state = self.state
        suspected = claim.standing is Standing.SUSPECT
        state.worsen_health()
        # A death was flooded, so its refutation is urgent for all nodes. Only a few nodes know of a suspicion.
        self._announce(claim.incarnation + 1, urgent=not suspected)
        recipients = [peer, claim.by]
        if suspected:
            recipients += state.rings.probers(state.node, state.is_alive)
        for recipient in dict.fromkeys(recipients):
            self._dissemination.send_claims(recipient, (state.node,))

    def _on_rival(self, claim: Claim) -> None:
        """Handle a claim that another instance is alive under our name."""
        outbid_incarnation = self._rivals.get(claim.instance)
        if outbid_incarnation is None or claim.incarnation <= outbid_incarnation:
            self._outbid(claim)
            return
        # The rival has raised its incarnation since we outbid it, so it is running.
        why = f"another machine runs as {self.state.node}: its disk or its identity was copied"
        if self.state.running_ms < YOUNG_MS:
            self.yielded = True
            why = f"{why}; this one is the younger and must stop. {CLONE_ADVICE}"
            self.state.outputs.append(Twin(claim.instance, yields=True, why=why))
        elif self.state.now_ms - self._contested_ms < CONTEST_MS:
            self._deferred_claim = claim
        else:
            self._contest(claim)
            self.state.outputs.append(Twin(claim.instance, yields=False, why=f"{why}; stop it. {CLONE_ADVICE}"))

    def tick(self) -> None:
        """Raise our incarnation above that of a machine with our identity, if the rate limit had deferred that."""
        claim = self._deferred_claim
        if claim is not None and self.state.now_ms - self._contested_ms >= CONTEST_MS:
            self._contest(claim)

    def _contest(self, claim: Claim) -> None:
        """Outbid a running twin, and restart the rate limit."""
        self._deferred_claim = None
        self._contested_ms = self.state.now_ms
        self._outbid(claim)

    def _outbid(self, claim: Claim) -> None:
        """Remember a rival's incarnation, and raise ours well above it."""
        self._rivals.pop(claim.instance, None)
        if len(self._rivals) >= RIVALS_MAX:
            oldest = next(iter(self._rivals))
            del self._rivals[oldest]
        self._rivals[claim.instance] = claim.incarnation
        highest = max(claim.incarnation, self.state.incarnation)
        self._announce(highest + RIVAL_STEP, urgent=True)

    def _announce(self, incarnation: int, urgent: bool) -> None:
        self.state.incarnation = incarnation
        self._dissemination.on_change(self.state.node, self.state.node, urgent)
