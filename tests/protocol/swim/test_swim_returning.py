"""SWIM with nodes that join, restart or are duplicated, and reports of deaths. Time is virtual."""

from itertools import pairwise
from random import Random

import pytest

from protocol.swim.claims import (
    REFUTATION_BITS,
    Ack,
    Changed,
    Claim,
    Claims,
    NeedSession,
    Output,
    Ping,
    Questions,
    SendMessage,
    Twin,
    ViewPage,
    first_incarnation,
)
from protocol.swim.machine import Swim
from protocol.swim.reconnection import REAP_MS
from protocol.swim.rings import Rings
from protocol.swim.state import TICK_MS
from protocol.swim.view import Base, Belief
from tests.support.core.swim_cluster import ALIVE, DEAD, SUSPECT, World, alone_with, answering, domain_of, names, world


def boot_of(life_incarnation: int) -> int:
    return life_incarnation >> REFUTATION_BITS


# --- restarts ---


@pytest.mark.costly
def test_a_restart_has_a_higher_incarnation() -> None:
    w = world(40)
    w.kill("n0004")
    w.run(2)
    w.start("n0004", boot=2)
    w.run_until(w.agree, 20)
    w.run(20)
    seen = {life.swim.view.get("n0004").incarnation for life in w.up() if life.name != "n0004"}  # type: ignore[union-attr]
    assert seen == {w.lives["n0004"].swim.incarnation}
    assert {boot_of(incarnation) for incarnation in seen} == {2}
    assert w.deaths() == []


def test_a_machine_that_reboots_before_its_sessions_time_out_is_admitted() -> None:
    w = world(40)
    w.power_off("n0004")
    w.run(4)
    w.start("n0004", boot=2)
    w.run_until(w.agree, 20)
    verdicts = [verdict for life in w.up() for verdict in life.verdicts if verdict.peer == "n0004"]
    assert verdicts
    assert all(verdict.admitted for verdict in verdicts)
    assert w.deaths() == []


@pytest.mark.costly
@pytest.mark.parametrize("away_seconds", [1, 30])
def test_a_node_restored_from_an_old_snapshot_raises_its_incarnation_above_the_remembered_one(
    away_seconds: int,
) -> None:
    """It is remembered as alive, or as dead."""
    w = world(40)
    w.kill("n0004")
    w.run(2)
    w.start("n0004", boot=9)
    w.run(30)
    w.kill("n0004")
    w.run(away_seconds)
    w.start("n0004", boot=3)
    w.run_until(w.agree, 30)
    w.run(20)
    assert w.agree()
    assert w.lives["n0004"].swim.incarnation > first_incarnation(9)
    assert w.lives["n0004"].twins == [], "a memory is no twin"


def test_a_runs_first_incarnation_is_above_every_earlier_one() -> None:
    assert first_incarnation(2) > first_incarnation(1) + (1 << REFUTATION_BITS) - 1
    assert first_incarnation((1 << 43) - 1) < 1 << 63, "fits SQLite's integers and the wire"


# --- twins ---


def test_a_clone_of_a_running_machine_is_rejected_by_the_originals_peers() -> None:
    w = world(6)  # every peer has a session with the original
    twin = w.start("n0004", boot=2, replace=False)
    w.run(30)
    refusals = [v for life in w.up() for v in life.verdicts if v.peer == "n0004" and v.instance == twin.instance]
    assert refusals
    assert not any(verdict.admitted for verdict in refusals)
    assert "another machine runs as n0004" in refusals[0].why
    assert twin.sessions == {}
    assert w.all_see("n0004", ALIVE)
    assert w.lives["n0004"].up


@pytest.mark.main(cases=["1"])
@pytest.mark.system
@pytest.mark.parametrize("boot", [1, 2, 7])
def test_a_clone_that_is_admitted_somewhere_meets_its_original_and_yields(boot: int) -> None:
    w = world(100)
    w.run(90)
    original = w.lives["n0004"]
    twin = w.start("n0004", boot=boot, replace=False)
    stranger = next(life for life in w.up() if "n0004" not in life.sessions and life is not original)
    w.knock(twin, stranger)
    w.run(40)
    assert not twin.up
    assert [t.yields for t in twin.twins] == [True]
    assert original.up
    assert not any(t.yields for t in original.twins)
    w.run(20)
    assert w.agree()
    instances = {life.swim.view.get("n0004").instance for life in w.up() if life is not original}  # type: ignore[union-attr]
    assert instances == {original.instance}


