"""Plays a scripted run in the simulator."""

from random import Random

from simulations.workloads.fleets import generate_fleet
from simulations.workloads.options import Options
from simulations.workloads.run_attempts import Plan
from simulations.workloads.run_directories import Layout
from simulations.world import World

SAVE_BYTES = 300_000


def scripted(nodes: int = 3) -> World:
    """Return a cluster of members without faults, in which only the attempts of `play` run."""
    options = Options(nodes, busy_ms=3_600_000, operations=0, attempts=1_000, settled=True)
    world = World(options, generate_fleet(Random(1), nodes), 1)
    world.runs.plans, world.runs.keep_last = [], 0
    world.runs.layout = Layout(True, 1, SAVE_BYTES)
    world.start()
    world.runs.schedule()
    return world


def play(world: World, plans: list[Plan]) -> None:
    """Run these attempts, and give the nodes time to delete what they have retired."""
    world.runs.plans = list(plans)
    while world.runs.plans or world.runs.attempts[-1].is_running():
        assert world.schedule.now_ms < world.options.busy_ms
        world.schedule.run_until(world.schedule.now_ms + 500)
    world.schedule.run_until(world.schedule.now_ms + 3_000)
