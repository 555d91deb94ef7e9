"""SWIM failure detection, in virtual time."""

import os
import subprocess
import sys
import tracemalloc
from random import Random

import pytest

from protocol.swim.claims import Ack, Changed, Claim, Claims, Ping, PingRequest, SendMessage, Verdict
from protocol.swim.machine import Swim
from protocol.swim.rings import Rings
from protocol.swim.state import HEALTH_MAX, TICK_MS
from protocol.swim.view import Base, Belief
from tests.support.core.swim_cluster import (
    ALIVE,
    DEAD,
    DOMAINS,
    LEFT,
    SUSPECT,
    World,
    alone_with,
    answering,
    domain_of,
    names,
    world,
)

# --- deaths ---


@pytest.mark.costly
@pytest.mark.parametrize("way", ["kill", "power_off"])
def test_a_crash_is_known_to_all_within_20_seconds_and_nobody_else_is_thought_dead(way: str) -> None:
    w = world(150)
    for victim in ("n0003", "n0077"):
        getattr(w, way)(victim)
        w.run_until(lambda victim=victim: w.all_see(victim, DEAD), 20)  # type: ignore[misc]
    w.run(20)
    assert w.agree()
    assert {node for _, _, node in w.deaths()} == {"n0003", "n0077"}


@pytest.mark.costly
def test_when_a_third_of_the_fleet_dies_the_rest_know_exactly_which_nodes() -> None:
    w = world(100)
    for victim in w.random.sample(names(100), 33):
        w.power_off(victim)
    w.run_until(w.agree, 40)
    dead = {life.name for life in w.lives.values() if not life.up}
    assert {node for _, _, node in w.deaths()} == dead


def test_of_two_nodes_each_learns_of_the_others_death() -> None:
    w = world(2)
    w.kill("n0000")
    w.run_until(lambda: w.believes("n0001", "n0000") is DEAD, 20)


@pytest.mark.slow
def test_nodes_that_stall_for_five_seconds_are_never_thought_dead() -> None:
    """A tenth of them at a time, for four node-hours: Lifeguard's case."""
    w = world(50, seed=4)
    stalls = 0

    def storm() -> None:
        nonlocal stalls
        for node in w.random.sample([life.name for life in w.up() if not life.stalled], 5):
            stalls += 1
            w.stall(node, 5)
        w.after(5_001, storm)

    storm()
    w.run(290)
    assert stalls >= 280
    assert any(change.new is SUSPECT for life in w.up() for _, change in life.changes)  # the stalls do cause suspicions
    assert w.deaths() == []


@pytest.mark.costly
def test_a_node_that_stalls_beyond_every_timeout_is_declared_dead_and_then_recovers() -> None:
    w = world(30)
    w.stall("n0004", 40)
    w.run_until(lambda: w.all_see("n0004", DEAD), 20)
    w.run_until(w.agree, 40)
    assert {node for _, _, node in w.deaths()} == {"n0004"}, "who was stalled accuses nobody of its own absence"


# --- refutation ---


def test_a_suspect_refutes_by_raising_its_own_incarnation() -> None:
    w = world(30)
    before = w.lives["n0004"].swim.incarnation
    w.stall("n0004", 6)
    w.run_until(lambda: any(w.believes(life.name, "n0004") is SUSPECT for life in w.up()), 6)
    w.run_until(lambda: w.all_see("n0004", ALIVE), 10)
    after = w.lives["n0004"].swim.incarnation
    assert before < after < before + 100
    assert w.deaths() == []
    w.run(20)
    assert {life.swim.view.get("n0004").incarnation for life in w.up() if life.name != "n0004"} == {after}  # type: ignore[union-attr]


@pytest.mark.costly
def test_nobody_but_its_owner_ever_raises_an_incarnation() -> None:
    w = world(40)
    for victim in ("n0001", "n0002"):
        w.stall(victim, 8)
    w.kill("n0009")
    w.run(60)
    for life in w.up():
        assert life.incarnations == sorted(life.incarnations)
        for other in w.lives.values():
            entry = life.swim.view.get(other.name)
            assert entry is None or entry.incarnation <= other.swim.incarnation


# --- lossy links ---


