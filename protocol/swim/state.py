"""The state that the parts of one `Swim` share: identity, rings, view, sessions, time and outputs.

A slow node sees all its peers answer late, and must not conclude that they have failed. Two values prevent that.

Timeouts use *running time* (`running_ms`), in which a gap between two inputs counts for at most `STEP_MS_MAX`. A node
that was paused for five seconds therefore does not find all its probes expired.

*Health* is Lifeguard's local health multiplier (Dadgar, Phillips and Currey, "Lifeguard: Local Health Awareness for
More Accurate Failure Detection", 2018). It starts at 0, rises on signs that this node is slow (event loop lag, silent
helpers, suspicions against it), and falls with each answered probe. It scales all timeouts.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from protocol.swim.claims import Changed, Claim, Message, NeedSession, Output, SendMessage, Standing
from protocol.swim.rings import IsAlive, Rings
from protocol.swim.view import Transition, View
from protocol.values import NodeId

TICK_MS = 1_000  # one probe per tick; no timeout is finer
STEP_MS_MAX = 1_500  # a tick that is half a period late is not a stall
HEALTH_MAX = 8  # as in Lifeguard: with timeouts over nine times as long, detection would stop


class CachedWalk(NamedTuple):
    """The result of a walk along the rings, which is too expensive to repeat for every message."""

    peers: tuple[NodeId, ...]
    view_version: int  # the result is valid while `View.version` has this value


NO_WALK = CachedWalk((), view_version=-1)


@dataclass(slots=True)
class SwimState:
    """The state that all parts of the failure detector share. Only `Swim` changes the time and the sessions."""

    node: NodeId  # this node's name
    instance: int  # the random id of this run
    incarnation: int  # our current incarnation, which only `Incarnation` raises
    rings: Rings  # the order of all members, whether alive or dead
    view: View  # the believed state of every other node
    random: Random  # the source of all random choices, so that a simulation is repeatable
    is_hub: Callable[[NodeId], bool]  # whether a node has an address; every session has a hub at one end
    subscribers: set[NodeId] = field(default_factory=set)  # the connected peers behind NAT that get our updates
    sessions: dict[NodeId, int] = field(default_factory=dict)  # the peer's instance for each open session
    heard_ms: dict[NodeId, int] = field(default_factory=dict)  # each session's last message, in running time
    health: int = 0  # from 0 (healthy) to `HEALTH_MAX`
    now_ms: int = 0  # the driver's time at the latest input
    running_ms: int = 0  # the time since the first input, without stalls
    leaving: bool = False  # whether this node has announced that it leaves
    outputs: list[Output] = field(default_factory=list)  # the outputs of the current input so far
    _started: bool = False  # whether an input has set `now_ms`
    # The cached results of the methods with the same names.
    _ideal_session_peers: tuple[NodeId, ...] | None = None
    _session_peers: CachedWalk = NO_WALK
    _probe_targets: CachedWalk = NO_WALK
    _neighbours: CachedWalk = NO_WALK

    def advance(self, now_ms: int) -> None:
        """Update both clocks. `Swim` calls this first for every input."""
        if self._started:
            elapsed_ms = max(0, now_ms - self.now_ms)
            self.running_ms += min(elapsed_ms, STEP_MS_MAX)
        self._started = True
        self.now_ms = now_ms

    def deadline_ms(self, timeout_ms: int) -> int:
        """Return the running time at which a timeout that starts now expires, scaled by our health."""
        return self.running_ms + timeout_ms * (1 + self.health)

    def worsen_health(self, by: int = 1) -> None:
        self.health = min(HEALTH_MAX, self.health + by)

    def improve_health(self) -> None:
        self.health = max(0, self.health - 1)

    def own_claim(self) -> Claim:
        standing = Standing.LEFT if self.leaving else Standing.ALIVE
        return Claim(self.node, standing, self.incarnation, self.instance)

    def is_alive(self, node: NodeId) -> bool:
        return node == self.node or self.view.is_alive(node)

    def is_reachable(self, node: NodeId) -> bool:
        """Whether a node is believed alive and has an open session."""
        return node in self.sessions and self.view.is_alive(node)

    def session_up(self, peer: NodeId, instance: int) -> None:
        self.sessions[peer] = instance
        self.heard_ms[peer] = self.running_ms
        self._neighbours = NO_WALK

    def session_down(self, peer: NodeId) -> None:
        self.sessions.pop(peer, None)
        self.heard_ms.pop(peer, None)
        self.subscribe(peer, False)

    def subscribe(self, peer: NodeId, wanted: bool) -> None:
        self.subscribers.discard(peer)
        if wanted and peer in self.sessions:
            self.subscribers.add(peer)
        self._neighbours = NO_WALK

    def set_rings(self, rings: Rings) -> None:
        self.rings = rings
        self._ideal_session_peers = None
        self._session_peers = NO_WALK
        self._probe_targets = NO_WALK
        self._neighbours = NO_WALK

    def ideal_session_peers(self) -> tuple[NodeId, ...]:
        """Return the peers with which this node would keep sessions if all nodes were alive."""
        if self._ideal_session_peers is None:
            self._ideal_session_peers = self._nearby(lambda node: True)
        return self._ideal_session_peers

    def session_peers(self) -> tuple[NodeId, ...]:
        """Return the live peers with which this node should keep sessions."""
        if self._session_peers.view_version != self.view.version:
            self._session_peers = CachedWalk(self._nearby(self.view.is_alive), self.view.version)
        return self._session_peers.peers

    def _nearby(self, is_alive: IsAlive) -> tuple[NodeId, ...]:
        """Return the nearest nodes on the rings. All of those may be behind NAT, so add the nearest hubs."""
        nodes = self.rings.session_peers(self.node, is_alive)
        hubs = self.rings.session_peers(self.node, lambda node: self.is_hub(node) and is_alive(node))
        return tuple(sorted({*nodes, *hubs}))

    def probe_targets(self) -> tuple[NodeId, ...]:
        """Return the live peers that this node probes in turn."""
        if self._probe_targets.view_version != self.view.version:
            peers = self.rings.probe_targets(self.node, self.view.is_alive)
            self._probe_targets = CachedWalk(peers, self.view.version)
        return self._probe_targets.peers

    def neighbours(self) -> tuple[NodeId, ...]:
        """Return the peers that get our updates: the next live, connected hub on each ring, and subscribers."""
        if self._neighbours.view_version != self.view.version:
            peers = self.rings.neighbours(self.node, lambda node: self.is_reachable(node) and self.is_hub(node))
            peers += tuple(filter(self.is_reachable, sorted(self.subscribers.difference(peers))))
            if not peers:  # a node without ring neighbours uses any two connected peers
                peers = tuple(sorted(self.sessions)[:2])
            self._neighbours = CachedWalk(peers, self.view.version)
        return self._neighbours.peers

    def accusations_against(self, node: NodeId) -> tuple[Claim, ...]:
        """Return our claim that a node is suspect, dead or has left, if we have one, so that it can be refuted."""
        belief = self.view.get(node)
        if belief is None or belief.standing is Standing.ALIVE or belief.incarnation == 0:
            return ()
        by = self.node if belief.standing is Standing.SUSPECT else ""
        return (Claim(node, belief.standing, belief.incarnation, belief.instance, by),)

    def claim(self, node: NodeId) -> Claim | None:
        """Return the claim that we gossip about a node, or None if we have never heard of it."""
        return self.own_claim() if node == self.node else self.view.claim(node)

    def send(self, peer: NodeId, message: Message) -> None:
        """Output a message. It is dropped if no session with the peer is open."""
        if peer in self.sessions:
            self.outputs.append(SendMessage(peer, message))

    def request_session(self, node: NodeId, why: str) -> None:
        if node not in self.sessions:
            self.outputs.append(NeedSession(node, why))

    def report_change(self, node: NodeId, transition: Transition, why: str) -> None:
        """Output `Changed` if a transition changes a node's state, and not only its incarnation."""
        new = transition.new
        if transition.old_standing is not new.standing:
            self.outputs.append(Changed(node, transition.old_standing, new.standing, new.incarnation, why))
