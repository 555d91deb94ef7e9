"""Remembers the round-trip time to each peer, from a request until the head of its response.

The kernel's figure would be wrong behind a TCP proxy, which is how some providers map a port into a machine.
"""

import threading
import time

from protocol.links.tables import forget_oldest
from protocol.values import NodeId

PEERS_MAX = 4_096  # remembered
FORGET_SECONDS = 60.0  # after this long without a request, the route may have changed


class RoundTrips:
    """The shortest round trip to each peer. Longer ones include the queues that our own transfers fill. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._shortest: dict[NodeId, tuple[float, float]] = {}  # seconds, and the time of the last sample

    def note(self, peer: NodeId, seconds: float) -> None:
        now = time.monotonic()
        with self._lock:
            shortest, noted_at = self._shortest.pop(peer, (seconds, now))
            is_recent = now - noted_at < FORGET_SECONDS
            self._shortest[peer] = (min(shortest, seconds) if is_recent else seconds, now)
            forget_oldest(self._shortest, PEERS_MAX)

    def ms_to(self, peer: NodeId) -> int:
        """Return the round-trip time, or 0 if it is unknown."""
        with self._lock:
            shortest, _ = self._shortest.get(peer, (0.0, 0.0))
        return int(shortest * 1000)