@pytest.mark.costly
def test_a_link_that_loses_one_way_is_bridged_by_others() -> None:
    w = world(40)
    prober = "n0000"
    target = w.lives[prober].swim.state.probe_targets()[0]
    w.lost = lambda sender, receiver: (sender, receiver) == (target, prober)
    w.run(120)
    assert w.deaths() == []
    assert [change for life in w.up() for _, change in life.changes] == [], "nobody is even suspected"


@pytest.mark.costly
def test_a_node_that_cannot_send_is_dead_until_it_is_heard() -> None:
    w = world(40)
    w.lost = lambda sender, receiver: sender == "n0005"
    w.run_until(lambda: w.all_see("n0005", DEAD), 20)
    w.lost = lambda sender, receiver: False
    w.run_until(w.agree, 60)
    assert {node for _, by, node in w.deaths() if by != "n0005"} == {"n0005"}


@pytest.mark.costly
def test_a_node_that_cannot_receive_loses_health_and_convinces_no_other() -> None:
    w = world(40)
    w.lost = lambda sender, receiver: receiver == "n0005"
    w.run(60)
    assert w.lives["n0005"].swim.health == HEALTH_MAX
    assert {(by, node) for _, by, node in w.deaths() if node != "n0005"} == set()


@pytest.mark.costly
def test_two_halves_that_were_cut_apart_for_two_minutes_find_each_other() -> None:
    w = world(50)
    w.partition({node: at % 2 for at, node in enumerate(names(50))})
    w.run(120)
    for life in w.up():
        mine = {node for node in names(50) if int(node[1:]) % 2 == int(life.name[1:]) % 2}
        assert {node for node in names(50) if life.swim.is_alive(node)} == mine
    w.partition({})
    healed_ms = w.now_ms
    assert w.run_until(w.agree, 30) <= 30
    w.run(60)
    assert w.agree()
    assert [death for death in w.deaths() if death[0] > healed_ms] == [], "what the other side says is asked about"


@pytest.mark.costly
def test_a_single_node_that_was_cut_off_alone_comes_back() -> None:
    w = world(40)
    w.partition({"n0007": 1})
    w.run(300)
    assert w.all_see("n0007", DEAD)
    w.partition({})
    w.run_until(w.agree, 40)


# --- goodbye ---


@pytest.mark.costly
def test_goodbye_is_known_to_all_at_once_and_suspected_by_nobody() -> None:
    w = world(100)
    w.leave("n0042")
    w.run_until(lambda: w.all_see("n0042", LEFT), 3)
    w.run(30)
    assert w.all_see("n0042", LEFT)
    rumors = [change.new for life in w.up() for _, change in life.changes if change.node == "n0042"]
    assert set(rumors) == {LEFT}


@pytest.mark.costly
def test_a_node_that_left_returns_with_its_next_boot() -> None:
    w = world(30)
    w.leave("n0004")
    w.run(20)
    w.start("n0004", boot=2)
    w.run_until(w.agree, 20)


# --- local health ---


def test_event_loop_lag_worsens_health_and_answered_probes_restore_it() -> None:
    swim = alone_with(8)
    swim.tick(0)
    assert swim.health == 0
    swim.tick(TICK_MS + 600)
    assert swim.health == 1
    swim.tick(8 * TICK_MS)  # six seconds late
    assert swim.health >= 3
    now_ms = 8 * TICK_MS
    for _ in range(60):
        now_ms += TICK_MS
        for out in swim.tick(now_ms):
            if isinstance(out, SendMessage) and isinstance(out.message, Ping):
                swim.on_message(out.peer, Ack(out.message.number), now_ms)
    assert swim.health == 0


def test_time_during_which_a_node_was_paused_does_not_count_against_its_peers() -> None:
    swim = alone_with(8)
    swim.tick(0)
    out = [o for at in range(1, 4) for o in swim.tick(at * TICK_MS)]
    assert any(isinstance(o, SendMessage) and isinstance(o.message, PingRequest) for o in out)
    late = swim.tick(600_000) + swim.tick(601_000)
    assert not any(isinstance(o, Changed) and o.new is DEAD for o in late)


def test_each_of_the_three_next_on_ring_a_is_probed_in_turn() -> None:
    swim = alone_with(8)
    pinged = [o.peer for o in answering(swim, range(9)) if isinstance(o, SendMessage) and isinstance(o.message, Ping)]
    assert sorted(pinged) == sorted(swim.state.probe_targets() * 3)


