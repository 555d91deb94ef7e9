"""Receiving: reserve space, receive, publish and commit the holding, and only then send the receipt."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Routing
from protocol.transfers.inbound import ARRIVING_MAX, INCOMING_MAX
from protocol.transfers.outbound import RECEIPT_MS_MAX
from protocol.values import Batch, ChunkRange, Holding, OfferItem, Record, Rows, State
from tests.support.core.cores import (
    NOW,
    Bench,
    digest,
    fleet,
    holding,
    large,
    named,
    only,
    place,
    record,
    refusal,
    sent,
    store_of,
    takes,
)

NAME = "npz/training/a.npz"
PATH = "training/a.npz"


def ready(*peers: str, **facts: Any) -> Bench:
    return Bench(**facts).boot().connect(*(peers or ("beta", "gamma")))


# --- from the offer to the receipt ---


def test_space_is_reserved_before_any_data_is_requested() -> None:
    alpha, made = ready(), record(NAME, 5)
    assert alpha.offer("beta", made) == [f.Reserve("beta", 7, (OfferItem(made),), frozenset({made.digest}))]


def test_after_the_reservation_the_take_lists_the_missing_ranges() -> None:
    alpha, made, other = ready(), record(NAME, 5), record("npz/training/b.npz", 6)
    alpha.offer("beta", made, other)
    gaps = (ChunkRange(2, 3), ChunkRange(9, 1))
    out = alpha.handle(e.Reserved("beta", 7, ((), gaps), ("", "")))
    assert out == [f.Send("beta", m.Take(7, ("", ""), ((), gaps)))]


def test_received_data_is_published_at_its_path() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.told("beta", made)
    assert alpha.arrives("beta", made) == [f.Publish(1, (named(made, PATH),))]


def test_an_unknown_record_is_committed_before_its_file_is_published() -> None:
    """After a crash between the two, the next scan would take the file for a user's new version."""
    alpha, made = ready(), record(NAME, 5)
    alpha.offer("beta", made)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    (commit,) = alpha.handle(e.Arrived("beta", 7, (made,)))
    assert isinstance(commit, f.Commit)
    assert commit.batch == Batch(Rows((made,)))
    assert only(alpha.settle(), f.Publish) == [f.Publish(1, (named(made, PATH),))]


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_a_live_snapshot_is_committed_with_its_location_before_the_receipt(is_in_flight: bool) -> None:
    alpha = ready()
    made = record(f"spore-index/game/beta/live.db/{0:016x}/{0:08x}", 5, meta=(("pages", "sqlite"),))
    alpha.offer("beta", made)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    if is_in_flight:
        alpha.hears("gamma", m.RowsMessage(Rows((made,))))
    (publish,) = alpha.handle(e.Arrived("beta", 7, (made,)))
    stored = alpha.published_at(publish.items[0])
    (commit,) = alpha.handle(e.Published(publish.op, ((made, stored),)))
    assert (commit.batch.rows.records, len(commit.batch.places)) == ((made,), 1)
    assert sent(alpha.settle(), m.Receipt)


def test_a_file_whose_record_cannot_be_committed_is_not_published_and_the_sender_learns_why() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.offer("beta", made)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    alpha.handle(e.Arrived("beta", 7, (made,)))
    out = alpha.fail() + alpha.settle()
    assert only(out, f.Publish) == []
    (receipt,) = [receipt for _, receipt in sent(out, m.Receipt)]
    assert receipt.failed == ((made.digest, "its record could not be written"),)


def test_a_published_file_becomes_a_holding_that_is_announced_only_after_its_commit() -> None:
    alpha, made = ready(), record(NAME, 5)
    (publish,) = only(alpha.arrives("beta", made), f.Publish)
    (commit,) = alpha.handle(e.Published(publish.op, ((made, place(PATH, 5)),)))
    assert isinstance(commit, f.Commit)
    (held,) = commit.batch.rows.holdings
    expected = Holding("alpha", store_of("alpha"), digest(5), held.seq)
    assert commit.batch == Batch(Rows((), (expected,)), (place(PATH, 5),))


def arrived_before_its_record_is_written() -> tuple[Bench, Record]:
    alpha, made = ready(), record(NAME, 5)
    alpha.handle(e.Received("beta", m.RowsMessage(Rows((made,)))))
    alpha.handle(e.Received("beta", m.Offer(7, (OfferItem(made),))))
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    (waiting,) = alpha.handle(e.Arrived("beta", 7, (made,)))
    assert isinstance(waiting, f.Commit)
    assert not waiting.batch
    return alpha, made


