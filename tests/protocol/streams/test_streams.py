"""Streams in one core: writing, inheriting, durability of the whole, and retirement."""

import asyncio
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from node.agent.agent import Agent
from node.agent.api.waiting import wait_for_version
from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.composites import (
    INHERITED_MARK,
    Numbers,
    Position,
    Retirement,
    index_name,
    part_name,
    position_of,
    retirement_name,
)
from protocol.fleet import ExternalStorage, Host, Routing
from protocol.holds import hold_of
from protocol.names import held_path
from protocol.retention.backup_controls import is_committing, known_controls
from protocol.retention.versions.retirements import KEPT_MS
from protocol.retention.versions.rules import TOMBSTONE_MS
from protocol.streams import holding as hold_events
from protocol.streams import pruning
from protocol.streams.writer import EpochWriter, MissingPartsError
from tests.support.core.cores import (
    NAMES,
    NOW,
    Bench,
    digest,
    fleet,
    hello,
    holding,
    member,
    offered_to,
    only,
    private,
    record,
    refusal,
    sent,
)
from tests.support.core.eviction import confirms
from tests.support.core.streams import (
    STREAM,
    Writing,
    after_beta,
    newest,
    on_ephemeral_node,
    retirement,
    their_index,
    their_part,
    unsent_snapshots,
)


def test_a_snapshot_is_durable_only_with_all_its_parts():
    alpha = Writing()
    first, second = alpha.add(1), alpha.add(2)
    index = alpha.commit(101, 1, 2)
    alpha.replicate(index, first)
    assert (alpha.view.is_durable(index), alpha.view.remote_copies(index)) == (False, 0)
    alpha.replicate(second)
    assert (alpha.view.is_durable(index), alpha.view.remote_copies(index)) == (True, 2)


def test_all_parts_of_a_stream_go_to_the_same_stores():
    alpha = Writing(Bench().boot().connect("beta", "gamma", "delta", "epsilon", "zeta"))
    parts = [alpha.add(number) for number in range(1, 17)]
    assert len({alpha.bench.core.backlog.open[part.key].asked for part in parts}) == 1


def test_a_holder_stores_a_part_privately():
    alpha = Bench().boot().connect("beta")
    (publish,) = only(alpha.arrives("beta", their_part(0, 1)), f.Publish)
    assert [item.path for item in publish.items] == [None]


def test_an_ephemeral_origin_deletes_a_disposable_part_once_it_is_durable_and_keeps_any_other():
    alpha = on_ephemeral_node()
    alpha.replicate(alpha.add(1, disposable=True), alpha.add(2))
    assert [place for unlink in only(alpha.bench.effects, f.Unlink) for place in unlink.places] == [private(1)]


@pytest.mark.costly
def test_pruning_drops_old_snapshots_and_their_parts_into_the_trash():
    alpha = Writing()
    for step in range(1, 30):
        alpha.save(100 + step, 50, step)
        alpha.apply(alpha.writer.prune(newest(2)))
    assert alpha.contents() == [28, 29, 50, 128, 129]
    assert len(alpha.bench.catalog.below("spore/retired", 100)) <= 2
    unlinks = only(alpha.bench.effects, f.Unlink)
    assert private(1) in [place for unlink in unlinks for place in unlink.places]
    assert all(unlink.trash for unlink in unlinks if unlink.places)


@pytest.mark.costly
def test_pruning_keeps_snapshots_that_together_have_ten_times_the_parts_of_one_lookup(monkeypatch):
    monkeypatch.setattr("protocol.streams.view.EPOCH_RECORDS_MAX", 3)
    alpha = Writing()
    for step in range(1, 5):
        alpha.save(100 + step, *range(10 * step, 10 * step + 10))
        alpha.apply(alpha.writer.prune(newest(3)))
    assert alpha.contents() == [*range(20, 50), 102, 103, 104]


