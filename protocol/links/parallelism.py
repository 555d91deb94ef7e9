"""Decides how many connections carry one large file between two nodes.

One connection is not enough for a long or fast link. It carries one TCP window per round trip, and Linux limits that
window to about 3 MiB by default (`tcp_wmem` in ip-sysctl.rst). Clouds limit each flow, AWS to 5 Gbit/s. One thread
encrypts it. The faster a connection is, the likelier one of these is its limit, and the more connections are used.

One connection's speed does not show whether the link is full. On a long link, `Widening` therefore adds further
connections while their total throughput rises.
"""

from protocol.links.concurrency import Concurrency

CONNECTIONS_MAX = 8  # without `Widening`; each has a thread and a 1 MiB buffer at both ends
WIDE_CONNECTIONS_MAX = 32  # of one upload: 32 windows carry 16 Gbit/s with a round trip of 50 ms
WIDE_REQUESTS_MAX = 24  # of one download; a holder keeps 32 connections open between requests
NEAR_CONNECTIONS = 2  # one receives while the other waits for its disk or its next response
FAR_CONNECTIONS = 4  # a lost packet slows only one of them
FAR_MS = 30  # with a shorter round trip, two windows carry 2 Gbit/s
WINDOW_BYTES = 128 << 10  # one more connection for each such amount that a connection carries per round trip
SPEED_BYTES_PER_SECOND = 100_000_000  # and one more for each such amount that it carries per second
CONNECTION_BYTES_PER_SECOND_MIN = 1 << 20  # slower connections share a full link, and more would delay every chunk
SAMPLE_SECONDS = 0.25  # the shortest measurement: several round trips
SAMPLE_ROUNDS = 2  # pieces per connection in one measurement, because connections tend to finish them together
CROWDED_SECONDS = 60.0  # no connection is added for this long after a peer was short of them


def connections_for(round_trip_ms: int, bytes_per_second: int) -> int:
    """Return how many connections to use, given the speed of one of them. Either value is 0 if it is unknown."""
    for_speed = bytes_per_second // SPEED_BYTES_PER_SECOND
    if round_trip_ms < FAR_MS:
        return min(CONNECTIONS_MAX, NEAR_CONNECTIONS + for_speed)
    for_window = bytes_per_second * round_trip_ms // 1000 // WINDOW_BYTES
    return min(CONNECTIONS_MAX, FAR_CONNECTIONS + for_window)


class Widening:
    """Measures the throughput of one transfer on a long link, from which `Concurrency` derives its `limit`.

    The limit stays between `least` and `most` connections. Times are monotonic seconds.
    """

    def __init__(self, least: int, most: int) -> None:
        self._least = least
        self._most = most
        self._concurrency = Concurrency(least, most)
        self._crowded_until = 0.0
        self._since: float | None = None  # when the current measurement began
        self._pieces = 0
        self._bytes = 0

    @property
    def limit(self) -> int:
        return max(self._least, self._concurrency.limit)

    def raise_least(self, least: int) -> None:
        is_above_limit = least > self._concurrency.limit
        self._least = max(self._least, least)
        if is_above_limit:
            self.reset()

    def moved(self, count_bytes: int, now: float) -> None:
        """Record that a connection has finished a piece of the transfer, such as a chunk or a request."""
        if now < self._crowded_until:
            return
        if self._since is None:
            self._begin_sample(now)
            return
        self._pieces += 1
        self._bytes += count_bytes
        seconds = now - self._since
        if seconds < SAMPLE_SECONDS or self._pieces < SAMPLE_ROUNDS * self.limit:
            return
        bytes_per_second = self._bytes / seconds
        if bytes_per_second < self._least * CONNECTION_BYTES_PER_SECOND_MIN:
            self.reset()
        else:
            self._concurrency.observe(bytes_per_second, now)
        self._begin_sample(now)

    def crowded(self, now: float) -> None:
        """Return to the least connections for a while, because other nodes need the peer's."""
        self._crowded_until = now + CROWDED_SECONDS
        self.reset()

    def reset(self) -> None:
        """Return to the least connections, and forget all measurements."""
        self._concurrency = Concurrency(self._least, self._most)
        self._since = None

    def _begin_sample(self, now: float) -> None:
        self._since = now
        self._pieces = 0
        self._bytes = 0
