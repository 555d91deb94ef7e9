"""The state that the parts of one `Swim` share: identity, rings, view, sessions, time and outputs.

Timeouts use *running time* (`lived_ms`), in which a gap between two inputs counts for at most `STEP_MS_MAX`. A node
that was paused for five seconds therefore does not suspect its peers of its own silence.

*Health* is Lifeguard's local health multiplier (Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for
More Accurate Failure Detection", 2018). It starts at 0, rises on signs that this node is slow (event loop lag, silent
helpers, suspicions against it), and falls with each answered probe. It scales all timeouts.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

from protocol.swim.claims import Changed, Claim, Message, NeedSession, Output, Say, Standing
from protocol.swim.rings import Rings
from protocol.swim.view import Belief, View
from protocol.values import NodeId

TICK_MS = 1_000  # one probe per tick; no timeout is finer
STEP_MS_MAX = 1_500  # a tick that is half a period late is not a stall
HEALTH_MAX = 8  # as in Lifeguard: with timeouts over nine times as long, detection would stop


# A cached ring walk, with the view version and session count that it was computed from.
Walk = tuple[int, int, tuple[NodeId, ...]]
NO_WALK: Walk = (-1, -1, ())


@dataclass(slots=True)
class SwimState:
    """The state that all parts of the failure detector share. Only `Swim` changes the time and the sessions."""

    node: NodeId
    instance: int
    incarnation: int
    rings: Rings
    view: View
    random: Random
    sessions: dict[NodeId, int] = field(default_factory=dict)  # the peer's instance for each open session
    heard_ms: dict[NodeId, int] = field(default_factory=dict)  # each session's last message, in running time
    health: int = 0
    now_ms: int = 0
    lived_ms: int = 0
    leaving: bool = False
    out: list[Output] = field(default_factory=list)
    _started: bool = False
    _session_changes: int = 0
    _around: Walk = NO_WALK
    _kept: Walk = NO_WALK
    _targets: Walk = NO_WALK
    _told: Walk = NO_WALK

    def advance(self, now_ms: int) -> None:
        if self._started:
            self.lived_ms += min(max(0, now_ms - self.now_ms), STEP_MS_MAX)
        self._started = True
        self.now_ms = now_ms

    def worsen(self, by: int = 1) -> None:
        self.health = min(HEALTH_MAX, self.health + by)

    def improve(self) -> None:
        self.health = max(0, self.health - 1)

    def own(self) -> Claim:
        return Claim(self.node, Standing.LEFT if self.leaving else Standing.ALIVE, self.incarnation, self.instance)

    def lives(self, node: NodeId) -> bool:
        return node == self.node or self.view.lives(node)

    def reaches(self, node: NodeId) -> bool:
        """Whether a node is believed alive and has an open session."""
        return node in self.sessions and self.view.lives(node)

    def opened(self, peer: NodeId, instance: int) -> None:
        self.sessions[peer] = instance
        self.heard_ms[peer] = self.lived_ms
        self._session_changes += 1

    def closed(self, peer: NodeId) -> None:
        self.sessions.pop(peer, None)
        self.heard_ms.pop(peer, None)
        self._session_changes += 1

    def enrol(self, rings: Rings) -> None:
        self.rings = rings
        self._around = self._kept = self._targets = self._told = NO_WALK

    def around(self) -> tuple[NodeId, ...]:
        """Return the peers with which sessions would be kept if all nodes were alive."""
        if self._around == NO_WALK:
            self._around = (0, 0, self.rings.session_peers(self.node, lambda node: True))
        return self._around[2]

    def kept(self) -> tuple[NodeId, ...]:
        if self._kept[0] != self.view.version:
            self._kept = (self.view.version, 0, self.rings.session_peers(self.node, self.view.lives))
        return self._kept[2]

    def targets(self) -> tuple[NodeId, ...]:
        if self._targets[0] != self.view.version:
            self._targets = (self.view.version, 0, self.rings.probed_by(self.node, self.view.lives))
        return self._targets[2]

    def told(self) -> tuple[NodeId, ...]:
        """Return our ring neighbours, skipping dead and unconnected nodes."""
        if self._told[:2] != (self.view.version, self._session_changes):
            told = self.rings.neighbours(self.node, self.reaches) or self._anybody()
            self._told = (self.view.version, self._session_changes, told)
        return self._told[2]

    def _anybody(self) -> tuple[NodeId, ...]:
        """Return any two connected peers, for a node that has no ring neighbours yet."""
        return tuple(sorted(self.sessions)[:2])

    def about(self, node: NodeId) -> tuple[Claim, ...]:
        """Return our claim about a node if it is not alive in our view, so that the node can refute it."""
        entry = self.view.get(node)
        if entry is None or entry.standing is Standing.ALIVE or entry.incarnation == 0:
            return ()
        by = self.node if entry.standing is Standing.SUSPECT else ""
        return (Claim(node, entry.standing, entry.incarnation, entry.instance, by),)

    def claim(self, node: NodeId) -> Claim | None:
        return self.own() if node == self.node else self.view.claim(node)

    def say(self, peer: NodeId, message: Message) -> None:
        if peer in self.sessions:
            self.out.append(Say(peer, message))

    def need(self, node: NodeId, why: str) -> None:
        if node not in self.sessions:
            self.out.append(NeedSession(node, why))

    def note(self, node: NodeId, old: Belief | None, new: Belief, why: str) -> None:
        """Output `Changed` if a node's state differs from before."""
        before = old.standing if old is not None else None
        if before is not new.standing:
            self.out.append(Changed(node, before, new.standing, new.incarnation, why))
