"""Our own life: what others say of us, our incarnation, and other machines that live under our identity.

A claim that outranks what we say of ourselves is refuted by raising the incarnation above it. Nobody else raises it,
and it never falls: a life begins above all earlier ones (the boot number, persisted before use, is its upper part).
When a node was restored from an old snapshot its boot number has fallen back; others then remember it higher, and it
raises itself above what they remember.

Such a memory and a living twin look alike in a single claim. The memory does not answer: we raise ourselves by
`RIVAL_STEP` at once, and when the same instance is then claimed to stand above that, somebody raised it: a machine.
Of two, the younger yields; the older reports it and stays above.
"""

from __future__ import annotations

from protocol.swim.claims import Claim, Standing, Twin
from protocol.swim.dissemination import Dissemination
from protocol.swim.state import SwimState

RIVAL_STEP = 64  # memories of one life lie closer together than this: each differs by a refutation or two
RIVALS_MAX = 8  # instances remembered; more than a few disks cloned from one is a fleet cloned from one
YOUNG_MS = 60_000  # a clone meets its original within seconds of the first session; half a minute is left for dials
CONTEST_MS = 10_000  # two old twins that met after a partition raise each other at most this often


class Incarnation:
    """Refutes, and finds twins out."""

    __slots__ = ("_contested", "_contested_ms", "_dissemination", "_rivals", "swim_state", "yielded")

    def __init__(self, swim_state: SwimState, dissemination: Dissemination) -> None:
        self.swim_state = swim_state
        self.yielded = False
        self._dissemination = dissemination
        self._rivals: dict[int, int] = {}  # instance: its incarnation, above which we have raised ourselves
        self._contested: Claim | None = None
        self._contested_ms = -CONTEST_MS

    def on_claim(self, claim: Claim, peer: str) -> None:
        """A claim about ourselves, from a peer."""
        swim_state = self.swim_state
        if swim_state.leaving or self.yielded:
            return
        if claim.incarnation < swim_state.incarnation:
            self._dissemination.tell(peer, (swim_state.node,))  # it knows us from before
        elif claim.standing is not Standing.ALIVE:
            self._refute(claim, peer)
        elif claim.instance not in (0, swim_state.instance):
            self._rival(claim)
        elif claim.incarnation > swim_state.incarnation:
            self._raise(claim.incarnation + 1, urgent=True)

    def _refute(self, claim: Claim, peer: str) -> None:
        """Somebody had no answer from us: were we slow?"""
        suspected = claim.standing is Standing.SUSPECT
        self.swim_state.worsen()
        self._raise(claim.incarnation + 1, urgent=not suspected)
        rings, lives = self.swim_state.rings, self.swim_state.lives
        hearers = dict.fromkeys((peer, claim.by, *(rings.probers(self.swim_state.node, lives) if suspected else ())))
        for hearer in hearers:
            self._dissemination.tell(hearer, (self.swim_state.node,))

    def _rival(self, claim: Claim) -> None:
        seen = self._rivals.get(claim.instance)
        if seen is None or claim.incarnation <= seen:
            self._raise_above(claim)
            return
        why = f"another machine runs as {self.swim_state.node}: its disk or its identity was copied"
        if self.swim_state.lived_ms < YOUNG_MS:
            self.yielded = True
            self.swim_state.out.append(Twin(claim.instance, True, f"{why}; this one is the younger and must stop"))
        elif self.swim_state.now_ms - self._contested_ms < CONTEST_MS:
            self._contested = claim
        else:
            self._contest(claim)
            self.swim_state.out.append(
                Twin(claim.instance, False, f"{why}; stop it, and join it under a name of its own")
            )

    def tick(self) -> None:
        """A rival that came above us again too soon."""
        claim = self._contested
        if claim is not None and self.swim_state.now_ms - self._contested_ms >= CONTEST_MS:
            self._contest(claim)

    def _contest(self, claim: Claim) -> None:
        self._contested, self._contested_ms = None, self.swim_state.now_ms
        self._raise_above(claim)

    def _raise_above(self, claim: Claim) -> None:
        self._rivals.pop(claim.instance, None)
        if len(self._rivals) >= RIVALS_MAX:
            del self._rivals[next(iter(self._rivals))]
        self._rivals[claim.instance] = claim.incarnation
        self._raise(max(claim.incarnation, self.swim_state.incarnation) + RIVAL_STEP, urgent=True)

    def _raise(self, incarnation: int, urgent: bool) -> None:
        self.swim_state.incarnation = incarnation
        self._dissemination.rumors(self.swim_state.node, self.swim_state.node, urgent)
