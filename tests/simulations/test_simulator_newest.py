"""With `newest`, consumers end with exactly the newest models, and every model keeps its durable copies."""

from dataclasses import replace
from random import Random
from typing import Any

import pytest

from protocol import events as e
from protocol.clock import saved_stamp
from protocol.replication.control_records import pin_name
from protocol.retention.versions import windows
from protocol.values import State
from simulations.checks.oracle import Request
from simulations.scenarios import Case, build_case
from simulations.workloads.fleets import generate_fleet

pytestmark = pytest.mark.costly

TRAINER, PLAYER = "node-01", "node-03"  # in a fleet of eight, the player is behind NAT and two nodes share a root
LARGE = 3 << 20


def path_of(step: int, ending: str = "pth") -> str:
    return f"models/step-{step}.{ending}"


class Loop:
    """A simulated fleet in which one node publishes models."""

    def __init__(self, scenario: str = "crash", seed: int = 1, nodes: int = 8, **settings: Any) -> None:
        self.random = Random(seed)
        fleet = generate_fleet(self.random, nodes)
        settings = {"paths": ("models/*",), "delete": "propagate", "expire_after_seconds": None, **settings}
        kinds = tuple(replace(kind, **settings) if kind.name == "model" else kind for kind in fleet.kinds)
        self.world = build_case(Case(scenario, seed, fleet=replace(fleet, kinds=kinds), operations=0))
        self.trainer = self.world.nodes[TRAINER]
        self.player = self.world.nodes[PLAYER]
        self.consumers = [name for name, host in fleet.hosts.items() if name != TRAINER and not host.excluded]
        self.digests: dict[str, bytes] = {}

    def start(self) -> Loop:
        self.world.start()
        self.wait(5)
        return self

    def wait(self, seconds: float) -> None:
        self.world.schedule.run_until(self.world.schedule.now_ms + int(seconds * 1000))
        assert self.world.oracle.violations == []

    def write(self, path: str, size: int = LARGE) -> None:
        self.digests[path] = self.random.randbytes(32)
        self.trainer.watcher.user_writes(path, self.digests[path], size)

    def publish(self, *steps: int) -> None:
        for step in steps:
            self.write(path_of(step))
            self.wait(3)
        self.wait(15)

    def remove(self, *steps: int) -> None:
        for step in steps:
            name = f"model/{path_of(step)}"
            self.trainer.handle(e.Remove(self.world.oracle.ask(Request(TRAINER, "remove", name, None)), name))
        self.wait(30)

    def paths(self, node: str = PLAYER) -> set[str]:
        return {path for path in self.world.nodes[node].store.files if not path.startswith(".spore/")}

    def expect(self, *steps: int) -> None:
        found = {node: self.paths(node) for node in self.consumers}
        assert found == {node: set(map(path_of, steps)) for node in self.consumers}

    def copies(self, step: int) -> int:
        stores = {id(node.store): node.store for name, node in self.world.nodes.items() if name != TRAINER}
        digest = self.digests[path_of(step)]
        return sum(any(file.digest == digest for file in store.files.values()) for store in stores.values())


def test_older_models_leave_their_paths_and_keep_exactly_their_durable_copies() -> None:
    loop = Loop(newest=2).start()
    loop.publish(8, 9, 10, 1, 2)  # a restarted training is newer
    loop.expect(1, 2)
    assert [loop.copies(step) for step in (8, 9, 10)] == [2, 2, 2]
    assert len(loop.paths(TRAINER)) == 5
    assert all(record.state is State.LIVE for record in loop.world.oracle.records.values())


def test_older_models_return_after_a_rollback_even_beyond_those_in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(windows, "SPARE", 1)
    loop = Loop(newest=1).start()
    loop.publish(1, 2, 3, 4, 5)
    loop.remove(5)
    loop.expect(4)
    loop.remove(4, 3)
    loop.expect(2)


def test_a_returning_player_fetches_only_the_newest_and_always_has_a_model() -> None:
    loop = Loop(newest=1).start()
    loop.publish(1)
    loop.player.crash(power=False)
    loop.publish(2, 3, 4, 5, 6, 7)
    loop.wait(60)
    loop.player.start()
    stored = set()
    for _ in range(900):
        loop.wait(0.1)
        assert loop.paths()
        stored.update(file.digest for file in loop.player.store.files.values())
    assert stored == {loop.digests[path_of(1)], loop.digests[path_of(7)]}
    loop.expect(7)