@pytest.mark.costly
def test_two_old_copies_that_meet_when_a_partition_heals_report_each_other_and_do_not_flood() -> None:
    w = world(30)
    side = {node: int(node >= "n0015") for node in names(30)}
    w.partition(side)
    w.run(60)
    original = w.lives["n0004"]
    twin = w.start("n0004", boot=2)  # it runs on the other side of the partition
    original.side, twin.side = 0, 1
    w.run(120)
    assert original.up
    original.side = twin.side = 0
    w.partition({})
    w.run(100)
    assert original.twins or twin.twins
    assert not any(t.yields for t in original.twins + twin.twins)
    assert boot_of(original.swim.incarnation) == boot_of(twin.swim.incarnation) == 2
    assert max(original.swim.incarnation, twin.swim.incarnation) - first_incarnation(2) < 2_000, "no race"


def test_an_old_node_answers_its_rival_at_most_once_in_ten_seconds() -> None:
    swim = alone_with(4)
    peer = swim.session_peers()[0]
    answering(swim, range(70))
    twins, raised, seen = 0, 0, swim.incarnation
    for at in range(100):
        rival = Claim("n0000", ALIVE, swim.incarnation + 1, 99)
        twins += sum(isinstance(o, Twin) for o in swim.on_message(peer, Claims((rival,)), 70_000 + 100 * at))
        raised, seen = raised + (swim.incarnation != seen), swim.incarnation
    assert (twins, raised) == (1, 2)  # the first claim could have been stale
    answering(swim, range(80, 82))
    assert swim.incarnation > seen, "and stays above in the end"


# --- joining, absence ---


@pytest.mark.costly
def test_a_fleet_that_starts_from_its_hosts_file_alone_comes_together() -> None:
    w = World(2)
    w.rings = Rings.build([(node, domain_of(node)) for node in names(60)])
    for node in names(60):
        w.start(node)
    w.run_until(w.agree, 20)
    w.run(30)
    assert w.agree()
    assert w.deaths() == []


@pytest.mark.costly
def test_a_node_that_can_only_dial_out_is_a_full_member() -> None:
    w = World(2)
    w.rings = Rings.build([(node, domain_of(node)) for node in names(30)])
    w.undialable = {"n0000", "n0029"}
    for node in names(30):
        w.start(node)
    w.run_until(w.agree, 30)
    w.run(60)
    assert w.agree()
    assert w.deaths() == []
    w.kill("n0000")
    w.run_until(lambda: w.all_see("n0000", DEAD), 20)
    w.start("n0000", boot=2)
    w.run_until(w.agree, 40)


@pytest.mark.costly
def test_a_node_outside_the_hosts_file_joins_by_being_heard_and_is_probed_like_others() -> None:
    w = world(30)
    w.start("n0900")
    w.run_until(lambda: w.all_see("n0900", ALIVE), 20)
    w.run(30)
    w.power_off("n0900")
    w.run_until(lambda: w.all_see("n0900", DEAD), 20)


@pytest.mark.costly
def test_an_ephemeral_node_that_stays_away_for_an_hour_is_reaped_and_a_listed_one_never() -> None:
    w = world(5)
    w.ephemeral = {"n0900"}
    for life in w.up():
        life.swim._reconnection._is_ephemeral = w.ephemeral.__contains__
    w.start("n0900")
    w.run(20)
    w.kill("n0900")
    w.kill("n0004")
    w.run(REAP_MS / 1000 - 60)
    assert w.all_see("n0900", DEAD)
    w.run(180)
    assert all(w.believes(life.name, "n0900") is None for life in w.up())
    assert w.all_see("n0004", DEAD)
    reaped = [c for life in w.up() for _, c in life.changes if c.new is None]
    assert {(c.node, c.old) for c in reaped} == {("n0900", DEAD)}
    w.run(120)
    assert all(w.believes(life.name, "n0900") is None for life in w.up()), "nobody brings it back as dead"
    w.start("n0900", boot=2)
    w.run_until(lambda: w.all_see("n0900", ALIVE), 40)


