"""Remembers each peer's download speed and the XOR deltas it cannot serve, to choose how to request chunks."""

import threading

from protocol.links.tables import forget_oldest
from protocol.values import Digest, NodeId

SAMPLE_BYTES_MIN = 8 << 20  # shorter runs end before the congestion window opens
SPEEDS_MAX = 4_096  # peers remembered
REFUSALS_MAX = 4_096  # 64 transfers at once, with 64 sources each


class Speeds:
    """Recent download speeds by peer, in bytes per second. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._known: dict[NodeId, float] = {}
        self._refusals: dict[tuple[NodeId, Digest], None] = {}

    def seen(self, peer: NodeId, count_bytes: int, seconds: float) -> None:
        if count_bytes < SAMPLE_BYTES_MIN or seconds <= 0:
            return
        with self._lock:
            before = self._known.pop(peer, count_bytes / seconds)
            self._known[peer] = (before + count_bytes / seconds) / 2
            forget_oldest(self._known, SPEEDS_MAX)

    def of(self, peer: NodeId) -> float | None:
        with self._lock:
            return self._known.get(peer)

    def disable_xor_delta(self, peer: NodeId, digest: Digest) -> None:
        """Stop requesting XOR deltas of this artifact from a peer that lacks the older version or sent wrong chunks.

        This covers all connections to that peer.
        """
        with self._lock:
            self._refusals[peer, digest] = None
            forget_oldest(self._refusals, REFUSALS_MAX)

    def may_have_xor_delta(self, peer: NodeId, digest: Digest) -> bool:
        with self._lock:
            return (peer, digest) not in self._refusals
