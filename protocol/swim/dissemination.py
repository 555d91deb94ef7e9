"""Spreads claims by flooding along the rings, piggybacking on probes, and periodic comparison.

A change in liveness is flooded at once through both ring neighbours, and reaches all nodes in about log2 n hops. A
change of incarnation alone (a refuted suspicion) is batched until the next tick. A node forwards a claim only if it was
new. Probes piggyback recent claims, which reaches a node whose predecessors on both rings have just died. Views are
compared by one checksum, then by 64 bucket checksums, and the differing buckets are exchanged.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from protocol.swim.claims import (
    BUCKETS,
    PAGE_CLAIMS_MAX,
    PIGGYBACK_MAX,
    Claim,
    Claims,
    Questions,
    ViewBuckets,
    ViewChecksum,
    ViewPage,
    Wake,
)
from protocol.swim.state import SwimState
from protocol.swim.view import folded
from protocol.values import NodeId

BATCH_MS = 50  # the first claim is sent at once, and further ones in twenty batches per second
CARRY_FACTOR = 2  # each claim is piggybacked on 2 log2 n probes and acks: λ in the SWIM paper
CARRIED_MAX = 512  # nodes with piggybacked claims; view comparison covers larger changes
COMPARE_MS = 10_000  # 40 bytes to one peer; bounds how long a missed claim stays missed, per hop
QUIET_MS = 3_000  # a flood ends within this time, so claims in flight are not taken for a difference
COMPARE_MS_MAX = 60_000  # under constant change, views are compared this often anyway
EXCHANGE_MS_MIN = 2_000  # a joiner that connects to twenty peers takes the list from one of them
ANSWERS_MAX = 4  # comparisons answered per tick: at worst 4 x 450 kB in a fleet of 10,000


class Dissemination:
    __slots__ = ("_carried", "_later", "_next_ms", "_questions", "_soon", "_woken", "changed_ms", "swim_state")

    def __init__(self, swim_state: SwimState) -> None:
        self.swim_state = swim_state
        self.changed_ms = 0
        self._soon: dict[NodeId, NodeId] = {}  # changed nodes, each with the peer that reported the change
        self._later: dict[NodeId, NodeId] = {}
        self._questions: dict[NodeId, tuple[Claim, NodeId]] = {}
        self._carried: dict[NodeId, int] = {}  # remaining transmissions
        self._next_ms = 0
        self._woken = False

    def on_change(self, node: NodeId, source: NodeId, urgent: bool) -> None:
        """Schedule the dissemination of a node's changed state."""
        self.changed_ms = self.swim_state.now_ms
        if not urgent:
            self._later[node] = source
            return
        self._soon[node] = source
        self._carried.pop(node, None)
        if len(self._carried) >= CARRIED_MAX:
            del self._carried[next(iter(self._carried))]
        self._carried[node] = CARRY_FACTOR * (self.swim_state.view.alive + 1).bit_length()

    def question(self, claim: Claim, source: NodeId) -> None:
        """Queue a request to the ring neighbours to verify a report that a node is dead."""
        self._questions[claim.node] = (claim, source)

    def tick(self) -> None:
        """Move the non-urgent membership updates into the next outgoing batch."""
        for node, source in self._later.items():
            self._soon.setdefault(node, source)
        self._later.clear()

    def flush(self) -> None:
        """Send queued membership updates and queries now, or set a timer if a batch was just sent."""
        if not self._soon and not self._questions:
            return
        if self.swim_state.now_ms < self._next_ms:
            if not self._woken:
                self._woken = True
                self.swim_state.out.append(Wake(self._next_ms))
            return
        self._woken = False
        self._next_ms = self.swim_state.now_ms + BATCH_MS
        soon, self._soon = self._soon, {}
        questions, self._questions = self._questions, {}
        for peer in self.swim_state.told():
            self.tell(peer, (node for node, source in soon.items() if peer not in (source, node)))
            for page in _pages([claim for claim, source in questions.values() if peer != source]):
                self.swim_state.say(peer, Questions(page))

    def tell(self, peer: NodeId, nodes: Iterable[NodeId]) -> None:
        """Send a peer our view of these nodes' states, in messages of bounded size."""
        claims = [claim for claim in map(self.swim_state.claim, nodes) if claim is not None]
        for page in _pages(claims):
            self.swim_state.say(peer, Claims(page))

    def carry(self) -> tuple[Claim, ...]:
        """Return the claims to piggyback on a probe or ack, round-robin."""
        if not self._carried:
            return ()
        nodes = list(self._carried)[:PIGGYBACK_MAX]
        for node in nodes:
            left = self._carried.pop(node) - 1
            if left:
                self._carried[node] = left
        return tuple(claim for claim in map(self.swim_state.claim, nodes) if claim is not None)


