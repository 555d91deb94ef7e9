"""Asking other nodes, in batches, whether they still have the data that they are recorded to hold."""

from collections import deque
from dataclasses import dataclass, field

from protocol.context import Context
from protocol.gossip.members import Membership
from protocol.messages import Confirm, Confirmed
from protocol.replication.copy_questions import prepare_question
from protocol.values import Digest, NodeId

BATCH_MAX = 1_000  # digests in one question: the limit of the wire format
IN_FLIGHT_MAX = 4  # unanswered questions per peer: enough to keep it busy, too few to fill the session's queue
SILENT_MS = 5_000  # a peer that has not answered for this long is no longer waited for
UNCONNECTED_MS = 2_000  # the same for a peer without a session: a dial and a handshake take less


@dataclass(slots=True)
class _Peer:
    queued: deque[Digest] = field(default_factory=deque)
    in_flight: list[tuple[Digest, ...]] = field(default_factory=list)
    differing: set[Digest] = field(default_factory=set)  # the digests whose records the peer has asked for
    waiting_since_ms: int = 0  # 0 while no answer is outstanding


class Confirmations:
    """Asks peers to confirm their copies for one audit. `ending` lists the nodes that may be destroyed."""

    def __init__(self, ctx: Context, members: Membership, number: int, ending: tuple[NodeId, ...]) -> None:
        self.ctx, self.members, self.number, self.ending = ctx, members, number, ending
        self._peers: dict[NodeId, _Peer] = {}

    def ask(self, node: NodeId, *digests: Digest) -> None:
        """Queue digests that a node should confirm it still stores."""
        peer = self._peers.get(node) or self._peers.setdefault(node, _Peer())
        peer.queued.extend(digests)
        peer.waiting_since_ms = peer.waiting_since_ms or self.ctx.now_ms

    def send(self) -> None:
        """Send queued questions, and dial the peers that have no session."""
        for node, peer in self._peers.items():
            while peer.queued and len(peer.in_flight) < IN_FLIGHT_MAX and self.members.connect(node):
                batch = tuple([peer.queued.popleft() for _ in range(min(BATCH_MAX, len(peer.queued)))])
                peer.in_flight.append(batch)
                checksums = prepare_question(self.ctx, node, batch, peer.differing)
                self.ctx.send(node, Confirm(batch, self.number, self.ending, tuple(checksums)))

    def accept(self, node: NodeId, answer: Confirmed) -> bool:
        """Return whether an answer settles an open question. If the peer asks for records, repeat the question."""
        peer = self._peers.get(node)
        if peer is None or answer.audit != self.number or answer.asked not in peer.in_flight:
            return False
        peer.in_flight.remove(answer.asked)
        if answer.differing:
            peer.differing.update(answer.differing)
            peer.queued.extend(answer.asked)
        peer.waiting_since_ms = self.ctx.now_ms if peer.queued or peer.in_flight else 0
        return not answer.differing

    def session_down(self, node: NodeId) -> None:
        """Queue the unanswered questions again, for the next session."""
        if (peer := self._peers.get(node)) is not None:
            peer.queued.extend(digest for batch in peer.in_flight for digest in batch)
            peer.in_flight.clear()

    def is_silent(self, node: NodeId) -> bool:
        """Whether a peer is down or has left our questions unanswered for too long. A late answer still counts."""
        peer = self._peers.get(node)
        since_ms = peer.waiting_since_ms if peer is not None else 0
        timeout_ms = SILENT_MS if node in self.members.sessions else UNCONNECTED_MS
        return node not in self.members.alive or (since_ms > 0 and self.ctx.now_ms - since_ms >= timeout_ms)
