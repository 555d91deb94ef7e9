"""A transfer on a long link gets more connections while that raises its throughput."""

from dataclasses import dataclass, field

import pytest

from protocol.links.parallelism import CONNECTIONS_MAX, CROWDED_SECONDS, WIDE_CONNECTIONS_MAX, Widening

MIB = 1 << 20


@dataclass
class Upload:
    """Connections that finish their chunks together. Rates are MiB per second."""

    connection_rate: float
    link_rate: float
    widening: Widening = field(default_factory=lambda: Widening(CONNECTIONS_MAX, WIDE_CONNECTIONS_MAX))
    now: float = 0.0

    def run(self, seconds: float) -> list[int]:
        """Return the number of connections for each round of chunks."""
        until = self.now + seconds
        limits = []
        while self.now < until:
            connections = self.widening.limit
            limits.append(connections)
            self.now += connections / min(self.link_rate, connections * self.connection_rate)
            for _ in range(connections):
                self.widening.moved(MIB, self.now)
        return limits


@pytest.mark.parametrize("connection_rate", [2, 10, 60])
def test_limited_connections_are_added_within_seconds(connection_rate: int) -> None:
    assert Upload(connection_rate, link_rate=10_000).run(5)[-1] == WIDE_CONNECTIONS_MAX


def test_a_full_link_returns_to_the_least_connections() -> None:
    limits = Upload(connection_rate=60, link_rate=100).run(120)
    assert limits.count(CONNECTIONS_MAX) > 0.9 * len(limits)


def test_a_slow_link_gets_no_trial() -> None:
    assert set(Upload(connection_rate=60, link_rate=5).run(120)) == {CONNECTIONS_MAX}


def test_a_link_that_becomes_slow_loses_its_added_connections() -> None:
    upload = Upload(connection_rate=10, link_rate=1_000)
    upload.run(5)
    upload.link_rate = 5
    assert upload.run(20)[-1] == CONNECTIONS_MAX


def test_a_crowded_peer_gets_the_least_connections_for_a_while() -> None:
    upload = Upload(connection_rate=10, link_rate=1_000)
    upload.run(5)
    upload.widening.crowded(upload.now)
    assert set(upload.run(CROWDED_SECONDS)) == {CONNECTIONS_MAX}
    assert upload.run(5)[-1] == WIDE_CONNECTIONS_MAX