def test_the_less_healthy_a_node_the_more_seldom_it_probes() -> None:
    swim = alone_with(8)
    swim.tick(0)
    for _ in range(4):
        swim.state.worsen_health(2)
    probes = [o for at in range(1, 19) for o in swim.tick(at * TICK_MS) if isinstance(o, SendMessage)]
    assert sum(isinstance(o.message, Ping) for o in probes) <= 4


# --- cost ---


@pytest.mark.costly
def test_idle_traffic_does_not_grow_with_the_fleet() -> None:
    """Two messages a second from each node: its probe, and its answer to another's."""
    per_second = []
    for count in (30, 150):
        w = world(count)
        before = w.messages
        w.run(40)
        per_second.append((w.messages - before) / 40 / count)
    assert per_second[0] == pytest.approx(per_second[1], rel=0.05)
    assert max(per_second) <= 2.3


@pytest.mark.costly
def test_machines_that_share_a_base_cost_a_few_kilobytes_each_however_large_the_fleet() -> None:
    nodes = names(2_000)
    rings = Rings.build([(node, domain_of(node)) for node in nodes])
    base = Base.build({node: Belief(ALIVE, 1 << 20, 7) for node in nodes})
    random = Random(1)
    tracemalloc.start()
    try:
        machines = [Swim(node, 7, 1, rings, random, base) for node in nodes[:100]]
        for machine in machines:
            for peer in machine.session_peers():
                machine.session_up(peer, 1 << 20, 7, 0)
            for second in range(3):
                machine.tick(second * TICK_MS)
        each_bytes = tracemalloc.get_traced_memory()[0] / len(machines)
    finally:
        tracemalloc.stop()
    assert all(machine.view.differences() == 0 for machine in machines)
    assert each_bytes < 16_000  # 10,000 of them: 160 MB


# --- determinism ---


def trace_of(seed: int) -> list[tuple[int, str, str]]:
    w = World(seed).settled(20)
    w.run(3)
    w.kill("n0003")
    w.stall("n0004", 7)
    w.partition({node: at % 2 for at, node in enumerate(names(20))})
    w.run(40)
    w.partition({})
    w.run(20)
    return [*w.trace, (w.messages, "", "")]


@pytest.mark.costly
def test_a_seed_gives_one_run_and_another_seed_another() -> None:
    assert trace_of(3) == trace_of(3)
    assert trace_of(3) != trace_of(4)


@pytest.mark.main(cases=["77"])
@pytest.mark.system
@pytest.mark.parametrize("hash_seed", ["0", "77"])
def test_a_run_does_not_depend_on_the_hash_seed(hash_seed: str) -> None:
    program = "from tests.protocol.swim.test_swim import trace_of; print(trace_of(5))"
    environment = {**os.environ, "PYTHONHASHSEED": hash_seed}
    command = [sys.executable, "-c", program]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert done.stdout.strip() == repr(trace_of(5))


# --- bad input ---


def test_messages_without_a_session_change_nothing() -> None:
    swim = alone_with(5)
    swim.tick(0)
    assert swim.on_message("n0099", Claims((Claim("n0001", DEAD, 1 << 30),)), 10) == []
    assert swim.is_alive("n0001")


def test_answers_that_nobody_asked_for_change_nothing() -> None:
    swim = alone_with(5)
    swim.tick(0)
    peer = swim.session_peers()[0]
    assert swim.on_message(peer, Ack(12_345), 10) == []
    assert swim.health == 0


def test_a_second_new_instance_is_rejected_while_the_first_is_being_checked() -> None:
    swim = alone_with(5)
    peer = swim.session_peers()[0]
    asked = swim.on_challenge(peer, 2 << 20, 8, 0)
    assert [type(o) for o in asked] == [SendMessage]
    verdict = swim.on_challenge(peer, 2 << 20, 9, 0)
    assert isinstance(verdict[0], Verdict)
    assert not verdict[0].admitted
    assert swim.session_down(peer, 10)[0] == Verdict(peer, 8, True)


def test_domains_of_the_test_fleet_are_several() -> None:
    assert len({domain_of(node) for node in names(20)}) == DOMAINS
