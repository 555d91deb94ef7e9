"""Probes a node directly over its session, then indirectly through helpers.

A missing ack may only mean that one link is broken. A prober therefore asks other nodes before it suspects the target.

Each tick probes one of our three successors on ring A in turn, so every node is probed once per second. After one
period without an ack, three helpers are asked, preferably ones that have a session with the target. After two more
periods, the probe has failed. A helper that cannot reach the target sends a `Nack`. If all helpers are silent, this
node is probably cut off, which worsens its health and lengthens its timeouts.

A closed session counts as a failed direct probe: the helpers are asked at once, while a new session is dialled.
"""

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
    """One of our own probes that waits for an ack."""

    target: NodeId
    number: int  # the sequence number of its `Ping` and `PingRequest` messages
    due_ms: int  # when the current phase times out, in running time
    helpers: dict[NodeId, None] = field(default_factory=dict)  # the peers that were asked to ping the target
    indirect: bool = False  # whether the direct phase is over
    nacks: int = 0  # the number of helpers that have reported no answer


@dataclass(slots=True)
class Relay:
    """An indirect probe that this node performs for another node."""

    target: NodeId
    requester: NodeId  # the sender of the `PingRequest`
    number: int  # the requester's sequence number, which our answer repeats
    since_ms: int  # when the request arrived, in running time
    claims: tuple[Claim, ...]  # forwarded to the target, but not applied to our view
    nacked: bool = False  # whether the requester has been sent a `Nack`


