"""Decides how many connections carry one large file between two nodes.

One connection is not enough for a long or fast link. It carries one TCP window per round trip, and Linux limits that
window to about 3 MiB by default (`tcp_wmem` in ip-sysctl.rst). Clouds limit each flow, AWS to 5 Gbit/s. One thread
encrypts it. The faster a connection is, the likelier one of these is its limit, and the more connections are used.
"""

CONNECTIONS_MAX = 8  # each has a thread and a 1 MiB buffer at both ends
NEAR_CONNECTIONS = 2  # one receives while the other waits for its disk or its next response
FAR_CONNECTIONS = 4  # a lost packet slows only one of them
FAR_MS = 30  # with a shorter round trip, two windows carry 2 Gbit/s
WINDOW_BYTES = 128 << 10  # one more connection for each such amount that a connection carries per round trip
SPEED_BYTES_PER_SECOND = 100_000_000  # and one more for each such amount that it carries per second


def connections_for(round_trip_ms: int, bytes_per_second: int) -> int:
    """Return how many connections to use, given the speed of one of them. Either value is 0 if it is unknown."""
    for_speed = bytes_per_second // SPEED_BYTES_PER_SECOND
    if round_trip_ms < FAR_MS:
        return min(CONNECTIONS_MAX, NEAR_CONNECTIONS + for_speed)
    for_window = bytes_per_second * round_trip_ms // 1000 // WINDOW_BYTES
    return min(CONNECTIONS_MAX, FAR_CONNECTIONS + for_window)
