"""With a rule that retires everything, or at random, the trash still has every save that was durable."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from protocol.composites import Numbers, needs_of
from protocol.retention import keeping, regressions, save_retention, upkeep
from protocol.retention.directory_retention import DirectoryPolicy
from protocol.retention.live_retention import LivePolicy
from protocol.retention.watch_retention import WatchPolicy
from protocol.streams import pruning
from protocol.values import Digest
from simulations import Case
from simulations.scenarios import build_case
from simulations.workloads import jobs
from simulations.workloads.run_attempts import End, Plan, Start
from simulations.world import World
from tests.support.core.scripted_runs import play, scripted

pytestmark = [pytest.mark.main, pytest.mark.system]
SHARES = [pytest.param(0, id="everything"), pytest.param(0.5, id="random", marks=pytest.mark.soak)]
Spares = Callable[[], bool]


def keeps_less(right: Any, spares: Spares) -> Any:
    return lambda *arguments, **more: [each for each in right(*arguments, **more) if spares()]


def sees_nothing(right: Any, spares: Spares) -> Any:
    return lambda *arguments: right(*arguments) if spares() else None


def needs_less(right: Any, spares: Spares) -> Any:
    return lambda *arguments: Numbers.of(keeps_less(right, spares)(*arguments))


def abandons(right: Any, spares: Spares) -> Any:
    def wrong(view: Any, stream: str, epoch: Any, *more: Any) -> Any:
        return right(view, stream, epoch, *more) if spares() else pruning.delete_epoch(stream, epoch)

    return wrong


RULES = {
    "policy": (WatchPolicy, "__call__", keeps_less),
    "history": (keeping, "choose", keeps_less),
    "protections": (WatchPolicy, "decisions", keeps_less),
    "regressions": (regressions, "cause_between", sees_nothing),
    "branches": (upkeep, "suspects_among", keeps_less),
    "parts": (pruning, "needed_by", needs_less),
    "abandonment": (pruning, "retire_foreign", abandons),
}
ATTEMPTS = [
    Plan(Start.RESUMES, 6, End.LOSES_POWER),
    Plan(Start.IGNORES_CHECKPOINT, 5, End.TEARS_SAVE),
    Plan(Start.CLEARS_DIRECTORY, 5, End.FAILS),
    Plan(Start.RESUMES, 5, End.FAILS),
]


def restorable(world: World) -> list[set[Digest]]:
    """Return the content of each snapshot that the manifests and the trash describe, and that the disks have."""
    stores = [node.store for node in world.nodes.values()]
    present = {digest for store in stores for digest in store.held()}
    present |= {entry.digest for store in stores for entry in store.trash if entry.has_content}
    records = [record for node in world.nodes.values() for record in node.disk.catalog.tables.records.values()]
    records += [record for store in stores for each in store.trash.values() if each for record in each.records]
    by_position = {record.name.partition("/")[2]: record.digest for record in records}
    found = []
    for index in (record for record in records if record.name.startswith("spore-index/")):
        epoch = index.name.partition("/")[2].rpartition("/")[0]
        found.append({index.digest, *(by_position.get(f"{epoch}/{n:08x}", b"") for n in needs_of(index) or ())})
    return [digests for digests in found if digests <= present]


@pytest.mark.parametrize("share", SHARES)
@pytest.mark.parametrize("rule", RULES)
def test_a_wrong_rule_of_runs_loses_no_durable_save(rule: str, share: float, monkeypatch: pytest.MonkeyPatch) -> None:
    owner, name, wrong = RULES[rule]
    random = Random(rule)
    monkeypatch.setattr(owner, name, wrong(getattr(owner, name), lambda: random.random() < share))
    world = scripted()
    play(world, ATTEMPTS)
    rules = world.runs.rules
    durable = [each for each in rules.snapshots.values() if rules.parts.snapshots[each.name].promised]
    found = restorable(world)
    assert len(durable) > 3
    assert [str(each) for each in durable if not any(set(each.content.digests) <= whole for whole in found)] == []


def run_with_room(scenario: str, seed: int) -> World:
    world = build_case(Case(scenario, seed, nodes=4, seconds=15, faults=()))
    for node in world.nodes.values():
        node.store.capacity_bytes = 1 << 50
    world.start()
    world.writers.schedule()
    world.jobs.schedule()
    world.schedule.run_until(world.options.busy_ms + 3_000)
    return world


@pytest.mark.parametrize("share", SHARES)
def test_a_wrong_rule_of_multi_host_saves_loses_none(share: float, monkeypatch: pytest.MonkeyPatch) -> None:
    random = Random(1)

    def surplus(view: Any, saves: Any) -> Any:
        return [(save, "wrong") for save in saves[1:] if random.random() >= share]

    monkeypatch.setattr(save_retention, "_surplus", surplus)
    monkeypatch.setattr(jobs, "DEATH_CHANCE", 0)
    world = run_with_room("shards", 2)
    present = set().union(*restorable(world))
    durable = [save for save in world.jobs.rules.saves if save.records]
    assert len(durable) > 3
    assert [save.name for save in durable if not {record.digest for record in save.records} <= present] == []


@pytest.mark.parametrize("share", SHARES)
@pytest.mark.parametrize("seed", [1, 2])
def test_a_wrong_rule_of_directories_and_live_files_loses_only_pages(
    seed: int, share: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    for owner, name in ((DirectoryPolicy, "kept"), (LivePolicy, "kept"), (WatchPolicy, "__call__")):
        monkeypatch.setattr(owner, name, keeps_less(getattr(owner, name), lambda: random.random() < share))
    world = run_with_room("streams", seed)
    found = restorable(world)
    snapshots = world.writers.rules.snapshots.values()
    whole_epochs = {each.position.epoch for each in snapshots if set(each.digests) in found}
    durable = [each for each in snapshots if each.promised]
    assert durable
    for each in durable:
        [index] = world.oracle.by_name[each.name].values()
        assert each.position.epoch in whole_epochs if "pages" in dict(index.meta) else set(each.digests) in found