def test_pruning_keeps_the_newest_durable_snapshot_the_next_one_and_parts_without_an_index_yet():
    alpha = Writing()
    alpha.save(101, 1)
    for step in (2, 3, 4):
        alpha.add(step)
        alpha.commit(100 + step, step)
    alpha.add(5)
    alpha.apply(alpha.writer.prune(newest(0)))
    assert alpha.contents() == [1, 2, 4, 5, 101, 102, 104]


def test_pruning_keeps_an_early_part_across_snapshots_until_it_is_released_or_its_writer_ends():
    alpha = Writing()
    alpha.add(2)
    alpha.add(3)
    alpha.save(101, 1)
    alpha.add(4)
    assert not alpha.writer.keep_early(frozenset(map(digest, (2, 3, 4))))
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 2, 3, 4, 101]
    assert alpha.writer.keep_early(frozenset([digest(3)]))
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 3, 101]
    alpha.apply(alpha.writer.prune(newest(1), ended=True))
    assert alpha.contents() == [1, 101]


def test_pruning_retires_the_parts_of_an_abandoned_snapshot():
    alpha = Writing()
    alpha.save(101, 1)
    assert alpha.writer.reuse(digest(1))
    alpha.add(2)
    alpha.writer.abandon()
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 101]


def test_pruning_keeps_a_snapshot_that_was_durable_until_a_later_one_is():
    alpha = Writing()
    for step in (1, 2, 3):
        alpha.save(100 + step, step)
    for step in (4, 5):
        alpha.add(step)
        latest = alpha.commit(100 + step, step)
    lost = (holding("gamma", number, seq=1 << 62, present=False) for number in (1, 2, 3))
    alpha.bench.told("gamma", *lost)
    assert not any(map(alpha.view.is_durable, alpha.view.snapshots(STREAM)))
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 3, 5, 101, 103, 105]
    alpha.replicate(*alpha.view.whole(latest))
    alpha.apply(alpha.writer.prune(newest(1), ended=True))
    assert alpha.contents() == [5, 105]
    assert alpha.view.newest_durable == {}


@pytest.mark.parametrize("change", ["lost holder", "higher min_copies"])
def test_pruning_keeps_the_last_snapshots_that_were_durable_although_nobody_asked_the_writer(change):
    alpha, indexes = Writing(), []
    for step in range(1, 8):
        part = alpha.add(step)
        indexes.append(alpha.commit(100 + step, step))
        if step in (2, 3, 4):
            alpha.replicate(part, indexes[-1])
            assert alpha.view.remote_copies(indexes[-1]) == 2
    if change == "lost holder":
        alpha.bench.told("gamma", *(holding("gamma", number, seq=1 << 62, present=False) for number in (2, 3, 4)))
    else:
        alpha.bench.done(e.FleetChanged(replace(alpha.bench.fleet, routing=Routing(min_copies=3))))
    assert not any(map(alpha.view.is_durable, indexes))
    alpha.apply(alpha.writer.prune(newest(2)))
    assert alpha.contents() == [1, 3, 4, 6, 7, 101, 103, 104, 106, 107]


def test_pruning_keeps_the_newest_snapshot_for_each_number_of_copies():
    alpha, indexes = unsent_snapshots(6)
    alpha.replicate(*alpha.view.whole(indexes[1]))
    assert alpha.view.remote_copies(indexes[1]) == 2
    alpha.bench.told("gamma", *(holding(node, 2, seq=1 << 62, present=False) for node in ("gamma", "delta")))
    for each in (*alpha.view.whole(indexes[2]), *alpha.view.whole(indexes[3]), indexes[4]):
        alpha.bench.receipt("delta", each)
    alpha.bench.told("gamma", holding("gamma", 5, seq=1, present=False))  # an earlier record had the same content
    full = member("gamma", accepting=False)  # so it cannot have downloaded a snapshot from delta
    alpha.bench.told("gamma", replace(full, seq=full.seq + 1))
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 2, 4, 6, 101, 102, 104, 106]


