"""Spreads membership updates to all nodes.

Every node must learn of a death quickly, but a burst of changes must not cost one message per change and peer. A node
forwards a claim only if the claim changed its view, and sends claims in batches:

- A change in liveness is flooded at once through both ring neighbours, and reaches all nodes in about log2 n hops.
- A change of incarnation alone, such as a refuted suspicion, waits for the next tick.
- Pings and acks also piggyback the recent changes in liveness. That reaches a node whose predecessors on both rings
  have just died.

`view_comparison` finds the updates that a node has missed anyway.
"""

from collections.abc import Iterable
from itertools import batched

from protocol.swim.claims import (
    PAGE_CLAIMS_MAX,
    PIGGYBACK_MAX,
    Claim,
    Claims,
    Questions,
    Wake,
)
from protocol.swim.state import SwimState
from protocol.values import NodeId

BATCH_MS = 50  # the first claim is sent at once, and further ones in twenty batches per second
RETRANSMIT_FACTOR = 2  # each claim is piggybacked on 2 log2 n probes and acks: λ in the SWIM paper
PIGGYBACKED_NODES_MAX = 512  # nodes with piggybacked claims; view comparison covers larger changes


class Dissemination:
    """The queues of outgoing updates. They hold node names, so a message always has the latest claim about a node."""

    __slots__ = (
        "_deferred",
        "_next_batch_ms",
        "_piggybacked",
        "_questions",
        "_timer_set",
        "_urgent",
        "changed_ms",
        "state",
    )

    def __init__(self, state: SwimState) -> None:
        self.state = state
        self.changed_ms = 0  # when the view or our incarnation last changed
        # The changed nodes for the next batch, each with the peer that reported the change.
        self._urgent: dict[NodeId, NodeId] = {}
        self._deferred: dict[NodeId, NodeId] = {}  # the same for the changes that wait for the next tick
        # The death reports to verify, each with the peer that sent it.
        self._questions: dict[NodeId, tuple[Claim, NodeId]] = {}
        self._piggybacked: dict[NodeId, int] = {}  # the remaining transmissions of each node's claim, in sending order
        self._next_batch_ms = 0  # the earliest time for the next batch
        self._timer_set = False  # whether a `Wake` for that time has been output

    def on_change(self, node: NodeId, source: NodeId, urgent: bool) -> None:
        """Schedule the dissemination of a node's changed state."""
        self.changed_ms = self.state.now_ms
        if not urgent:
            self._deferred[node] = source
            return
        self._urgent[node] = source
        self._piggybacked.pop(node, None)
        if len(self._piggybacked) >= PIGGYBACKED_NODES_MAX:
            oldest = next(iter(self._piggybacked))
            del self._piggybacked[oldest]
        cluster_size = self.state.view.alive + 1
        self._piggybacked[node] = RETRANSMIT_FACTOR * cluster_size.bit_length()

    def queue_question(self, claim: Claim, source: NodeId) -> None:
        """Queue a request to the ring neighbours to verify a report that a node is dead."""
        self._questions[claim.node] = (claim, source)

    def tick(self) -> None:
        """Move the non-urgent membership updates into the next outgoing batch."""
        for node, source in self._deferred.items():
            self._urgent.setdefault(node, source)
        self._deferred.clear()

    def flush(self) -> None:
        """Send queued membership updates and queries now, or set a timer if a batch was just sent."""
        if not self._urgent and not self._questions:
            return
        if self.state.now_ms < self._next_batch_ms:
            if not self._timer_set:
                self._timer_set = True
                self.state.outputs.append(Wake(self._next_batch_ms))
            return
        self._timer_set = False
        self._next_batch_ms = self.state.now_ms + BATCH_MS
        for peer in self.state.neighbours():
            # A peer needs neither the changes that it reported nor those about itself.
            changed = [node for node, source in self._urgent.items() if peer not in (source, node)]
            self.send_claims(peer, changed)
            questions = [claim for claim, source in self._questions.values() if peer != source]
            for page in claim_pages(questions):
                self.state.send(peer, Questions(page))
        self._urgent = {}
        self._questions = {}

    def send_claims(self, peer: NodeId, nodes: Iterable[NodeId]) -> None:
        """Send a peer our view of these nodes' states, in messages of bounded size."""
        claims = [claim for claim in map(self.state.claim, nodes) if claim is not None]
        for page in claim_pages(claims):
            self.state.send(peer, Claims(page))

    def piggyback(self) -> tuple[Claim, ...]:
        """Return the claims to piggyback on a probe or ack, round-robin."""
        if not self._piggybacked:
            return ()
        nodes = list(self._piggybacked)[:PIGGYBACK_MAX]
        for node in nodes:
            remaining = self._piggybacked.pop(node) - 1
            if remaining:
                self._piggybacked[node] = remaining
        return tuple(claim for claim in map(self.state.claim, nodes) if claim is not None)


def claim_pages(claims: list[Claim]) -> list[tuple[Claim, ...]]:
    """Split claims into groups that each fit one message."""
    return list(batched(claims, PAGE_CLAIMS_MAX, strict=False))
