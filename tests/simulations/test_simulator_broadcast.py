"""The scenario `broadcast` at a small size: the real core's decisions on simulated uplinks."""

import pytest

from simulations import run
from simulations.scenarios import Case, build_case
from simulations.workloads.broadcast import Broadcast
from simulations.world import World
from tests.support.lengths import sampled

GIGABYTE = 1_000_000_000


def broadcast(nodes: int, seed: int, gigabytes: int = 4, deaths: int = 0) -> tuple[World, dict[str, float]]:
    world = build_case(Case("broadcast", seed, nodes))
    assert isinstance(world.clients, Broadcast)
    world.clients.size, world.clients.deaths = gigabytes * GIGABYTE, deaths
    world.run()
    return world, world.clients.figures()


@pytest.mark.system
@pytest.mark.parametrize("seed", [1, 2])
def test_a_broadcast_takes_little_more_than_the_minimum_time(seed: int) -> None:
    world, figures = broadcast(8, seed)
    assert world.oracle.violations == []
    assert 1.0 <= figures["times_bound"] <= 1.3
    assert figures["wire"] <= 1.02
    assert figures["source_sent"] <= 1.6  # the source also fills gaps after sending everything once


@pytest.mark.costly
@pytest.mark.usefixtures("public_rentals")
def test_a_dying_receiver_barely_delays_the_others() -> None:
    world, figures = broadcast(8, 3, deaths=1)
    assert [node.name for node in world.nodes.values() if node.gone]
    assert world.oracle.violations == []
    assert figures["times_bound"] <= 1.6


def test_a_node_that_never_gets_the_artifact_is_reported() -> None:
    """The check must report what an aborted run left undone."""
    world = build_case(Case("broadcast", 1, 6))
    clients = world.clients
    assert isinstance(clients, Broadcast)
    clients.size = GIGABYTE
    world.schedule.run_until(1_000)
    clients.judge()
    missing = [line for line in world.oracle.violations if "never got model/everywhere" in line]
    assert len(missing) == len(clients.receivers())


@pytest.mark.soak
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize(("nodes", "seed"), sampled([(30, 1), (60, 2), (200, 3)]))
def test_a_hundred_gigabytes_reach_a_large_fleet(nodes: int, seed: int) -> None:
    report = run("broadcast", nodes=nodes, seed=seed)
    assert report.violations == (), f"{report.reproduce}: {report.violations}"
    assert dict(report.figures)["wire"] <= 1.05
