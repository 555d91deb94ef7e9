"""The replica pushes and something fails: refusals, ended sessions, lost copies and late answers."""

from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Routing
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.maintenance.sweep import FIRST_MS
from protocol.transfers.outbound import BUSY_MS, RECEIPT_MS_MAX, REFUSED_MS, TAKE_MS_MAX
from protocol.values import Holding, Record
from tests.support.cores import (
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


def test_a_refusal_sends_it_to_the_next_store_at_once() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    out = refuse(alpha, first, "the disk of it is at its cap")
    (next_one,) = {"beta", "gamma", "delta"} - set(offered_to(alpha, made)[:2])
    assert [peer for peer, _ in offers(out)] == [next_one]


def test_who_refused_is_asked_again_later_and_not_before() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    refuse(alpha, "beta", "the disk of beta is at its cap")
    alpha.tick(REFUSED_MS - 1)
    assert offered_to(alpha, made) == ["beta"]
    alpha.tick(1)
    assert offered_to(alpha, made) == ["beta", "beta"]


def test_a_busy_store_is_asked_again_soon_and_keeps_its_seat() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, second = offered_to(alpha, made)
    assert offers(refuse(alpha, first, m.BUSY)) == []
    alpha.tick(BUSY_MS)
    assert offered_to(alpha, made) == [first, second, first]


def test_a_store_that_has_it_already_says_so_and_counts_once_its_statement_is_here() -> None:
    alpha = ready("beta", "gamma")
    made = alpha.accepted(NAME, 5)
    refuse(alpha, "beta", m.HAVE)
    alpha.told("beta", holding("beta", 5))
    alpha.receipt("gamma", made)
    assert pending_of(alpha, made) is None
    assert offered_to(alpha, made) == ["beta", "gamma"]


def test_who_had_the_bytes_before_they_were_accepted_is_asked_first_and_counts_once_it_says_so_again() -> None:
    """It may have let them go with an older version, and that may not be known here yet."""
    alpha = ready()
    alpha.told("delta", holding("delta", 5))
    alpha.told("delta", holding("gamma", 5))
    made = alpha.accepted(NAME, 5, request=3)
    assert sorted(offered_to(alpha, made)) == ["delta", "gamma"]
    assert only(refuse(alpha, "delta", m.HAVE), f.Release) == []
    assert only(refuse(alpha, "gamma", m.HAVE), f.Release) == [f.Release((made,))]


def test_who_had_the_bytes_and_let_them_go_gets_them_again() -> None:
    alpha = ready("beta", "gamma")
    alpha.told("beta", holding("beta", 5))
    made = alpha.accepted(NAME, 5)
    take(alpha, "beta")
    assert only(alpha.effects, f.Upload)
    assert pending_of(alpha, made) is not None


def test_a_store_that_cannot_be_dialled_and_does_not_dial_keeps_nothing_waiting() -> None:
    alpha = ready("beta", of=fleet(Host("alpha"), Host("beta"), Host("gamma"), Host("delta")))
    alpha.connect("gamma", address="")
    alpha.done(e.SessionDown("gamma", "it was cut"))
    made = alpha.accepted(NAME, 5)
    alpha.connect("delta")
    assert offered_to(alpha, made) == ["beta", "delta"]


def test_what_a_receipt_leaves_out_is_offered_to_the_next_store() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    take(alpha, first)
    transfer = transfer_to(alpha, first)
    out = alpha.done(e.Received(first, m.Receipt(transfer, (), ((made.digest, "wrong bytes arrived"),))))
    assert len(offers(out)) == 1
    assert offers(out)[0][0] not in offered_to(alpha, made)[:2]


def test_when_wrong_bytes_arrived_our_files_are_read_again_once_in_a_while() -> None:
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
    """The log of pending work was cleared after any item succeeded."""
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


def test_an_upload_that_breaks_off_is_reported_and_goes_elsewhere() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    take(alpha, first)
    out = alpha.done(e.Uploaded(transfer_to(alpha, first), "connection reset"))
    assert [report.event for report in only(out, f.Report)] == ["push_failed"]
    assert len(offers(out)) == 1


@pytest.mark.parametrize("taken", [False, True])
def test_an_offer_that_is_never_answered_is_given_up(taken: bool) -> None:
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


def test_the_end_of_a_session_sends_what_it_had_to_the_next_store() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    take(alpha, first)
    out = alpha.done(e.SessionDown(first, "it was killed"))
    assert len(offers(out)) == 1
    assert offers(out)[0][0] not in offered_to(alpha, made)[:2]


def test_the_end_of_the_only_session_leaves_it_at_risk_until_it_is_back() -> None:
    alpha = ready("beta")
    made = alpha.accepted(NAME, 5)
    alpha.loses("beta")
    alpha.tick()
    pending = pending_of(alpha, made)
    assert pending is not None
    assert "eligible stores" in alpha.core.backlog.why(pending, alpha.core.backlog.pool_of(made))
    alpha.connect("beta")
    assert offered_to(alpha, made) == ["beta", "beta"]


def test_a_goodbye_is_the_end_of_a_session() -> None:
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    first, _ = offered_to(alpha, made)
    out = alpha.done(e.Received(first, m.Goodbye("nothing at risk")))
    assert f.Hangup(first, "it said goodbye") in out
    assert len(offers(out)) == 1


def test_two_copies_lost_with_their_sessions_are_still_two_copies() -> None:
    """A node that is away keeps what it has: nothing is sent again because a session ended."""
    alpha = ready()
    made = alpha.accepted(NAME, 5)
    for peer in offered_to(alpha, made):
        alpha.receipt(peer, made)
    for peer in ("beta", "gamma"):
        alpha.loses(peer)
    alpha.tick()
    assert len(offered_to(alpha, made)) == 2


def without_its_copies(alpha: Bench) -> Record:
    """Of an artifact of ours that beta and gamma have, both are killed; delta is there and may have it too."""
    made = alpha.accepted(NAME, 5)
    for peer in offered_to(alpha, made):
        alpha.receipt(peer, made)
    alpha.connect("delta", "epsilon")
    for peer in ("beta", "gamma"):
        alpha.loses(peer)
    return made


def swept(alpha: Bench, made: Record) -> list[str]:
    """Whom a sweep over this record makes us offer it to."""
    alpha.tick()
    scan = only(alpha.effects, f.Scan)[-1]
    page = ((made, alpha.catalog.holdings(made.digest)),)
    return [peer for peer, _ in sent(alpha.done(e.Scanned(scan.op, page, last=True)), m.Offer)]


def test_copies_of_nodes_that_are_away_for_long_are_made_anew() -> None:
    alpha = ready("beta", "gamma")
    made = without_its_copies(alpha)
    alpha.now_ms += REPAIR_GRACE_MS
    assert sorted(swept(alpha, made)) == ["delta", "epsilon"]
    assert list(alpha.core.backlog.open) == [made.key]


def test_copies_of_nodes_that_left_are_made_anew_at_the_next_sweep() -> None:
    alpha = ready().connect("delta", "epsilon")
    made = alpha.accepted(NAME, 5)
    targets = offered_to(alpha, made)
    for peer in targets:
        alpha.receipt(peer, made)
    for peer in targets:
        alpha.hears(peer, m.Goodbye("nothing at risk"))
    alpha.now_ms += FIRST_MS
    assert sorted(swept(alpha, made)) == sorted({"beta", "gamma", "delta", "epsilon"} - set(targets))


def test_a_copy_of_a_dead_node_counts_while_a_mate_of_its_store_is_there() -> None:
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


def test_what_was_owed_because_its_copies_were_away_is_settled_when_they_are_back() -> None:
    alpha = ready("beta", "gamma")
    made = without_its_copies(alpha)
    alpha.now_ms += REPAIR_GRACE_MS
    swept(alpha, made)
    alpha.connect("beta", "gamma")
    assert alpha.core.backlog.open == {}


def test_a_wait_counts_the_copies_of_nodes_that_are_there_and_is_answered_when_they_are_back() -> None:
    alpha = ready("beta", "gamma")
    without_its_copies(alpha)
    alpha.now_ms += REPAIR_GRACE_MS
    assert only(alpha.done(e.Await(9, NAME, 2, 0, alpha.now_ms + 60_000)), f.Answer) == []
    before = len(alpha.effects)
    alpha.connect("beta", "gamma")
    (answer,) = only(alpha.effects[before:], f.Answer)
    assert (answer.request, answer.error, answer.copies) == (9, "", 2)


def test_a_peer_that_comes_to_many_debts_is_planned_for_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.transfers.outbound.REPLANS_MAX", 3)
    alpha = Bench().boot()
    made = [alpha.accepted(f"npz/{number}", number) for number in range(1, 8)]
    alpha.connect("beta")
    for _ in range(3):
        alpha.tick()
    offered = [records for _, records in offers(alpha.effects)]
    assert [len(records) for records in offered] == [3, 3, 1]  # each of them follows from an event of its own
    assert sorted(r.name for records in offered for r in records) == sorted(r.name for r in made)


def test_debts_that_a_new_hosts_file_settles_are_settled_in_bounded_steps(monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_take_from_another_than_was_offered_changes_nothing() -> None:
    alpha = ready("beta")
    alpha.accepted(NAME, 5)
    alpha.connect("gamma")
    assert alpha.hears("gamma", m.Take(transfer_to(alpha, "beta"), ("",), ((),))) == []


def test_a_take_of_another_length_than_the_offer_changes_nothing() -> None:
    alpha = ready("beta")
    alpha.accepted(NAME, 5)
    assert alpha.hears("beta", m.Take(transfer_to(alpha, "beta"), ("", ""), ((), ()))) == []


def test_the_end_of_an_unknown_upload_changes_nothing() -> None:
    alpha = ready()
    assert alpha.done(e.Uploaded(99, "")) == []
    assert alpha.done(e.Uploaded(99, "broken")) == []


def test_an_answer_of_an_ended_session_is_void() -> None:
    alpha = ready("beta")
    alpha.accepted(NAME, 5)
    alpha.done(e.SessionDown("beta", "gone"))
    assert take(alpha, "beta") == []


def test_transfers_of_two_lives_never_share_a_number() -> None:
    numbers = []
    for boot in (1, 2):
        alpha = ready("beta", boot=boot)
        alpha.accepted(NAME, 5)
        numbers.append(transfer_to(alpha, "beta"))
    assert numbers[0] != numbers[1]