def test_pruning_keeps_a_snapshot_that_watch_reported_as_durable_in_a_bucket():
    alpha, indexes = unsent_snapshots(3)
    buckets = SimpleNamespace(each=["bucket"], having=lambda record: ["bucket"])
    agent = SimpleNamespace(core=alpha.bench.core, external=SimpleNamespace(buckets=buckets))
    assert Agent.is_snapshot_durable(agent, indexes[1])
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 2, 3, 101, 102, 103]


def test_pruning_keeps_a_snapshot_that_wait_reported_although_a_later_one_has_as_many_copies():
    alpha, _ = unsent_snapshots(1)
    part, index = alpha.add(2), alpha.commit(102, 2)
    alpha.replicate(part, index)
    assert asyncio.run(wait_for_version(SimpleNamespace(core=alpha.bench.core), index, 0, 0, 0)).record == index
    alpha.bench.done(e.FleetChanged(replace(alpha.bench.fleet, routing=Routing(min_copies=3))))
    part, later = alpha.add(3), alpha.commit(103, 3)
    alpha.replicate(part, later)
    assert alpha.view.remote_copies(later) == 2
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 2, 3, 101, 102, 103]


def test_a_part_stays_until_its_retirement_is_on_disk():
    alpha, indexes = unsent_snapshots(3)
    part, _ = alpha.view.whole(indexes[1])
    (event,) = alpha.writer.prune(newest(1))
    alpha.bench.handle(event)
    alpha.bench.core.retention.committed(part)  # as the sweep does
    assert not only(alpha.bench.handle(e.Timer("tick")), f.Release)
    alpha.bench.settle()
    alpha.bench.tick()
    assert alpha.contents() == [1, 3, 101, 103]


@pytest.mark.parametrize("end", [Bench.settle, Bench.fail])
def test_a_backup_may_not_be_pruned_while_a_retirement_is_being_committed(end):
    alpha, _ = unsent_snapshots(3)
    (event,) = alpha.writer.prune(newest(1))
    alpha.bench.handle(event)
    assert (is_committing(alpha.view, STREAM), is_committing(alpha.view, f"{STREAM}2")) == (True, False)
    end(alpha.bench)
    assert not is_committing(alpha.view, STREAM)


@pytest.mark.parametrize("end", [Bench.settle, Bench.fail])
def test_a_backup_learns_of_the_release_of_a_hold_only_once_that_is_committed(end):
    alpha, indexes = unsent_snapshots(3)
    hold = hold_events.user_hold(indexes[1], "best")
    alpha.bench.done(hold_events.declared(hold))
    (held,) = known_controls(alpha.view, STREAM)
    alpha.bench.handle(hold_events.released(hold))
    assert is_committing(alpha.view, STREAM)
    assert known_controls(alpha.view, STREAM) == [held]
    end(alpha.bench)
    assert not is_committing(alpha.view, STREAM)
    assert [hold_of(record).released for record in known_controls(alpha.view, STREAM)] == [end is Bench.settle]


def test_a_spare_file_stays_if_a_commit_in_flight_lists_it_again():
    bench = Bench().boot().has(places=[private(1)])
    bench.core.publications.forget((private(1),), lambda: bench.core.deletions.unlink_spare([private(1)]))
    (forgetting,) = only(bench.handle(bench.put("model/x", 1, watched=False)), f.Commit)[:1]
    bench.catalog.apply([forgetting.batch])
    out = bench.handle(e.Durable(forgetting.seq))
    assert [unlink.places for unlink in only(out, f.Unlink)] == [()]


def test_a_retired_part_is_deleted_although_its_file_was_being_recorded_again():
    alpha, _ = unsent_snapshots(3)
    alpha.post(*alpha.writer.prune(newest(1)))
    moved = replace(private(2), inode=99)
    alpha.bench.handle(e.Withdrawn(private(2), "the disk was moved", aside=moved))
    alpha.bench.tick()
    alpha.bench.tick()
    assert moved in [place for unlink in only(alpha.bench.effects, f.Unlink) for place in unlink.places]