def test_the_smaller_id_dials_and_the_greater_when_that_does_not_help() -> None:
    nodes = names(3)
    base = Base.build({node: Belief(ALIVE, 1 << 20, 7) for node in nodes})
    swim = Swim("n0001", 7, 1, Rings.build([(node, domain_of(node)) for node in nodes]), Random(1), base)
    wanted = [
        [o.node for o in swim.tick(at * TICK_MS) if isinstance(o, NeedSession) and o.why == "a ring neighbour"]
        for at in range(5)
    ]
    assert wanted == [["n0002"], ["n0002"], ["n0002"], ["n0000", "n0002"], ["n0000", "n0002"]]


@pytest.mark.costly
def test_dead_nodes_are_dialled_forever_with_a_bounded_backoff() -> None:
    swim = alone_with(3)
    swim.tick(0)
    swim.on_claims([Claim("n0001", DEAD, 1 << 20, 7)], 0)
    swim.session_down("n0001", 0)
    dials = [
        at
        for at in range(1, 4_000)
        for o in swim.tick(at * TICK_MS)
        if isinstance(o, NeedSession) and o.node == "n0001"
    ]
    gaps = [later - earlier for earlier, later in pairwise(dials)]
    assert dials[0] <= 2
    assert max(gaps) <= 30
    assert dials[-1] > 3_900


@pytest.mark.costly
def test_view_comparison_delivers_the_claims_that_a_flood_missed() -> None:
    w = world(60)
    deafened = "n0030"
    w.drops = lambda sender, receiver, message: isinstance(message, Claims) and receiver == deafened
    w.kill("n0004")
    w.run_until(lambda: all(w.believes(life.name, "n0004") is DEAD for life in w.up() if life.name != deafened), 20)
    w.run(4)
    assert w.believes(deafened, "n0004") is DEAD


def carry(swims: dict[str, Swim], outputs: list[tuple[str, Output]], now_ms: int) -> int:
    """Deliver messages between machines until none is left. Returns the number of claims sent in pages."""
    paged = 0
    while outputs:
        sender, out = outputs.pop(0)
        if isinstance(out, SendMessage) and out.peer in swims:
            paged += len(out.message.claims) if isinstance(out.message, ViewPage) else 0
            answers = swims[out.peer].on_message(sender, out.message, now_ms)
            outputs += [(out.peer, answer) for answer in answers]
    return paged


def test_two_views_exchange_only_their_differing_buckets() -> None:
    nodes = names(600)
    base = Base.build({node: Belief(ALIVE, 1 << 20, 7) for node in nodes})
    rings = Rings.build([(node, domain_of(node)) for node in nodes])
    swims = {node: Swim(node, 7, 1, rings, Random(1), base) for node in ("n0000", "n0001")}
    swims["n0000"].on_claims([Claim("n0300", DEAD, 1 << 20, 7), Claim("n0900", ALIVE, 1 << 20, 3)], 0)
    met = [
        (own, out)
        for own, peer in (("n0000", "n0001"), ("n0001", "n0000"))
        for out in swims[own].session_up(peer, 1 << 20, 7, 0)
    ]
    assert 0 < carry(swims, met, 10) < 100  # two buckets of 64, from both sides
    assert swims["n0001"].view.get("n0300").standing is DEAD  # type: ignore[union-attr]
    assert swims["n0001"].is_alive("n0900")
    again = [("n0000", out) for out in swims["n0000"].session_up("n0001", 1 << 20, 7, 20_000)]
    assert carry(swims, again, 20_010) == 0