def test_a_player_gets_an_older_model_while_no_live_node_has_the_newest() -> None:
    loop = Loop(newest=1, nodes=4).start()
    loop.player.crash(power=False)
    loop.publish(1, 2)
    loop.write(path_of(3), 1 << 30)
    while not loop.world.nodes["node-00"].core.ctx.versions(f"model/{path_of(3)}"):
        loop.wait(0.05)
    loop.trainer.crash(power=False)
    loop.player.start()
    loop.wait(120)
    loop.expect(2)


def test_neither_a_checksum_nor_a_cut_off_file_displaces_a_model() -> None:
    loop = Loop(newest=1, nodes=4).start()
    loop.publish(1)
    for step in (1, 2):
        loop.write(path_of(step, "pth.sha256"), 64)
        loop.wait(3)
    loop.write(path_of(2))
    loop.trainer.watcher.cut.add(loop.digests[path_of(2)])
    loop.wait(15)
    assert loop.paths() == {path_of(1), path_of(2), path_of(2, "pth.sha256")}


def test_a_fixed_name_stays_and_gets_an_older_model_that_is_copied_to_it() -> None:
    loop = Loop(newest=1, nodes=4).start()
    best = "models/best.pth"
    for path in (best, f"{best}.sha256", path_of(3, "pth.sha256")):
        loop.write(path)
        loop.wait(3)
    loop.publish(1, 2, 3)
    wanted = {best, f"{best}.sha256", path_of(3), path_of(3, "pth.sha256")}
    assert loop.paths() == wanted
    loop.trainer.watcher.user_writes(best, loop.digests[path_of(2)], LARGE)
    loop.wait(30)
    assert loop.paths() == wanted
    assert {loop.world.nodes[node].store.files[best].digest for node in loop.consumers} == {loop.digests[path_of(2)]}


def test_a_copy_of_an_older_model_is_the_newest_artifact() -> None:
    loop = Loop(newest=1, nodes=4).start()
    loop.publish(1, 2, 3)
    loop.trainer.watcher.user_writes("models/rollback.pth", loop.digests[path_of(1)], LARGE)
    loop.wait(30)
    assert loop.paths() == {"models/rollback.pth"}


def test_an_emptied_path_on_a_consumer_deletes_nothing_elsewhere() -> None:
    loop = Loop(newest=1, nodes=4).start()
    loop.publish(1, 2)
    loop.player.handle(e.Vacated(path_of(1), loop.player.clock_ms()))
    loop.wait(10)
    assert loop.paths(TRAINER) == {path_of(1), path_of(2)}


def test_a_pinned_model_has_its_path_until_it_is_unpinned() -> None:
    loop = Loop(newest=1, nodes=4).start()
    loop.publish(1, 2, 3)
    for pinned, steps in ((1, (1, 3)), (0, (3,))):
        loop.player.handle(e.Declare(0, pin_name(PLAYER, f"model/{path_of(1)}"), (("pinned", pinned),)))
        loop.wait(10)
        assert loop.paths() == set(map(path_of, steps))


def test_a_reload_applies_the_setting_and_its_removal() -> None:
    loop = Loop(nodes=4).start()
    loop.publish(*range(1, 7))
    loop.wait(130)
    loop.expect(*range(1, 7))  # although the names look like a checkpoint series
    fleet = loop.world.fleet
    for newest in (1, 3, None):
        kinds = tuple(replace(kind, newest=newest) if kind.name == "model" else kind for kind in fleet.kinds)
        for node in loop.world.nodes.values():
            node.handle(e.FleetChanged(replace(fleet, kinds=kinds)))
        loop.wait(30)
        loop.expect(*range(7 - (newest or 6), 7))


@pytest.mark.system
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(2, 30))])
@pytest.mark.parametrize("scenario", ["crash", "partition"])
def test_faults_change_neither_the_window_nor_a_later_rollback(scenario: str, seed: int) -> None:
    loop = Loop(scenario, seed, newest=2)
    for step in range(1, 11):
        at_ms = step * loop.world.options.busy_ms // 11
        loop.world.schedule.after(at_ms, loop.write, path_of(step), loop.random.choice((1_000, LARGE)))
    loop.world.run()
    loop.wait(70)
    by_name = loop.world.oracle.by_name  # a simulated file is dated by its ingestion, which a crash can delay
    steps = sorted(range(1, 11), key=lambda step: max(map(saved_stamp, by_name[f"model/{path_of(step)}"].values())))
    loop.expect(*steps[8:])
    assert all(loop.copies(step) >= 2 for step in range(1, 11))
    loop.remove(*steps[6:])
    loop.expect(*steps[4:6])
