"""Failures during a push: refusals, closed sessions, lost copies and late answers."""

from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Routing
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.transfers.outbound import BUSY_MS, RECEIPT_MS_MAX, REFUSED_MS, TAKE_MS_MAX
from protocol.values import Holding, Record
from tests.support.core.cores import (
    Bench,
    digest,
    fleet,
    holding,
    offered_to,
    offers,
    only,
    pending_of,
    sent,
    store_of,
    take,
    transfer_to,
)

NAME = "checkpoint/checkpoints/step-5"


def ready(*peers: str, **facts: Any) -> Bench:
    return Bench(**facts).boot().connect(*(peers or ("beta", "gamma", "delta")))


def refuse(alpha: Bench, peer: str, why: str) -> list[f.Effect]:
    return alpha.done(e.Received(peer, m.Take(transfer_to(alpha, peer), (why,), ((),))))


# --- refusals and failures ---


def test_a_refused_artifact_is_offered_to_the_next_store_at_once() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    out = refuse(alpha, first, "the disk of it is at its cap")
    (next_one,) = {"beta", "gamma", "delta"} - set(offered_to(alpha, made)[:2])
    assert [peer for peer, _ in offers(out)] == [next_one]


def test_a_store_that_refused_is_retried_only_after_a_delay() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    refuse(alpha, "beta", "the disk of beta is at its cap")
    alpha.tick(REFUSED_MS - 1)
    assert offered_to(alpha, made) == ["beta"]
    alpha.tick(1)
    assert offered_to(alpha, made) == ["beta", "beta"]


def test_a_busy_store_is_retried_soon_and_stays_a_target() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, second = offered_to(alpha, made)
    assert offers(refuse(alpha, first, m.BUSY)) == []
    alpha.tick(BUSY_MS)
    assert offered_to(alpha, made) == [first, second, first]


def test_a_store_that_answers_have_counts_once_its_holding_arrives() -> None:
    alpha = ready("beta", "gamma")
    made = alpha.accepted(NAME, 5)
    refuse(alpha, "beta", m.HAVE)
    alpha.told("beta", holding("beta", 5))
    alpha.receipt("gamma", made)
    assert pending_of(alpha, made) is None
    assert offered_to(alpha, made) == ["beta", "gamma"]


def test_an_earlier_holder_is_asked_first_and_counts_once_it_acknowledges() -> None:
    """It may have deleted the data with an older version, and its retraction may not have arrived yet."""
    alpha = ready()
    alpha.told("delta", holding("delta", 5))
    alpha.told("delta", holding("gamma", 5))
    made = alpha.accepted(NAME, 5, request=3)
    assert sorted(offered_to(alpha, made)) == ["delta", "gamma"]
    assert only(refuse(alpha, "delta", m.HAVE), f.Release) == []
    assert only(refuse(alpha, "gamma", m.HAVE), f.Release) == [f.Release((made,))]


def test_an_earlier_holder_that_deleted_the_data_receives_it_again() -> None:
    alpha = ready("beta", "gamma")
    alpha.told("beta", holding("beta", 5))
    made = alpha.accepted(NAME, 5)
    take(alpha, "beta")
    assert only(alpha.effects, f.Upload)
    assert pending_of(alpha, made) is not None


def test_an_undialable_store_without_a_session_delays_nothing() -> None:
    alpha = ready("beta", of=fleet(Host("alpha"), Host("beta"), Host("gamma"), Host("delta")))
    alpha.connect("gamma", address="")
    alpha.done(e.SessionDown("gamma", "it was cut"))
    made = alpha.accepted(NAME, 5)
    alpha.connect("delta")
    assert offered_to(alpha, made) == ["beta", "delta"]


def test_an_artifact_missing_from_a_receipt_is_offered_to_the_next_store() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    take(alpha, first)
    transfer = transfer_to(alpha, first)
    out = alpha.done(e.Received(first, m.Receipt(transfer, (), ((made.digest, "wrong bytes arrived"),))))
    assert len(offers(out)) == 1
    assert offers(out)[0][0] not in offered_to(alpha, made)[:2]


def test_wrong_bytes_trigger_a_rate_limited_rehash_of_our_files() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    found = []
    for why in ("the disk is full", "chunk 1 came with wrong bytes", "chunk 1 came with wrong bytes"):
        peer = offered_to(alpha, made)[-1]
        take(alpha, peer)
        out = alpha.done(e.Received(peer, m.Receipt(transfer_to(alpha, peer), (), ((made.digest, why),))))
        found.append(only(out, f.ReadAgain))
        alpha.tick(REFUSED_MS)
    assert found == [[], [f.ReadAgain(made.digest)], []]


