"""On a shared root, a copy that its absent holder announced stops counting once a live node retracts it."""

from protocol import events as e
from protocol.clock import COUNTER_BITS
from protocol.fleet import Kind
from protocol.gossip.members import REPAIR_GRACE_MS
from tests.support.core.cores import NOW, Bench, fleet, holding, place, record, store_of

SHARED = store_of("shared")
MADE = record("npz/x", 5, "gamma")


def retraction(node, after_ms):
    return holding(node, 5, seq=(NOW + after_ms) << COUNTER_BITS, present=False, store=SHARED)


def after_long_absence_of_beta(*statements):
    alpha = Bench("alpha", fleet(kinds=(Kind("npz"),)), SHARED).boot()
    alpha.connect("beta", "delta", "zeta", store=SHARED).connect("gamma")
    alpha.has(MADE, holding("beta", 5, store=SHARED), *statements)
    alpha.loses("beta")
    alpha.tick(REPAIR_GRACE_MS)
    return alpha


def test_an_absent_nodes_copy_counts_until_it_is_retracted():
    assert after_long_absence_of_beta().core.ctx.holds(MADE.digest)
    assert not after_long_absence_of_beta(retraction("delta", 1)).core.ctx.holds(MADE.digest)


def test_an_older_retraction_does_not_hide_a_newer_one():
    alpha = after_long_absence_of_beta(retraction("delta", 1), retraction("zeta", -1))
    assert alpha.core.backlog.copies_of(MADE.digest) == []


def test_content_that_is_put_again_is_announced_although_an_absent_node_once_held_it():
    alpha = after_long_absence_of_beta(retraction("delta", 1))
    alpha.done(alpha.put("npz/x", 5, known=False))
    assert [copy.node for copy in alpha.core.backlog.copies_of(MADE.digest)] == ["alpha"]


def test_a_sync_to_this_node_waits_for_a_copy_that_is_gone():
    alpha = after_long_absence_of_beta(retraction("delta", 1))
    alpha.done(e.Sync(1, (MADE,), "alpha"))
    assert not alpha.core.sync_requests.requests[1].items[MADE.key].ended


def test_a_file_that_two_nodes_found_missing_stays_gone_when_the_first_of_them_dies():
    alpha = after_long_absence_of_beta(retraction("delta", 1))
    alpha.has(places=[place("x", 5)])
    alpha.done(e.Withdrawn(place("x", 5), "it was deleted"))
    alpha.loses("delta")
    assert not alpha.core.ctx.holds(MADE.digest)
