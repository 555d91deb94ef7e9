"""An excluded node evicts its copy of a durable put, unless it is the only persistent node that has one."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.maintenance.sweep import FIRST_MS
from tests.support.core.cores import NOW, Bench, fleet, holding, only, place, private, record, sent
from tests.support.core.eviction import confirms, questions
from tests.support.core.expiry import unlinked
from tests.support.core.streams import Writing

NAME = "checkpoint/checkpoints/step-5"


def among_ephemeral_nodes(is_ephemeral=False) -> Bench:
    alpha = Host("alpha", address="alpha:7946", excluded=True, ephemeral=is_ephemeral)
    holders = [Host(name, address=f"{name}:7946", ephemeral=True) for name in ("gamma", "delta")]
    return Bench(of=fleet(alpha, *holders)).boot().connect("gamma", "delta", ephemeral=True)


def durable_put(alpha, **facts):
    made = alpha.accepted(NAME, 5, watched=False, **facts)
    return made, alpha.receipt("gamma", made) + alpha.receipt("delta", made)


def end_sweep(alpha):
    """Return the effects of the first sweep, which may have begun already."""
    alpha.tick(FIRST_MS)
    (scan,) = only(alpha.effects, f.Scan)
    page, last = alpha.catalog.scan(scan.after, scan.limit)
    return alpha.done(e.Scanned(scan.op, page, last)) + alpha.tick()


@pytest.mark.parametrize("is_ephemeral", [False, True])
def test_only_a_persistent_origin_keeps_its_copy_beside_ephemeral_holders(is_ephemeral):
    alpha = among_ephemeral_nodes(is_ephemeral)
    made, out = durable_put(alpha)
    assert f.Release((made,)) in out
    assert unlinked(out) == []
    assert unlinked(confirms(alpha, "gamma", "delta") + end_sweep(alpha)) == [private(5).path] * is_ephemeral


def test_content_from_the_wal_gets_a_private_file_before_its_entry_is_released():
    alpha = among_ephemeral_nodes()
    made, out = durable_put(alpha, source=f.Inline(b"x"))
    (publish,) = only(out, f.Publish)
    assert publish.items == (f.Publication(made, None),)
    assert only(out, f.Release) == []
    kept = alpha.published_at(publish.items[0])
    assert f.Release((made,)) in alpha.done(e.Published(publish.op, ((made, kept),)))
    assert list(alpha.catalog.places(made.digest)) == [kept]
    assert {held.node for held in alpha.catalog.holdings(made.digest)} == {"gamma", "delta"}


def test_content_from_the_wal_is_kept_if_the_persistent_holder_is_down():
    alpha = among_ephemeral_nodes().connect("beta")
    made = alpha.accepted(NAME, 5, watched=False, source=f.Inline(b"x"))
    alpha.told("beta", holding("beta", 5))
    alpha.loses("beta")
    out = alpha.receipt("gamma", made) + alpha.receipt("delta", made)
    assert [publish.items for publish in only(out, f.Publish)] == [(f.Publication(made, None),)]
    assert only(out, f.Release) == []


def test_the_origin_repairs_from_its_copy_after_the_holders_have_vanished():
    alpha = among_ephemeral_nodes()
    made, _ = durable_put(alpha)
    alpha.loses("gamma")
    alpha.loses("delta")
    alpha.tick(120_000)
    alpha.connect("beta")
    out = end_sweep(alpha)
    assert [(peer, offer.parcels[0].record) for peer, offer in sent(out, m.Offer)] == [("beta", made)]
    assert unlinked(out) == []


def test_the_copy_is_deleted_once_a_persistent_node_has_one():
    alpha = among_ephemeral_nodes()
    durable_put(alpha)
    alpha.connect("beta").told("beta", holding("beta", 5))
    assert unlinked(end_sweep(alpha) + confirms(alpha, "gamma", "delta")) == []
    assert unlinked(confirms(alpha, "beta")) == [private(5).path]


def test_the_copy_stays_if_the_persistent_holder_is_down():
    alpha = among_ephemeral_nodes()
    durable_put(alpha)
    alpha.connect("beta").told("beta", holding("beta", 5))
    alpha.loses("beta")
    assert unlinked(end_sweep(alpha)) == []


def test_the_copy_is_deleted_if_a_persistent_node_has_put_the_same_content():
    alpha = among_ephemeral_nodes()
    durable_put(alpha)
    alpha.connect("beta").told("beta", record("model/other", 5, origin="beta"), holding("beta", 5))
    assert unlinked(end_sweep(alpha) + confirms(alpha, "gamma", "delta")) == []
    assert unlinked(confirms(alpha, "beta")) == [private(5).path]


@pytest.mark.parametrize("origin", ["alpha", "beta"])
def test_a_node_that_becomes_excluded_keeps_the_copies_that_it_has_announced(origin):
    alpha = among_ephemeral_nodes().connect("beta")
    holdings = [holding(node, 5) for node in ("alpha", "beta", "gamma", "delta")]
    alpha.has(record(NAME, 5, origin=origin), *holdings, places=[private(5)])
    assert unlinked(end_sweep(alpha)) == []


def test_a_part_of_a_stream_is_kept_too():
    writing = Writing(among_ephemeral_nodes())
    part = writing.add(1, disposable=True)
    writing.replicate(part)
    assert writing.view.has_copies([part])
    assert unlinked(end_sweep(writing.bench)) == []
    assert writing.bench.catalog.places(part.digest)


@pytest.mark.parametrize("has_holder", [False, True])
def test_an_excluded_node_repairs_another_origins_version_only_from_the_last_copy(has_holder):
    alpha = among_ephemeral_nodes().connect("beta")
    reused = record("model/reused", 5, origin="beta", at_ms=NOW - REPAIR_GRACE_MS)
    alpha.has(reused, holding("gamma", 5, present=has_holder), places=[private(5)])
    receivers = {peer for peer, _ in sent(end_sweep(alpha), m.Offer)}
    assert receivers == (set() if has_holder else {"gamma", "delta"})


@pytest.mark.parametrize("has_other_name", [False, True])
def test_the_copy_of_a_deleted_file_stays_while_another_nodes_name_lacks_copies(has_other_name):
    alpha = Bench(of=fleet(Host("alpha", address="alpha:7946", excluded=True))).boot().connect("gamma", "delta")
    made = alpha.accepted(NAME, 5)
    alpha.done(e.Withdrawn(place("checkpoints/step-5", 5), "removed", vacated=True))
    if has_other_name:
        alpha.told("gamma", record("checkpoint/checkpoints/best", 5, "gamma"))
    out = alpha.receipt("gamma", made) + alpha.receipt("delta", made) + alpha.tick()
    assert unlinked(out) == ([] if has_other_name else [private(5).path])


def test_the_origin_asks_nobody_until_enough_holders_are_connected_and_then_at_once():
    alpha = among_ephemeral_nodes(is_ephemeral=True)
    made = alpha.accepted(NAME, 5, watched=False)
    alpha.receipt("delta", made)
    alpha.done(e.SessionDown("delta", "the network is split"))
    out = alpha.receipt("gamma", made) + alpha.tick()
    assert f.Release((made,)) in out
    assert questions(out) == []

    alpha.connect("delta", ephemeral=True)
    alpha.tick()
    assert questions(alpha.effects) == ["delta", "gamma"]
    assert unlinked(confirms(alpha, "gamma", "delta")) == [private(5).path]
