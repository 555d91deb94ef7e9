"""Every scenario ends by comparing each root's paths with what it should have, and that finds planted bugs."""

from dataclasses import replace
from random import Random

import pytest

from protocol.fleet import Fleet
from protocol.maintenance.replica_paths import ReplicaPaths
from protocol.names import is_composite
from protocol.replication import causality, policy
from protocol.retention.files.propagation import Propagation
from protocol.transfers.publication import Publications
from simulations.scenarios import Case, build_case
from simulations.workloads.fleets import Shape, generate_fleet
from simulations.workloads.options import Options
from simulations.world import World

SEEDS = range(1, 11)
WANTS = policy.Policy.wants
BUGS = {  # the replaced function, and the oracle's words
    "no fetching by role": (policy, "wanted_by_role", lambda kind, role: False, "lacks the newest version"),
    "no fetching of streams": (
        policy.Policy,
        "wants",
        lambda self, record: WANTS(self, record) and not is_composite(record.name),
        "lacks the newest snapshot",
    ),
    "equal bytes get no path": (Publications, "name_held", lambda *_: None, "lacks the newest version"),
    "equal bytes keep a path": (ReplicaPaths, "remove", lambda *_: None, "has an extra file"),
    "no deletion spreads": (Propagation, "on_vacated", lambda *_: None, "its name still exists"),
    "a deletion covers unseen writes": (causality, "corrections", lambda *_: [], "no deleter had seen"),
    "equal bytes are no write": (causality, "is_rewrite", lambda *_: False, "no deleter had seen"),
    "a holder's deletion spreads": (Propagation, "_wants", lambda *_: True, "which no user meant"),
}


