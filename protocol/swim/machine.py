"""The SWIM state machine, with Lifeguard, over persistent sessions along two rings.

The failure detector must behave the same in an agent and in the simulator, so it performs no I/O. `Swim` takes each
input with the current time, routes it to the other modules of this package, and returns the actions for its caller.

See Das, Gupta and Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol", 2002,
and state.py for Lifeguard. It differs from the papers because sessions are persistent and stalls are common:

- A node is probed by its three predecessors on ring A, which have sessions with it, instead of by random nodes.
- A suspicion is sent only to the suspect and its other probers, which probe at once to confirm it. Only a node that got
  no answer itself times a suspicion out. A short stall thus costs few messages, and no third party's clock can declare
  a death.
- A death is flooded to all nodes at once.
- Dead nodes are dialled forever: by their ring neighbours, and at random by all nodes. After a partition heals, a node
  learns that it counts as dead and refutes that.

Every input returns ordered outputs (claims.py). Nothing here is persisted; the driver persists the boot number before
use. When idle, a node sends and receives one probe and one ack per second and one comparison per ten seconds, in a
fleet of any size.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from protocol.swim.claims import (
    NO_PEER,
    Ack,
    Claim,
    Claims,
    Message,
    Nack,
    Output,
    Ping,
    PingRequest,
    Questions,
    Standing,
    Verdict,
    ViewBuckets,
    ViewChecksum,
    ViewPage,
    first_incarnation,
)
from protocol.swim.dissemination import Dissemination
from protocol.swim.incarnation import Incarnation
from protocol.swim.probes import DIRECT_MS, Probes
from protocol.swim.reconnection import Reconnection
from protocol.swim.rings import Rings
from protocol.swim.stale_reports import StaleReports
from protocol.swim.state import TICK_MS, SwimState
from protocol.swim.suspicions import Suspicions
from protocol.swim.view import NOTHING, Base, Transition, View
from protocol.swim.view_comparison import ViewComparison
from protocol.values import NodeId

LAG_MS = 500  # an event loop this late leaves acks unread for half of a probe's timeout
LAG_STEP_MS = 2_000  # each further lag of this length worsens health by one more
LAG_HEALTH_MAX = 3  # the most that one late tick worsens health
HEARD_RECENTLY_MS = 5_000  # each prober hears from its targets every 3 s, and a suspicion lasts longer than this


@dataclass(frozen=True, slots=True)
class Challenge:
    """A new instance of a peer that waits for admission while the connected instance is probed."""

    number: int  # the sequence number of the `Ping` to the connected instance
    instance: int  # the new instance
    due_ms: int  # when the new instance is admitted if no ack has arrived, in running time


class Swim:
    """One node's SWIM failure detector. Its inputs are a tick each second, timers, session changes and messages."""

    __slots__ = (
        "_accused_this_tick",
        "_challenges",
        "_comparison",
        "_dissemination",
        "_incarnation",
        "_last_tick_ms",
        "_probes",
        "_reconnection",
        "_stale_reports",
        "_suspicions",
        "state",
        "view",
    )

    def __init__(
        self,
        node: NodeId,
        instance: int,
        boot: int,
        rings: Rings,
        random: Random,
        base: Base = NOTHING,
        is_ephemeral: Callable[[NodeId], bool] = lambda node: False,
        is_hub: Callable[[NodeId], bool] = lambda node: True,
    ) -> None:
        self.view = View(base, node)
        self.state = SwimState(node, instance, first_incarnation(boot), rings, self.view, random, is_hub)
        self._dissemination = Dissemination(self.state)
        self._comparison = ViewComparison(self.state, self._dissemination, self._apply_claims)
        self._suspicions = Suspicions(self.state, self._dissemination, self._apply_claim)
        self._stale_reports = StaleReports(self.state, self._dissemination, self._apply_claim)
        self._probes = Probes(self.state, self._dissemination, self._suspicions.on_unanswered)
        self._reconnection = Reconnection(self.state, is_ephemeral)
        self._incarnation = Incarnation(self.state, self._dissemination)
        self._challenges: dict[NodeId, Challenge] = {}  # at most one for each peer we have a session with
        self._accused_this_tick: dict[NodeId, None] = {}  # the peers that `_send_accusation` has notified
        self._last_tick_ms = -1  # -1 before the first tick

    # --- queries ---

    @property
    def incarnation(self) -> int:
        """Our SWIM incarnation number, which we raise to refute suspicions and send in every handshake."""
        return self.state.incarnation

    @property
    def health(self) -> int:
        """The local health multiplier, from 0 (healthy) to 8. Timeouts are multiplied by one more than this."""
        return self.state.health

    def is_alive(self, node: NodeId) -> bool:
        """Whether a node is alive or suspect in our view. This node always is."""
        return self.state.is_alive(node)

    def session_peers(self) -> tuple[NodeId, ...]:
        """Return the peers with which sessions should be kept open, in name order."""
        return self.state.session_peers()

    def neighbours(self) -> tuple[NodeId, ...]:
        """Return the peers that get our updates: the next live, connected hub on each ring, and subscribers."""
        return self.state.neighbours()

    def second_neighbours(self) -> tuple[NodeId, ...]:
        """Return the second live node on each ring, which misses an update if the first has just died."""
        return self.state.rings.second_neighbours(self.state.node, self.state.is_reachable)

    # --- inputs ---

    def tick(self, now_ms: int) -> list[Output]:
        """Call this every `TICK_MS`. A late call shows that the driver's event loop lags."""
        late_ms = 0
        if self._last_tick_ms >= 0:
            expected_ms = self._last_tick_ms + TICK_MS
            late_ms = max(0, now_ms - expected_ms)
        self._last_tick_ms = now_ms
        self._accused_this_tick.clear()
        self.state.advance(now_ms)
        if self._has_stopped():
            return self._take_outputs()
        if late_ms >= LAG_MS:  # acks may be unread, so nothing times out before the next tick
            self.state.worsen_health(min(LAG_HEALTH_MAX, 1 + late_ms // LAG_STEP_MS))
        else:
            self._expire()
        self._probes.probe_next()
        self._reconnection.tick()
        self._incarnation.tick()
        self._comparison.tick()
        self._dissemination.tick()
        return self._take_outputs()

    def wake(self, now_ms: int) -> list[Output]:
        """Send the batched membership updates when the timer requested by a `Wake` output fires."""
        self.state.advance(now_ms)
        return self._take_outputs()

    def on_message(self, peer: NodeId, message: Message, now_ms: int) -> list[Output]:
        """Handle a peer's SWIM message. A message from a peer without a session is ignored."""
        self.state.advance(now_ms)
        if peer in self.state.sessions and not self._has_stopped():
            self.state.heard_ms[peer] = self.state.running_ms
            self._dispatch(peer, message)
            self._send_accusation(peer)
        return self._take_outputs()

    def session_up(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        """Handle a new session and the peer's hello. The session may replace an earlier one."""
        self.state.advance(now_ms)
        self.state.session_up(peer, instance)
        if not self._has_stopped():
            self._apply_claim(Claim(peer, Standing.ALIVE, incarnation, instance), peer)
            belief = self.view.get(peer)
            if belief is not None and (belief.incarnation, belief.instance) != (incarnation, instance):
                self._dissemination.send_claims(peer, (peer,))  # our claim is from a twin or predates a restore
            self._send_accusation(peer)
            self._probes.session_up(peer)
            self._comparison.session_up(peer)
        return self._take_outputs()

    def session_down(self, peer: NodeId, now_ms: int) -> list[Output]:
        """Handle a closed session, and probe the peer if it is a ring neighbour."""
        self.state.advance(now_ms)
        self.state.session_down(peer)
        challenge = self._challenges.pop(peer, None)
        if challenge is not None:
            self._decide(peer, challenge.instance)
        self._probe_if_session_needed(peer)
        return self._take_outputs()

    def on_dial_failed(self, peer: NodeId, now_ms: int) -> list[Output]:
        """Probe a ring neighbour indirectly after a dial to it has failed."""
        self.state.advance(now_ms)
        self._probe_if_session_needed(peer)
        return self._take_outputs()

    def _probe_if_session_needed(self, peer: NodeId) -> None:
        if not self._has_stopped() and self.view.is_alive(peer) and peer in self.state.session_peers():
            self._probes.on_session_lost(peer)

    def on_claims(self, claims: Iterable[Claim], now_ms: int) -> list[Output]:
        """Apply membership updates that did not arrive in a SWIM message, such as a peer's goodbye."""
        self.state.advance(now_ms)
        self._apply_and_correct(tuple(claims), NO_PEER)
        return self._take_outputs()

    def on_challenge(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        """Decide whether to admit a peer's new connection. The decision is output as a `Verdict`, now or soon.

        A new instance of a peer usually means a restart. If the old instance still answers, it is a second machine.
        """
        self.state.advance(now_ms)
        current = self.state.sessions.get(peer)
        if current is None or current == instance:
            self._decide(peer, instance)
        elif peer in self._challenges:
            why = f"another instance of {peer} is being checked: try again"
            self._decide(peer, instance, why)
        else:
            number = self._probes.next_number()
            due_ms = self.state.deadline_ms(DIRECT_MS)
            self._challenges[peer] = Challenge(number, instance, due_ms)
            self.state.send(peer, Ping(number))
        return self._take_outputs()

    def _decide(self, peer: NodeId, instance: int, refusal: str = "") -> None:
        self.state.outputs.append(Verdict(peer, instance, admitted=not refusal, why=refusal))

    def leave(self, now_ms: int) -> list[Output]:
        """Announce to every peer that this node leaves, so that none suspects it. Nothing is sent afterwards."""
        self.state.advance(now_ms)
        if not self._has_stopped():
            self.state.leaving = True
            for peer in sorted(self.state.sessions):
                self._dissemination.send_claims(peer, (self.state.node,))
        return self._take_outputs()

    def set_rings(self, rings: Rings) -> None:
        """Replace the rings after the member list has changed."""
        self.state.set_rings(rings)

    def list_hosts(self, nodes: Iterable[NodeId]) -> None:
        """Add hosts from the hosts file. They are dialled until they answer."""
        for node in nodes:
            if node != self.state.node:
                self.view.list_host(node)

    def _has_stopped(self) -> bool:
        """Whether this node has stopped sending, because it left or an older machine has the same identity."""
        return self.state.leaving or self._incarnation.yielded

    def _take_outputs(self) -> list[Output]:
        """Flush the queued updates, and return the outputs of the current input. Every input ends here."""
        if not self._has_stopped():
            self._dissemination.flush()
        outputs = self.state.outputs
        self.state.outputs = []
        return outputs

    # --- messages ---

    def _dispatch(self, peer: NodeId, message: Message) -> None:
        match message:
            case Ping():
                self._apply_and_correct(message.claims, peer)
                self._probes.on_ping(peer, message)
            case Ack():
                self._apply_and_correct(message.claims, peer)
                if not self._answers_challenge(peer, message.number):
                    self._probes.on_ack(peer, message)
            case PingRequest():
                self._probes.on_ping_request(peer, message)
            case Nack():
                self._probes.on_nack(peer, message)
            case Claims():
                self._apply_and_correct(message.claims, peer)
            case Questions():
                self._on_questions(message.claims, peer)
            case ViewChecksum():
                self._comparison.on_view_checksum(peer, message)
            case ViewBuckets():
                self._comparison.on_view_buckets(peer, message)
            case ViewPage():
                self._comparison.on_view_page(peer, message)

    def _answers_challenge(self, peer: NodeId, number: int) -> bool:
        """Reject a peer's new instance if this ack comes from its old, still running one. Returns whether rejected."""
        challenge = self._challenges.get(peer)
        if challenge is None or challenge.number != number:
            return False
        del self._challenges[peer]
        # The reason must fit in 120 bytes.
        why = f"another machine runs as {peer} and answers: stop it, or join under a name of your own"
        self._decide(peer, challenge.instance, why)
        return True

    def _send_accusation(self, peer: NodeId) -> None:
        """Send a peer our claim about it if it counts as suspect or dead, so that it can refute the claim."""
        claims = self.state.accusations_against(peer)
        if claims and peer not in self._accused_this_tick:
            self._accused_this_tick[peer] = None
            self.state.send(peer, Claims(claims))

    # --- claims ---

    def _apply_and_correct(self, claims: tuple[Claim, ...], peer: NodeId) -> None:
        """Apply a peer's claims, and correct those that are wrong about whether a node is alive."""
        stale = self._apply_claims(claims, peer)
        if stale:
            self._dissemination.send_claims(peer, stale)

    def _on_questions(self, claims: tuple[Claim, ...], peer: NodeId) -> None:
        """Handle a peer's requests to verify death reports: refute one about us, answer if we know, else forward."""
        for claim in claims:
            if claim.node == self.state.node:
                self._incarnation.on_claim(claim, peer)
            else:
                self._stale_reports.verify(claim, peer)
        known = [claim.node for claim in claims if self._can_answer(claim)]
        if known:
            self._dissemination.send_claims(peer, known)

    def _can_answer(self, claim: Claim) -> bool:
        """Whether we can confirm or refute a death report: we know of the death, or of a later incarnation."""
        belief = self.view.get(claim.node)
        return belief is not None and (not belief.is_alive or belief.incarnation > claim.incarnation)

    def _apply_claims(self, claims: tuple[Claim, ...], peer: NodeId) -> list[NodeId]:
        """Apply a peer's claims. Returns the nodes for which its claims are outdated."""
        for claim in claims:
            if not self.view.matches(claim):
                self._apply_claim(claim, peer)
        return [claim.node for claim in claims if self._is_stale(claim)]

    def _is_stale(self, claim: Claim) -> bool:
        """Whether a claim has an older incarnation than ours, and is wrong about whether its node is alive."""
        belief = self.view.get(claim.node)
        if belief is None or belief.incarnation <= claim.incarnation:
            return False
        claimed_alive = claim.standing <= Standing.SUSPECT
        return belief.is_alive != claimed_alive

    def _apply_claim(self, claim: Claim, peer: NodeId) -> None:
        """Refute, verify or merge one claim. `peer` is its sender; a claim from `NO_PEER` needs no verification."""
        if claim.node == self.state.node:
            self._incarnation.on_claim(claim, peer)
        elif claim.standing is Standing.SUSPECT:
            if self._suspicions.on_accusation(claim, peer):
                self._probes.begin(claim.node)
        elif peer and self._stale_reports.needs_verification(claim, peer):
            self._stale_reports.verify(claim, peer)
        elif claim.standing is Standing.DEAD and peer and self._heard_recently(claim.node):
            self.state.send(claim.node, Claims((claim,)))  # the report is wrong; let the node refute it
        else:
            transition = self.view.merge(claim, self.state.now_ms)
            if transition is not None:
                self._on_transition(claim.node, transition, peer)

    def _heard_recently(self, node: NodeId) -> bool:
        """Whether we have heard from a live node recently, which contradicts a report of its death.

        The reporter may be unable to receive, and its claims must not end our sessions.
        """
        heard_ms = self.state.heard_ms.get(node)
        if heard_ms is None or not self.view.is_alive(node):
            return False
        return self.state.running_ms - heard_ms < HEARD_RECENTLY_MS

    def _on_transition(self, node: NodeId, transition: Transition, peer: NodeId) -> None:
        """Report and disseminate a change in our belief about a node."""
        if peer == NO_PEER:
            why = "no answer in time"
        elif peer == node:
            why = "self-reported"
        else:
            why = f"reported by {peer}"
        self.state.report_change(node, transition, why)
        liveness_changed = transition.old is None or transition.old.is_alive != transition.new.is_alive
        self._dissemination.on_change(node, peer, urgent=liveness_changed)
        self._suspicions.on_transition(node, transition)
        if transition.new.standing is Standing.DEAD:
            self._send_accusation(node)

    # --- timeouts ---

    def _expire(self) -> None:
        """Handle the timeouts of probes, suspicions, death reports and challenges."""
        self._probes.expire()
        self._suspicions.expire()
        self._stale_reports.expire()
        for node in self._suspicions.unverified():
            self._probes.begin(node)
        for peer, challenge in list(self._challenges.items()):
            if self.state.running_ms >= challenge.due_ms:
                del self._challenges[peer]
                self._decide(peer, challenge.instance)
