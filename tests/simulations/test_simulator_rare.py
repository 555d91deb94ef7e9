"""The workloads that only a few seeds draw do occur, and break no rule."""

from collections.abc import Callable
from itertools import islice

import pytest

from simulations import Case
from simulations.scenarios import build_case
from simulations.world import World

pytestmark = pytest.mark.soak
SEEDS = range(1, 1_000)
RUNS_MAX = 40


@pytest.mark.parametrize(
    ("scenario", "hit", "may_occur"),
    [
        ("runs", "run_attacked", lambda world: world.options.intruder),
        ("runs", "run_hold_released", lambda world: True),
        ("shards", "agent_missed_saves", lambda world: any(run.is_counted for run in world.jobs.runs)),
        ("streams", "database_succeeded", lambda world: world.options.databases),
        ("streams", "stream_expired", lambda world: world.options.databases and world.options.shape.expire_seconds),
    ],
)
def test_a_rare_workload_occurs(scenario: str, hit: str, may_occur: Callable[[World], object]) -> None:
    worlds = (build_case(Case(scenario, seed)) for seed in SEEDS)
    for world in islice(filter(may_occur, worlds), RUNS_MAX):
        world.run()
        assert world.oracle.violations == []
        if hit in world.env.bites:
            return
    pytest.fail(f"no seed has {hit}")
