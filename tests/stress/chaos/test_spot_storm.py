"""Simulates the preemption of a third of a cluster within a minute. Durable data must survive and be re-replicated."""

from dataclasses import replace
from itertools import combinations

import pytest

from simulations import Request
from simulations.checks.further_failures import Copies
from simulations.checks.losses import durable_losses, judge_storm
from simulations.scenarios import build, build_case, run
from tests.support.core.what_ifs import fleet_of, what_if
from tests.support.lengths import sampled, scaled

pytestmark = pytest.mark.system

RESTORED_MS_MAX = 180_000  # from the last preemption until every artifact is fully replicated again


def storm(seed: int, nodes: int | None = None) -> int:
    """Return the virtual milliseconds from the last preemption to full replication. Raise if a guarantee is
    violated.
    """
    world = build("spot-storm", nodes, seed)
    world.run()
    assert world.oracle.violations == []
    assert world.verdict.lost == []
    taken = world.oracle.gone
    assert len(taken) >= len(world.nodes) // 3
    assert max(taken.values()) - min(taken.values()) <= 60_000
    if not world.env.bites.get("died_besides"):
        assert durable_losses(world.oracle) == ()
    return world.settled_ms - max(taken.values())


@pytest.mark.usefixtures("public_rentals")
@pytest.mark.slow(cases=["2", "3", "4"])
@pytest.mark.parametrize("seed", range(1, 5))
def test_a_storm_loses_nothing_durable_and_is_repaired_within_three_minutes(seed: int) -> None:
    assert storm(seed) <= RESTORED_MS_MAX


def test_a_storm_behind_nat_loses_nothing_durable() -> None:
    assert storm(2) <= RESTORED_MS_MAX


@pytest.mark.main
def test_a_storm_fails_if_durable_artifacts_were_lost_with_ephemeral_machines() -> None:
    fleet = fleet_of("a", "b", "c", "d", min_copies=1)
    world = build_case(what_if(fleet, Request("kill", "[ab]:90")))
    world.run()
    judge_storm(world.oracle)
    assert world.oracle.violations == []  # losing persistent nodes is reported with its cost, but is no violation
    hosts = {name: replace(host, ephemeral=name in "ab") for name, host in fleet.hosts.items()}
    world.oracle.fleet = replace(fleet, hosts=hosts)
    judge_storm(world.oracle)
    assert "was lost with ephemeral machines: a, b" in world.oracle.violations[0]


def test_the_loss_from_further_failures_is_computed_over_all_combinations_of_nodes() -> None:
    holders = [{0, 1}, {0, 1}, {2, 3}, {1, 2, 4}, {0, 2, 3, 4}]
    copies = Copies(6, ((2, 3), (3, 1), (4, 1)))
    for further_failure in copies.further_failures():
        lost = [sum(who <= set(dead) for who in holders) for dead in combinations(range(6), further_failure.deaths)]
        assert further_failure.lost_mean == pytest.approx(sum(lost) / len(lost), abs=1e-4)
        assert further_failure.lost_most >= max(lost)
    assert [(further_failure.deaths, further_failure.lost_most) for further_failure in copies.further_failures()] == [
        (1, 0),
        (2, 3),
        (3, 4),
    ]


@pytest.mark.slow
def test_additional_failures_of_persistent_machines_are_reported_with_their_possible_cost() -> None:
    report = run("spot-storm", seed=15)
    assert dict(report.bites)["died_besides"] > 0
    assert report.passed
    assert [further_failure.deaths for further_failure in report.perils] == [1, 2, 3]


@pytest.mark.soak
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("seed", sampled(range(1, 501)))
def test_storms_over_a_hundred_nodes(seed: int) -> None:
    assert storm(seed, 60 + seed % 41) <= RESTORED_MS_MAX


@pytest.mark.soak
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize("seed", sampled(range(1, 6)))
def test_storms_over_a_thousand_nodes(seed: int) -> None:
    nodes = min(1_000, scaled(5 * 1_000, least=100))  # a length of less than one seed has fewer nodes
    assert storm(seed, nodes) <= RESTORED_MS_MAX