def test_a_random_dead_node_is_dialled_periodically_and_at_once_by_an_isolated_node() -> None:
    swim = alone_with(60)
    far = next(node for node in names(61)[1:] if node not in swim.session_peers())
    swim.tick(0)
    swim.on_claims([Claim(far, DEAD, 1 << 20, 7)], 0)
    wanted = [o for at in range(1, 40) for o in swim.tick(at * TICK_MS) if isinstance(o, NeedSession)]
    assert far in {need.node for need in wanted}
    lonely = Swim("n0000", 7, 1, Rings.build([]), Random(1), Base.build({"n0001": Belief(DEAD, 0)}))
    assert all(NeedSession("n0001", "is it back?") in lonely.tick(at * TICK_MS) for at in range(9))


# --- reports of deaths ---


def test_a_suspect_or_dead_node_that_sends_a_message_learns_its_state_once_a_second() -> None:
    swim = alone_with(8)
    peer = swim.session_peers()[-1]
    swim.on_claims([Claim(peer, SUSPECT, 1 << 20, 7, "n0005")], 10)
    said = swim.on_message(peer, Ping(1), 20) + swim.on_message(peer, Ping(2), 30)
    told = [o.message for o in said if isinstance(o, SendMessage) and isinstance(o.message, Claims) and o.peer == peer]
    assert told == [Claims((Claim(peer, SUSPECT, 1 << 20, 7, "n0000"),))]
    swim.session_down(peer, 40)
    swim.on_claims([Claim(peer, DEAD, 1 << 20, 7)], 50)
    swim.tick(TICK_MS)
    assert SendMessage(peer, Claims((Claim(peer, DEAD, 1 << 20, 7),))) in swim.session_up(peer, 1 << 20, 7, 1_100)


def test_the_death_of_a_node_just_heard_from_is_not_believed_and_is_forwarded_to_it() -> None:
    swim = alone_with(30)
    answering(swim, range(5))
    one, other = swim.state.probe_targets()[:2]
    death = Claim(one, DEAD, 1 << 20, 7)
    assert swim.on_message(other, Claims((death,)), 5_000) == [SendMessage(one, Claims((death,)))]
    assert swim.is_alive(one)


@pytest.mark.parametrize(("boot", "away_seconds", "said_ms"), [(2, 1, 900), (2, 1, 0), (1, 1, 0), (1, 200, 0)])
def test_a_returning_peers_death_report_is_questioned_and_believed_if_unanswered(
    boot: int, away_seconds: int, said_ms: int
) -> None:
    """This also holds at the moment of its return, while it still counts as dead (boot 1: it has refuted nothing)."""
    swim = alone_with(60)
    answering(swim, range(5))
    returned = swim.session_peers()[0]
    far = next(node for node in names(61)[1:] if node not in swim.session_peers())
    swim.session_down(returned, 5_000)
    swim.on_claims([Claim(returned, DEAD, 1 << 20, 7)], 5_000)
    back = 6 + away_seconds
    answering(swim, range(6, back))
    swim.session_up(returned, boot << 20, 6 + boot, back * 1000)
    death = Claim(far, DEAD, 1 << 20, 7)
    asked = swim.on_message(returned, Claims((death,)), back * 1000 + said_ms) + swim.wake(back * 1000 + 950)
    assert {o.peer for o in asked if isinstance(o, SendMessage) and o.message == Questions((death,))}
    assert swim.is_alive(far)
    answering(swim, range(back + 1, back + 14))
    assert swim.is_alive(far)
    answering(swim, range(back + 14, back + 25))
    assert not swim.is_alive(far)


def test_answers_that_waited_unread_through_a_stall_count() -> None:
    """After a stall, the tick runs before the sockets are read, so nothing may time out in it."""

    def asking(until: int) -> tuple[Swim, list[Output]]:
        swim = alone_with(1)
        return swim, [out for at in range(until) for out in swim.tick(at * TICK_MS)]

    accused_at = next(at for at in range(20) if any(isinstance(o, Changed) for o in asking(at + 1)[1]))
    swim, out = asking(accused_at)
    late_ms = accused_at * TICK_MS + 5_000
    assert not any(isinstance(o, Changed) for o in swim.tick(late_ms))
    for ping in [o.message for o in out if isinstance(o, SendMessage) and isinstance(o.message, Ping)]:
        swim.on_message("n0001", Ack(ping.number), late_ms)
    assert not any(isinstance(o, Changed) for o in swim.tick(late_ms + TICK_MS))
