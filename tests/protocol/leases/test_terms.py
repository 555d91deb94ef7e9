"""An attempt announces its term before it starts it, and starts it only in contact with a majority."""

from dataclasses import replace

import pytest

from protocol.clock import COUNTER_BITS
from protocol.fleet import Host
from protocol.leases import tenure
from protocol.leases.quorum import Quorum
from protocol.streams import lease_record as leases
from protocol.streams.lease_record import LEASES, Lease
from tests.support.core.cores import NOW, Bench, fleet, record

AN_HOUR_AHEAD = (NOW + 3_600_000) << COUNTER_BITS


def test_a_term_outranks_the_one_that_a_node_with_a_fast_clock_has_announced():
    bench = Bench().boot().connect("beta")
    announcement = Lease("running", "b", announced=AN_HOUR_AHEAD)
    bench.told("beta", record(LEASES + "run7", 0, meta=announcement.meta()))
    ctx = bench.core.ctx
    lease = Lease("running", "a", announced=leases.next_term(ctx, "run7"))
    bench.done(replace(leases.written(ctx, "run7", "a", "running", announced=lease.announced), request=1))
    assert leases.current_lease(ctx, "run7").stamp < AN_HOUR_AHEAD
    bench.done(replace(leases.started("run7", lease), request=2))
    assert leases.current_lease(ctx, "run7").stamp > AN_HOUR_AHEAD


def test_a_term_outranks_an_announced_one_that_a_node_without_contact_has_overwritten():
    bench = Bench().boot().connect("beta", "gamma", "delta")
    ctx = bench.core.ctx
    taking = tenure.take(bench.core.streams, None, "run7", "a", has_caught_up=True)
    for request in (1, 2):
        bench.done(replace(next(taking), request=request))
    lease = leases.current_lease(ctx, "run7")
    unaware = record(LEASES + "run7", 0, meta=Lease("stopped", "b").meta())
    bench.told("beta", replace(unaware, hlc=lease.stamp + 1))
    assert leases.current_lease(ctx, "run7").token == "b"
    assert leases.next_term(ctx, "run7") >= lease.announced + leases.TERM


def test_a_later_claim_does_not_hide_an_announced_term_that_is_ahead_of_the_clocks():
    bench = Bench().boot().connect("beta", "gamma", "delta")
    ctx = bench.core.ctx
    bench.told("beta", record(LEASES + "run7", 0, meta=Lease("stopped", "b", announced=AN_HOUR_AHEAD).meta()))
    taking = tenure.take(bench.core.streams, None, "run7", "a", has_caught_up=True)
    for request in (1, 2):
        bench.done(replace(next(taking), request=request))
    lease = leases.current_lease(ctx, "run7")
    unaware = record(LEASES + "run7", 0, meta=Lease("running", "c").meta())
    bench.told("beta", replace(unaware, hlc=lease.stamp + 1))
    bench.done(replace(leases.claimed(ctx, "run7", leases.current_lease(ctx, "run7")), request=3))
    assert tenure.is_claimed(bench.core.streams, "run7")
    assert leases.next_term(ctx, "run7") >= lease.announced + leases.TERM


def quorum(present, absent=()):
    members = Bench().boot().connect("beta", "gamma", "delta").core.members
    return Quorum(members, frozenset(("beta", "gamma", "delta")), frozenset(absent), present, frozenset())


def test_peers_that_seem_alive_and_do_not_answer_are_no_majority():
    assert quorum(3).may_start_term({"beta", "gamma"})
    assert not quorum(3).may_start_term({"beta"})


def test_neither_half_of_an_evenly_split_cluster_starts_a_term():
    assert not quorum(4).may_start_term({"beta"})
    assert quorum(4).may_start_term({"beta", "gamma"})
    assert not quorum(2, absent=("gamma", "delta")).may_start_term({"beta"})


def test_a_cluster_with_one_persistent_node_or_none_starts_a_term():
    for present in (0, 1):
        assert replace(quorum(present), others=frozenset()).may_start_term(())


@pytest.mark.parametrize("is_issuer", [False, True])
def test_a_new_machine_that_reaches_only_an_ephemeral_node_has_no_majority_unless_it_founded_the_cluster(is_issuer):
    hosts = fleet(Host("alpha", issuer=is_issuer), Host("beta", ephemeral=True))
    bench = Bench(of=hosts).boot().connect("beta", ephemeral=True)
    assert Quorum.of(bench.core.streams).has_caught_up({"beta"}) == is_issuer


@pytest.mark.parametrize("is_issuer", [False, True])
def test_two_new_machines_do_not_take_the_hosts_that_they_have_not_met_for_hosts_that_never_joined(is_issuer):
    bench = Bench(of=fleet(Host("beta", issuer=is_issuer))).boot().connect("beta")
    assert Quorum.of(bench.core.streams).may_start_term({"beta"}) == is_issuer


def test_nodes_that_seem_alive_and_have_no_session_are_no_majority():
    unconnected = quorum(3)
    for node in ("gamma", "delta"):
        del unconnected.members.sessions[node]
    assert unconnected.to_dial() == ("beta", "delta", "gamma")
    assert not unconnected.may_start_term({"beta"})


def test_a_peer_without_an_address_that_does_not_answer_over_its_session_has_no_vote():
    hosts = fleet(Host("beta"), Host("gamma"))
    members = Bench(of=hosts).boot().connect("beta", "gamma", address="").core.members
    three = Quorum(members, frozenset(("beta", "gamma")), frozenset(), 3, frozenset())
    assert three.to_dial() == ()
    assert not three.may_start_term(())
    assert three.may_start_term({"beta"})
