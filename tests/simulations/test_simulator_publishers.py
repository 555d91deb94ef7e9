"""Players end with the trainer's last whole model, although they overwrite it and nodes crash."""

from dataclasses import replace
from random import Random

import pytest

from protocol.fleet import Fleet
from protocol.replication.withholding import CUT_MARK
from simulations.scenarios import Case, build_case
from simulations.workloads.clients import Clients
from simulations.workloads.fleets import generate_fleet

PATH, NAME = "models/best.pth", "model/models/best.pth"
TRAINER = "node-00"
WRITES = 25
SWEEP_MS = 60_000  # the periodic sweep resumes a download that a crash has interrupted
SEEDS = [1, 40, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 40))]


def self_play_fleet(random: Random) -> Fleet:
    fleet = generate_fleet(random, 4)
    hosts = {name: replace(host, role="selfplay") for name, host in fleet.hosts.items()}
    hosts[TRAINER] = replace(hosts[TRAINER], role="training")
    kinds = tuple(replace(kind, publishers=("training",)) if kind.name == "model" else kind for kind in fleet.kinds)
    return replace(fleet, hosts=hosts, kinds=kinds)


@pytest.mark.main(cases=["partition-1"])
@pytest.mark.system
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("scenario", ["crash", "partition"])
def test_players_end_with_the_trainers_last_whole_model(scenario: str, seed: int) -> None:
    random = Random(seed)
    world = build_case(Case(scenario, seed, fleet=self_play_fleet(random), operations=0))
    clients, trainer = world.clients, world.nodes[TRAINER]
    assert isinstance(clients, Clients)

    def write() -> None:
        node = random.choice(list(world.nodes.values()))
        digest, size = random.randbytes(32), random.choice((1_000, 3 << 20))
        models = list(world.oracle.by_name.get(NAME, {}).values())
        if models and random.random() < 0.4:
            node.watcher.cut.add(digest)
        elif models and node is not trainer and random.random() < 0.5:
            known = random.choice(models)
            digest, size = known.digest, known.size
        if clients.may_destroy(node, PATH):
            node.watcher.user_writes(PATH, digest, size)

    trainer.watcher.user_writes(PATH, random.randbytes(32), 1_000)
    for _ in range(WRITES):
        world.schedule.after(random.randint(0, world.options.busy_ms), write)
    world.run()
    world.schedule.run_until(world.schedule.now_ms + SWEEP_MS)
    assert world.oracle.violations == []
    versions = world.oracle.by_name[NAME].values()
    assert all(version.origin == TRAINER and CUT_MARK not in version.meta for version in versions)
    newest = max(versions, key=lambda version: version.order)
    assert {node.store.files[PATH].digest for node in world.nodes.values() if node is not trainer} == {newest.digest}
