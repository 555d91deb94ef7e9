"""Thread-safe circuit breakers, one per peer and transport: `protocol.links.breakers` with a clock and a lock.

A transport calls `admits` before it dials and reports the result afterwards. A rejection by the peer counts as a
success, because the transport worked. The transport, or its connection pool, calls `ended` even without a result.
"""

import threading
import time
from collections.abc import Callable
from random import Random, SystemRandom
from typing import TYPE_CHECKING

from node.peers.content.stream import reason_for
from protocol.links.breakers import Breakers, Phase
from protocol.values import NodeId

if TYPE_CHECKING:
    from node.base.ipc.json_types.nodes import BreakerStatus

P2P_HTTP = "p2p_http"  # spore's own bulk protocol


class CircuitBreakers:
    def __init__(self, clock_seconds: Callable[[], float] = time.monotonic, chance: Random | None = None) -> None:
        self._clock_seconds = clock_seconds
        self._chance = chance or SystemRandom()
        self._lock = threading.Lock()
        self._breakers = Breakers()

    def admits(self, peer: NodeId, transport: str) -> str:
        """Return "" if the transport may be tried now, else why not. The caller must report the attempt's result."""
        with self._lock:
            now_ms = self._now_ms()
            if self._breakers.admits(peer, transport, now_ms):
                return ""
            return self._refusal(peer, transport, now_ms)

    def shut(self, peer: NodeId, transport: str) -> str:
        """Return why the circuit breaker is open, or "". Does not use up a half-open breaker's one trial."""
        with self._lock:
            now_ms = self._now_ms()
            if self._breakers.of(peer, transport).phase(now_ms) is not Phase.OPEN:
                return ""
            return self._refusal(peer, transport, now_ms)

    def succeeded(self, peer: NodeId, transport: str) -> None:
        with self._lock:
            self._breakers.on_success(peer, transport)

    def failed(self, peer: NodeId, transport: str, why: Exception | str) -> None:
        with self._lock:
            self._breakers.on_failure(peer, transport, reason_for(why), self._now_ms(), self._chance)

    def ended(self, peer: NodeId, transport: str) -> None:
        """Release the trial of a half-open breaker. The attempt's result, if it has one, may come before or after.

        The end of an older attempt releases the trial too, which costs one more attempt.
        """
        with self._lock:
            self._breakers.on_attempt_end(peer, transport, self._now_ms())

    def on_sign_of_life(self, peer: NodeId) -> None:
        """Close the peer's breakers, because a session with it was established."""
        with self._lock:
            self._breakers.on_sign_of_life(peer)

    def facts(self) -> list[BreakerStatus]:
        """Return, for `status`, every breaker with a failure since its last success."""
        with self._lock:
            now_ms = self._now_ms()
            known = self._breakers.all()
        return [
            {
                "peer": peer,
                "transport": transport,
                "state": breaker.phase(now_ms).value,
                "failures": breaker.failures,
                "retry_seconds": round(max(0, breaker.until_ms - now_ms) / 1000, 1),
                "why": breaker.why,
            }
            for (peer, transport), breaker in known
        ]

    def _refusal(self, peer: NodeId, transport: str, now_ms: int) -> str:
        breaker = self._breakers.of(peer, transport)
        seconds = (breaker.until_ms - now_ms) / 1000
        return f"{peer} is not tried over {transport} for {seconds:.0f} s after repeated failures: {breaker.why}"

    def _now_ms(self) -> int:
        return int(self._clock_seconds() * 1000)
