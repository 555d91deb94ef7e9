"""Probes a node directly over its session, then indirectly through helpers.

Each tick probes one of our three successors on ring A in turn, so every node is probed once per second. After one
period without an ack, three helpers are asked, preferably ones that have a session with the target. After two more
periods, `unanswered` is called. A helper that cannot reach the target sends a `Nack`. If all helpers are silent, this
node is probably cut off, which worsens its health and lengthens its timeouts.

A closed session counts as a failed direct probe: the helpers are asked at once, while a new session is dialled.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from protocol.swim.claims import Ack, Claim, Nack, Ping, PingRequest
from protocol.swim.dissemination import Dissemination
from protocol.swim.state import TICK_MS, SwimState
from protocol.values import NodeId

DIRECT_MS = TICK_MS - 100  # so that a slightly early tick does not double the timeout
INDIRECT_MS = 2 * TICK_MS - 100  # a helper answers by its second tick
NACK_MS = TICK_MS // 2  # a helper sends a `Nack` at its first tick after this time
HELPERS = 3  # as in the SWIM paper: with 10% of the nodes stalled, all three are in one case of a thousand
RELAYS_MAX = 256  # concurrent probes for other nodes; further requests get a `Nack` at once
RELAY_MS = 3 * TICK_MS  # a later ack is useless to the requester


@dataclass(slots=True)
class Probe:
    target: NodeId
    number: int
    due_ms: int  # in running time
    helpers: dict[NodeId, None] = field(default_factory=dict)
    indirect: bool = False
    nacks: int = 0


@dataclass(slots=True)
class Relay:
    """An indirect probe that this node performs for another node."""

    target: NodeId
    asker: NodeId
    number: int  # the asker's
    since_ms: int  # in running time
    claims: tuple[Claim, ...]  # forwarded to the target, but not applied to our view
    nacked: bool = False


class Probes:
    """All probes in progress: ours, and those on behalf of other nodes."""

    __slots__ = (
        "_by_target",
        "_dissemination",
        "_number",
        "_probes",
        "_relays",
        "_rest",
        "_turn",
        "swim_state",
        "unanswered",
    )

    def __init__(
        self, swim_state: SwimState, dissemination: Dissemination, unanswered: Callable[[NodeId], None]
    ) -> None:
        self.swim_state = swim_state
        self.unanswered = unanswered
        self._dissemination = dissemination
        self._number = 0
        self._turn = 0
        self._rest = 0
        self._probes: dict[int, Probe] = {}
        self._by_target: dict[NodeId, Probe] = {}
        self._relays: dict[int, Relay] = {}

    def next_number(self) -> int:
        self._number += 1
        return self._number

    def expire(self) -> None:
        lived_ms = self.swim_state.lived_ms
        for probe in [probe for probe in self._probes.values() if lived_ms >= probe.due_ms]:
            if not self.swim_state.lives(probe.target):
                self._end(probe)
            elif probe.indirect:
                self._end(probe)
                if probe.helpers and not probe.nacks:
                    self.swim_state.worsen()
                self.unanswered(probe.target)
            else:
                self._ask_others(probe)
        for number, relay in list(self._relays.items()):
            if not relay.nacked and lived_ms - relay.since_ms >= NACK_MS:
                relay.nacked = True
                self.swim_state.say(relay.asker, Nack(relay.number))
            if lived_ms - relay.since_ms >= RELAY_MS:
                del self._relays[number]

    def turn(self) -> None:
        """Probe the next ring successor in turn, less often while this node itself appears slow."""
        targets = self.swim_state.targets()
        self._rest = max(0, self._rest - 1)
        if targets and not self._rest:
            self._rest = self.swim_state.health + 1
            self._turn += 1
            self.begin(targets[self._turn % len(targets)])

    def begin(self, target: NodeId) -> None:
        if target in self._by_target:
            return
        probe = Probe(target, self.next_number(), self._due(DIRECT_MS))
        self._probes[probe.number] = self._by_target[target] = probe
        if target in self.swim_state.sessions:
            self._ping(target, probe.number, self.swim_state.about(target))
        else:
            self._ask_others(probe)

    def _due(self, timeout_ms: int) -> int:
        return self.swim_state.lived_ms + timeout_ms * (1 + self.swim_state.health)

    def _ping(self, target: NodeId, number: int, about: tuple[Claim, ...]) -> None:
        """Ping a node, attaching any suspicion about that node and recent membership updates."""
        if target in self.swim_state.sessions:
            self.swim_state.say(target, Ping(number, about + self._dissemination.carry()))

    def _ask_others(self, probe: Probe) -> None:
        probe.indirect = True
        probe.due_ms = self._due(INDIRECT_MS)
        self.swim_state.need(probe.target, "needed for a liveness probe")
        for helper in self._choose(probe.target):
            probe.helpers[helper] = None
            self.swim_state.say(helper, PingRequest(probe.number, probe.target, self.swim_state.about(probe.target)))

    def _choose(self, target: NodeId) -> list[NodeId]:
        """Choose peers for an indirect probe, preferring those that have a session with the target."""
        swim_state = self.swim_state
        able = [peer for peer in sorted(swim_state.sessions) if peer != target and swim_state.lives(peer)]
        near = {*swim_state.rings.session_peers(target, swim_state.lives)}
        preferred = [peer for peer in able if peer in near]
        others = [peer for peer in able if peer not in near]
        chosen = swim_state.random.sample(preferred, min(HELPERS, len(preferred)))
        return chosen + swim_state.random.sample(others, min(HELPERS - len(chosen), len(others)))

    def _end(self, probe: Probe) -> None:
        del self._probes[probe.number], self._by_target[probe.target]

    def on_ack(self, peer: NodeId, message: Ack) -> None:
        probe = self._probes.get(message.number)
        if probe is not None and (peer == probe.target or peer in probe.helpers):
            self._end(probe)
            self.swim_state.improve()
            return
        relay = self._relays.get(message.number)
        if relay is not None and peer == relay.target:
            del self._relays[message.number]
            known = self.swim_state.claim(peer)
            self.swim_state.say(relay.asker, Ack(relay.number, (known,) if known is not None else ()))

    def on_nack(self, peer: NodeId, message: Nack) -> None:
        probe = self._probes.get(message.number)
        if probe is not None and peer in probe.helpers:
            probe.nacks += 1

    def on_ping(self, peer: NodeId, message: Ping) -> None:
        """Answer a ping with an ack, adding our current state if the ping carried a claim about us."""
        mentioned = any(claim.node == self.swim_state.node for claim in message.claims)
        own = (self.swim_state.own(),) if mentioned else ()
        self.swim_state.say(peer, Ack(message.number, own + self._dissemination.carry()))

    def on_ping_request(self, peer: NodeId, message: PingRequest) -> None:
        if message.target == self.swim_state.node:
            self.swim_state.say(peer, Ack(message.number, (self.swim_state.own(),)))
        elif len(self._relays) >= RELAYS_MAX or self.swim_state.view.get(message.target) is None:
            self.swim_state.say(peer, Nack(message.number))
        else:
            number = self.next_number()
            claims = tuple(claim for claim in message.claims if claim.node == message.target)[:1]
            relay = Relay(message.target, peer, message.number, self.swim_state.lived_ms, claims)
            self._relays[number] = relay
            self._ping(message.target, number, claims)
            self.swim_state.need(message.target, f"{peer} asks to probe it")

    def session_up(self, peer: NodeId) -> None:
        """Send the pings that were waiting for a session with this peer."""
        if peer in self._by_target:
            self._ping(peer, self._by_target[peer].number, self.swim_state.about(peer))
        for number, relay in self._relays.items():
            if relay.target == peer:
                self._ping(peer, number, relay.claims)

    def on_session_lost(self, peer: NodeId) -> None:
        """Probe a peer indirectly, because its session closed or could not be opened."""
        probe = self._by_target.get(peer)
        if probe is None:
            self.begin(peer)
        elif not probe.indirect:
            self._ask_others(probe)
