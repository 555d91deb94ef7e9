"""Which losses the oracle excuses when machines are restored from old images."""

from random import Random

import pytest

from simulations.fakes.node import SimNode
from simulations.workloads.fleets import generate_fleet
from simulations.workloads.options import Options
from simulations.world import World

OLD, NEW = b"o" * 32, b"n" * 32
NAME, PATH = "checkpoint/checkpoints/step", "checkpoints/step"


@pytest.fixture
def world() -> World:
    """Four machines, all with an image from before anything was written."""
    options = Options(nodes=4, busy_ms=8_000, operations=0)
    made = World(options, generate_fleet(Random(1), 4, options.shape), seed=1)
    for node in made.nodes.values():
        node.start()
    passing(made, 3_000)
    for node in made.nodes.values():
        node.take_image()
    return made


def passing(world: World, ms: int) -> None:
    world.schedule.run_until(world.schedule.now_ms + ms)


def keepers(world: World) -> tuple[SimNode, SimNode]:
    """Write a file and overwrite it once it is replicated, so that only two other machines have the first version."""
    writer = world.nodes["node-00"]
    writer.watcher.user_writes(PATH, OLD, 100)
    passing(world, 5_000)
    writer.watcher.user_writes(PATH, NEW, 100)
    first, second = (node for node in world.nodes.values() if node.store.holds(OLD))
    return first, second


def lost(world: World) -> bool:
    world.verdict.judge()
    return any(f"{NAME} ({OLD.hex()[:12]}) was accepted" in line for line in world.oracle.violations)


@pytest.mark.costly
def test_a_loss_is_excused_if_all_holders_are_restored_at_once(world: World) -> None:
    """Found by `deletes --seed 3939`."""
    for keeper in keepers(world):
        keeper.set_back()
    assert not lost(world)


@pytest.mark.costly
def test_a_loss_is_not_excused_after_a_restored_node_has_withdrawn_its_copy(world: World) -> None:
    first, second = keepers(world)
    first.set_back()
    first.start()
    while OLD in world.oracle.forgotten[first.name]:
        passing(world, 1)
    second.set_back()
    assert lost(world)


def test_one_restored_holder_does_not_excuse_dropping_the_other_copy(world: World) -> None:
    first, second = keepers(world)
    for path in second.store.paths_of(OLD):
        second.store.remove(path)
    first.set_back()
    assert lost(world)


@pytest.mark.parametrize("dropped", [False, True], ids=["held", "dropped"])
def test_a_holder_that_has_just_vanished_counts_as_destroyed_only_if_it_had_its_copy(
    world: World, dropped: bool
) -> None:
    """Found by `safety --seed 100574`."""
    first, second = keepers(world)
    for path in second.store.paths_of(OLD) if dropped else ():
        second.store.remove(path)
    second.vanish()
    first.set_back()
    assert lost(world) is dropped