def test_a_holder_is_still_asked_for_an_inherited_part_after_it_retracts_a_former_store():
    bench, parent = after_beta()
    alpha = Writing(bench, parent)
    inherited = alpha.view.whole(alpha.commit(103, 2))[0]
    bench.told("gamma", holding("gamma", 2, present=False, store=b"former.........."))
    assert sorted(bench.core.backlog.open[inherited.key].stated) == ["delta", "gamma"]


@pytest.mark.parametrize("is_ephemeral", [False, True])
def test_an_inherited_part_stays_pending_only_while_a_holder_may_return(is_ephemeral):
    bench, parent = after_beta()
    alpha = Writing(bench, parent)
    inherited = alpha.view.whole(alpha.commit(103, 2))[0]
    later = holding("gamma", 2).seq + 1
    bench.told("gamma", holding("gamma", 2, seq=later, present=False))
    bench.told("delta", replace(member("delta", ephemeral=is_ephemeral), seq=later))
    bench.loses("delta")
    for _ in range(3):
        bench.tick(60_000)
    assert (inherited.key in bench.core.backlog.open) != is_ephemeral


@pytest.mark.parametrize("is_retired", [False, True])
def test_a_failed_download_is_repeated_unless_its_part_was_retired(is_retired):
    bench, _ = after_beta()
    bench.core.inbound.fetch_again(their_part(0, 1))
    assert sent(bench.tick(), m.UploadRequest)
    if is_retired:
        bench.told("gamma", retirement(Retirement(4)))
    asked = [each for _, request in sent(bench.tick(60_000), m.UploadRequest) for each in request.digests]
    assert (digest(1) in asked) != is_retired


def test_pruning_keeps_a_snapshot_with_a_copy_if_a_later_one_has_lost_all_its_copies():
    alpha, _ = unsent_snapshots(1)
    for step in (2, 3):
        part, index = alpha.add(step), alpha.commit(100 + step, step)
        alpha.replicate(part, index)
        assert alpha.view.remote_copies(index) == 2
    lost = (("gamma", 2), ("gamma", 3), ("delta", 3))
    alpha.bench.told("gamma", *(holding(node, number, seq=1 << 62, present=False) for node, number in lost))
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 2, 3, 101, 102, 103]


def test_a_chain_of_snapshots_whose_base_has_no_copy_is_not_read_once_per_snapshot(monkeypatch):
    alpha, read = Writing(), []
    alpha.add(1)
    for number in range(101, 121):
        alpha.bench.receipt("gamma", alpha.commit(number, 1, *range(101, number)))
    whole = alpha.view.whole
    monkeypatch.setattr(alpha.view, "whole", lambda index: read.append(index) or whole(index))
    assert alpha.view.best_replicated(alpha.view.snapshots(STREAM)) == []
    assert len(read) == 2


def test_fragmented_numbers_start_a_new_epoch(monkeypatch):
    monkeypatch.setattr("protocol.streams.writer.NEEDS_CHARACTERS_MAX", 5)
    alpha = Writing()
    before = alpha.save(101, *range(1, 9))
    after = alpha.save(102, 1, 3, 5, 7)
    assert position_of(after.name).epoch != position_of(before.name).epoch
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 3, 5, 7, 102]
    assert alpha.bench.core.ctx.places(digest(3))


def test_an_heir_prunes_its_ancestor_only_after_the_holders_acknowledge_the_inherited_parts():
    bench, parent = after_beta()
    alpha = Writing(bench, parent)
    index = alpha.commit(103, 2)
    inherited = alpha.view.whole(index)[0]
    assert index.hlc > parent.hlc
    alpha.replicate(index)
    assert not alpha.view.is_durable(index)
    assert alpha.writer.prune(newest(1)) == []
    assert sorted(offered_to(bench, inherited)) == ["delta", "gamma"]
    for peer in ("gamma", "delta"):
        bench.has_already(peer, inherited)
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [2, 103]


