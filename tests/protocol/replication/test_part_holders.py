"""A new snapshot is durable only once the holders of its older parts cannot delete them under a foreign retirement."""

from protocol import events as e
from protocol import messages as m
from protocol.composites import Retirement
from protocol.replication.part_holders import GOSSIPED_MS
from tests.support.core.cores import Bench, offered_to, refusal, takes
from tests.support.core.streams import Writing, after_beta, retirement, their_index, their_part

PEERS = ("beta", "gamma", "delta", "epsilon")


def with_a_part_on_the_last_ranked_stores():
    """Return a writer whose part 1 is durable, the holders of that part, and the stores that placement prefers."""
    alpha = Writing(Bench().boot().connect(*PEERS).connect("zeta", accepting=False))
    part = alpha.add(1)
    preferred = offered_to(alpha.bench, part)
    holders = [peer for peer in PEERS if peer not in preferred]
    for peer in preferred:
        refuse(alpha, peer, part)
    for peer in holders:
        alpha.bench.receipt(peer, part)
    assert alpha.view.has_copies([part])
    return alpha, holders, preferred


def refuse(alpha, peer, record, why="the disk is at its cap"):
    transfer = alpha.bench.offer_of(peer, record).transfer
    alpha.bench.done(e.Received(peer, m.Take(transfer, (why,), ((),))))


def store(alpha, index, peers):
    for peer in peers:
        alpha.bench.receipt(peer, index)


def test_an_index_is_offered_to_the_holders_of_its_parts():
    alpha, holders, _ = with_a_part_on_the_last_ranked_stores()
    index = alpha.commit(101, 1)
    assert sorted(offered_to(alpha.bench, index)) == sorted(holders)
    store(alpha, index, holders)
    assert alpha.view.is_durable(index)


def test_copies_on_the_other_side_of_a_partition_make_no_new_snapshot_durable():
    alpha, holders, preferred = with_a_part_on_the_last_ranked_stores()
    for peer in holders:
        alpha.bench.loses(peer)
    index = alpha.commit(101, 1)
    store(alpha, index, preferred)
    assert (alpha.view.remote_copies(index), alpha.view.is_durable(index)) == (2, False)


def test_the_crash_of_one_holder_does_not_delay_a_snapshot():
    alpha, holders, _ = with_a_part_on_the_last_ranked_stores()
    alpha.bench.loses(holders[0])
    index = alpha.commit(101, 1)
    store(alpha, index, offered_to(alpha.bench, index))
    assert alpha.view.is_durable(index)


def test_a_full_holder_answers_by_refusing_the_index():
    alpha, holders, preferred = with_a_part_on_the_last_ranked_stores()
    index = alpha.commit(101, 1)
    for peer in holders:
        refuse(alpha, peer, index)
    store(alpha, index, preferred)
    assert alpha.view.is_durable(index)


def test_a_live_holder_that_never_answers_learns_of_the_index_by_gossip():
    alpha, holders, _ = with_a_part_on_the_last_ranked_stores()
    index = alpha.commit(101, 1)
    alpha.bench.receipt(holders[0], index)
    refuse(alpha, holders[1], index, m.BUSY)
    alpha.bench.tick(100)
    store(alpha, index, [peer for peer in offered_to(alpha.bench, index) if peer not in holders])
    assert not alpha.view.is_durable(index)
    for _ in range(GOSSIPED_MS // 1_000):
        alpha.bench.tick()
    assert index.key not in alpha.bench.core.backlog.open


def test_a_holder_that_has_dropped_a_part_acknowledges_a_later_index_only_after_comparing_manifests():
    bench, _ = after_beta()
    bench.told("gamma", retirement(Retirement(4, through=3), "gamma"))
    bench.tick()
    later = their_index(4, 103, "0")
    assert refusal(bench.offer("delta", later)) == m.BUSY
    bench.told("delta", later)
    bench.told("delta", their_part(0, 1))
    assert takes(bench.offer("delta", later, transfer=8)) == []
