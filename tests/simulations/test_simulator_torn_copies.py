"""Of an open file, the fleet keeps one torn copy until a whole version is durable, although nodes crash."""

from dataclasses import replace
from random import Random

import pytest

from protocol.fleet import Kind
from protocol.values import TORN_MARK
from simulations.scenarios import Case, build_case
from simulations.workloads.fleets import generate_fleet

TABLES = Kind("table", ("tables/*",), namespace="node", strategy="broadcast")
STAYS_OPEN = ("tables/open.h5", "models/open.pth")
IS_CLOSED = ("tables/closed.h5", "models/closed.pth")
WRITER = "node-00"
COPIES = 8
SWEEP_MS = 60_000
SEEDS = [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))]


@pytest.mark.main(cases=["partition-1"])
@pytest.mark.system
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", ["crash", "partition"])
def test_only_the_last_torn_copy_of_a_file_that_is_still_open_stays(scenario: str, seed: int) -> None:
    random = Random(seed)
    fleet = generate_fleet(random, 4)
    world = build_case(Case(scenario, seed, fleet=replace(fleet, kinds=(*fleet.kinds, TABLES)), operations=0))
    writer, busy_ms = world.nodes[WRITER], world.options.busy_ms

    def copy(path: str) -> None:
        writer.watcher.copy_torn(path, random.randbytes(32), random.choice((100_000, 3 << 20)))

    for path in (*STAYS_OPEN, *IS_CLOSED):
        for _ in range(COPIES):
            world.schedule.after(random.randint(0, busy_ms // 2), copy, path)
    for path in IS_CLOSED:
        closed_ms = random.randint(busy_ms // 2, busy_ms)
        world.schedule.after(closed_ms, writer.watcher.user_writes, path, random.randbytes(32), 3 << 20)
    world.run()
    world.schedule.run_until(world.schedule.now_ms + SWEEP_MS)
    assert world.oracle.violations == []
    copies = sorted((each for each in world.oracle.records.values() if TORN_MARK in each.meta), key=lambda r: r.order)
    last = {each.name: each for each in copies if each.conflict_of.endswith(STAYS_OPEN)}
    assert last
    for node in world.nodes.values():
        assert {each for each in copies if node.disk.catalog.record(each.key)} == set(last.values())
        assert not {*STAYS_OPEN} & node.store.files.keys()
