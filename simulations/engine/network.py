"""The simulated control network: TCP-like sessions with latency, loss and partitions.

A session delivers in order or not at all. A lost message breaks it, and each end notices after a delay. Each end has
its own view of the current session, as real processes do. Messages pass through the real codec.
"""

from dataclasses import dataclass, field
from random import Random
from typing import Protocol

from protocol.events import Challenged, DialFailed, Event, GuestUp, Received, SessionDown, SessionUp
from protocol.messages import Hello, Message
from protocol.scope import GuestScope
from protocol.values import NodeId
from simulations.engine.frames import Frames
from simulations.engine.links import RETRANSMIT_MS, Cut, FaultState, Links
from simulations.engine.rng import between
from simulations.engine.schedule import Schedule

DIAL_MS_MAX = 10_000  # the timeout of an unanswered dial (`dial_seconds_max` in the hosts file)
RESET_MS_MAX = 50  # a killed process resets its connections at once
SILENCE_MS = (2_000, 10_000)  # the time until missing heartbeats are noticed
CONTEST_MS = 1_000  # two dials that start within this time are simultaneous
IN_FLIGHT_MAX = 4_096  # messages queued per peer, as in the agent; more break the session
SILENT = "the heartbeat is missing"


class Endpoint(Protocol):
    name: NodeId
    up: bool
    stalled: bool
    is_future_release: bool
    scope: GuestScope | None

    def handle(self, event: Event) -> None: ...

    def hello(self) -> Hello: ...


@dataclass(slots=True, eq=False)
class Session:
    """A connection between two nodes. `busy_until_ms` is when the last message towards each end arrives."""

    dialler: NodeId
    acceptor: NodeId
    number: int
    broken: bool = False
    busy_until_ms: dict[NodeId, int] = field(default_factory=dict)
    in_flight: dict[NodeId, int] = field(default_factory=dict)
    mute: dict[NodeId, None] = field(default_factory=dict)  # ends that receive nothing any more
    lives: dict[NodeId, int] = field(default_factory=dict)  # for each end, the instance of its peer


