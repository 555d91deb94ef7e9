"""The scenario `safety` sends the core every event type, and its commands and faults take effect."""

from itertools import product
from typing import get_args

import pytest

from protocol.effects import Answer, CheckHeld
from protocol.events import (
    CheckHolders,
    Event,
    GuestUp,
    HeldChecked,
    PutsAhead,
    ReplicaFoldersKnown,
    RowsContained,
    ScopeChanged,
    VolumeMeasured,
)
from simulations import run
from simulations.checks.oracle import Request
from simulations.checks.rules import answers
from simulations.scenarios import Case, build, build_case
from simulations.world import World

SEEDS = range(1, 25)


@pytest.fixture(scope="module")
def worlds() -> list[World]:
    finished = [build("safety", None, seed) for seed in SEEDS]
    for world in finished:
        world.run()
    return finished


@pytest.mark.slow
def test_no_seed_breaks_a_rule(worlds: list[World]) -> None:
    assert {world.seed: world.oracle.violations for world in worlds if world.oracle.violations} == {}


@pytest.mark.slow
def test_the_simulator_emits_every_event_of_the_core(worlds: list[World]) -> None:
    """Streams and clean-ups need their scenarios. Real agents cover guests, and the hint that prefetches rows."""
    elsewhere = {GuestUp, ScopeChanged, PutsAhead, VolumeMeasured}  # test_simulator_sizes.py covers the last
    elsewhere.add(ReplicaFoldersKnown)  # see test_simulator_replicas.py
    elsewhere.add(CheckHolders)  # see test_holder_check.py
    elsewhere.add(RowsContained)  # simulated content has no rows, so real agents cover renamed databases
    absent = set(get_args(Event)) - elsewhere - {event for world in worlds for event in world.env.events}
    for seed, scenario in product(SEEDS, ("streams", "cleanups", "self-play")):
        if absent:
            world = build(scenario, None, seed)
            world.run()
            absent -= world.env.events.keys()
    assert absent == set()


@pytest.mark.slow
def test_every_command_succeeds_in_some_seed(worlds: list[World]) -> None:
    """The oracle checks a promise only after a successful answer."""
    answers = {answer for world in worlds for answer in world.oracle.answers}
    assert {"get:ok", "follow:ok", "safe:ok", "adopt:ok", "drain:ok", "undrain:ok"} - answers == set()


@pytest.mark.slow
def test_every_fault_occurs_in_some_seed(worlds: list[World]) -> None:
    struck = {fault for world in worlds for fault in world.env.bites}
    faults = {"machine_replaced", "backed_up", "backup_lost", "hosts_file_edited", "notice_withdrawn", "synced"}
    assert faults - struck == set()


@pytest.mark.slow
def test_nodes_and_groups_are_destroyed_after_a_yes(worlds: list[World]) -> None:
    struck = {fault for world in worlds for fault in world.env.bites}
    assert {"node_destroyed", "group_destroyed", "safe_said_no", "root_lost"} - struck == set()


@pytest.mark.slow
def test_every_rule_of_deletion_deletes_something(worlds: list[World]) -> None:
    reported = {event for world in worlds for event in world.oracle.reports}
    assert {"deleted", "expired", "superseded", "copy_given_up", "made_room"} - reported == set()


@pytest.mark.slow
@pytest.mark.usefixtures("public_rentals")
def test_a_cloned_disk_with_space_does_not_count_while_its_twin_is_full() -> None:
    world = build("safety", None, 100601)
    world.run()
    assert world.env.bites["cloned_disk"] > 0
    assert world.oracle.violations == []


@pytest.mark.parametrize("seed", [100294, 100960, 101635])
@pytest.mark.usefixtures("public_rentals")
def test_a_fleet_that_accepted_nothing_under_faults_accepts_a_put_after_healing(seed: int) -> None:
    report = run("safety", seed=seed)
    assert (report.passed, report.coverage) == (True, 1.0)


@pytest.mark.costly
@pytest.mark.usefixtures("public_rentals")
def test_a_trainer_does_not_continue_an_older_save_from_a_restored_image() -> None:
    assert run("safety", seed=103259).passed