def test_a_writer_keeps_its_record_of_a_part_while_another_epochs_snapshot_inherits_that_part():
    bench, parent = after_beta()
    fork = "00000000000000f0"
    inherited = record(part_name(STREAM, Position(fork, 0)), 2, "epsilon", meta=(INHERITED_MARK,))
    index = record(index_name(STREAM, Position(fork, 1)), 105, "epsilon", meta=(("needs", "0"),))
    bench.told("gamma", inherited, index)
    alpha = Writing(bench, parent)
    first = alpha.commit(103, 2)
    acknowledged = alpha.view.whole(first)[0]
    alpha.replicate(first)
    for peer in ("gamma", "delta"):
        bench.has_already(peer, acknowledged)
    alpha.apply(alpha.writer.prune(newest(1)))
    alpha.save(104, 3)
    alpha.apply(alpha.writer.prune(newest(1)))
    assert set(bench.catalog.sharers(digest(2))) == {inherited, acknowledged}
    ended = Retirement(2, ended=True).meta()
    bench.told("gamma", record(retirement_name(STREAM, fork), 0, origin="epsilon", at_ms=NOW + 100, meta=ended))
    bench.tick()
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [3, 104]


@pytest.mark.parametrize("author", ["beta", "gamma"])
def test_a_holder_tells_the_writer_directly_if_another_node_made_it_delete_a_part(author, monkeypatch):
    bench = Bench().boot().connect("beta", "gamma")
    bench.holds_from("beta", their_part(0, 1))
    monkeypatch.setattr(bench.core.members, "neighbours", lambda: ["gamma"])
    out = bench.told("gamma", retirement(Retirement(1, through=None if author == "beta" else 0), author))
    out += bench.tick()
    told = {peer for peer, message in sent(out, m.RowsMessage) if any(not h.present for h in message.rows.holdings)}
    assert told == {"gamma"} | ({"beta"} if author == "gamma" else set())


def test_the_retraction_of_a_part_reaches_its_writer_before_a_receipt_of_the_same_event(monkeypatch):
    bench = Bench().boot().connect("beta", "gamma")
    bench.holds_from("beta", their_part(0, 1), transfer=6)
    monkeypatch.setattr(bench.core.members, "neighbours", lambda: ["gamma"])
    following = their_part(1, 7)
    (publish,) = only(bench.arrives("beta", following), f.Publish)
    bench.told("gamma", retirement(Retirement(1, through=0), "gamma"))
    bench.now_ms += 1_000
    bench.handle(e.Timer("tick"))
    bench.handle(e.Published(publish.op, ((following, bench.published_at(publish.items[0])),)))
    messages = [send.message for send in only(bench.settle(), f.Send) if send.peer == "beta"]
    assert [type(message) for message in messages] == [m.RowsMessage, m.Receipt]
    assert [held.present for held in messages[0].rows.holdings] == [False]


def test_a_new_writer_does_not_rely_on_the_inherited_parts_of_an_earlier_one():
    bench, parent = after_beta()
    alpha = Writing(bench, parent)
    index = alpha.save(103, 3)
    assert alpha.writer.acknowledged(index) == index
    assert EpochWriter(alpha.view, STREAM, Random(2), index).acknowledged(index) is None


def test_ephemeral_holders_that_return_must_still_acknowledge_an_inherited_part():
    bench, parent = after_beta()
    alpha = Writing(bench, parent)
    index = alpha.commit(103, 2)
    inherited = alpha.view.whole(index)[0]
    alpha.replicate(index)
    for peer in ("gamma", "delta"):
        bench.told(peer, replace(member(peer, ephemeral=True), seq=holding(peer, 2).seq + 1))
        bench.loses(peer)
    bench.tick(60_000)
    assert inherited.key not in bench.core.backlog.open
    bench.connect("gamma", "delta", ephemeral=True)
    assert not alpha.view.is_durable(index)
    bench.tick()
    assert not alpha.view.is_durable(index)
    for peer in ("gamma", "delta"):
        bench.has_already(peer, inherited)
    assert alpha.view.is_durable(index)