def test_one_failure_in_a_batch_leaves_the_others_delivered() -> None:
    """The success of one item must not clear the others from the WAL."""
    alpha = ready("beta", "gamma")
    alpha.handle(alpha.put("checkpoint/a", 5))
    alpha.handle(alpha.put("checkpoint/b", 6))
    alpha.settle()
    one, other = alpha.core.ctx.current("checkpoint/a"), alpha.core.ctx.current("checkpoint/b")
    assert one is not None
    assert other is not None
    for peer in ("beta", "gamma"):
        transfer = transfer_to(alpha, peer)
        alpha.hears(peer, m.Take(transfer, ("", ""), ((), ())))
        alpha.receipt(peer, one, transfer=transfer)
    assert pending_of(alpha, one) is None
    left = pending_of(alpha, other)
    assert left is not None
    assert left.receipts == {}
    assert [r for release in only(alpha.effects, f.Release) for r in release.records] == [one]


def test_a_broken_upload_is_reported_and_moves_to_another_store() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    take(alpha, first)
    out = alpha.done(e.Uploaded(transfer_to(alpha, first), "connection reset"))
    assert [report.event for report in only(out, f.Report)] == ["push_failed"]
    assert len(offers(out)) == 1


@pytest.mark.parametrize("taken", [False, True])
def test_an_unanswered_offer_times_out(taken: bool) -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    if taken:
        take(alpha, "beta")
        alpha.done(e.Uploaded(transfer_to(alpha, "beta"), ""))
    patience = RECEIPT_MS_MAX if taken else TAKE_MS_MAX
    assert only(alpha.tick(patience - 1), f.Report) == []
    assert [report.event for report in only(alpha.tick(1), f.Report)] == ["push_failed"]
    alpha.tick(REFUSED_MS)
    assert offered_to(alpha, made) == ["beta", "beta"]


def test_a_closed_session_moves_its_offers_to_the_next_store() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    take(alpha, first)
    out = alpha.done(e.SessionDown(first, "it was killed"))
    assert len(offers(out)) == 1
    assert offers(out)[0][0] not in offered_to(alpha, made)[:2]


def test_an_artifact_stays_at_risk_until_the_only_session_returns() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    alpha.loses("beta")
    alpha.tick()
    pending = pending_of(alpha, made)
    assert pending is not None
    assert "eligible stores" in alpha.core.backlog.why(pending, alpha.core.backlog.pool_of(made))
    alpha.connect("beta")
    assert offered_to(alpha, made) == ["beta", "beta"]


def test_a_goodbye_closes_the_session() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    out = alpha.done(e.Received(first, m.Goodbye("nothing at risk")))
    assert f.Hangup(first, "it said goodbye") in out
    assert len(offers(out)) == 1


def test_copies_still_count_after_their_sessions_close() -> None:
    """A node that is down keeps its data, so a closed session alone triggers no repair."""
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    for peer in offered_to(alpha, made):
        alpha.receipt(peer, made)
    for peer in ("beta", "gamma"):
        alpha.loses(peer)
    alpha.tick()
    assert len(offered_to(alpha, made)) == 2


def without_its_copies(alpha: Bench) -> Record:
    """Kill beta and gamma, the holders of our artifact. Delta stays up and can take a copy."""
    made = alpha.accepted(NAME, 5)
    for peer in offered_to(alpha, made):
        alpha.receipt(peer, made)
    alpha.connect("delta", "epsilon")
    for peer in ("beta", "gamma"):
        alpha.loses(peer)
    return made


def swept(alpha: Bench, made: Record) -> list[str]:
    """Return the nodes to which a sweep offers this record."""
    alpha.tick()
    scan = only(alpha.effects, f.Scan)[-1]
    page = ((made, alpha.catalog.holdings(made.digest)),)
    return [peer for peer, _ in sent(alpha.done(e.Scanned(scan.op, page, last=True)), m.Offer)]


def test_copies_on_nodes_that_stay_down_are_repaired() -> None:
    alpha = ready("beta", "gamma")
    made = without_its_copies(alpha)
    alpha.now_ms += REPAIR_GRACE_MS
    assert sorted(swept(alpha, made)) == ["delta", "epsilon"]
    assert list(alpha.core.backlog.open) == [made.key]


def test_copies_on_nodes_that_left_are_repaired_after_the_grace_period() -> None:
    alpha = ready().connect("delta", "epsilon")
    made = alpha.accepted(NAME, 5)
    targets = offered_to(alpha, made)
    for peer in targets:
        alpha.receipt(peer, made)
    for peer in targets:
        alpha.hears(peer, m.Goodbye("nothing at risk"))
    alpha.now_ms += REPAIR_GRACE_MS
    assert sorted(swept(alpha, made)) == sorted({"beta", "gamma", "delta", "epsilon"} - set(targets))


def test_a_dead_nodes_copy_counts_while_a_shared_root_peer_is_alive() -> None:
    nfs = store_of("nfs")
    alpha = Bench().boot().connect("beta", "gamma", store=nfs).connect("delta")
    made = alpha.accepted(NAME, 5)
    alpha.told("beta", Holding("beta", nfs, made.digest, 1 << 60))
    alpha.has_already("beta", made)
    alpha.receipt("delta", made)
    alpha.loses("beta")
    alpha.now_ms += REPAIR_GRACE_MS
    assert len(alpha.core.backlog.receipts(made)) == 2
    assert swept(alpha, made) == []


