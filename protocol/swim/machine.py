"""Who is alive: SWIM with Lifeguard, over kept sessions along two rings.

(Das, Gupta and Motivala, "SWIM: Scalable Weakly-consistent Infection-style Process Group Membership Protocol", 2002;
for Lifeguard see state.py.) Differences from the papers, each because sessions are kept and stalls are common:

- A node is probed by its three predecessors on ring A, not by anybody at random: those have a session with it.
- A suspicion is told to the suspect and to its other probers, not to everybody: each of them probes at once, and either
  confirms or does not. Only who got no answer itself times a suspicion out. So a stall of some seconds costs its
  neighbourhood a few messages and the rest one line of news, and no third party's clock can declare a death.
- A death is told to everybody, at once.
- The dead are dialled for ever, by those who would keep sessions with them, and at random by everybody: whoever is
  heard on the other side of a healed partition hears that it counts as dead, and refutes it.

Every input returns outputs, in order (claims.py). Nothing is durable here: the boot number, persisted by the driver
before it is used, makes incarnations persist. Idle, a node sends and gets one probe and one answer a second each, and a
comparison each ten seconds, whatever the size of the fleet.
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

LAG_MS = 500  # a loop this late lets answers lie unread for half a probe's patience
LAG_STEP_MS = 2_000  # each of these in a lag costs health once more
LAG_HEALTH_MAX = 3
SPOKE_MS = 5_000  # each prober hears from its targets every 3 s; a suspicion lasts longer than this


@dataclass(frozen=True, slots=True)
class Challenge:
    """A newer life of a peer waits at the door while the one we have a session with is asked whether it lives."""

    number: int
    instance: int
    due_ms: int


class Swim:
    """One node's membership. Inputs: `tick` each second, `wake` when asked for, sessions, messages."""

    __slots__ = (
        "_challenges",
        "_comparison",
        "_dissemination",
        "_own_life",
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
        self._own_life = Incarnation(self.swim_state, self._dissemination)
        self._challenges: dict[NodeId, Challenge] = {}  # at most one for each peer we have a session with
        self._told_of_itself: dict[NodeId, None] = {}  # since the last tick
        self._tick_ms = -1

    # --- questions ---

    @property
    def incarnation(self) -> int:
        """To be said in every hello, with the instance."""
        return self.swim_state.incarnation

    @property
    def health(self) -> int:
        """0: all is well here; up to 8: so many times more patient with others."""
        return self.swim_state.health

    def is_alive(self, node: NodeId) -> bool:
        """Alive or suspected, as far as this node knows; itself always."""
        return self.swim_state.lives(node)

    def kept(self) -> tuple[NodeId, ...]:
        """With whom sessions are to be kept now, in name order."""
        return self.swim_state.kept()

    def neighbours(self) -> tuple[NodeId, ...]:
        """Whom to tell what is new: the next live node on each ring with which a session stands."""
        return self.swim_state.told()

    def beyond(self) -> tuple[NodeId, ...]:
        """With whom to compare after news: those behind the neighbours, who miss it when one of these has just died."""
        return self.swim_state.rings.beyond(self.swim_state.node, self.swim_state.reaches)

    # --- inputs ---

    def tick(self, now_ms: int, lag_ms: int = 0) -> list[Output]:
        """Once each `TICK_MS`. `lag_ms`: how late the driver's event loop runs, when it measures that itself."""
        late_ms = max(lag_ms, now_ms - self._tick_ms - TICK_MS) if self._tick_ms >= 0 else lag_ms
        self._tick_ms = now_ms
        self._told_of_itself.clear()
        self.swim_state.advance(now_ms)
        if self._silent():
            return self._settle()
        if late_ms >= LAG_MS:  # answers may lie unread: nothing expires before the next tick
            self.swim_state.worsen(min(LAG_HEALTH_MAX, 1 + late_ms // LAG_STEP_MS))
        else:
            self._expire()
        self._probes.turn()
        self._reconnection.tick()
        self._own_life.tick()
        self._comparison.tick()
        self._dissemination.tick()
        return self._settle()

    def wake(self, now_ms: int) -> list[Output]:
        """Answers `Wake`."""
        self.swim_state.advance(now_ms)
        return self._settle()

    def on_message(self, peer: NodeId, message: Message, now_ms: int) -> list[Output]:
        """A message over a session that stands."""
        self.swim_state.advance(now_ms)
        if peer in self.swim_state.sessions and not self._silent():
            self.swim_state.heard_ms[peer] = self.swim_state.lived_ms
            self._read(peer, message)
            self._tell_of_itself(peer)
        return self._settle()

    def session_up(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        """A session stands; the peer said this in its hello. It may replace one that stood."""
        self.swim_state.advance(now_ms)
        self.swim_state.opened(peer, instance)
        if not self._silent():
            self._hear(Claim(peer, Standing.ALIVE, incarnation, instance), peer)
            entry = self.view.get(peer)
            if entry is not None and (entry.incarnation, entry.instance) != (incarnation, instance):
                self._dissemination.tell(
                    peer, (peer,)
                )  # we know a later claim of it: a twin's, or from before a snapshot
            self._tell_of_itself(peer)
            self._probes.session_up(peer)
            self._comparison.session_up(peer)
        return self._settle()

    def session_down(self, peer: NodeId, now_ms: int) -> list[Output]:
        """A session ended, whatever the reason: is the peer still there?"""
        self.swim_state.advance(now_ms)
        self.swim_state.closed(peer)
        challenge = self._challenges.pop(peer, None)
        if challenge is not None:
            self.swim_state.out.append(Verdict(peer, challenge.instance, True))
        if not self._silent() and self.view.lives(peer) and peer in self.swim_state.kept():
            self._probes.on_session_lost(peer)
        return self._settle()

    def on_dial_failed(self, peer: NodeId, now_ms: int) -> list[Output]:
        """A session could not be had."""
        self.swim_state.advance(now_ms)
        if not self._silent() and self.view.lives(peer) and peer in self.swim_state.kept():
            self._probes.on_session_lost(peer)
        return self._settle()

    def on_claims(self, claims: Iterable[Claim], now_ms: int) -> list[Output]:
        """Claims from elsewhere than a message."""
        self.swim_state.advance(now_ms)
        self._hear_all(tuple(claims), "")
        return self._settle()

    def on_challenge(self, peer: NodeId, incarnation: int, instance: int, now_ms: int) -> list[Output]:
        """A hello has been read and not been answered. `Verdict` says, now or soon, whether the session is let in.

        A newer life of a peer usually means that it restarted. Where the older one still answers, it is another
        machine.
        """
        self.swim_state.advance(now_ms)
        current = self.swim_state.sessions.get(peer)
        if current is None or current == instance:
            self.swim_state.out.append(Verdict(peer, instance, True))
        elif peer in self._challenges:
            self.swim_state.out.append(
                Verdict(peer, instance, False, f"another instance of {peer} is being checked: try again")
            )
        else:
            due_ms = self.swim_state.lived_ms + DIRECT_MS * (1 + self.swim_state.health)
            self._challenges[peer] = Challenge(self._probes.next_number(), instance, due_ms)
            self.swim_state.say(peer, Ping(self._challenges[peer].number))
        return self._settle()

    def leave(self, now_ms: int) -> list[Output]:
        """Goodbye: told to every peer, and by them to all; nobody suspects us. Nothing is said after this."""
        self.swim_state.advance(now_ms)
        if not self._silent():
            self.swim_state.leaving = True
            for peer in sorted(self.swim_state.sessions):
                self._dissemination.tell(peer, (self.swim_state.node,))
        return self._settle()

    def enrol(self, rings: Rings) -> None:
        """Other members have places on the rings now."""
        self.swim_state.enrol(rings)

    def list_hosts(self, nodes: Iterable[NodeId]) -> None:
        """Hosts of the hosts file: those never heard of are dialled for ever."""
        for node in nodes:
            if node != self.swim_state.node:
                self.view.list_host(node)

    def _silent(self) -> bool:
        """Whether nothing is to be said any more: we said goodbye, or yielded to a twin."""
        return self.swim_state.leaving or self._own_life.yielded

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
        """The older life of a peer is there: the newer is another machine."""
        challenge = self._challenges.get(peer)
        if challenge is None or challenge.number != number:
            return False
        del self._challenges[peer]
        why = f"another machine runs as {peer} and answers: stop it, or join under a name of your own"  # 120 bytes pass
        self.swim_state.out.append(Verdict(peer, challenge.instance, False, why))
        return True

    def _tell_of_itself(self, peer: NodeId) -> None:
        """Whoever speaks is there: when it counts as suspect or dead, it must hear so, to refute it."""
        claims = self.swim_state.about(peer)
        if claims and peer not in self._told_of_itself:
            self._told_of_itself[peer] = None
            self.swim_state.say(peer, Claims(claims))

    # --- claims ---

    def _hear_all(self, claims: tuple[Claim, ...], peer: NodeId) -> None:
        """Claims from a peer; where it believes a node dead that lives, or the reverse, it is told better."""
        stale = self._learn(claims, peer)
        if stale:
            self._dissemination.tell(peer, stale)

    def _asked_about(self, claims: tuple[Claim, ...], peer: NodeId) -> None:
        """Somebody who was away calls these dead: refute it, say what we know, or ask on."""
        for claim in claims:
            if claim.node == self.swim_state.node:
                self._own_life.on_claim(claim, peer)
            else:
                self._stale_reports.ask(claim, peer)
        known = [claim.node for claim in claims if self._knows_better(claim)]
        if known:
            self._dissemination.tell(peer, known)

    def _knows_better(self, claim: Claim) -> bool:
        """Of a death that is asked about: it is one, or there is a later life."""
        entry = self.view.get(claim.node)
        return entry is not None and (not entry.lives or entry.incarnation > claim.incarnation)

    def _learn(self, claims: tuple[Claim, ...], peer: NodeId) -> list[NodeId]:
        """Claims from a peer. Returns the nodes of which it is behind."""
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
            self._own_life.on_claim(claim, peer)
        elif claim.standing is Standing.SUSPECT:
            if self._suspicions.on_accusation(claim, peer):
                self._probes.begin(claim.node)
        elif peer and self._stale_reports.doubts(claim, peer):
            self._stale_reports.ask(claim, peer)
        elif claim.standing is Standing.DEAD and peer and self._just_spoke(claim.node):
            self.swim_state.say(claim.node, Claims((claim,)))  # whoever says so is wrong: it can refute that itself
        else:
            changed = self.view.merge(claim, self.swim_state.now_ms)
            if changed is not None:
                self._became(claim.node, *changed, peer)

    def _just_spoke(self, node: NodeId) -> bool:
        """Whether we have heard from a node ourselves while whoever calls it dead had no answer.

        It may be one that cannot hear: what it says must not cut our own sessions off.
        """
        heard_ms = self.swim_state.heard_ms.get(node)
        lives = heard_ms is not None and self.view.lives(node)
        return lives and self.swim_state.lived_ms - (heard_ms or 0) < SPOKE_MS

    def _became(self, node: NodeId, old: Belief | None, new: Belief, peer: NodeId) -> None:
        """We believe something else of a node than before."""
        why = f"{peer} told it" if peer not in ("", node) else "it said so" if peer else "no answer in time"
        self.swim_state.note(node, old, new, why)
        self._dissemination.rumors(node, peer, urgent=old is None or old.lives != new.lives)
        self._suspicions.on_belief_changed(node, old, new)
        if new.standing is Standing.DEAD:
            self._tell_of_itself(node)

    # --- in time ---

    def _expire(self) -> None:
        """Questions without an answer, suspicions without a refutation, newcomers whose older life said nothing."""
        self._probes.expire()
        self._suspicions.expire()
        self._stale_reports.expire()
        for node in self._suspicions.stale_reports():
            self._probes.begin(node)
        for peer, challenge in list(self._challenges.items()):
            if self.swim_state.lived_ms >= challenge.due_ms:
                del self._challenges[peer]
                self.swim_state.out.append(Verdict(peer, challenge.instance, True))