@pytest.mark.parametrize(("part_count", "offer_count"), [(1, 2), (20, 1)])
def test_many_small_parts_that_lack_space_are_offered_again_later_than_one(part_count, offer_count):
    alpha = Writing()
    parts = [alpha.add(number) for number in range(1, part_count + 1)]
    offers = sent(alpha.bench.effects, m.Offer)
    while offers:
        peer, offer = offers.pop(0)
        count = len(offer.parcels)
        refused = m.Take(offer.transfer, (m.OVER_QUOTA,) * count, ((),) * count)
        offers += sent(alpha.bench.hears(peer, refused), m.Offer)
    alpha.bench.tick(2_000)
    assert offered_to(alpha.bench, parts[0]).count("gamma") == offer_count


def test_an_heir_leaves_later_snapshots_and_the_epoch_of_a_live_writer_alone():
    bench, _ = after_beta()
    alpha = Writing(bench, their_index(1, 101, "0"))
    alpha.save(103, 3)
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [1, 2, 3, 102, 103]

    bench, parent = after_beta()
    alpha = Writing(bench.connect("beta"), parent)
    alpha.save(103, 3)
    assert alpha.writer.prune(newest(1)) == []
    bench.told("beta", retirement(Retirement(4, Numbers.of(range(4)), ended=True)))
    alpha.apply(alpha.writer.prune(newest(1)))
    assert alpha.contents() == [3, 103]


def test_a_part_with_too_few_copies_is_not_inherited():
    bench, parent = after_beta()
    bench.told("gamma", holding("delta", 2, seq=(NOW + 1) << 16, present=False))
    with pytest.raises(MissingPartsError) as raised:
        Writing(bench, parent).commit(103, 1, 2)
    assert raised.value.digests == {digest(2)}


def test_the_writer_reports_parts_whose_copies_are_all_gone():
    alpha = on_ephemeral_node()
    alpha.replicate(alpha.add(1, disposable=True))
    alpha.save(101, 1)
    assert alpha.writer.lost() == []
    alpha.bench.told("gamma", *(holding(n, 1, seq=(NOW + 999) << 16, present=False) for n in ("gamma", "delta")))
    assert alpha.writer.lost() == [digest(1)]
    assert not alpha.writer.reuse(digest(1))


@pytest.mark.parametrize(
    ("stated", "author", "left"),
    [
        (Retirement(2, Numbers.of([0])), "beta", [1, 2, 102]),
        (Retirement(2, Numbers.of([0])), "gamma", [1, 2, 101, 102]),
        (Retirement(4, through=3), "gamma", []),
        (Retirement(2, through=1), "gamma", [1, 2, 101, 102]),
    ],
    ids=["by the writer", "unconditional by another node", "conditional", "the writer went on"],
)
def test_which_retirements_apply(stated, author, left):
    bench, _ = after_beta()
    bench.told("gamma", retirement(stated, author))
    bench.tick()
    assert Writing(bench).contents() == left


def test_a_retired_part_is_neither_recorded_again_nor_accepted():
    bench = Bench().boot().connect("beta")
    bench.told("beta", retirement(Retirement(1)))
    bench.told("beta", their_part(0, 1))
    assert Writing(bench).contents() == []
    assert refusal(bench.offer("beta", their_part(0, 1))) == "it was deleted"


