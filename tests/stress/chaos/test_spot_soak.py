"""Soak tests for spot nodes: many final flushes with each grace period, and 200 nodes that are killed permanently."""

import math
import os
import signal
from random import Random
from statistics import quantiles

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.clusters.final_flushes import DEPARTING, contents, end, hosts, put_all, troubled
from tests.support.clusters.preempted_machines import ended
from tests.support.clusters.vanishing import lived
from tests.support.lengths import scaled

pytestmark = pytest.mark.system

KINDS = {"kinds": {"npz": {"paths": ["training/*.npz"], "versions": 1}}}
SPARE_SECONDS = 0.5


SHARES = (0.0, 0.4, 0.8, 1.6)  # backlog at the signal, as a share of (grace period * uplink)
TROUBLES = ("", "", "", "", "dead", "stalled", "slow")  # the fault of one of the three peers


@pytest.mark.deadline
@pytest.mark.soak
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize(("budget_seconds", "runs", "uplink_mbps"), [(4, 50, 2.0), (25, 10, 1.0), (110, 3, 0.5)])
def test_final_flushes_save_everything_that_fits_and_report_exactly_the_rest(
    budget_seconds: int, runs: int, uplink_mbps: float
) -> None:
    with running(hosts(uplink_mbps), KINDS, flush_seconds=budget_seconds) as fleet:
        for seed in range(scaled(runs)):
            share = SHARES[seed % 4] if runs > 3 else SHARES[seed + 1]
            trouble = TROUBLES[seed % len(TROUBLES)] if runs > 3 else ""
            flushed(fleet, budget_seconds, int(share * budget_seconds * uplink_mbps * 1e6), seed, share, trouble)


def flushed(fleet: LocalFleet, budget_seconds: int, backlog_bytes: int, seed: int, share: float, trouble: str) -> None:
    """Build a backlog and send SIGTERM. Then restart the node and let it replicate the remainder."""
    artifacts = contents(1_000 * budget_seconds + seed, backlog_bytes)
    with troubled(fleet, trouble):
        put_all(fleet, DEPARTING, artifacts)
        result = end(fleet, artifacts, signal.SIGTERM, budget_seconds)
    print(
        f"budget {budget_seconds} s, {share:.0%}, {trouble or 'healthy'}: {result.backlog_bytes / 1e6:.1f} MB at risk, "
        f"{len(result.lost)} of {len(artifacts)} lost, gone after {result.seconds:.2f} s, "
        f"load {os.getloadavg()[0]:.0f}",
        flush=True,
    )
    assert result.seconds <= budget_seconds + SPARE_SECONDS
    assert result.reported_accurately
    assert share > (0.4 if trouble else 0.8) or result.lost == [], result.report
    started(fleet, DEPARTING)
    fleet.ask(DEPARTING, "limit", rate="none")  # the remainder is not under test, so send it at full speed
    fleet.until(lambda: not fleet.ask(DEPARTING, "risk"), "nothing is at risk", 4 * GENEROUS_SECONDS)
    fleet.ask(DEPARTING, "limit", rate="default")


def killed(runs: int, spare_seconds: float = math.inf) -> None:
    """Kill nodes under load. A lost put may be at most `spare_seconds` older than the slowest upload took."""
    random = Random(6)
    hosts = {name: {"provider": name} for name in ("keep-1", "keep-2", "keep-3")}
    delays: list[float] = []
    accepted = lost = receipted = 0
    with running(hosts, KINDS) as fleet:
        for number in range(runs):
            life = lived(fleet, f"spot-{number}", random, random.uniform(1.0, 4.0))
            delays += life.delays
            accepted += sum(1 for put in life.puts if put.accepted_at)
            receipted += sum(put.two_copies for put in life.puts)
            lost += len(life.lost)
            assert not any(put.two_copies for put in life.lost), "an artifact with two receipts is lost"
            assert not any(put.first_copy_at for put in life.lost), "an artifact with a receipt is lost"
            for put in life.lost:
                assert life.killed_at - put.accepted_at <= max(delays, default=0.0) + spare_seconds
    percentiles = quantiles(delays, n=100)
    print(
        f"{runs} kills: {accepted} artifacts of 1 MiB accepted, {receipted} with two receipts, {lost} others lost; "
        f"push delay p50 {percentiles[49]:.3f} s, p99 {percentiles[98]:.3f} s, worst {max(delays):.3f} s"
    )


@pytest.mark.slow
def test_artifacts_with_two_receipts_survive_the_kill_of_their_node() -> None:
    killed(2)


@pytest.mark.release("kills")
@pytest.mark.soak
@pytest.mark.timeout(7_200)
def test_two_hundred_nodes_are_killed_permanently() -> None:
    killed(scaled(200), spare_seconds=1.0)


@pytest.mark.release("kills")
@pytest.mark.soak
@pytest.mark.timeout(7_200)
def test_destroying_two_hundred_machines_that_were_reported_safe_loses_nothing() -> None:
    with running() as fleet:
        answers = [ended(fleet, f"spot-{number}", Random(number), 3.0) for number in range(scaled(200))]
    safe = sum(safe for safe, _ in answers)
    print(f"{safe} of {len(answers)} were called safe")
    assert safe > len(answers) / 2
    assert [(number, lost) for number, (_, lost) in enumerate(answers) if lost] == []
