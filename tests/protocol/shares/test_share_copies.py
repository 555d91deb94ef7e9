"""Durability and retention of multi-host checkpoints while their holders are down or come back."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Fleet, Host
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.retention.save_retention import LATE_SHARE_MS
from protocol.shares.records import Job
from protocol.streams.pruning import retire_save
from protocol.streams.sharing import ShareWriter
from tests.support.core.cores import Bench, holding, only, rows_of
from tests.support.core.series import swept
from tests.support.core.shares import JOB, STEP, History, content, post, second, share_of
from tests.support.core.streams import on_ephemeral_node

WIDE = replace(JOB, nodes=("alpha", "beta", "kappa", "sigma"))


@pytest.mark.parametrize("second_holder", ["epsilon", "kappa"], ids=["a node that is down", "a host"])
def test_a_save_that_was_durable_stays_until_a_later_one_has_as_many_copies(second_holder):
    history = History(1)
    history.bench.connect("kappa", "sigma").tick(REPAIR_GRACE_MS)
    for step, copies in enumerate([(), ("gamma", second_holder), ("kappa", "sigma"), ("gamma",), ()]):
        history.add(f"step-{step}", WIDE, copies=copies)
    assert history.pruned() == ["step-4", "step-3", "step-1", "step-0"]
    history.add("step-5", WIDE, copies=("gamma", second_holder))
    assert history.pruned() == ["step-5", "step-0"]


@pytest.mark.parametrize(
    ("facts", "is_durable"),
    [({}, False), ({"excluded": True}, True), ({"ephemeral": True}, True), ({"nfs_group": "beta"}, True)],
)
def test_hosts_are_not_enough_while_a_listed_store_has_never_been_reached(facts, is_durable):
    hosts = [Host("alpha"), Host("beta", nfs_group="beta"), Host("gamma"), Host("zeta", "zeta:7946", **facts)]
    bench = Bench(of=Fleet("test", hosts={host.name: host for host in hosts})).boot().connect("beta", "gamma")
    bench.tick(REPAIR_GRACE_MS)
    job = Job("first", 0, 3, (0,), 3, ("alpha", "beta", "gamma"))
    part = post(bench, ShareWriter(bench.core.streams, STEP, job, "1").add(*content(1)))
    for peer in ("beta", "gamma"):
        bench.receipt(peer, part)
    assert bench.core.backlog.enough(part, 0, 0) == is_durable


@pytest.mark.parametrize("is_replaced", [True, False])
def test_a_save_whose_other_share_may_be_late_is_not_traded_for_one_without_copies(is_replaced):
    history = History(1)
    history.add("step-1", hosts=1)
    history.add("step-2", copies=())
    assert history.pruned() == ["step-2", "step-1"]
    if is_replaced:
        history.add("step-3")
    else:
        history.bench.tick(LATE_SHARE_MS)
    assert history.pruned() == ["step-3" if is_replaced else "step-2"]


@pytest.mark.parametrize("is_equal", [True, False])
def test_a_host_keeps_its_part_while_it_commits_another_hosts_record_of_an_equal_file(is_equal):
    bench = on_ephemeral_node().bench
    part = post(bench, ShareWriter(bench.core.streams, STEP, JOB, "1").add(*content(1)))
    bench.receipt("gamma", part)
    bench.told("delta", holding("delta", 1))
    bench.hears("gamma", m.RowsMessage(rows_of(share_of(second(), number=1 if is_equal else 5)[0])))
    bench.has_already("delta", part)
    assert part.key not in bench.core.backlog.open
    assert any(unlink.places for unlink in only(bench.effects, f.Unlink)) != is_equal


def test_a_part_that_arrives_while_its_retired_record_is_dropped_is_deleted():
    bench, part = Bench("zeta").boot().connect("gamma"), share_of(JOB)[0]
    bench.done(e.RootKnown())
    bench.told("gamma", part)
    bench.offer("gamma", part)
    bench.handle(e.Reserved("gamma", 7, ((),), ("",)))
    post(bench, retire_save(STEP, JOB.epoch("1"), True))
    bench.core.retention.tick()
    assert part.key in bench.core.retention.deletions.dropping
    (publish,) = only(bench.handle(e.Arrived("gamma", 7, (part,))), f.Publish)
    place = bench.published_at(publish.items[0])
    bench.done(e.Published(publish.op, ((part, place),)))
    swept(bench)
    assert [each.path for unlink in only(bench.effects, f.Unlink) for each in unlink.places] == [place.path]
    assert not bench.catalog.sharers(part.digest)


def test_a_save_stays_if_only_the_announcement_of_one_shares_second_copy_may_be_missing():
    history = History(1)
    for step in range(5):
        history.add(f"step-{step}", copies=("gamma",))
        if step in (1, 2, 4):
            history.bench.has(*(holding("delta", 10 * history.count + number) for number in (0, 1)))
    assert history.pruned() == ["step-4", "step-2", "step-0"]


def test_such_a_save_stays_although_this_node_cannot_reach_its_holder():
    history = History(1)
    history.bench.tick(REPAIR_GRACE_MS)
    for step in range(5):
        history.add(f"step-{step}", copies=("epsilon",))
        if step in (1, 2, 4):
            history.bench.has(*(holding("delta", 10 * history.count + number) for number in (0, 1)))
    assert history.pruned() == ["step-4", "step-2", "step-0"]


def test_a_host_whose_copy_has_stopped_counting_is_no_longer_awaited():
    bench = Bench().boot().connect("beta", "gamma")
    part = post(bench, ShareWriter(bench.core.streams, STEP, JOB, "1").add(*content(1)))
    bench.connect("delta")
    bench.receipt("beta", part)
    assert sorted(bench.core.backlog.open[part.key].asked) == ["delta", "gamma"]