def test_unreferenced_parts_of_a_lost_ephemeral_writer_are_retired_after_the_grace_period():
    bench = Bench().boot().connect("gamma")
    records = [their_part(0, 1), their_index(1, 101, "0"), their_index(3, 102, "0 2"), their_part(4, 4)]
    bench.told("gamma", *(replace(r, origin="spot-1") for r in records), *(holding("gamma", n) for n in (1, 101, 102)))
    alpha = Writing(bench)
    assert pruning.collect_abandoned(alpha.view, STREAM) == []
    bench.tick(pruning.GRACE_MS + 1_000)
    bench.compares("gamma", "delta")
    alpha.apply(pruning.collect_abandoned(alpha.view, STREAM))
    assert alpha.contents() == [1, 101, 102]  # no durable snapshot replaces the unfinished one


@pytest.mark.parametrize(
    "state", ["has no session", "agrees with one peer", "lacks a row", "is receiving rows", "met a larger peer"]
)
def test_a_node_that_may_lack_rows_takes_no_old_part_for_unreferenced(state):
    bench = Bench().has(replace(their_part(2, 102), origin="alpha")).boot()  # from its WAL, after a rejoin
    if state != "has no session":
        bench.connect("gamma", "delta")
    bench.tick(pruning.GRACE_MS + 1_000)
    bench.compares("gamma")
    if state == "lacks a row":
        bench.compares("delta")
    for _ in range(8 if state == "lacks a row" else 0):  # it requests the row, and never gets it
        bench.now_ms += 300_000
        bench.compares("delta", rows=[their_part(0, 1)])
    if state == "is receiving rows":
        bench.compares("delta")
        bench.core.anti_entropy.on_backlog_page()
    if state == "met a larger peer":
        bench.done(e.SessionUp("beta", hello("beta", (500, 1))))
        bench.loses("beta")
        bench.tick(10_000)
        bench.compares("gamma", "delta")
    alpha = Writing(bench)
    alpha.apply(pruning.collect_abandoned(alpha.view, STREAM))
    alpha.apply(alpha.writer.prune(newest(1), ended=True))
    assert alpha.contents() == [102]


@pytest.mark.parametrize("part", ["never arrived", "was damaged", "is older than any retraction", "may be in a backup"])
def test_an_incomplete_snapshot_expires_only_if_it_was_never_stored_and_has_a_durable_successor(part):
    backups = (ExternalStorage("s3://bucket", "", "live"),) if part == "may be in a backup" else ()
    bench = Bench(of=fleet(routing=Routing(allowed_external_storage=backups))).boot().connect("gamma", "delta")
    records = [replace(r, origin="spot-1") for r in (their_index(1, 101, "0"), their_index(3, 102, "0 2"))]
    records += [replace(their_part(number, content), origin="spot-1") for number, content in ((0, 1), (2, 2))]
    bench.told("gamma", *records, *(holding(node, n) for node in ("gamma", "delta") for n in (1, 101, 102)))
    if part == "was damaged":
        bench.told("gamma", holding("gamma", 2)._replace(seq=records[-1].hlc + 1, present=False))
    alpha = Writing(bench, records[0])
    bench.tick(1_000 + (TOMBSTONE_MS if part == "is older than any retraction" else pruning.GRACE_MS))
    bench.compares("gamma", "delta")
    assert pruning.collect_abandoned(alpha.view, STREAM) == []
    alpha.save(103, 3)
    alpha.apply(pruning.collect_abandoned(alpha.view, STREAM, alpha.writer.epoch))
    left = [index.size - 1_000 for index in alpha.view.snapshots(STREAM)]
    assert left == ([103, 101] if part == "never arrived" else [103, 102, 101])


def test_a_partly_adopted_epoch_does_not_expire_if_a_backup_may_have_the_rest():
    routing = Routing(allowed_external_storage=(ExternalStorage("s3://bucket", "", "live"),))
    bench = Bench(of=fleet(routing=routing)).boot().connect("gamma", "delta")
    adopted = (their_index(3, 102, "0 2"), their_part(4, 4))  # only the backup has the index with the number 1
    bench.told("gamma", *(replace(each, origin="spot-1") for each in adopted))
    alpha = Writing(bench)
    bench.tick(pruning.GRACE_MS + 1_000)
    bench.compares("gamma", "delta")
    alpha.save(103, 3)
    assert pruning.collect_abandoned(alpha.view, STREAM, alpha.writer.epoch) == []


