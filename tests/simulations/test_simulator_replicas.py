"""Replicas follow the setting `replicas` under random faults, and no data is lost while they move."""

from dataclasses import replace
from random import Random

import pytest

from simulations.workloads.fleets import generate_fleet
from simulations.workloads.options import swarm
from simulations.world import World

SWEEPS_MS = 90_000


@pytest.mark.system
@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 80))])
def test_no_replica_stays_at_a_former_path(seed: int) -> None:
    random = Random(seed)
    options = replace(swarm(random, None), replica_moves=4)
    world = World(options, generate_fleet(random, options.nodes, options.shape), seed)
    world.run()
    world.schedule.run_until(world.schedule.now_ms + SWEEPS_MS)
    assert world.oracle.violations == []
    folder = world.env.fleet.kind("game").replicas or "peers"
    for node in world.verdict.living():
        places = node.disk.catalog.tables.places.values()
        # The file of a dropped game stays where it is while it is the only copy of another kind's equal content.
        games = [place for place in places if any(r.kind == "game" for r in node.disk.catalog.sharers(place.digest))]
        replicas = [place.path for place in games if place.published and place.path.endswith(".db")]
        assert [path for path in replicas if not path.startswith(f"{folder}/")] == [], node.name
