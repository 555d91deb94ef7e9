"""The oracles of runs, snapshots and saves excuse only the losses that no repair could have prevented."""

import pytest

from protocol.streams import order
from simulations.checks.destroyed_copies import REPAIR_MS
from simulations.checks.saves import SaveRules, TrueSave
from simulations.workloads.run_attempts import End, Plan, Start
from tests.support.core.scripted_runs import SAVE_BYTES, play, scripted

pytestmark = pytest.mark.costly


class Ended:
    """A run after its attempts. The tests change the disks themselves, in place of faults and of a faulty core."""

    def __init__(self, attempts=1):
        self.world = scripted()
        play(self.world, [Plan(Start.RESUMES, 3, End.SUCCEEDS, pause_ms=1_000)] * attempts)
        self.oracle, self.rules = self.world.oracle, self.world.runs.rules
        self.node = self.world.runs.nodes[0]
        self.indexes = order.snapshots_of(self.node.core.streams, self.rules.stream)
        self.part = self.part_of(self.indexes[0])
        self.own = self.oracle.written_on(self.indexes[0])
        self.holders = [store for store in self.oracle.distinct_stores() if store is not self.own]
        assert all(store.holds(self.part) for store in self.holders)

    def part_of(self, index):
        return self.rules.snapshots[index.name].content.saves[-1].digest

    def delete(self, *stores):
        for store in stores:
            for path in store.paths_of(self.part):
                store.remove(path)

    def destroy(self, *stores):
        for store in stores:
            self.delete(store)
            self.oracle._note_destroyed(store, [self.part])

    def found(self, text):
        return text in str(self.oracle.violations)


@pytest.fixture(autouse=True)
def plain_saves(monkeypatch):
    monkeypatch.setattr("simulations.workloads.runs.SKIP_CHANCE", 0)
    monkeypatch.setattr("simulations.workloads.run_attempts.LOG_CHANCE", 0)


@pytest.mark.parametrize("between", ["nothing", "a repair", "time for a repair"])
def test_two_destroyed_copies_excuse_a_loss_only_without_time_for_repair(between):
    run = Ended()
    saves = SaveRules(run.oracle)
    saves._promised["step-1", ""] = TrueSave("step-1", [run.own], [], "job", outside={run.part: 2})
    first, second = run.holders
    run.destroy(first)
    if between == "a repair":
        first.write("repaired", run.part, SAVE_BYTES, run.world.schedule.now_ms)
    if between == "time for a repair":
        run.world.schedule.now_ms += REPAIR_MS + 1
    run.destroy(second)
    run.delete(run.own, first)
    for rules in (run.rules, run.rules.parts, saves):
        rules.check()
    for text in ("no snapshot with as much progress", "no disk has its part", "would be lost with its job's hosts"):
        assert run.found(text) == (between != "nothing")


def test_the_writers_copy_is_not_one_of_the_two():
    run = Ended()
    run.delete(run.holders[0])
    run.destroy(run.own, run.holders[1])
    run.rules.check()
    assert run.found("no snapshot with as much progress")


@pytest.mark.parametrize("chosen", [1, 2, None])
def test_after_a_loss_a_node_restores_the_newest_intact_snapshot(chosen):
    run = Ended()
    run.destroy(run.own, *run.holders)
    run.rules.chose(run.node.name, chosen and run.indexes[chosen])
    assert run.found("the run had reached") == (chosen != 1)


def test_a_predecessors_snapshot_with_one_remote_copy_must_be_kept():
    run = Ended()
    run.delete(run.own, run.holders[0])
    del run.holders[0].held_since[run.part]
    assert run.rules.parts.lacks_copy(run.indexes[0], run.node.disk)


@pytest.mark.parametrize("quota_bytes", [None, 4 * SAVE_BYTES])
def test_the_start_of_an_attempt_gives_way_only_if_space_is_short(quota_bytes):
    run = Ended(attempts=2)
    start = next(index for index in run.indexes if index.name == run.rules._required_starts()[0].name)
    run.rules.giving_way([start], SAVE_BYTES, quota_bytes)
    run.part = run.part_of(start)
    run.delete(run.own, *run.holders)
    run.rules.check()
    assert run.found("an attempt started from") == (quota_bytes is None)


@pytest.mark.parametrize("broken", ["", "watch_retention.last_complete", "order.complete_among"])
def test_a_run_continues_from_the_complete_snapshot_before_many_partial_ones(monkeypatch, broken):
    if broken == "watch_retention.last_complete":
        monkeypatch.setattr("protocol.retention.watch_retention.last_complete", lambda *_: [])
    if broken == "order.complete_among":
        monkeypatch.setattr(order, "complete_among", list)
    world = scripted()
    falls_behind = Plan(Start.RESUMES, 2, End.FAILS, pause_ms=1_000, partial_saves=5)
    play(world, [falls_behind, Plan(Start.RESUMES, 1, End.SUCCEEDS)])
    world.runs.rules.check()
    assert bool(world.oracle.violations) == bool(broken)