def test_after_a_deletion_the_writer_starts_a_new_epoch():
    alpha = Writing()
    before = alpha.save(101, 1)
    alpha.apply(pruning.delete_stream(alpha.view, STREAM))
    assert alpha.contents() == []
    after = alpha.save(102, 2)
    assert position_of(after.name).epoch != position_of(before.name).epoch
    assert alpha.view.snapshots(STREAM) == [after]


def test_the_final_flush_reports_a_stream_as_one_artifact():
    alpha = Writing()
    records = [alpha.add(1), alpha.add(2)]
    alpha.bench.done(e.Notice(alpha.bench.now_ms + 60_000, "preempted"))
    records += [alpha.add(3), alpha.commit(101, 1, 2, 3)]
    evacuation = alpha.bench.core.shutdown.evacuation
    alpha.replicate(*records)
    report = evacuation.farewell()
    assert (report.artifacts, {saved.artifacts for saved in report.saved}) == (1, {1})


def test_an_old_retirement_stays_while_it_links_a_writer_to_a_snapshot():
    """After months without power, the writer must still find the ancestors that it has yet to prune."""
    first, second, third = (f"{number:016x}" for number in (1, 2, 3))
    links = [
        record(retirement_name(STREAM, epoch), 0, meta=Retirement(9, through=8, after=Position(before, 3)).meta())
        for epoch, before in ((second, first), (third, second))
    ]
    for number, is_ancestor in ((3, True), (4, False)):
        alpha = Bench().has(*links, record(index_name(STREAM, Position(first, number)), 5)).boot()
        alpha.tick(KEPT_MS + 1_000)
        assert [alpha.core.streams.retirements.covers(link) for link in links] == [not is_ancestor] * 2


@pytest.mark.parametrize("are_ephemeral", [False, True])
def test_a_persistent_writer_keeps_its_copy_of_a_part_whose_holders_are_all_ephemeral(are_ephemeral):
    hosts = fleet(*(Host(name, address=f"{name}:7946", ephemeral=are_ephemeral) for name in NAMES[1:]))
    alpha = Writing(Bench(of=hosts).boot().connect("gamma", "delta", ephemeral=are_ephemeral))
    link = replace(private(5), path=held_path(digest(5), "alpha", 1))
    part = alpha.post(alpha.writer.add(digest(5), digest(5), link.size, f.Referenced(link), disposable=True))
    alpha.replicate(part)
    confirms(alpha.bench, "gamma", "delta")
    assert alpha.view.has_copies([part])
    assert alpha.view.ctx.holds(part.digest) == are_ephemeral


@pytest.mark.parametrize("is_replica", [False, True])
def test_a_writer_deletes_its_file_of_a_durable_part_unless_it_holds_that_as_a_replica(is_replica):
    writing = on_ephemeral_node()
    part = writing.add(5, disposable=True)
    writing.bench.has(places=[replace(private(5), published=is_replica)])
    writing.replicate(part)
    writing.bench.tick()
    assert bool(writing.bench.catalog.places(part.digest)) == is_replica


def test_a_snapshot_looks_up_only_the_parts_that_are_new_since_the_last_pruning(monkeypatch):
    alpha = Writing()
    parts = range(1, 31)
    alpha.save(101, *parts)
    alpha.replicate(alpha.add(31))
    needs = [digest(part) for part in (*parts, 31)]
    looked_up = []
    at = alpha.view.at
    monkeypatch.setattr(alpha.view, "at", lambda stream, position: looked_up.append(position) or at(stream, position))
    assert alpha.writer.prepare(needs) == []
    assert len(looked_up) == 1
    alpha.apply(alpha.writer.prune(newest(1)))
    looked_up.clear()
    assert alpha.writer.prepare(needs) == []
    assert len(looked_up) == len(needs)