def test_a_repair_is_settled_when_the_old_holders_return() -> None:
    alpha = ready("beta", "gamma")
    made = without_its_copies(alpha)
    alpha.now_ms += REPAIR_GRACE_MS
    swept(alpha, made)
    alpha.connect("beta", "gamma")
    assert alpha.core.backlog.open == {}


def test_a_wait_counts_only_live_holders_and_is_answered_when_they_return() -> None:
    alpha = ready("beta", "gamma")
    without_its_copies(alpha)
    alpha.now_ms += REPAIR_GRACE_MS
    assert only(alpha.done(e.Await(9, NAME, 2, 0, alpha.now_ms + 60_000)), f.Answer) == []
    before = len(alpha.effects)
    alpha.connect("beta", "gamma")
    (answer,) = only(alpha.effects[before:], f.Answer)
    assert (answer.request, answer.error, answer.copies) == (9, "", 2)


def test_a_large_backlog_is_replanned_for_a_new_peer_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.transfers.outbound.REPLANS_MAX", 3)
    alpha = Bench().boot()
    made = [alpha.accepted(f"npz/{number}", number) for number in range(1, 8)]
    alpha.connect("beta")
    for _ in range(3):
        alpha.tick()
    offered = [records for _, records in offers(alpha.effects)]
    assert [len(records) for records in offered] == [3, 3, 1]  # each comes from a separate event
    assert sorted(r.name for records in offered for r in records) == sorted(r.name for r in made)


def test_a_new_hosts_file_settles_the_backlog_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.replication.pending.RECOUNTS_PER_TICK", 3)
    alpha = ready("beta", "gamma")
    for number in range(1, 8):
        alpha.receipt("beta", alpha.accepted(f"npz/{number}", number))
    alpha.done(e.FleetChanged(fleet(routing=Routing(min_copies=1))))
    left = [len(alpha.core.backlog.open)]
    while left[-1]:
        alpha.tick()
        left.append(len(alpha.core.backlog.open))
    assert left == [4, 1, 0]


# --- late and unknown answers ---


@pytest.mark.parametrize(
    "message",
    [
        m.Take(99, ("",), ((),)),
        m.Take(99, (), ()),
        m.Receipt(99, ()),
        m.Receipt(99, (), ((digest(1), "why"),)),
    ],
)
def test_an_answer_to_an_unknown_transfer_changes_nothing(message: m.Message) -> None:
    alpha = ready()
    alpha.accepted(NAME, 5)
    assert alpha.done(e.Received("beta", message)) == []


def test_a_take_from_the_wrong_peer_changes_nothing() -> None:
    alpha = ready("beta")
    alpha.accepted(NAME, 5)
    alpha.connect("gamma")
    assert alpha.hears("gamma", m.Take(transfer_to(alpha, "beta"), ("",), ((),))) == []


def test_a_take_of_the_wrong_length_changes_nothing() -> None:
    alpha = ready("beta")
    alpha.accepted(NAME, 5)
    assert alpha.hears("beta", m.Take(transfer_to(alpha, "beta"), ("", ""), ((), ()))) == []


def test_the_end_of_an_unknown_upload_changes_nothing() -> None:
    alpha = ready()
    assert alpha.done(e.Uploaded(99, "")) == []
    assert alpha.done(e.Uploaded(99, "broken")) == []


def test_an_answer_after_the_session_closed_is_ignored() -> None:
    alpha = ready("beta")
    alpha.accepted(NAME, 5)
    alpha.done(e.SessionDown("beta", "gone"))
    assert take(alpha, "beta") == []


def test_transfers_of_two_runs_never_share_a_number() -> None:
    numbers = []
    for boot in (1, 2):
        alpha = ready("beta", boot=boot)
        alpha.accepted(NAME, 5)
        numbers.append(transfer_to(alpha, "beta"))
    assert numbers[0] != numbers[1]


def test_an_artifact_is_not_offered_again_until_its_running_upload_has_failed() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    take(alpha, "beta")
    alpha.told("beta", Holding("beta", store_of("beta"), made.digest, made.hlc, present=False))
    alpha.tick()
    assert offered_to(alpha, made) == ["beta"]
    alpha.done(e.Uploaded(transfer_to(alpha, "beta"), "the connection was reset"))
    alpha.tick(REFUSED_MS)
    assert offered_to(alpha, made) == ["beta", "beta"]


def test_an_artifact_is_offered_again_if_its_retraction_has_overtaken_its_receipt() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    take(alpha, "beta")
    transfer = transfer_to(alpha, "beta")
    stored = Holding("beta", store_of("beta"), made.digest, made.hlc)
    alpha.told("beta", stored._replace(seq=stored.seq + 1, present=False))
    alpha.done(e.Received("beta", m.Receipt(transfer, (stored,), ())))
    alpha.tick(REFUSED_MS)
    assert offered_to(alpha, made) == ["beta", "beta"]