def test_data_that_overtakes_its_record_waits_and_the_record_is_committed_once() -> None:
    alpha, made = arrived_before_its_record_is_written()
    assert alpha.settle() == [f.Publish(1, (named(made, PATH),))]


def test_data_is_not_published_until_a_failed_commit_of_its_record_is_repeated() -> None:
    alpha, made = arrived_before_its_record_is_written()
    out = alpha.fail()
    assert only(out, f.Publish) == []
    assert [commit.batch for commit in only(out, f.Commit)] == [Batch(Rows((made,)))]
    assert len(only(alpha.settle(), f.Publish)) == 1


def test_the_receipt_goes_to_the_sender_and_the_rows_to_the_others_once_the_holding_is_written() -> None:
    alpha, made = ready(), record(NAME, 5)
    (publish,) = only(alpha.arrives("beta", made), f.Publish)
    (commit,) = only(alpha.handle(e.Published(publish.op, ((made, place(PATH, 5)),))), f.Commit)
    rows = commit.batch.rows
    out = alpha.settle()
    assert sorted(map(repr, out)) == sorted(
        map(
            repr,
            [
                f.Send("beta", m.Receipt(7, rows.holdings)),
                f.Unreserve("beta", 7),
                f.Send("gamma", m.RowsMessage(rows)),
            ],
        )
    )


def test_a_receipt_is_never_sent_before_the_commit() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.arrives("beta", made)
    alpha.handle(e.Published(1, ((made, place(PATH, 5)),)))
    alpha.now_ms += 1_000
    alpha.handle(e.Timer("tick"))
    assert sent(alpha.effects, m.Receipt) == []
    alpha.settle()
    assert len(sent(alpha.effects, m.Receipt)) == 1


def test_a_holding_that_could_not_be_written_is_no_receipt() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.arrives("beta", made)
    alpha.handle(e.Published(1, ((made, place(PATH, 5)),)))
    out = alpha.fail()
    (receipt,) = [receipt for _, receipt in sent(out, m.Receipt)]
    assert receipt.holdings == ()
    assert [failed for failed, _ in receipt.failed] == [made.digest]
    assert not alpha.core.ctx.holds(made.digest)


def test_the_receipt_lists_missing_items_with_their_reasons() -> None:
    alpha = ready()
    good, bad, never = (record(f"npz/training/{at}", at) for at in (5, 6, 7))
    alpha.offer("beta", good, bad, never)
    alpha.handle(e.Reserved("beta", 7, ((),) * 3, ("",) * 3))
    (publish,) = only(alpha.done(e.Arrived("beta", 7, (good,), ((bad, "beta sent wrong bytes"),))), f.Publish)
    out = alpha.done(e.Published(publish.op, ((good, place("training/5", 5)),)))
    (receipt,) = [receipt for _, receipt in sent(out, m.Receipt)]
    assert [h.digest for h in receipt.holdings] == [good.digest]
    assert dict(receipt.failed) == {bad.digest: "beta sent wrong bytes", never.digest: "the stream ended without it"}


def test_a_publication_that_fails_is_no_holding() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.arrives("beta", made)
    out = alpha.done(e.Published(1, (), ((made, "input/output error"),)))
    (receipt,) = [receipt for _, receipt in sent(out, m.Receipt)]
    assert (receipt.holdings, dict(receipt.failed)) == ((), {made.digest: "input/output error"})
    assert [report.event for report in only(out, f.Report)] == ["not_published"]


def test_data_listed_twice_in_an_offer_is_transferred_once() -> None:
    alpha = ready()
    one, other = record(NAME, 5), record("npz/training/b.npz", 5)
    (reserve,) = alpha.offer("beta", one, other)
    assert isinstance(reserve, f.Reserve)
    assert reserve.parcels == (OfferItem(one),)
    (take,) = takes(alpha.handle(e.Reserved("beta", 7, ((),), ("",))))
    assert take.refused == ("", m.BUSY)


