"""Requests missing sessions: with ring neighbours and, forever, with dead nodes.

Nobody probes a dead node, so two nodes that count each other as dead would never meet again without these dials.

A dead ring neighbour is dialled with backoff. A random other dead node is dialled periodically, so that the halves of a
partitioned fleet reconnect. A node without any session dials on every tick. Listed nodes that have never connected
count as dead, so the first start needs no special rule.

Dead rentals are not on the rings, and take no dial from the nodes that are. The last few are dialled like neighbours.
Ephemeral nodes that stay down are reaped from the view. Their unreplicated artifacts are tracked elsewhere.
"""

from collections.abc import Callable
from typing import NamedTuple

from protocol.swim.claims import Changed
from protocol.swim.rings import dials_first
from protocol.swim.state import SwimState
from protocol.values import NodeId

PEER_DIALS_TICKS = 3  # dial a peer that should have dialled us after this long: it may not reach us
RETRY_MS_MIN = 1_000  # the first backoff for a dead ring neighbour
RETRY_MS_MAX = 15_000  # the longest backoff; each dial costs only three packets
RANDOM_DIAL_MS = 30_000  # each node dials one random dead node this often
LAST_LOST_MAX = 4  # dead nodes off the rings that are dialled with backoff; any one of them leads to the others
REAP_MS = 3_600_000  # an ephemeral node that is down this long returns under a new name, or is added again
REAP_EVERY_TICKS = 60  # reaping scans all dead nodes, and is not urgent


class DialRetry(NamedTuple):
    """The backoff for dials to one dead ring neighbour."""

    due_ms: int  # the time of the next dial
    interval_ms: int  # the wait after that dial


class Reconnection:
    """Decides on each tick which nodes to dial, and which to remove from the view."""

    __slots__ = ("_is_ephemeral", "_missing_ticks", "_random_dial_ms", "_retries", "_ticks", "state")

    def __init__(self, state: SwimState, is_ephemeral: Callable[[NodeId], bool]) -> None:
        self.state = state
        self._is_ephemeral = is_ephemeral
        self._missing_ticks: dict[NodeId, int] = {}  # for how many ticks each required session has been missing
        self._retries: dict[NodeId, DialRetry] = {}  # by dead ring neighbour
        self._random_dial_ms = 0  # when a random dead node was last dialled
        self._ticks = 0  # the number of ticks since the start

    def tick(self) -> None:
        self._dial_live_peers()
        if self.state.view.absent():
            self._dial_dead_nodes()
        else:
            self._retries.clear()
        self._ticks += 1
        if self._ticks % REAP_EVERY_TICKS == 0:
            self._reap()

    def _dial_live_peers(self) -> None:
        """Dial missing ring sessions. The hub with the smaller id dials first, and the other after a delay."""
        missing = [peer for peer in self.state.session_peers() if peer not in self.state.sessions]
        self._missing_ticks = {peer: self._missing_ticks.get(peer, 0) + 1 for peer in missing}
        is_behind_nat = not self.state.is_hub(self.state.node)
        for peer, ticks in self._missing_ticks.items():
            if is_behind_nat or dials_first(self.state.node, peer) or ticks > PEER_DIALS_TICKS:
                self.state.request_session(peer, "a ring neighbour")

    def _dial_dead_nodes(self) -> None:
        """Dial the dead ring neighbours whose backoff has passed, and periodically one random dead node."""
        absent = self.state.view.absent()
        now_ms = self.state.now_ms
        off_rings = [node for node in absent if node not in self.state.rings]
        nearest = (*self.state.ideal_session_peers(), *[*filter(self.state.is_hub, off_rings)][-LAST_LOST_MAX:])
        due = [node for node in nearest if node in absent and self._start_retry(node)]
        if now_ms - self._random_dial_ms >= RANDOM_DIAL_MS or not self.state.sessions:
            self._random_dial_ms = now_ms
            on_rings = [node for node in absent if node in self.state.rings]
            due += [self.state.random.choice(nodes) for nodes in (on_rings, off_rings) if nodes]
        for node in dict.fromkeys(due):
            self.state.request_session(node, "is it back?")
        self._retries = {node: retry for node, retry in self._retries.items() if node in absent}

    def _start_retry(self, node: NodeId) -> bool:
        """Return whether a dead neighbour should be dialled now. If so, double its backoff."""
        now_ms = self.state.now_ms
        retry = self._retries.get(node, DialRetry(now_ms, RETRY_MS_MIN))
        if now_ms < retry.due_ms:
            return False
        next_interval_ms = min(RETRY_MS_MAX, retry.interval_ms * 2)
        self._retries[node] = DialRetry(now_ms + retry.interval_ms, next_interval_ms)
        return True

    def _reap(self) -> None:
        """Remove the ephemeral nodes that have been down for `REAP_MS` from the view."""
        view = self.state.view
        ephemeral = [node for node in view.absent() if self._is_ephemeral(node)]
        for node in ephemeral:
            belief = view.get(node)
            if belief is not None and self.state.now_ms - belief.since_ms >= REAP_MS:
                view.forget(node)
                why = f"away for {REAP_MS // 60_000} minutes"
                self.state.outputs.append(Changed(node, belief.standing, None, belief.incarnation, why))