class Network:
    def __init__(self, schedule: Schedule, links: Links, random: Random, bites: dict[str, int]) -> None:
        self.schedule = schedule
        self.links = links
        self.random = random
        self.bites = bites
        self.fault_state = FaultState()
        self.nodes: dict[NodeId, Endpoint] = {}
        self.clogged_until_ms = 0  # when the last message that a clogged link has delayed arrives
        self.messages = 0
        self.bytes = 0
        self.frames = Frames(bites)
        self._sessions_made = 0
        self._views: dict[NodeId, dict[NodeId, Session]] = {}  # each node's view of its sessions, by peer
        self._dialling: dict[NodeId, dict[NodeId, int]] = {}  # the start time of each dial
        self._challenged: dict[NodeId, dict[tuple[NodeId, int], Hello]] = {}  # hellos that await the core's decision

    # --- links ---

    def join(self, node: Endpoint, domain: str) -> None:
        self.links.domains[node.name] = domain
        self.nodes[node.name] = node
        self._views[node.name] = {}
        self._challenged[node.name] = {}
        self._dialling[node.name] = {}

    def latency_ms(self, a: NodeId, b: NodeId) -> int:
        return self.links.latency_ms(a, b)

    def reachable(self, a: NodeId, b: NodeId) -> bool:
        """Whether a request and its response would get through now."""
        node = self.nodes[b]
        return node.up and not node.stalled and self.fault_state.passes(a, b) and self.fault_state.passes(b, a)

    def dialable(self, a: NodeId, b: NodeId) -> bool:
        return b not in self.fault_state.deaf and b not in self.fault_state.walled and self.reachable(a, b)

    def partition(self, sides: dict[NodeId, int]) -> None:
        """Partition the network, silencing the sessions between sides. An empty mapping heals it."""
        self.fault_state.sides = sides
        self._silence("partition_cut")

    def cut(self, cut: Cut) -> None:
        """Drop packets between two sets of nodes until `mend` is called."""
        self.fault_state.cuts.append(cut)
        self._silence("partition_cut" if cut.both else "one_way_cut")

    def mend(self, cut: Cut) -> None:
        if cut in self.fault_state.cuts:
            self.fault_state.cuts.remove(cut)

    def _silence(self, point: str) -> None:
        """Stop delivery on the sessions that cross a partition. Both ends notice through the missing heartbeat."""
        for session in self._sessions():
            ends = (session.dialler, session.acceptor)
            mute = [b for a, b in (ends, ends[::-1]) if not self.fault_state.passes(a, b) and b not in session.mute]
            if mute and not session.broken:
                self._count(point)
                session.mute.update(dict.fromkeys(mute))
                if len(mute) == len(ends):
                    self._break(session, SILENT, quick=False)
                else:
                    self.schedule.after(between(self.random, *SILENCE_MS), self._break, session, SILENT, False)

    def clog(self, a: NodeId, b: NodeId, until_ms: int) -> None:
        self.fault_state.clogged[a, b] = until_ms

    def lose_touch(self, node: NodeId) -> None:
        """Break the sessions of a process that stalls for longer than the heartbeat timeout."""
        for session in [s for s in self._sessions() if node in (s.dialler, s.acceptor)]:
            self._break(session, SILENT, quick=False)

    def _sessions(self) -> list[Session]:
        """Return every session once, oldest first."""
        unique = {session.number: session for view in self._views.values() for session in view.values()}
        return [unique[number] for number in sorted(unique)]

    # --- sessions ---

    def dial(self, node: NodeId, peer: NodeId) -> None:
        if self._session(node, peer) is not None:
            return
        if peer not in self.nodes:
            self._fail_dial(node, peer, DIAL_MS_MAX)
            return
        there = self.latency_ms(node, peer)
        self._dialling[node][peer] = self.schedule.now_ms
        if not self.dialable(node, peer):
            heard = self.fault_state.passes(node, peer) and self.fault_state.passes(peer, node)
            refused = heard and not self.nodes[peer].stalled
            self._fail_dial(node, peer, 2 * there if refused else DIAL_MS_MAX)
            return
        self.schedule.after(2 * there, self._greet, node, peer)

    def _fail_dial(self, node: NodeId, peer: NodeId, delay_ms: int) -> None:
        self._count("dial_failed")
        self.schedule.after(delay_ms, self._dial_failed, node, peer)

    def _dial_failed(self, node: NodeId, peer: NodeId) -> None:
        self._dialling[node].pop(peer, None)
        if self._session(node, peer) is None:
            self.nodes[node].handle(DialFailed(peer, "no answer"))

    def _greet(self, node: NodeId, peer: NodeId) -> None:
        """Deliver the dialler's hello to the acceptor, which keeps at most one session per peer."""
        if not self.nodes[node].up:
            return
        if not self.dialable(node, peer):
            self._fail_dial(node, peer, DIAL_MS_MAX)
            return
        if self._keeps_its_own(node, peer):
            self._fail_dial(node, peer, self.latency_ms(peer, node))  # reported only if no session exists by then
            return
        hello, existing = self.nodes[node].hello(), self._views[peer].get(node)
        if existing is None or existing.lives[peer] == hello.instance:
            self._let_in(node, peer, hello)
        elif (node, hello.instance) not in self._challenged[peer]:
            self._count("newcomer_challenged")
            self._challenged[peer][node, hello.instance] = hello
            self.nodes[peer].handle(Challenged(node, hello.incarnation, hello.instance))

    def admit(self, peer: NodeId, node: NodeId, instance: int, refusal: str) -> None:
        """Accept or refuse a connection from a new process of a node that already has a session, as `peer` decided."""
        hello = self._challenged[peer].pop((node, instance), None)
        if hello is None or not self.nodes[node].up:
            return
        if refusal or not self.dialable(node, peer):
            self._fail_dial(node, peer, self.latency_ms(peer, node))
        elif self.nodes[node].hello().instance == instance:
            self._let_in(node, peer, hello)

    def introduce(self, node: NodeId, peer: NodeId) -> None:
        """Create a session at both ends without a handshake."""
        self._sessions_made += 1
        session = Session(node, peer, self._sessions_made)
        hello, answer = self.nodes[node].hello(), self.nodes[peer].hello()
        self._install(session, peer, node, hello)
        self._install(session, node, peer, answer)

    def _let_in(self, node: NodeId, peer: NodeId, hello: Hello) -> None:
        self._sessions_made += 1
        session = Session(node, peer, self._sessions_made)
        answer, back = self.nodes[peer].hello(), self.latency_ms(node, peer)
        session.busy_until_ms[node] = self.schedule.now_ms + back
        # The answer precedes the acceptor's messages.
        self.schedule.after(back, self._answered, session, node, peer, answer, hello.instance)
        self._install(session, peer, node, hello)

    def _keeps_its_own(self, node: NodeId, peer: NodeId) -> bool:
        """Whether the acceptor rejects a dial, because a session exists or its own dial has precedence."""
        existing = self._views[peer].get(node)
        if existing is not None and not existing.broken:
            return self._views[node].get(peer) is existing or existing.dialler == peer
        since = self._dialling[peer].get(node)
        return peer < node and since is not None and self.schedule.now_ms - since < CONTEST_MS

    def _answered(self, session: Session, node: NodeId, peer: NodeId, answer: Hello, instance: int) -> None:
        """Deliver the acceptor's hello to the process that dialled. A restarted agent inherits no connection."""
        if not self.nodes[node].up or self.nodes[node].hello().instance != instance:
            self._break(session, "the dialler was lost", quick=True)
            return
        self._dialling[node].pop(peer, None)
        if session.broken:
            self._fail_dial(node, peer, 0)
            return
        self._install(session, node, peer, answer)

    def _install(self, session: Session, at: NodeId, peer: NodeId, hello: Hello) -> None:
        old = self._views[at].get(peer)
        if old is not None:
            self._break(old, "replaced by a new session", quick=True)
            self._down(old, at, peer, "replaced by a new session")
        if not self.nodes[at].up:  # it crashed while handling `SessionDown`
            self._break(session, "the connection was reset", quick=True)
            return
        self._views[at][peer] = session
        session.lives[at] = hello.instance
        decoded, scope = self.frames.hello(hello, self.nodes[peer].is_future_release), self.nodes[peer].scope
        self.nodes[at].handle(SessionUp(peer, decoded) if scope is None else GuestUp(peer, decoded, scope))

    def connected(self, a: NodeId, b: NodeId) -> bool:
        """Whether either end believes that it has a session with the other."""
        return b in self._views[a] or a in self._views[b]

    def _session(self, node: NodeId, peer: NodeId) -> Session | None:
        return self._views[node].get(peer)

    def hangup(self, node: NodeId, peer: NodeId, why: str) -> None:
        """Close a session gracefully. The peer notices after the queued messages have arrived."""
        session = self._views[node].get(peer)
        if session is None:
            return
        until = session.busy_until_ms.get(peer, 0)
        self.schedule.after(0, self._down, session, node, peer, why)
        self.schedule.after(until - self.schedule.now_ms + 1, self._break, session, why, True)

    def node_down(self, node: NodeId, quick: bool) -> None:
        self._dialling[node].clear()
        self._challenged[node].clear()
        views, self._views[node] = self._views[node], {}
        for session in views.values():
            self._break(session, "the connection was reset" if quick else SILENT, quick)

    def _break(self, session: Session, why: str, quick: bool) -> None:
        if session.broken:
            return
        session.broken = True
        for at, peer in ((session.dialler, session.acceptor), (session.acceptor, session.dialler)):
            delay = between(self.random, 1, RESET_MS_MAX) if quick else between(self.random, *SILENCE_MS)
            self.schedule.after(delay, self._down, session, at, peer, why)

    def _down(self, session: Session, at: NodeId, peer: NodeId, why: str) -> None:
        if self._views[at].get(peer) is session:
            del self._views[at][peer]
            if self.nodes[at].up:
                self.nodes[at].handle(SessionDown(peer, why))

    # --- messages ---

    def send(self, node: NodeId, peer: NodeId, message: Message) -> bytes:
        """Send a message and return its frame, or b"" if there is no session."""
        session = self._views[node].get(peer)
        if session is None:
            return b""
        frame, decoded = self.frames.through(message, self.nodes[node].is_future_release)
        self.messages += 1
        self.bytes += len(frame)
        if session.broken:
            return frame
        if self.random.random() < self.fault_state.loss or session.in_flight.get(peer, 0) >= IN_FLIGHT_MAX:
            self._count("session_lost")
            self._break(session, "the connection was lost", quick=self.random.random() < 0.5)
            return frame
        self._deliver(session, node, peer, decoded, len(frame))
        return frame

    def _deliver(self, session: Session, node: NodeId, peer: NodeId, message: Message, size_bytes: int) -> None:
        links, fault_state = self.links, self.fault_state
        arrival = self.schedule.now_ms + links.latency_ms(node, peer) + size_bytes // links.bytes_per_ms
        if fault_state.packet_loss and self.random.random() < fault_state.packet_loss:
            self._count("packet_sent_again")
            arrival += between(self.random, *RETRANSMIT_MS)
        if fault_state.clogged and fault_state.clogged.get((node, peer), 0) > self.schedule.now_ms:
            self._count("link_clogged")
            arrival = max(arrival, fault_state.clogged[node, peer])
            self.clogged_until_ms = max(self.clogged_until_ms, arrival)
        arrival = max(arrival, session.busy_until_ms.get(peer, 0))
        session.busy_until_ms[peer] = arrival
        session.in_flight[peer] = session.in_flight.get(peer, 0) + 1
        self.schedule.after(arrival - self.schedule.now_ms, self._arrive, session, node, peer, message)

    def _arrive(self, session: Session, node: NodeId, peer: NodeId, message: Message) -> None:
        session.in_flight[peer] -= 1
        if session.broken or peer in session.mute:
            return
        if self._views[peer].get(node) is session and self.nodes[peer].up:
            self.nodes[peer].handle(Received(node, message))

    def _count(self, point: str) -> None:
        self.bites[point] = self.bites.get(point, 0) + 1
