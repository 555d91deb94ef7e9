"""Circuit breakers, one for each pair of peer and transport.

    closed ──three failures in a row──► open ──the wait is over──► half open: one attempt
      ▲                                  ▲                              │
      │                                  └────────── it failed ─────────┤
      └──────────────────────────────────────────── it succeeded ───────┘

An open breaker saves transfers the timeouts of a broken transport. Its wait doubles after each failed attempt, up to
`WAIT_MS_MAX`, with jitter so that nodes do not retry together. A half-open breaker admits the next attempt when its
trial ends without a result, or after `TRY_MS_MAX`. A new session with the peer closes its breakers.

The core cannot count these failures, because it sees transfers but not their connections to several sources.
"""

import enum
from dataclasses import dataclass, replace
from random import Random

from protocol.backoff import backoff
from protocol.errors import NO_REASON, Code, Reason, code_in
from protocol.links.tables import forget_oldest
from protocol.values import NodeId

FAILURES_MAX = 3  # consecutive; a burst of parallel transfers can fail twice by chance
WAIT_MS_MIN = 1_000  # after the third failure: a restarted agent is back within seconds
WAIT_MS_MAX = 60_000  # a transport that recovers is used again within a minute
TRY_MS_MAX = 60_000  # an attempt without a result for this long is lost
BREAKERS_MAX = 4_096  # a thousand nodes with four transports; the oldest failure is evicted first

Key = tuple[NodeId, str]


class Phase(enum.Enum):
    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half open"


@dataclass(frozen=True, slots=True)
class Breaker:
    """The circuit breaker of one peer and transport. It exists only after a failure since the last success."""

    failures: int = 0  # in a row
    waits: int = 0  # how often it was opened since its last success
    until_ms: int = 0  # open: when the next attempt may begin; half open: when that attempt counts as lost
    trying: bool = False
    why: Reason = NO_REASON  # the last failure

    def phase(self, now_ms: int) -> Phase:
        if self.failures < FAILURES_MAX:
            return Phase.CLOSED
        return Phase.HALF_OPEN if self.trying or now_ms >= self.until_ms else Phase.OPEN


CLOSED = Breaker()


class Breakers:
    """All breakers of one node. Not thread-safe; time and randomness are arguments."""

    def __init__(self) -> None:
        self._known: dict[Key, Breaker] = {}

    def admits(self, peer: NodeId, transport: str, now_ms: int) -> bool:
        """Whether a transfer may use this transport now. The caller must report the result: it may be the trial."""
        breaker = self.of(peer, transport)
        if breaker.failures < FAILURES_MAX:
            return True
        if now_ms < breaker.until_ms:
            return False
        self._known[peer, transport] = replace(breaker, until_ms=now_ms + TRY_MS_MAX, trying=True)
        return True

    def on_success(self, peer: NodeId, transport: str) -> None:
        self._known.pop((peer, transport), None)

    def on_failure(self, peer: NodeId, transport: str, why: str, now_ms: int, chance: Random) -> None:
        """Count a failed attempt. Late failures are ignored while the breaker is open."""
        before = self._known.pop((peer, transport), CLOSED)
        if before.phase(now_ms) is Phase.OPEN:
            self._known[peer, transport] = before
            return
        failures, waits, until_ms = before.failures + 1, before.waits, 0
        if failures >= FAILURES_MAX:
            until_ms = now_ms + wait_ms(waits, chance)
            waits += 1
        reason = Reason(code_in(why, Code.TRANSFER_FAILED), why)
        self._known[peer, transport] = Breaker(failures, waits, until_ms, why=reason)
        forget_oldest(self._known, BREAKERS_MAX)  # the one that failed longest ago

    def on_attempt_end(self, peer: NodeId, transport: str, now_ms: int) -> None:
        """Admit another trial if the last one has reported no result, for example because it was cancelled."""
        breaker = self.of(peer, transport)
        if breaker.trying:
            self._known[peer, transport] = replace(breaker, until_ms=now_ms, trying=False)

    def on_sign_of_life(self, peer: NodeId) -> None:
        """Close the breakers of a peer and reset their backoff.

        With a single trial, a restarted peer would get one transfer, and all others would fail until it had finished.
        """
        self._known = {key: breaker for key, breaker in self._known.items() if key[0] != peer}

    def of(self, peer: NodeId, transport: str) -> Breaker:
        return self._known.get((peer, transport), CLOSED)

    def all(self) -> list[tuple[Key, Breaker]]:
        """Return every breaker with a failure since its last success, sorted."""
        return sorted(self._known.items())


def wait_ms(waits: int, chance: Random) -> int:
    """Return how long a breaker stays open after `waits` earlier waits, less a jitter of up to half."""
    full = backoff(WAIT_MS_MIN, WAIT_MS_MAX, waits)
    return full - chance.randrange(full // 2)
