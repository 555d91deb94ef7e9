"""Pushing: artifacts are offered to two stores in batches, and only receipts for their digest count."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Bandwidth, Host, Kind, Routing
from protocol.gossip.peers import UNUSED_MS
from protocol.transfers.outbound import ASKED_PER_PEER, BATCH_COUNT, OFFERS_PER_PEER, SMALL_BYTES, TAKE_MS_MAX
from protocol.values import ChunkRange, Holding, OfferItem, Record
from tests.support.core.cores import (
    Bench,
    digest,
    fleet,
    holding,
    member,
    named,
    offered_to,
    offers,
    only,
    pending_of,
    place,
    private,
    record,
    sent,
    store_of,
    take,
    transfer_to,
)
from tests.support.core.expiry import swept

NAME = "checkpoint/checkpoints/step-5"


def ready(*peers: str, **facts: Any) -> Bench:
    return Bench(**facts).boot().connect(*(peers or ("beta", "gamma", "delta")))


# --- from the offer to the receipt ---


def test_a_new_artifact_is_offered_to_two_stores_and_no_more() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    assert len(offered_to(alpha, made)) == 2
    assert alpha.tick() is not None
    assert len(offered_to(alpha, made)) == 2


def test_a_take_starts_one_upload_of_the_missing_ranges() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    missing = (ChunkRange(3, 2),)
    assert take(alpha, "beta", missing) == [f.Upload(transfer_to(alpha, "beta"), "beta", (OfferItem(made, missing),))]
    assert take(alpha, "beta", missing) == []  # a duplicate


def test_two_receipts_settle_an_artifact_and_release_its_wal_entry() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, second = offered_to(alpha, made)
    assert only(alpha.receipt(first, made), f.Release) == []
    assert pending_of(alpha, made) is not None
    out = alpha.receipt(second, made)
    assert only(out, f.Release) == [f.Release((made,))]
    assert pending_of(alpha, made) is None


def test_a_receipt_counts_only_once_it_is_committed_here() -> None:
    alpha = ready("beta")
    made = alpha.accepted("npz/training/a", 5, wait_copies=1, request=3)
    stated = Holding("beta", store_of("beta"), made.digest, 1)
    assert only(alpha.hears("beta", m.Receipt(transfer_to(alpha, "beta"), (stated,))), f.Answer) == []
    assert [answer.durable for answer in only(alpha.settle(), f.Answer)] == [True]


def test_the_end_of_an_upload_is_no_receipt() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    for peer in offered_to(alpha, made):
        take(alpha, peer)
        assert alpha.done(e.Uploaded(transfer_to(alpha, peer), "")) == []
    assert pending_of(alpha, made) is not None
    assert only(alpha.effects, f.Release) == []


def test_a_receipt_for_an_older_digest_of_the_same_name_counts_for_nothing() -> None:
    """Counting receipts by path would treat a database that has grown since its receipt as safe."""
    alpha = ready()
    older, newer = alpha.accepted(NAME, 5), alpha.accepted(NAME, 6)
    for peer in ("beta", "gamma"):
        alpha.receipt(peer, older)
    pending = pending_of(alpha, newer)
    assert pending is not None
    assert pending.receipts == {}


def test_data_under_two_names_is_sent_once_but_both_records_must_be_acknowledged() -> None:
    """A peer that knows only one name deletes the data with that name."""
    alpha = ready("beta", "gamma")
    one, other = alpha.accepted(NAME, 5), alpha.accepted("model/models/x", 5)
    for peer in ("beta", "gamma"):
        alpha.receipt(peer, one)
    assert pending_of(alpha, one) is None
    assert pending_of(alpha, other) is not None
    for peer in ("beta", "gamma"):
        alpha.has_already(peer, other)
    assert pending_of(alpha, other) is None
    assert only(alpha.effects, f.Upload) == []


def test_a_holder_counts_once_it_has_answered_an_offer_of_this_record() -> None:
    alpha = ready("beta", "gamma").connect("delta")
    made = alpha.accepted(NAME, 5)
    (other,) = {"beta", "gamma", "delta"} - set(offered_to(alpha, made))
    alpha.told(other, holding(other, 5, store=store_of(other)))
    pending = pending_of(alpha, made)
    assert pending is not None
    assert pending.receipts == {}
    assert offered_to(alpha, made)[-1] == other  # it is asked at once
    alpha.has_already(other, made)
    assert list(pending.receipts) == [store_of(other)]


def test_a_repeated_indirect_answer_causes_no_further_query() -> None:
    alpha = ready("beta", "delta")
    alpha.done(e.SessionDown("delta", "the port was closed"))
    made = [alpha.accepted(f"{NAME}{number}", number) for number in (5, 6)]
    for number in (5, 6):
        alpha.told("beta", holding("delta", number, store=store_of("delta")))
    answer = m.IndirectQuery("alpha", "delta", (made[0].key,), answer=True)
    assert sent(alpha.hears("beta", answer), m.IndirectQuery) != []
    assert sent(alpha.hears("beta", answer), m.IndirectQuery) == []


def test_a_holder_that_cannot_be_reached_is_asked_through_others() -> None:
    """The two nodes cannot connect, and a third gossips between them."""
    alpha = ready("beta", "delta")
    alpha.done(e.SessionDown("delta", "the port was closed"))
    made = alpha.accepted(NAME, 5)
    alpha.receipt("beta", made)
    alpha.told("beta", holding("delta", 5, store=store_of("delta")))
    alpha.done(e.DialFailed("delta", "no answer"))
    out = [effect for _ in range(3) for effect in alpha.tick()]
    (question, *again) = sent(out, m.IndirectQuery)
    assert question == ("beta", m.IndirectQuery("alpha", "delta", (made.key,), answer=False))
    assert again == [question]  # the first may have been lost
    pending = pending_of(alpha, made)
    assert pending is not None
    assert list(pending.receipts) == [store_of("beta")]
    alpha.done(e.Received("beta", replace(question[1], answer=True)))
    assert pending_of(alpha, made) is None


def test_an_indirect_query_is_answered_for_known_held_records_and_forwarded_once() -> None:
    known, unknown = record(NAME, 5, origin="alpha"), record("checkpoint/checkpoints/other", 5, origin="alpha")
    question = m.IndirectQuery("alpha", "beta", (known.key, unknown.key), answer=False)
    beta = Bench("beta").boot().connect("gamma").has(known, holding("beta", 5), places=[place("a", 5)])
    (answer,) = sent(beta.done(e.Received("gamma", question)), m.IndirectQuery)
    assert answer == ("gamma", m.IndirectQuery("alpha", "beta", (known.key,), answer=True))
    gamma = Bench("gamma").boot().connect("alpha", "beta", "delta")
    assert sent(gamma.done(e.Received("alpha", question)), m.IndirectQuery) == [("beta", question)]
    assert sent(gamma.done(e.Received("beta", answer[1])), m.IndirectQuery) == [("alpha", answer[1])]
    assert sent(gamma.done(e.Received("delta", question)), m.IndirectQuery) == []  # delta is not the asker


def test_a_receipt_whose_commit_failed_is_requested_again() -> None:
    """The peer may have lost the data since, and would be waited for forever. Found by `swarm --seed 2120`."""
    alpha = ready("beta", "gamma")
    made = alpha.accepted(NAME, 5)
    receipt = m.Receipt(transfer_to(alpha, "beta"), (holding("beta", 5, store=store_of("beta")),))
    alpha.handle(e.Received("beta", receipt))
    alpha.fail()
    alpha.tick()
    assert offered_to(alpha, made).count("beta") == 1
    for _ in range(20):
        alpha.tick()
    assert offered_to(alpha, made).count("beta") == 2


def test_a_refusal_is_retried_if_the_other_peers_holding_came_before_its_receipt() -> None:
    made = record(NAME, 5, origin="alpha")
    alpha = ready("beta", "gamma").has(made, holding("alpha", 5), places=[place("checkpoints/step-5", 5)])
    swept(alpha)
    transfer = transfer_to(alpha, "beta")
    alpha.handle(alpha.put("model/other", 6))
    alpha.fail()
    alpha.told("beta", holding("beta", 5))  # this commit shows that the disk has recovered
    alpha.done(e.Received("gamma", m.Take(transfer_to(alpha, "gamma"), ("the disk failed",), ((),))))
    alpha.tick()
    alpha.done(e.Received("beta", m.Receipt(transfer, (holding("beta", 5),))))
    for _ in range(20):
        alpha.tick()
    assert offered_to(alpha, made).count("gamma") == 2


def test_a_receipt_counts_after_its_offer_timed_out() -> None:
    alpha = ready("beta", "gamma")
    made = alpha.accepted(NAME, 5)
    transfer = transfer_to(alpha, "beta")
    alpha.done(e.Received("beta", m.Take(transfer, ("",), ((),))))
    alpha.done(e.Uploaded(transfer, "the connection was reset"))
    alpha.receipt("beta", made, transfer=transfer)
    pending = pending_of(alpha, made)
    assert pending is not None
    assert list(pending.receipts) == [store_of("beta")]


def test_a_holder_whose_session_ended_before_it_answered_is_asked_again() -> None:
    alpha = ready("beta", "gamma").connect("delta")
    made = alpha.accepted(NAME, 5)
    (other,) = {"beta", "gamma", "delta"} - set(offered_to(alpha, made))
    alpha.told(other, holding(other, 5, store=store_of(other)))
    alpha.done(e.SessionDown(other, "the connection was reset"))
    alpha.connect(other)
    assert offered_to(alpha, made).count(other) == 2
    alpha.has_already(other, made)
    pending = pending_of(alpha, made)
    assert pending is not None
    assert list(pending.receipts) == [store_of(other)]


def test_two_nodes_of_one_store_are_one_receipt() -> None:
    alpha = ready("gamma").connect("beta", "delta", store=store_of("nfs"))
    made = alpha.accepted(NAME, 5)
    for node in ("beta", "delta"):
        alpha.told(node, holding(node, 5, store=store_of("nfs")))
        alpha.has_already(node, made)
    pending = pending_of(alpha, made)
    assert pending is not None
    assert list(pending.receipts) == [store_of("nfs")]
    alpha.receipt("gamma", made)
    assert pending_of(alpha, made) is None


def test_a_shared_root_peer_is_neither_asked_nor_counted() -> None:
    of = fleet(*(Host(name, address=f"{name}:7946", nfs_group="alpha") for name in ("alpha", "beta")))
    alpha = Bench(of=of, store=store_of("nfs")).boot().connect("beta", store=store_of("nfs")).connect("gamma")
    made = alpha.accepted(NAME, 5)
    assert offered_to(alpha, made) == ["gamma"]
    alpha.told("beta", holding("beta", 5, store=store_of("nfs")))
    pending = pending_of(alpha, made)
    assert pending is not None
    assert pending.receipts == {}


def test_a_retracted_receipt_stops_counting_and_the_next_store_is_asked() -> None:
    alpha = ready("beta", "gamma", "delta")
    made = alpha.accepted(NAME, 5)
    first, second = offered_to(alpha, made)
    alpha.receipt(first, made)
    out = alpha.told(first, holding(first, 5, seq=alpha.now_ms << 17, present=False))
    pending = pending_of(alpha, made)
    assert pending is not None
    assert pending.receipts == {}
    assert [peer for peer, _ in offers(out)] != [second]
    assert len(offers(out)) == 1


def test_a_shared_stores_copy_counts_while_one_of_its_nodes_holds_it() -> None:
    alpha = ready("gamma").connect("beta", "delta", store=store_of("nfs"))
    made = alpha.accepted(NAME, 5)
    for node in ("beta", "delta"):
        alpha.told(node, holding(node, 5, store=store_of("nfs")))
        alpha.has_already(node, made)
    alpha.told("beta", holding("beta", 5, seq=alpha.now_ms << 17, present=False, store=store_of("nfs")))
    pending = pending_of(alpha, made)
    assert pending is not None
    assert list(pending.receipts) == [store_of("nfs")]


# --- choice of targets ---


def test_persistent_stores_are_asked_before_ephemeral_ones() -> None:
    alpha = ready("delta", "epsilon").connect("beta", "gamma", ephemeral=True)
    made = alpha.accepted(NAME, 5)
    assert sorted(offered_to(alpha, made)) == ["delta", "epsilon"]


def test_ephemeral_stores_serve_where_there_are_too_few_others() -> None:
    alpha = ready("delta").connect("beta", ephemeral=True)
    made = alpha.accepted(NAME, 5)
    assert sorted(offered_to(alpha, made)) == ["beta", "delta"]
    alpha.receipt("beta", made)
    alpha.receipt("delta", made)
    assert pending_of(alpha, made) is None


def test_a_persistent_store_that_comes_later_is_asked_although_an_ephemeral_one_has_a_copy() -> None:
    """The ephemeral receipt stops counting then, so it must not block a store that would count."""
    alpha = ready("delta").connect("beta", ephemeral=True)
    made = alpha.accepted(NAME, 5)
    alpha.receipt("beta", made)
    alpha.connect("gamma")
    alpha.receipt("delta", made)
    assert offered_to(alpha, made)[-1] == "gamma"
    alpha.receipt("gamma", made)
    assert pending_of(alpha, made) is None


@pytest.mark.parametrize("facts", [{"accepting": False}, {"excluded": True}, {"store": store_of("alpha")}])
def test_an_ineligible_node_is_never_asked(facts: dict[str, Any]) -> None:
    alpha = ready("gamma").connect("beta", **facts)
    made = alpha.accepted(NAME, 5)
    alpha.tick(10_000)
    assert offered_to(alpha, made) == ["gamma"]


def test_two_domains_are_used_when_there_are_two() -> None:
    alpha = ready("beta", "gamma", "delta").connect("zeta", domain="elsewhere")
    for number in range(10):
        made = alpha.accepted(f"{NAME}{number}", number + 10)
        chosen = offered_to(alpha, made)
        assert len(chosen) == 2
        assert "zeta" in chosen
        for peer in chosen:
            alpha.receipt(peer, made, transfer=transfer_to(alpha, peer))


def test_a_node_that_starts_accepting_is_offered_the_pending_artifacts() -> None:
    alpha = ready("beta").connect("gamma", accepting=False)
    made = alpha.accepted(NAME, 5)
    alpha.told("gamma", replace(member("gamma"), seq=alpha.now_ms << 17))
    assert offered_to(alpha, made) == ["beta", "gamma"]


def test_without_peers_an_artifact_stays_at_risk_until_one_connects() -> None:
    alpha = Bench().boot()
    made = alpha.accepted(NAME, 5)
    alpha.tick()
    assert offered_to(alpha, made) == []
    alpha.connect("beta")
    assert offered_to(alpha, made) == ["beta"]
    alpha.connect("gamma")
    assert offered_to(alpha, made) == ["beta", "gamma"]


def test_the_kind_sets_the_number_of_copies() -> None:
    kinds = (Kind("triple", min_copies=3), Kind("single", min_copies=1))
    alpha = ready("beta", "gamma", "delta", "epsilon", of=fleet(kinds=kinds))
    assert len(offered_to(alpha, alpha.accepted("triple/x", 5))) == 3
    assert len(offered_to(alpha, alpha.accepted("single/x", 6))) == 1


# --- batches ---


def put_sized(alpha: Bench, name: str, number: int, size: int) -> Record:
    out = alpha.done(replace(alpha.put(name, number), size=size))
    return only(out, f.Log)[0].entry.record


@pytest.mark.costly
def test_many_small_artifacts_travel_in_one_offer() -> None:
    alpha = ready("beta")
    for number in range(BATCH_COUNT + 10):
        alpha.handle(alpha.put(f"checkpoint/{number}", number + 10))
    assert [len(records) for _, records in offers(alpha.settle())] == [BATCH_COUNT, 10]


def test_offers_to_one_peer_are_bounded_and_resume_when_one_ends() -> None:
    alpha = ready("beta")
    made = [alpha.accepted(f"checkpoint/{number}", number + 10) for number in range(OFFERS_PER_PEER + 3)]
    assert len(offers(alpha.effects)) == OFFERS_PER_PEER
    (first, _), *_ = [(offer.transfer, peer) for peer, offer in sent(alpha.effects, m.Offer)]
    out = alpha.receipt("beta", made[0], transfer=first)
    assert offers(out) == [("beta", tuple(made[OFFERS_PER_PEER:]))]


def test_a_large_artifact_has_its_own_offer_and_does_not_block_small_ones() -> None:
    alpha = ready("beta")
    big = [put_sized(alpha, f"checkpoint/big-{number}", number + 10, SMALL_BYTES + 1) for number in range(4)]
    small = alpha.accepted("checkpoint/small", 5)
    assert offers(alpha.effects) == [("beta", (big[0],)), ("beta", (big[1],)), ("beta", (small,))]


def test_one_transfer_at_a_time_is_kept_where_the_hosts_file_says_so() -> None:
    routing = Routing(max_concurrent_syncs=1, bandwidth_limit=Bandwidth(None))
    alpha = ready("beta", of=fleet(routing=routing))
    for number in range(3):
        put_sized(alpha, f"checkpoint/big-{number}", number + 10, SMALL_BYTES + 1)
    assert len(offers(alpha.effects)) == 1


# --- upload requests ---


def test_an_upload_request_is_answered_with_an_offer_of_the_held_digests() -> None:
    here, gone = record("npz/training/a", 5), record("npz/training/b", 6)
    alpha = ready().has(here, gone, holding("alpha", 5), places=[place("training/a", 5)])
    out = alpha.hears("beta", m.UploadRequest(44, (digest(5), digest(6), digest(7))))
    assert [(peer, offer.parcels, offer.answers) for peer, offer in sent(out, m.Offer)] == [
        ("beta", (OfferItem(here),), 44)
    ]
    assert len(out) == 1
    (upload,) = take(alpha, "beta")
    assert isinstance(upload, f.Upload)


def test_an_upload_request_for_unknown_digests_is_not_answered() -> None:
    assert ready().hears("beta", m.UploadRequest(44, (digest(5),))) == []


def test_upload_requests_cause_a_bounded_number_of_offers() -> None:
    """A peer that repeatedly requests everything must not exhaust our memory."""
    records = [
        replace(record(f"npz/training/{number}", number), size=SMALL_BYTES + number % 2) for number in range(200)
    ]
    alpha = ready().has(*records, *(holding("alpha", number) for number in range(200)))
    for again in range(20):
        alpha.hears("beta", m.UploadRequest(again, tuple(r.digest for r in records)))
    assert len(offers(alpha.effects)) == ASKED_PER_PEER
    alpha.tick(TAKE_MS_MAX)
    assert len(offers(alpha.hears("beta", m.UploadRequest(99, (digest(1), digest(2)))))) == 2


# --- the origin's copy after replication ---


def test_data_from_the_command_line_is_published_once_it_is_durable() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, watched=False)
    out = [effect for peer in ("beta", "gamma", "delta") for effect in alpha.receipt(peer, made)]
    (publish,) = only(out, f.Publish)
    assert publish.items == (named(made, "checkpoints/step-5"),)
    assert only(out, f.Release, f.Unlink) == []
    ended = alpha.done(e.Published(publish.op, ((made, place("checkpoints/step-5", 5)),)))
    assert only(ended, f.Release) == [f.Release((made,))]
    assert only(ended, f.Unlink) == [f.Unlink((private(5),))]
    assert alpha.catalog.places(digest(5)) == (place("checkpoints/step-5", 5),)


def test_the_private_copy_of_a_watched_file_is_deleted_once_it_is_durable() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    out = [effect for peer in ("beta", "gamma", "delta") for effect in alpha.receipt(peer, made)]
    assert f.Release((made,)) in out
    assert only(out, f.Unlink) == [f.Unlink((private(5),))]
    assert only(out, f.Publish) == []


def test_a_publication_that_fails_keeps_the_private_copy() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5, watched=False)
    out = [effect for peer in ("beta", "gamma", "delta") for effect in alpha.receipt(peer, made)]
    (publish,) = only(out, f.Publish)
    ended = alpha.done(e.Published(publish.op, (), ((made, "the folder cannot be written"),)))
    assert [report.event for report in only(ended, f.Report)] == ["not_published"]
    assert only(ended, f.Unlink) == []
    assert alpha.catalog.places(digest(5)) == (private(5),)


def test_the_private_copy_of_a_snapshot_is_the_artifact_and_stays() -> None:
    alpha = ready()
    made = alpha.accepted("game/alpha/games/x.db", 5, watched=False)
    out = [effect for peer in ("beta", "gamma", "delta") for effect in alpha.receipt(peer, made)]
    assert f.Release((made,)) in out
    assert only(out, f.Unlink, f.Publish) == []
    assert alpha.catalog.places(digest(5)) == (private(5),)


def test_many_identical_files_create_one_holding() -> None:
    alpha = Bench().boot().connect("beta", "gamma")
    stated = []
    for number in range(3):
        out = alpha.handle(replace(alpha.put(f"npz/alpha/{number}", 7), place=place(f"alpha/{number}", 7)))
        stated += [holding for commit in only(out, f.Commit) for holding in commit.batch.rows.holdings]
        alpha.settle()
    assert [(holding.digest, holding.present) for holding in stated] == [(digest(7), True)]


def test_a_session_is_not_idle_while_a_long_transfer_runs_in_either_direction(monkeypatch: pytest.MonkeyPatch) -> None:
    alpha = Bench().boot().connect("beta", "gamma")
    monkeypatch.setattr(type(alpha.core.members.swim), "session_peers", lambda _: ())
    alpha.accepted("checkpoint/checkpoints/sent", 9_000_000)
    take(alpha, "beta")
    take(alpha, "gamma")
    alpha.connect("delta", "zeta")
    alpha.offer("delta", record("checkpoint/checkpoints/received", 9_000_001, "delta"))
    (reserve,) = only(alpha.effects, f.Reserve)
    alpha.handle(e.Reserved(reserve.peer, reserve.transfer, ((),), ("",)))
    for _ in range(UNUSED_MS // 5_000 + 1):
        alpha.tick(5_000)
    assert {hangup.peer for hangup in only(alpha.effects, f.Hangup)} == {"zeta"}


def test_a_holder_is_asked_again_while_no_peer_has_space() -> None:
    """A full holder can still acknowledge a record whose content it has."""
    alpha = Bench().boot().connect("beta", "gamma", accepting=False)
    alpha.told("beta", record("file/other", 5), holding("beta", 5), holding("gamma", 5))
    made = alpha.accepted("file/x", 5, watched=False)
    alpha.has_already("gamma", made)
    alpha.done(e.Received("beta", m.Take(transfer_to(alpha, "beta"), (m.BUSY,), ((),))))
    for _ in range(10):
        alpha.tick()
    assert offered_to(alpha, made).count("beta") == 2
    alpha.has_already("beta", made)
    assert pending_of(alpha, made) is None