def test_a_root_may_vanish_in_the_instant_in_which_a_put_is_answered() -> None:
    world = build_case(Case("first-light", seed=1, nodes=3, faults=()))
    node, oracle = next(iter(world.nodes.values())), world.oracle
    node.start()  # alone, so that no other copy is made
    world.clients.ask_put(node, "model/a", bytes(range(32)), 1 << 20)
    world.schedule.run_until(5_000)
    (record,) = oracle.by_name["model/a"].values()

    def answer_a_put() -> None:
        request = oracle.ask(Request(node.name, "put", record.name, record.digest, 0, 10_000))
        answers.answered(oracle, node.name, Answer(request, record=record))

    del node.disk.wal[record.key]  # only the file backs the answer
    node.lose_root()
    answer_a_put()
    assert oracle.violations == []
    world.schedule.run_until(5_001)
    answer_a_put()
    assert any("is accepted, and its disk does not have it" in each for each in oracle.violations)


@pytest.mark.costly
def test_an_agent_that_restarts_during_a_handshake_does_not_inherit_the_connection() -> None:
    world = build_case(Case("first-light", seed=1, nodes=3, faults=()))
    world.start()
    first, second, _ = world.nodes.values()
    while not world.env.network.connected(first.name, second.name):
        world.schedule.run_until(world.schedule.now_ms + 1)
    dialler, acceptor = (first, second) if first.name in second.core.members.sessions else (second, first)
    assert acceptor.name not in dialler.core.members.sessions
    dialler.crash(power=False)
    dialler.start()
    world.schedule.run_until(world.schedule.now_ms + 30_000)
    assert acceptor.core.members.peers[dialler.name].boot == dialler.disk.boots == 2


@pytest.mark.slow
@pytest.mark.usefixtures("public_rentals")
def test_a_replication_settles_on_a_node_whose_root_was_replaced() -> None:
    assert run("safety", seed=103322).passed


@pytest.mark.costly
@pytest.mark.usefixtures("public_rentals")
def test_a_row_that_every_node_has_is_no_difference() -> None:
    assert run("safety", seed=103309).passed


@pytest.mark.slow
@pytest.mark.usefixtures("public_rentals")
def test_a_checkpoint_stays_expired_when_its_writer_is_replaced() -> None:
    assert run("safety", seed=103396).passed


@pytest.mark.costly
@pytest.mark.usefixtures("public_rentals")
def test_a_root_may_vanish_while_a_fetched_file_is_committed() -> None:
    assert run("safety", seed=391).passed


@pytest.mark.system
@pytest.mark.usefixtures("public_rentals")
def test_one_holder_may_vanish_right_after_the_other_was_restored_from_an_image() -> None:
    assert run("safety", seed=745).passed


@pytest.mark.main(cases=["the lost version had superseded one that safe covered"])
@pytest.mark.system
@pytest.mark.slow(cases=["the origin cannot write its file"])
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(1239, id="the origin cannot write its file"),
        pytest.param(1266, id="the lost version had superseded one that safe covered"),
        pytest.param(1325, id="adopt had staged a copy that it did not need"),
    ],
)
@pytest.mark.usefixtures("public_rentals")
def test_the_oracle_accepts_a_loss_after_faults_destroy_all_holders(seed: int) -> None:
    assert not run("safety", seed=seed).violations


def test_a_holder_does_not_confirm_content_that_only_its_wal_has(monkeypatch: pytest.MonkeyPatch) -> None:
    world = build_case(Case("first-light", seed=1, nodes=3, faults=()))
    node = next(iter(world.nodes.values()))
    node.start()  # alone, so that the entry stays in the WAL
    digest = bytes(range(32))
    world.clients.ask_put(node, "model/a", digest, 1 << 10)
    world.schedule.run_until(5_000)
    assert node.reads(digest)
    assert not node.store.holds(digest)
    answers: list[HeldChecked] = []
    monkeypatch.setattr(node.core.audits, "on_held_checked", answers.append)
    node.core.ctx.emit(CheckHeld("peer", (digest,), (digest,), audit=1))
    world.schedule.run_until(10_000)
    assert [answer.held for answer in answers] == [()]
