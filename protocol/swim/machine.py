"""The SWIM state machine, with Lifeguard, over persistent sessions along two rings.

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

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random

from protocol.swim.claims import (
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
from protocol.swim.dissemination import Dissemination, ViewComparison
from protocol.swim.incarnation import Incarnation
from protocol.swim.probes import DIRECT_MS, Probes
from protocol.swim.reconnection import Reconnection
from protocol.swim.rings import Rings
from protocol.swim.stale_reports import StaleReports
from protocol.swim.state import TICK_MS, SwimState
from protocol.swim.suspicions import Suspicions
from protocol.swim.view import NOTHING, Base, Belief, View
from protocol.values import NodeId

LAG_MS = 500  # an event loop this late leaves acks unread for half of a probe's timeout
LAG_STEP_MS = 2_000  # each further lag of this length worsens health by one more
LAG_HEALTH_MAX = 3
SPOKE_MS = 5_000  # each prober hears from its targets every 3 s, and a suspicion lasts longer than this


@dataclass(frozen=True, slots=True)
class Challenge:
    """A new instance of a peer that waits for admission while the connected instance is probed."""

    number: int
    instance: int
    due_ms: int


class Swim:
    """One node's SWIM failure detector. Its inputs are a tick each second, timers, session changes and messages."""

    __slots__ = (
        "_challenges",
        "_comparison",
        "_dissemination",
        "_incarnation",
        "_probes",
        "_reconnection",
        "_stale_reports",
        "_suspicions",
        "_tick_ms",
        "_told_of_itself",
        "swim_state",
        "view",
    )  # fmt: skip

    def __init__(
        self,
        node: NodeId,
        instance: int,
        boot: int,
        rings: Rings,
        random: Random,
        base: Base = NOTHING,
        is_ephemeral: Callable[[NodeId], bool] = lambda node: False,
    ) -> None:
        self.view = View(base, node)
        self.swim_state = SwimState(node, instance, first_incarnation(boot), rings, self.view, random)
        self._dissemination = Dissemination(self.swim_state)
        self._comparison = ViewComparison(self.swim_state, self._dissemination, self._learn)
        self._suspicions = Suspicions(self.swim_state, self._dissemination, self._hear)
        self._stale_reports = StaleReports(self.swim_state, self._dissemination, self._hear)
        self._probes = Probes(self.swim_state, self._dissemination, self._suspicions.on_unanswered)
        self._reconnection = Reconnection(self.swim_state, is_ephemeral)
        self._incarnation = Incarnation(self.swim_state, self._dissemination)
        self._challenges: dict[NodeId, Challenge] = {}  # at most one for each peer we have a session with
        self._told_of_itself: dict[NodeId, None] = {}  # peers that were sent their own state since the last tick
        self._tick_ms = -1

    # --- queries ---

    @property
    def incarnation(self) -> int:
        """Our SWIM incarnation number, which we raise to refute suspicions and send in every handshake."""
        return self.swim_state.incarnation

    @property
    def health(self) -> int:
        """The local health multiplier, from 0 (healthy) to 8. Timeouts are multiplied by one more than this."""
        return self.swim_state.health

    def is_alive(self, node: NodeId) -> bool:
        """Whether a node is alive or suspect in our view. This node always is."""
        return self.swim_state.lives(node)

    def kept(self) -> tuple[NodeId, ...]:
        """Return the peers with which sessions should be kept open, in name order."""
        return self.swim_state.kept()

    def neighbours(self) -> tuple[NodeId, ...]:
        """Return the peers that get our updates: the next live, connected node on each ring."""
        return self.swim_state.told()

    def beyond(self) -> tuple[NodeId, ...]:
        """Return the second live node on each ring, which misses an update if the first has just died."""
        return self.swim_state.rings.beyond(self.swim_state.node, self.swim_state.reaches)

    # --- inputs ---

    def tick(self, now_ms: int, lag_ms: int = 0) -> list[Output]:
        """Call this every `TICK_MS`. `lag_ms` is the lag of the driver's event loop, if the driver measures it."""
        late_ms = max(lag_ms, now_ms - self._tick_ms - TICK_MS) if self._tick_ms >= 0 else lag_ms
        self._tick_ms = now_ms
        self._told_of_itself.clear()
        self.swim_state.advance(now_ms)
        if self._silent():
            return self._settle()
        if late_ms >= LAG_MS:  # acks may be unread, so nothing times out before the next tick
            self.swim_state.worsen(min(LAG_HEALTH_MAX, 1 + late_ms // LAG_STEP_MS))
        else:
            self._expire()
        self._probes.turn()
        self._reconnection.tick()
        self._incarnation.tick()
        self._comparison.tick()
        self._dissemination.tick()
        return self._settle()

    def wake(self, now_ms: int) -> list[Output]:
        """Send the batched membership updates when the timer requested by a `Wake` output fires."""
        self.swim_state.advance(now_ms)
        return self._settle()

    def on_message(self, peer: NodeId, message: Message, now_ms: int) -> list[Output]:
        self.swim_state.advance(now_ms)
        if peer in self.swim_state.sessions and not self._silent():
            self.swim_state.heard_ms[peer] = self.swim_state.lived_ms
            self._read(peer, message)
            self._tell_of_itself(peer)
        return self._settle()

    def session_up(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        """Handle a new session and the peer's hello. The session may replace an earlier one."""
        self.swim_state.advance(now_ms)
        self.swim_state.opened(peer, instance)
        if not self._silent():
            self._hear(Claim(peer, Standing.ALIVE, incarnation, instance), peer)
            entry = self.view.get(peer)
            if entry is not None and (entry.incarnation, entry.instance) != (incarnation, instance):
                self._dissemination.tell(peer, (peer,))  # our claim is from a twin or predates a restore
            self._tell_of_itself(peer)
            self._probes.session_up(peer)
            self._comparison.session_up(peer)
        return self._settle()

    def session_down(self, peer: NodeId, now_ms: int) -> list[Output]:
        """Handle a closed session, and probe the peer if it is a ring neighbour."""
        self.swim_state.advance(now_ms)
        self.swim_state.closed(peer)
        challenge = self._challenges.pop(peer, None)
        if challenge is not None:
            self.swim_state.out.append(Verdict(peer, challenge.instance, True))
        if not self._silent() and self.view.lives(peer) and peer in self.swim_state.kept():
            self._probes.on_session_lost(peer)
        return self._settle()

    def on_dial_failed(self, peer: NodeId, now_ms: int) -> list[Output]:
        """Probe a ring neighbour indirectly after a dial to it has failed."""
        self.swim_state.advance(now_ms)
        if not self._silent() and self.view.lives(peer) and peer in self.swim_state.kept():
            self._probes.on_session_lost(peer)
        return self._settle()

    def on_claims(self, claims: Iterable[Claim], now_ms: int) -> list[Output]:
        """Apply membership updates that did not arrive in a SWIM message, such as a peer's goodbye."""
        self.swim_state.advance(now_ms)
        self._hear_all(tuple(claims), "")
        return self._settle()

    def on_challenge(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        """Decide whether to admit a peer's new connection. The decision is output as a `Verdict`, now or soon.

        A new instance of a peer usually means a restart. If the old instance still answers, it is a second machine.
        """
        self.swim_state.advance(now_ms)
        current = self.swim_state.sessions.get(peer)
        if current is None or current == instance:
            self.swim_state.out.append(Verdict(peer, instance, True))
        elif peer in self._challenges:
            why = f"another instance of {peer} is being checked: try again"
            self.swim_state.out.append(Verdict(peer, instance, False, why))
        else:
            due_ms = self.swim_state.lived_ms + DIRECT_MS * (1 + self.swim_state.health)
            self._challenges[peer] = Challenge(self._probes.next_number(), instance, due_ms)
            self.swim_state.say(peer, Ping(self._challenges[peer].number))
        return self._settle()

    def leave(self, now_ms: int) -> list[Output]:
        """Announce to every peer that this node leaves, so that none suspects it. Nothing is sent afterwards."""
        self.swim_state.advance(now_ms)
        if not self._silent():
            self.swim_state.leaving = True
            for peer in sorted(self.swim_state.sessions):
                self._dissemination.tell(peer, (self.swim_state.node,))
        return self._settle()

    def enrol(self, rings: Rings) -> None:
        """Replace the rings after the member list has changed."""
        self.swim_state.enrol(rings)

    def list_hosts(self, nodes: Iterable[NodeId]) -> None:
        """Add hosts from the hosts file. They are dialled until they answer."""
        for node in nodes:
            if node != self.swim_state.node:
                self.view.list_host(node)

    def _silent(self) -> bool:
        """Whether this node has stopped sending, because it left or an older machine has the same identity."""
        return self.swim_state.leaving or self._incarnation.yielded

    def _settle(self) -> list[Output]:
        if not self._silent():
            self._dissemination.flush()
        out, self.swim_state.out = self.swim_state.out, []
        return out

    # --- messages ---

    def _read(self, peer: NodeId, message: Message) -> None:
        match message:
            case Ping():
                self._hear_all(message.claims, peer)
                self._probes.on_ping(peer, message)
            case Ack():
                self._hear_all(message.claims, peer)
                if not self._answers_challenge(peer, message.number):
                    self._probes.on_ack(peer, message)
            case PingRequest():
                self._probes.on_ping_request(peer, message)
            case Nack():
                self._probes.on_nack(peer, message)
            case Claims():
                self._hear_all(message.claims, peer)
            case Questions():
                self._asked_about(message.claims, peer)
            case ViewChecksum():
                self._comparison.on_view_fold(peer, message)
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
        # at most 120 bytes
        why = f"another machine runs as {peer} and answers: stop it, or join under a name of your own"
        self.swim_state.out.append(Verdict(peer, challenge.instance, False, why))
        return True

    def _tell_of_itself(self, peer: NodeId) -> None:
        """Send a peer our claim about it if it counts as suspect or dead, so that it can refute the claim."""
        claims = self.swim_state.about(peer)
        if claims and peer not in self._told_of_itself:
            self._told_of_itself[peer] = None
            self.swim_state.say(peer, Claims(claims))

    # --- claims ---

    def _hear_all(self, claims: tuple[Claim, ...], peer: NodeId) -> None:
        """Apply a peer's claims, and correct those that are wrong about whether a node is alive."""
        stale = self._learn(claims, peer)
        if stale:
            self._dissemination.tell(peer, stale)

    def _asked_about(self, claims: tuple[Claim, ...], peer: NodeId) -> None:
        """Handle a peer's requests to verify death reports: refute one about us, answer if we know, else forward."""
        for claim in claims:
            if claim.node == self.swim_state.node:
                self._incarnation.on_claim(claim, peer)
            else:
                self._stale_reports.ask(claim, peer)
        known = [claim.node for claim in claims if self._knows_better(claim)]
        if known:
            self._dissemination.tell(peer, known)

    def _knows_better(self, claim: Claim) -> bool:
        """Whether we can confirm or refute a death report: we know of the death, or of a later incarnation."""
        entry = self.view.get(claim.node)
        return entry is not None and (not entry.lives or entry.incarnation > claim.incarnation)

    def _learn(self, claims: tuple[Claim, ...], peer: NodeId) -> list[NodeId]:
        """Apply a peer's claims. Returns the nodes for which its claims are outdated."""
        for claim in claims:
            if not self.view.says(claim):
                self._hear(claim, peer)
        return [claim.node for claim in claims if self._is_stale(claim)]

    def _is_stale(self, claim: Claim) -> bool:
        entry = self.view.get(claim.node)
        if entry is None or entry.incarnation <= claim.incarnation:
            return False
        return entry.lives != (claim.standing <= Standing.SUSPECT)

    def _hear(self, claim: Claim, peer: NodeId) -> None:
        if claim.node == self.swim_state.node:
            self._incarnation.on_claim(claim, peer)
        elif claim.standing is Standing.SUSPECT:
            if self._suspicions.on_accusation(claim, peer):
                self._probes.begin(claim.node)
        elif peer and self._stale_reports.doubts(claim, peer):
            self._stale_reports.ask(claim, peer)
        elif claim.standing is Standing.DEAD and peer and self._just_spoke(claim.node):
            self.swim_state.say(claim.node, Claims((claim,)))  # the report is wrong; let the node refute it
        else:
            changed = self.view.merge(claim, self.swim_state.now_ms)
            if changed is not None:
                self._became(claim.node, *changed, peer)

    def _just_spoke(self, node: NodeId) -> bool:
        """Whether we have heard from a live node recently, which contradicts a report of its death.

        The reporter may be unable to receive, and its claims must not end our sessions.
        """
        heard_ms = self.swim_state.heard_ms.get(node)
        lives = heard_ms is not None and self.view.lives(node)
        return lives and self.swim_state.lived_ms - (heard_ms or 0) < SPOKE_MS

    def _became(self, node: NodeId, old: Belief | None, new: Belief, peer: NodeId) -> None:
        """Report and disseminate a change in a node's state."""
        why = f"reported by {peer}" if peer not in ("", node) else "self-reported" if peer else "no answer in time"
        self.swim_state.note(node, old, new, why)
        self._dissemination.on_change(node, peer, urgent=old is None or old.lives != new.lives)
        self._suspicions.on_belief_changed(node, old, new)
        if new.standing is Standing.DEAD:
            self._tell_of_itself(node)

    # --- timeouts ---

    def _expire(self) -> None:
        self._probes.expire()
        self._suspicions.expire()
        self._stale_reports.expire()
        for node in self._suspicions.unverified():
            self._probes.begin(node)
        for peer, challenge in list(self._challenges.items()):
            if self.swim_state.lived_ms >= challenge.due_ms:
                del self._challenges[peer]
                self.swim_state.out.append(Verdict(peer, challenge.instance, True))