@pytest.mark.system
@pytest.mark.parametrize(
    ("scenario", "bug"),
    [
        ("self-play", "no fetching by role"),
        ("shared-files", "equal bytes keep a path"),
        ("shared-files", "equal bytes are no write"),
        pytest.param("shared-files", "a deletion covers unseen writes", marks=pytest.mark.slow),
        pytest.param("self-play", "no fetching of streams", marks=pytest.mark.slow),
        pytest.param("swarm", "no fetching by role", marks=pytest.mark.slow),
        pytest.param("shared-files", "equal bytes get no path", marks=pytest.mark.slow),
        pytest.param("shared-files", "no deletion spreads", marks=pytest.mark.slow),
        pytest.param("shared-files", "a holder's deletion spreads", marks=pytest.mark.slow),
    ],
)
def test_a_planted_bug_fails_within_ten_seeds(scenario: str, bug: str, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, wrong, words = BUGS[bug]
    monkeypatch.setattr(owner, name, wrong)
    for seed in SEEDS:
        world = build_case(Case(scenario, seed))
        world.run()
        if any(words in violation for violation in world.oracle.violations):
            return
    pytest.fail("no seed has found the bug")


@pytest.mark.system
def test_everybody_deletes_and_moves_files_and_all_paths_are_right() -> None:
    actors = ("writer", "rental", "consumer", "holder")
    missing = {f"{action}_by_{actor}" for action in ("deleted", "moved") for actor in actors}
    for seed in range(1, 30):
        world = build_case(Case("shared-files", seed))
        world.run()
        assert world.oracle.violations == [], seed
        missing -= world.env.bites.keys()
        if not missing:
            break
    assert missing == set()


@pytest.mark.system
@pytest.mark.parametrize("fetches", [True, False])
def test_the_paths_of_a_guest_are_compared_too(fetches: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(policy.Policy, "wants", lambda self, r: WANTS(self, r) and (fetches or not self.ctx.scope))
    options = Options(4, busy_ms=15_000, operations=0, shared_files=30, guests=1)
    world = World(options, generate_fleet(Random(1), 4, Shape(shared_kinds=True)), 1)
    write(world, 3_000, "node-01", "models/a.pth")
    world.run()
    assert bool(world.oracle.violations) != fetches
    assert all("guest-0 lacks" in violation for violation in world.oracle.violations)


def quiet_world(fleet: Fleet) -> World:
    return World(Options(len(fleet.hosts), busy_ms=15_000, operations=0), fleet, 1)


def write(world: World, at_ms: int, node: str, path: str) -> None:
    world.schedule.after(at_ms, world.nodes[node].watcher.user_writes, path, Random(at_ms).randbytes(32), 1_000)


@pytest.mark.costly
def test_a_shared_root_gets_the_files_that_any_of_its_hosts_wants() -> None:
    fleet = generate_fleet(Random(1), 7, Shape(shared_kinds=True))
    hosts = {name: replace(host, role="training") for name, host in fleet.hosts.items()}
    hosts["node-00"] = replace(hosts["node-00"], role="worker")  # it fetches for node-02
    world = quiet_world(replace(fleet, hosts=hosts))
    write(world, 3_000, "node-01", "rollouts/a")
    world.run()
    assert world.oracle.violations == []
    assert "rollouts/a" in world.nodes["node-02"].store.files


@pytest.mark.costly
def test_newest_also_limits_what_a_host_fetches_for_another_on_its_root() -> None:
    fleet = generate_fleet(Random(1), 7, Shape(shared_kinds=True))
    hosts = {name: replace(host, role="training") for name, host in fleet.hosts.items()}
    hosts["node-00"] = replace(hosts["node-00"], role="worker")
    kinds = tuple(replace(kind, newest=1) if kind.name == "rollout" else kind for kind in fleet.kinds)
    world = quiet_world(replace(fleet, hosts=hosts, kinds=kinds))
    write(world, 3_000, "node-01", "rollouts/a")
    write(world, 8_000, "node-01", "rollouts/b")
    world.run()
    assert world.oracle.violations == []
    assert list(world.nodes["node-02"].store.below("rollouts/")) == ["rollouts/b"]


@pytest.mark.costly
def test_a_new_machine_gets_its_predecessors_models_as_replicas() -> None:
    world = quiet_world(generate_fleet(Random(1), 4))
    node = world.nodes["node-00"]
    write(world, 3_000, node.name, "models/a.pth")
    world.schedule.after(6_000, node.vanish)
    world.schedule.after(7_000, node.replace_machine)
    world.run()
    assert world.oracle.violations == []
    write(world, 1, "node-01", "models/a.pth")
    world.settle()
    assert node.store.files["models/a.pth"].digest == world.nodes["node-01"].store.files["models/a.pth"].digest


@pytest.mark.costly
def test_a_new_machine_gets_the_model_of_a_predecessor_whose_clock_was_ahead() -> None:
    world = quiet_world(generate_fleet(Random(1), 4))
    node = world.nodes["node-00"]
    world.schedule.after(2_000, node.skip_time, 30_000)
    write(world, 3_000, node.name, "models/a.pth")
    world.schedule.after(6_000, node.vanish)
    world.schedule.after(6_500, node.skip_time, -30_000)
    world.schedule.after(6_500, world.env.network.partition, {name: int(name == node.name) for name in world.nodes})
    world.schedule.after(7_000, node.replace_machine)
    write(world, 10_000, node.name, "models/b.pth")
    world.run()
    assert world.oracle.violations == []
    assert "models/a.pth" in node.store.files


@pytest.mark.main(cases=["a predecessor's holding was lost"])
@pytest.mark.system
@pytest.mark.parametrize(
    "case",
    [
        pytest.param(Case("streams", 7000053), id="a predecessor's holding was lost"),
        pytest.param(Case("safety", 7000085), id="a deleted replica's location was lost"),
    ],
)
@pytest.mark.usefixtures("public_rentals")
def test_paths_follow_from_names_although_a_crash_has_lost_a_row(case: Case) -> None:
    world = build_case(case)
    world.run()
    assert world.oracle.violations == []