class ViewComparison:
    __slots__ = ("_answered", "_asked_ms", "_dissemination", "_exchanged_ms", "hear", "swim_state")

    def __init__(
        self, swim_state: SwimState, dissemination: Dissemination, hear: Callable[[tuple[Claim, ...], NodeId], object]
    ) -> None:
        self.swim_state = swim_state
        self.hear = hear
        self._dissemination = dissemination
        self._asked_ms = 0
        self._exchanged_ms = -EXCHANGE_MS_MIN
        self._answered = 0

    def tick(self) -> None:
        """Periodically compare membership views with a random peer, preferably while no update is spreading."""
        swim_state, waited_ms = self.swim_state, self.swim_state.now_ms - self._asked_ms
        self._answered = 0
        quiet = swim_state.now_ms - self._dissemination.changed_ms >= QUIET_MS
        if waited_ms >= COMPARE_MS and swim_state.sessions and (quiet or waited_ms >= COMPARE_MS_MAX):
            self._asked_ms = swim_state.now_ms
            self._ask(swim_state.random.choice(sorted(swim_state.sessions)))

    def session_up(self, peer: NodeId) -> None:
        if self.swim_state.node < peer:  # only one side starts
            self._ask(peer)

    def _ask(self, peer: NodeId) -> None:
        self.swim_state.say(peer, ViewChecksum(folded(self._folds())))

    def _folds(self) -> tuple[int, ...]:
        return self.swim_state.view.folds(self.swim_state.own())

    def on_view_fold(self, peer: NodeId, message: ViewChecksum) -> None:
        folds = self._folds()
        if message.fold != folded(folds) and self._answered < ANSWERS_MAX:
            self._answered += 1
            self.swim_state.say(peer, ViewBuckets(folds))

    def on_view_buckets(self, peer: NodeId, message: ViewBuckets) -> None:
        """Compare a peer's per-bucket membership checksums with ours, and exchange the buckets that differ."""
        ours = self._folds()
        differing = tuple(b for b, fold in enumerate(message.folds[:BUCKETS]) if fold != ours[b])
        if differing and self.swim_state.now_ms - self._exchanged_ms >= EXCHANGE_MS_MIN:
            self._exchanged_ms = self.swim_state.now_ms
            self._send(peer, differing, wanted=differing)

    def on_view_page(self, peer: NodeId, message: ViewPage) -> None:
        wanted = tuple(bucket for bucket in message.wanted if 0 <= bucket < BUCKETS)
        if wanted:
            self._send(peer, wanted, wanted=())
        self.hear(message.claims, peer)

    def _send(self, peer: NodeId, buckets: tuple[int, ...], wanted: tuple[int, ...]) -> None:
        """Send a peer our membership entries in these buckets. The last page requests the `wanted` buckets."""
        view, own = self.swim_state.view, self.swim_state.own()
        claims = [claim for bucket in buckets for claim in view.bucket(bucket)]
        claims.append(own)
        *pages, last = _pages(claims)
        for page in pages:
            self.swim_state.say(peer, ViewPage(page))
        self.swim_state.say(peer, ViewPage(last, wanted))


def _pages(claims: list[Claim]) -> list[tuple[Claim, ...]]:
    return [tuple(claims[at : at + PAGE_CLAIMS_MAX]) for at in range(0, len(claims), PAGE_CLAIMS_MAX)]
