"""`spore wait` counts only the copies that their holders confirm."""

from dataclasses import replace
from random import Random

import pytest

from protocol.events import CheckHolders
from protocol.shutdown.confirmations import Confirmations
from simulations.checks.oracle import Request
from simulations.workloads.fleets import Shape, generate_fleet
from simulations.workloads.options import Options
from simulations.world import World

A, B, C = "node-00", "node-01", "node-02"
NAME, CONTENT = "model/models/a.pth", b"o" * 32


def run(world, duration_ms):
    world.schedule.run_until(world.schedule.now_ms + duration_ms)


def replicated(behind_nat=(), firewalled=()):
    fleet = generate_fleet(Random(1), 3, Shape())
    hidden = {node: replace(fleet.hosts[node], address="") for node in behind_nat}
    world = World(Options(3, operations=0), replace(fleet, hosts={**fleet.hosts, **hidden}), 1)
    dialable = world.env.network.dialable
    world.env.network.dialable = lambda a, b: {a, b} != set(firewalled) and dialable(a, b)
    world.start()
    run(world, 4_000)
    world.clients.ask_put(world.nodes[A], NAME, CONTENT, 1_000)
    run(world, 4_000)
    return world


def check(world, node, copies, within_ms=1_000, deadline_ms=0, fresh=False):
    answers = []
    record = world.oracle.promised(CONTENT)[0].record
    request = world.oracle.ask(Request(node, "check", NAME, None, copies, then=answers.append))
    world.nodes[node].handle(CheckHolders(request, (record,), copies, 0, deadline_ms, fresh))
    run(world, within_ms)
    return answers[0]


@pytest.mark.costly
@pytest.mark.parametrize("node", [A, B])
def test_live_holders_confirm(node):
    answer = check(replicated(), node, 2)
    assert (answer.durable, answer.copies, answer.unasked) == (True, 2, ())


@pytest.mark.costly
@pytest.mark.parametrize("after_ms", [1, 20_000])
def test_a_destroyed_holder_does_not_count(after_ms):
    world = replicated()
    world.nodes[B].vanish()
    run(world, after_ms)
    assert check(world, A, 1).durable
    assert f"no confirmation from {B}" in check(world, A, 2, within_ms=30_000).error


def test_a_silent_holder_ends_the_check_at_its_deadline():
    world = replicated()
    world.nodes[B].vanish()
    assert check(world, A, 2, within_ms=2_000, deadline_ms=world.nodes[A].clock_ms() + 500).error


def test_a_holder_that_lacks_its_file_does_not_count(monkeypatch):
    world = replicated()
    monkeypatch.setattr(world.nodes[B], "_has_file", lambda _: False)
    assert check(world, A, 2).error


@pytest.mark.costly
@pytest.mark.parametrize(("obstacle", "within_ms"), [("behind_nat", 1), ("firewalled", 12_000)])
def test_a_holder_out_of_reach_is_named_if_it_is_needed(obstacle, within_ms):
    world = replicated(**{obstacle: (B, C)})
    assert check(world, B, 1).unasked == ()
    assert check(world, B, 2, within_ms).unasked == (C,)


def test_fresh_receipts_need_no_question(monkeypatch):
    world = replicated()
    monkeypatch.delattr(Confirmations, "ask")
    assert check(world, A, 2, within_ms=1, fresh=True).durable


def test_the_oracle_finds_a_check_that_trusts_old_receipts():
    world = replicated()
    world.nodes[B].vanish()
    run(world, 1)
    check(world, A, 2, fresh=True)
    assert "only 1 exist" in "".join(world.oracle.violations)


@pytest.mark.costly
def test_a_known_firewall_does_not_use_up_a_short_timeout():
    world = replicated(firewalled=(B, C))
    run(world, 10_000)
    assert check(world, B, 2, within_ms=4_000).unasked == (C,)
    assert check(world, B, 2, within_ms=4_000, deadline_ms=world.nodes[B].clock_ms() + 2_000).unasked == (C,)