def test_the_reply_is_aligned_with_the_offer_when_some_are_refused() -> None:
    offered = [record(f"npz/training/{at}", at) for at in (5, 6, 7, 8)]
    alpha = ready().has(holding("alpha", 6), offered[1])
    (reserve,) = only(alpha.offer("beta", *offered), f.Reserve)
    assert [item.record for item in reserve.parcels] == [offered[0], offered[2], offered[3]]
    gap = (ChunkRange(1, 1),)
    (take,) = takes(alpha.handle(e.Reserved("beta", 7, ((), (), gap), ("", "no room", ""))))
    assert take == m.Take(7, ("", m.HAVE, "no room", ""), ((), (), (), gap))


# --- refusals ---


def test_a_lack_of_disk_space_refuses_the_offer_and_releases_the_reservation() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.offer("beta", made)
    out = alpha.handle(e.Reserved("beta", 7, ((),), ("no room for 1,005 bytes",)))
    assert out == [f.Send("beta", m.Take(7, ("no room for 1,005 bytes",), ((),))), f.Unreserve("beta", 7)]
    assert alpha.offer("gamma", made, transfer=8) != []  # it no longer counts as arriving


def test_a_node_at_its_cap_refuses_replicas() -> None:
    alpha = Bench(of=fleet(routing=Routing(max_disk_usage_percent=50))).boot(accepting=False).connect("beta")
    assert "at its cap" in refusal(alpha.offer("beta", record(NAME, 5)))


def test_an_excluded_node_refuses_every_offer_and_fetches_nothing() -> None:
    of = fleet(Host("alpha", address="alpha:7946", excluded=True))
    alpha, made = ready(of=of), record("model/models/a.pth", 5)
    assert "excluded" in refusal(alpha.offer("beta", made))
    out = alpha.told("beta", made, holding("beta", 5)) + alpha.tick(60_000)
    assert only(out, f.Reserve) == []
    assert sent(out, m.UploadRequest) == []


def test_a_leaving_node_refuses_offers() -> None:
    alpha = ready()
    alpha.accepted("checkpoint/a", 9)  # something to push, so that it does not leave at once
    alpha.done(e.Flush(1, NOW + 8_000, leave=True))
    assert refusal(alpha.offer("beta", record(NAME, 5))) == m.LEAVING


@pytest.mark.parametrize(
    ("made", "why"),
    [
        (record("unheard/of", 5), "not in the hosts file"),
        (record("spore/revoked/gamma", 5), "not in the hosts file"),
        (record(NAME, 5, state=State.DELETED), "deleted"),
        (record("game/gamma/x.db", 5), "does not belong to beta"),
        (record("game/beta", 5), "does not belong to beta"),
        (record("game/alpha/.spore/store", 5, origin="alpha"), "does not belong"),
        (record("npz/peers/gamma/x", 5), "does not belong"),
        (record("game/beta/" + "/".join(["x" * 200] * 5) + "y" * 10, 5), "does not belong"),
    ],
    ids=lambda value: value.name[:24] if isinstance(value, Record) else "",
)
def test_a_version_that_policy_forbids_is_refused_with_the_reason(made: Record, why: str) -> None:
    alpha = ready()
    assert why in refusal(alpha.offer("beta", made))


def test_a_deleted_version_is_refused() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.told("gamma", replace(record(NAME, 0, at_ms=NOW + 1), state=State.DELETED, size=0))
    assert "deleted" in refusal(alpha.offer("beta", made))


def test_held_data_is_answered_with_have_and_its_holding() -> None:
    alpha, made = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)]), record(NAME, 5)
    out = alpha.offer("beta", made)
    assert out == [
        f.Send("beta", m.RowsMessage(Rows(holdings=(holding("alpha", 5),)))),
        f.Send("beta", m.Take(7, (m.HAVE,), ((),))),
    ]


def test_held_data_is_not_acknowledged_while_the_store_is_failing() -> None:
    alpha, made = ready().has(record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)]), record(NAME, 5)
    alpha.done(e.DiskChanged(False, False, 0, 0, trouble=True))
    assert refusal(alpha.offer("beta", made)) == "the disk of alpha does not take writes"
    alpha.done(e.DiskChanged(True, True, 100, 10))
    assert refusal(alpha.offer("beta", made, transfer=8)) == m.HAVE


