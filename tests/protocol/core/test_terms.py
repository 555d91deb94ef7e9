"""An attempt announces its term before it starts it, and starts it only in contact with a majority."""

from dataclasses import replace

from protocol.clock import COUNTER_BITS
from protocol.streams import leases
from protocol.streams.leases import LEASES, Lease
from tests.support.cores import NOW, Bench, record

AN_HOUR_AHEAD = (NOW + 3_600_000) << COUNTER_BITS


def test_a_term_outranks_the_one_that_a_node_with_a_fast_clock_has_announced():
    bench = Bench().boot().connect("beta")
    announcement = Lease("running", "b", announced=AN_HOUR_AHEAD)
    bench.told("beta", record(LEASES + "run7", 0, meta=announcement.meta()))
    ctx = bench.core.ctx
    lease = Lease("running", "a", announced=leases.next_term(ctx, "run7"))
    bench.done(replace(leases.written(ctx, "run7", lease), request=1))
    assert leases.current_lease(ctx, "run7").stamp < AN_HOUR_AHEAD
    bench.done(replace(leases.started("run7", lease), request=2))
    assert leases.current_lease(ctx, "run7").stamp > AN_HOUR_AHEAD


def test_peers_that_seem_alive_and_do_not_answer_are_no_majority():
    members, peers = Bench().boot().connect("beta", "gamma", "delta").core.members, ("beta", "gamma", "delta")
    assert leases.may_start_term(3, 0, leases.count_silent(members, peers, {"beta", "gamma"}))
    assert not leases.may_start_term(3, 0, leases.count_silent(members, peers, {"beta"}))


def test_neither_half_of_an_evenly_split_cluster_starts_a_term():
    members, peers = Bench().boot().connect("beta", "gamma", "delta").core.members, ("beta", "gamma", "delta")
    assert not leases.may_start_term(4, 0, leases.count_silent(members, peers, {"beta"}))
    assert leases.may_start_term(4, 0, leases.count_silent(members, peers, {"beta", "gamma"}))
    assert not leases.may_start_term(2, 2, 0)


def test_a_cluster_with_one_persistent_node_or_none_starts_a_term():
    assert leases.may_start_term(1, 0, 0)
    assert leases.may_start_term(0, 0, 0)
