"""Simulated uplinks obey rate limits as the agent does, and an independent counter checks that."""

import pytest

from protocol.fleet import Bandwidth, Fleet, Host, Priority
from protocol.links.egress import WEIGHTS, Egress
from simulations.checks.oracle import Oracle
from simulations.engine.schedule import Schedule
from simulations.fakes.uplinks import Uplinks

MB = 1_000_000
PEERS: dict[str, Priority] = {"b": "low", "c": "normal", "d": "high", "e": "critical"}
FLEET = Fleet(
    "f",
    hosts={
        "a": Host("a", bandwidth_limit=Bandwidth(25 * MB)),
        **{name: Host(name, sync_priority=priority) for name, priority in PEERS.items()},
    },
)


class Account:
    """A stub of the oracle that collects violations."""

    def __init__(self) -> None:
        self.violations: list[str] = []

    def violation(self, message: str) -> None:
        self.violations.append(message)


def run(sends: list[tuple[str, int]], until_ms: int) -> tuple[dict[str, int], list[str]]:
    """Start these sends on node a together. Return their finish times and the violations."""
    schedule, account = Schedule(), Account()
    uplinks = Uplinks(schedule, FLEET, account)  # type: ignore[arg-type]  # one method of the oracle
    left: dict[str, int] = {}
    for peer, size_bytes in sends:
        uplinks.send("a", peer, size_bytes, lambda peer=peer: left.setdefault(peer, schedule.now_ms))
    schedule.run_until(until_ms)
    return left, account.violations


def test_bytes_are_sent_at_the_rate_limit() -> None:
    left, found = run([("c", 100 * MB)], 10_000)
    assert 3_700 <= left["c"] <= 4_200
    assert found == []


def test_transfers_share_bandwidth_by_priority_and_all_finish() -> None:
    left, found = run([(peer, 20 * MB) for peer in PEERS], 20_000)
    assert list(left) == ["e", "d", "c", "b"]
    assert left["e"] < 20 * MB / (25 * MB) * 1_000 * 43 / 36 * 1.3
    assert left["b"] <= 3_700  # everything at the rate limit
    assert (found, tuple(PEERS.values())) == ([], tuple(WEIGHTS))


def test_exceeding_the_rate_limit_over_five_seconds_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Egress, "_affords", lambda self, flow, now: True)
    monkeypatch.setattr(Egress, "_held", lambda self, rank, now: False)
    _, found = run([(peer, 100 * MB) for peer in PEERS], 10_000)
    assert found
    assert "a sent" in found[0]
    assert hasattr(Oracle, "violation")  # the method that the stub replaces