@pytest.mark.parametrize("trouble", [False, True])
def test_a_forwarded_query_is_answered_only_while_the_store_works(trouble: bool) -> None:
    alpha = ready().has(made := record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.done(e.DiskChanged(False, False, 100, 10, trouble=trouble))
    out = alpha.done(e.Received("beta", m.IndirectQuery("gamma", "alpha", (made.key,), answer=False)))
    assert len(sent(out, m.IndirectQuery)) == (0 if trouble else 1)


def test_a_receipt_confirms_nothing_if_the_store_failed_during_the_commit() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.told("beta", made)
    alpha.arrives("beta", made)
    alpha.handle(e.Published(1, ((made, place(PATH, 5)),), ()))
    alpha.handle(e.DiskChanged(False, False, 0, 0, trouble=True))
    ((_, receipt),) = sent(alpha.settle(), m.Receipt)
    assert (receipt.holdings, receipt.failed) == ((), ((made.digest, "the disk of alpha does not take writes"),))


def test_adopt_does_not_rely_on_a_copy_in_a_failing_store() -> None:
    alpha = ready().has(made := record(NAME, 5), holding("alpha", 5), places=[place(PATH, 5)])
    alpha.done(e.DiskChanged(False, False, 0, 0, trouble=True))
    for event in (e.Adopt(1, made, f.Inline(b"content")), e.AdoptRecords(2, (made,))):
        (answer,) = only(alpha.done(event), f.Answer)
        assert "storage is failing" in answer.error


def test_data_held_under_another_name_is_answered_once_this_record_is_committed() -> None:
    """The answer counts as a receipt, and data is kept only while one of our records references it."""
    alpha, other = ready(), record("npz/training/b.npz", 5)
    alpha.holds_from("beta", record(NAME, 5))
    assert takes(alpha.offer("beta", other, transfer=8)) == []
    assert [take.refused for take in takes(alpha.settle())] == [(m.HAVE,)]
    assert alpha.catalog.record(other.key) == other


def test_data_held_under_another_name_is_refused_if_this_record_cannot_be_committed() -> None:
    alpha, other = ready(), record("npz/training/b.npz", 5)
    alpha.holds_from("beta", record(NAME, 5))
    alpha.handle(e.Received("beta", m.Offer(8, (OfferItem(other),))))
    assert "could not be written" in refusal(alpha.fail())


def test_data_that_a_shared_root_peer_holds_counts_as_held() -> None:
    of = fleet(*(Host(name, address=f"{name}:7946", nfs_group="alpha") for name in ("alpha", "beta")))
    shared = store_of("nfs")
    alpha = Bench(of=of, store=shared).boot().connect("beta", store=shared).connect("gamma")
    alpha.told("beta", record(NAME, 5, origin="gamma"), holding("beta", 5, store=shared))
    out = alpha.offer("gamma", record(NAME, 5, origin="gamma"))
    assert takes(out) == [m.Take(7, (m.HAVE,), ((),))]
    assert sent(out, m.RowsMessage) == [("gamma", m.RowsMessage(Rows(holdings=(holding("beta", 5, store=shared),))))]


def test_data_arriving_from_another_peer_is_answered_with_busy() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.offer("beta", made)
    assert refusal(alpha.offer("gamma", made, transfer=8)) == m.BUSY


def test_a_repeated_offer_is_answered_once() -> None:
    alpha, made = ready(), record(NAME, 5)
    assert only(alpha.offer("beta", made), f.Reserve)
    assert alpha.offer("beta", made) == []


# --- bounds ---


def test_concurrent_transfers_are_bounded() -> None:
    alpha = ready()
    for number in range(INCOMING_MAX):
        assert only(alpha.offer("beta", record(f"npz/{number}", number + 10), transfer=number + 1), f.Reserve)
    assert refusal(alpha.offer("beta", record(NAME, 5), transfer=1_000)) == m.BUSY
    alpha.handle(e.Reserved("beta", 1, ((),), ("no room",)))
    assert only(alpha.offer("beta", record(NAME, 5), transfer=1_001), f.Reserve)


@pytest.mark.costly
def test_arriving_digests_are_bounded() -> None:
    alpha = ready()
    in_each = 1_000
    for number in range(ARRIVING_MAX // in_each):
        batch = [record(f"npz/{number}/{at}", number * in_each + at + 10) for at in range(in_each)]
        assert only(alpha.offer("beta", *batch, transfer=number + 1), f.Reserve)
    assert refusal(alpha.offer("beta", record(NAME, 5), transfer=1_000)) == m.BUSY


def test_the_fetch_queue_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The sweep finds the rest again."""
    monkeypatch.setattr("protocol.transfers.inbound.WANTED_MAX", 20)
    alpha = ready("beta")
    numbers = range(10, 50)
    alpha.told("beta", *(large(f"model/{at}", at) for at in numbers), *(holding("beta", at) for at in numbers))
    assert len(alpha.core.inbound.wanted) == 20


def test_refetches_of_lost_data_respect_the_same_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.transfers.inbound.WANTED_MAX", 20)
    numbers = range(10, 50)
    lost = [place(f"lost/{at}", at) for at in numbers]
    alpha = Bench().boot().has(*(record(f"model/{at}", at) for at in numbers), places=lost)
    alpha.has(*(holding("alpha", at) for at in numbers))
    for gone in lost:
        alpha.done(e.Withdrawn(gone, "the disk was cleaned"))
    assert len(alpha.core.inbound.wanted) == 20


def test_after_a_session_closes_another_peer_may_send_the_same_data() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.offer("beta", made)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    assert f.Unreserve("beta", 7) in alpha.done(e.SessionDown("beta", "it was killed"))
    assert only(alpha.offer("gamma", made, transfer=8), f.Reserve)


# --- late and unknown ---


def test_space_reserved_for_an_unknown_transfer_is_released() -> None:
    assert ready().handle(e.Reserved("beta", 99, ((),), ("",))) == [f.Unreserve("beta", 99)]


def test_bytes_of_an_unknown_transfer_are_left_in_staging() -> None:
    alpha = ready()
    assert alpha.handle(e.Arrived("beta", 99, (record(NAME, 5),))) == []


def test_bytes_that_were_not_agreed_to_are_not_published() -> None:
    alpha, made = ready(), record(NAME, 5)
    alpha.offer("beta", made)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    out = alpha.handle(e.Arrived("beta", 7, (record("npz/training/other", 6),)))
    assert only(out, f.Publish) == []
    (receipt,) = [receipt for _, receipt in sent(out, m.Receipt)]
    assert [failed for failed, _ in receipt.failed] == [made.digest]


def test_a_record_from_the_stream_never_replaces_the_one_agreed_to() -> None:
    """The stream names the same data differently, and the offered record is published."""
    alpha, made = ready(), record(NAME, 5)
    alpha.offer("beta", made)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    (publish,) = only(alpha.done(e.Arrived("beta", 7, (record("npz/training/other", 5),))), f.Publish)
    assert [item.record for item in publish.items] == [made]


# --- senders that fail ---


def accepts(alpha: Bench, peer: str, made: Record, transfer: int) -> list[f.Effect]:
    """Have alpha accept a peer's offer and reserve space, without any data arriving."""
    out = alpha.offer(peer, made, transfer=transfer)
    return out + alpha.handle(e.Reserved(peer, transfer, ((),), ("",)))


def test_a_repeated_offer_replaces_the_one_that_failed_at_its_sender() -> None:
    alpha, made = ready("beta", "gamma"), record(NAME, 5)
    accepts(alpha, "beta", made, 7)
    again = accepts(alpha, "beta", made, 8)
    assert f.Unreserve("beta", 7) in again
    assert sent(again, m.Take) == [("beta", m.Take(8, ("",), ((),)))]


def test_an_offer_of_another_peer_replaces_nothing() -> None:
    alpha, made = ready("beta", "gamma"), record(NAME, 5)
    accepts(alpha, "beta", made, 7)
    out = alpha.offer("gamma", made, transfer=7)
    assert sent(out, m.Take) == [("gamma", m.Take(7, (m.BUSY,), ((),)))]
    assert only(out, f.Unreserve) == []


def test_a_repeated_offer_does_not_interrupt_a_publication() -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.arrives("beta", made, transfer=7)
    assert only(alpha.offer("beta", made, transfer=8), f.Unreserve) == []


def test_an_upload_that_never_starts_times_out_and_its_sender_is_notified() -> None:
    alpha, made = ready("beta", "gamma"), record(NAME, 5)
    accepts(alpha, "beta", made, 7)
    assert only(alpha.tick(RECEIPT_MS_MAX), f.Unreserve) == []
    out = alpha.tick()
    assert f.Unreserve("beta", 7) in out
    assert sent(out, m.Receipt) == [("beta", m.Receipt(7, (), ((made.digest, "the stream ended without it"),)))]
    assert sent(accepts(alpha, "gamma", made, 7), m.Take) == [("gamma", m.Take(7, ("",), ((),)))]
