"""Requests missing sessions: with ring neighbours and, forever, with dead nodes.

A dead ring neighbour is dialled with backoff. A random other dead node is dialled periodically, so that the halves of a
partitioned fleet reconnect. A node without any session dials on every tick. Listed nodes that have never connected
count as dead, so the first start needs no special rule.

Ephemeral nodes that stay down are reaped from the view. Their unreplicated artifacts are tracked elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable

from protocol.swim.claims import Changed
from protocol.swim.rings import dials
from protocol.swim.state import SwimState
from protocol.values import NodeId

PEER_DIALS_TICKS = 3  # dial a peer that should have dialled us after this long: it may not reach us
RETRY_MS_MIN, RETRY_MS_MAX = 1_000, 15_000  # backoff for a dead ring neighbour; each dial costs three packets
STRAY_MS = 30_000  # each node dials one random dead node this often
REAP_MS = 3_600_000  # an ephemeral node that is down this long returns under a new name, or is added again
REAP_EVERY_TICKS = 60


class Reconnection:
    __slots__ = ("_ephemeral", "_missing", "_retries", "_stray_ms", "_ticks", "swim_state")

    def __init__(self, swim_state: SwimState, is_ephemeral: Callable[[NodeId], bool]) -> None:
        self.swim_state = swim_state
        self._ephemeral = is_ephemeral
        self._missing: dict[NodeId, int] = {}  # for how many ticks each required session has been missing
        self._retries: dict[NodeId, tuple[int, int]] = {}  # by dead ring neighbour: the next dial, and the interval
        self._stray_ms = 0
        self._ticks = 0

    def tick(self) -> None:
        self._keep_sessions()
        if self.swim_state.view.absent():
            self._seek_absent()
        else:
            self._retries.clear()
        self._ticks += 1
        if self._ticks % REAP_EVERY_TICKS == 0:
            self._reap()

    def _keep_sessions(self) -> None:
        """Dial missing ring sessions. The node with the smaller id dials first, and the other after a delay."""
        missing = [peer for peer in self.swim_state.kept() if peer not in self.swim_state.sessions]
        self._missing = {peer: self._missing.get(peer, 0) + 1 for peer in missing}
        for peer, ticks in self._missing.items():
            if dials(self.swim_state.node, peer) or ticks > PEER_DIALS_TICKS:
                self.swim_state.need(peer, "a ring neighbour")

    def _seek_absent(self) -> None:
        absent, now_ms = self.swim_state.view.absent(), self.swim_state.now_ms
        due = [node for node in self.swim_state.around() if node in absent and self._retry_is_due(node)]
        if now_ms - self._stray_ms >= STRAY_MS or not self.swim_state.sessions:
            self._stray_ms = now_ms
            due.append(self.swim_state.random.choice(list(absent)))
        for node in dict.fromkeys(due):
            self.swim_state.need(node, "is it back?")
        self._retries = {node: retry for node, retry in self._retries.items() if node in absent}

    def _retry_is_due(self, node: NodeId) -> bool:
        now_ms = self.swim_state.now_ms
        due_ms, interval_ms = self._retries.get(node, (now_ms, RETRY_MS_MIN))
        if now_ms < due_ms:
            return False
        self._retries[node] = (now_ms + interval_ms, min(RETRY_MS_MAX, interval_ms * 2))
        return True

    def _reap(self) -> None:
        view = self.swim_state.view
        for node in [node for node in view.absent() if self._ephemeral(node)]:
            entry = view.get(node)
            if entry is not None and self.swim_state.now_ms - entry.since_ms >= REAP_MS:
                view.forget(node)
                away = f"away for {REAP_MS // 60_000} minutes"
                self.swim_state.out.append(Changed(node, entry.standing, None, entry.incarnation, away))