class Probes:
    """All probes in progress: ours, and those on behalf of other nodes."""

    __slots__ = (
        "_by_number",
        "_by_target",
        "_dissemination",
        "_last_number",
        "_relays",
        "_ticks_until_probe",
        "_turn",
        "on_unanswered",
        "state",
    )

    def __init__(self, state: SwimState, dissemination: Dissemination, on_unanswered: Callable[[NodeId], None]) -> None:
        self.state = state
        self.on_unanswered = on_unanswered  # called with the target of each failed probe
        self._dissemination = dissemination
        self._last_number = 0  # the latest sequence number
        self._turn = 0  # counts the periodic probes, to choose their targets round-robin
        self._ticks_until_probe = 0  # the ticks until the next periodic probe
        self._by_number: dict[int, Probe] = {}  # our own probes
        self._by_target: dict[NodeId, Probe] = {}  # the same probes; a target has at most one
        self._relays: dict[int, Relay] = {}  # by the sequence number of our own `Ping`

    def next_number(self) -> int:
        self._last_number += 1
        return self._last_number

    def expire(self) -> None:
        """Handle the timeouts of all probes. `Swim` calls this on each tick that is not late."""
        running_ms = self.state.running_ms
        overdue = [probe for probe in self._by_number.values() if running_ms >= probe.due_ms]
        for probe in overdue:
            if not self.state.is_alive(probe.target):
                self._end(probe)
            elif probe.indirect:
                self._end(probe)
                if probe.helpers and not probe.nacks:  # the helpers are silent too, so the fault may be ours
                    self.state.worsen_health()
                self.on_unanswered(probe.target)
            else:
                self._probe_indirectly(probe)

        for number, relay in list(self._relays.items()):
            waited_ms = running_ms - relay.since_ms
            if not relay.nacked and waited_ms >= NACK_MS:
                relay.nacked = True
                self.state.send(relay.requester, Nack(relay.number))
            if waited_ms >= RELAY_MS:
                del self._relays[number]

    def probe_next(self) -> None:
        """Probe the next ring successor in turn, less often while this node itself appears slow."""
        targets = self.state.probe_targets()
        self._ticks_until_probe = max(0, self._ticks_until_probe - 1)
        if targets and not self._ticks_until_probe:
            self._ticks_until_probe = self.state.health + 1
            self._turn += 1
            self.begin(targets[self._turn % len(targets)])

    def begin(self, target: NodeId) -> None:
        """Start a probe of a node, unless one is in progress."""
        if target in self._by_target:
            return
        probe = Probe(target, self.next_number(), self.state.deadline_ms(DIRECT_MS))
        self._by_number[probe.number] = probe
        self._by_target[target] = probe
        if target in self.state.sessions:
            self._ping(target, probe.number, self.state.accusations_against(target))
        else:
            self._probe_indirectly(probe)

    def _ping(self, target: NodeId, number: int, accusations: tuple[Claim, ...]) -> None:
        """Ping a node, attaching any suspicion about that node and recent membership updates."""
        if target in self.state.sessions:
            self.state.send(target, Ping(number, accusations + self._dissemination.piggyback()))

    def _probe_indirectly(self, probe: Probe) -> None:
        """Ask helpers to ping the target, and dial the target if its session is missing."""
        probe.indirect = True
        probe.due_ms = self.state.deadline_ms(INDIRECT_MS)
        self.state.request_session(probe.target, "needed for a liveness probe")
        accusations = self.state.accusations_against(probe.target)
        for helper in self._choose_helpers(probe.target):
            probe.helpers[helper] = None
            self.state.send(helper, PingRequest(probe.number, probe.target, accusations))

    def _choose_helpers(self, target: NodeId) -> list[NodeId]:
        """Choose peers for an indirect probe, preferring those that have a session with the target."""
        state = self.state
        connected = [peer for peer in sorted(state.sessions) if peer != target and state.is_alive(peer)]
        peers_of_target = {*state.rings.session_peers(target, state.is_alive)}
        hubs_of_target: list[NodeId] = []
        if not state.is_hub(target):
            connected = list(filter(state.is_hub, connected))
            hubs_of_target = state.rings.a.walk(target, HELPERS, set(connected).__contains__)
        chosen: list[NodeId] = []
        for group in (peers_of_target, set(hubs_of_target), set(connected)):
            helpers = [peer for peer in connected if peer in group and peer not in chosen]
            chosen += state.random.sample(helpers, min(HELPERS - len(chosen), len(helpers)))
        return chosen

    def _end(self, probe: Probe) -> None:
        del self._by_number[probe.number]
        del self._by_target[probe.target]

    def on_ack(self, peer: NodeId, message: Ack) -> None:
        """End our own probe, or forward the ack to the node that requested the probe."""
        probe = self._by_number.get(message.number)
        if probe is not None and (peer == probe.target or peer in probe.helpers):
            self._end(probe)
            self.state.improve_health()
            return
        relay = self._relays.get(message.number)
        if relay is not None and peer == relay.target:
            del self._relays[message.number]
            claim = self.state.claim(peer)  # this includes any refutation that the ack has carried
            claims = (claim,) if claim is not None else ()
            self.state.send(relay.requester, Ack(relay.number, claims))

    def on_nack(self, peer: NodeId, message: Nack) -> None:
        probe = self._by_number.get(message.number)
        if probe is not None and peer in probe.helpers:
            probe.nacks += 1

    def on_ping(self, peer: NodeId, message: Ping) -> None:
        """Answer a ping with an ack, adding our current state if the ping carried a claim about us."""
        mentioned = any(claim.node == self.state.node for claim in message.claims)
        own = (self.state.own_claim(),) if mentioned else ()
        self.state.send(peer, Ack(message.number, own + self._dissemination.piggyback()))

    def on_ping_request(self, peer: NodeId, message: PingRequest) -> None:
        """Ping a node on behalf of a peer. Without a session, the ping waits for `session_up`."""
        if message.target == self.state.node:
            self.state.send(peer, Ack(message.number, (self.state.own_claim(),)))
        elif len(self._relays) >= RELAYS_MAX or self.state.view.get(message.target) is None:
            self.state.send(peer, Nack(message.number))
        else:
            number = self.next_number()
            claims = tuple(claim for claim in message.claims if claim.node == message.target)[:1]
            relay = Relay(message.target, peer, message.number, self.state.running_ms, claims)
            self._relays[number] = relay
            self._ping(message.target, number, claims)
            self.state.request_session(message.target, f"{peer} asks to probe it")

    def session_up(self, peer: NodeId) -> None:
        """Send the pings that were waiting for a session with this peer."""
        if peer in self._by_target:
            self._ping(peer, self._by_target[peer].number, self.state.accusations_against(peer))
        for number, relay in self._relays.items():
            if relay.target == peer:
                self._ping(peer, number, relay.claims)

    def on_session_lost(self, peer: NodeId) -> None:
        """Probe a peer indirectly, because its session closed or could not be opened."""
        probe = self._by_target.get(peer)
        if probe is None:
            self.begin(peer)
        elif not probe.indirect:
            self._probe_indirectly(probe)
