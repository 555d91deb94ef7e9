"""Commands and faults that overlap on one node. The simulator's scenario `safety` found each of these cases."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Kind
from protocol.placement.ranking import CandidateTable, PlacementCandidate, durable, unranked
from protocol.values import CONFLICT_OF, Holding, OfferItem
from tests.support.core.cores import (
    NOW,
    Bench,
    digest,
    fleet,
    hello,
    holding,
    large,
    member,
    offered_to,
    only,
    pending_of,
    place,
    private,
    record,
    refusal,
    sent,
    store_of,
    take,
    transfer_to,
)

NAME = "npz/training/a.npz"


def connected(**settings: object) -> Bench:
    return Bench(of=fleet(**settings)).boot().connect("beta", "gamma", "delta")


def test_undoing_a_drain_counts_the_own_copy_again() -> None:
    alpha, held = connected(), record(NAME, 1)
    alpha.has(held, holding("alpha", 1), holding("gamma", 1), places=[private(1)])
    (scan,) = only(alpha.done(e.Drain(1, 0, NOW + 60_000)), f.Scan)
    alpha.done(e.Scanned(scan.op, *alpha.catalog.scan(scan.after, scan.limit)))
    assert pending_of(alpha, held) is not None
    alpha.done(e.Drain(2, 0, 0, undo=True))
    assert pending_of(alpha, held) is None


def test_undoing_a_drain_does_not_end_a_preemption_notice() -> None:
    alpha = connected()
    for event in (e.Drain(1, 0, NOW + 60_000), e.Notice(NOW + 60_000, ""), e.Drain(2, 0, 0, undo=True)):
        alpha.done(event)
    assert refusal(alpha.offer("beta", record(NAME, 1))) == m.LEAVING


def test_withdrawing_a_notice_does_not_end_a_drain() -> None:
    alpha = connected()
    for event in (e.Notice(NOW + 60_000, ""), e.Drain(1, 0, NOW + 60_000), e.Notice(0, "")):
        alpha.done(event)
    assert refusal(alpha.offer("beta", record(NAME, 1))) == m.LEAVING


def test_uploads_abandoned_for_a_notice_are_retracted_once_it_is_withdrawn() -> None:
    alpha = connected()
    made = alpha.accepted(NAME, 1)
    peer = offered_to(alpha, made)[0]
    alpha.done(e.Notice(NOW + 60_000, ""))
    transfer = transfer_to(alpha, peer)
    take(alpha, peer)
    alpha.core.outbound.abandon(peer, transfer, "it cannot end in time")
    assert sent(alpha.tick(), m.Unreachable) == []
    alpha.done(e.Notice(0, ""))
    assert (peer, m.Unreachable(transfer)) in sent(alpha.tick(), m.Unreachable)


def test_a_get_that_fails_does_not_let_a_second_fetch_of_the_same_bytes_begin() -> None:
    alpha, weights = connected(), large(NAME, 1)
    alpha.told("beta", weights, holding("beta", 1))
    assert only(alpha.done(e.Received("beta", m.Offer(7, (OfferItem(weights),), pull=True))), f.Reserve)
    (reserve,) = only(alpha.done(e.Want(1, weights)), f.Reserve)
    (answer,) = only(alpha.done(e.Reserved("alpha", reserve.transfer, ((),), ("no room",))), f.Answer)
    assert answer.error
    assert only(alpha.done(e.Received("gamma", m.Offer(8, (OfferItem(weights),), pull=True))), f.Reserve) == []


@pytest.mark.parametrize("origin", ["alpha", "beta"])
def test_a_repair_ends_when_the_own_copy_is_gone(origin: str) -> None:
    alpha, held = connected(), record(NAME, 1, origin=origin)
    alpha.has(held, holding("alpha", 1), places=[private(1)])
    alpha.core.repair.add(held, ())
    alpha.tick()
    assert pending_of(alpha, held) is not None
    alpha.done(e.Withdrawn(private(1), "it was removed"))
    alpha.tick()
    assert pending_of(alpha, held) is None


def test_the_receipt_of_a_replaced_machine_counts_although_its_row_is_still_the_old_one() -> None:
    alpha, new_store = Bench().boot().connect("beta", "gamma"), store_of("beta-again")
    alpha.done(e.SessionDown("beta", "it was replaced"))
    behind = replace(member("beta", store=new_store), seq=1)
    alpha.done(e.SessionUp("beta", replace(hello("beta", alpha.catalog.sketch().fold(), 2), member=behind)))
    made = alpha.accepted(NAME, 1)
    alpha.receipt("gamma", made)
    alpha.done(e.Received("beta", m.Receipt(transfer_to(alpha, "beta"), (Holding("beta", new_store, digest(1), 2),))))
    alpha.told("beta", replace(behind, seq=member("beta").seq + 1))
    assert pending_of(alpha, made) is None


def test_a_start_does_not_claim_a_private_copy_that_an_earlier_run_found_missing() -> None:
    own = record(NAME, 1, origin="alpha")
    alpha = Bench().has(own, holding("alpha", 1, present=False))
    alpha.boot([f.Entry(own, f.PrivateCopy(private(1)))])
    assert alpha.catalog.holdings(digest(1)) == ()
    assert pending_of(alpha, own) is not None


def test_a_start_does_not_claim_a_private_copy_that_was_lost_with_a_former_store() -> None:
    own, former = record(NAME, 1, origin="alpha"), holding("alpha", 1, store=b"former..........")
    alpha = Bench().has(own, former)
    alpha.boot([f.Entry(own, f.PrivateCopy(private(1)))])
    assert list(alpha.catalog.holdings(digest(1))) == [former]
    assert pending_of(alpha, own) is not None


@pytest.mark.parametrize("unsent", [False, True], ids=["repaired", "unsent"])
def test_a_conflict_copy_expires_unless_its_version_was_never_replicated(unsent: bool) -> None:
    alpha = connected(kinds=(Kind("npz", versions=1, expire_after_seconds=60),))
    if unsent:
        own = alpha.accepted(NAME, 1)
    else:
        own = record(NAME, 1, origin="alpha")
        alpha.has(own, holding("alpha", 1), places=[private(1)])
        alpha.core.repair.add(own, ())
        alpha.tick()
    apart = replace(own, name=f"{NAME}~alpha", meta=(*own.meta, (CONFLICT_OF, NAME)))
    alpha.told("beta", record(NAME, 2, at_ms=NOW + 5_000), apart, holding("gamma", 2), holding("delta", 2))
    alpha.tick()
    assert alpha.catalog.record(own.key) is None
    assert pending_of(alpha, apart) is not None
    alpha.tick(60_000)
    alpha.core.retention.committed(apart)
    alpha.tick()
    assert alpha.catalog.record(apart.key) == (apart if unsent else None)


@pytest.mark.parametrize("replica", [True, False], ids=["replica", "empty"])
def test_an_own_version_that_comes_back_takes_its_path_only_from_an_older_replica(replica: bool) -> None:
    alpha, path = connected(), NAME.partition("/")[2]
    older, own = record(NAME, 1), record(NAME, 2, origin="alpha", at_ms=NOW + 5_000)
    alpha.has(older, own, places=[replace(place(path, 1), published=True)] * replica)
    alpha.offer("beta", own)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    (publish,) = only(alpha.done(e.Arrived("beta", 7, (own,), ())), f.Publish)
    assert publish.items[0].path == (path if replica else f"peers/{NAME}")


def test_a_version_expires_although_its_origin_is_repairing_it() -> None:
    alpha, own = connected(kinds=(Kind("npz", expire_after_seconds=60),)), record(NAME, 1, origin="alpha")
    alpha.has(own, holding("alpha", 1), holding("beta", 1), places=[private(1)])
    alpha.core.repair.add(own, ())
    alpha.tick()
    assert pending_of(alpha, own) is not None
    alpha.tick(60_000)
    alpha.core.retention.committed(own)
    alpha.tick()
    assert (alpha.catalog.versions(NAME), pending_of(alpha, own)) == ((), None)


def test_the_domain_of_an_ephemeral_store_is_not_required_while_its_receipt_does_not_count() -> None:
    """The second persistent holder is full, so the only other store that accepts copies is an ephemeral one."""
    accepting, full = (PlacementCandidate(node, store_of(node), "north", False, "worker") for node in ("beta", "gamma"))
    spot = PlacementCandidate("delta", store_of("delta"), "south", True, "worker")
    candidates = CandidateTable([accepting, spot]).without(b"")
    assert durable(
        {candidate.store: candidate for candidate in (accepting, full, spot)}, unranked(candidates, 2), candidates
    )
    assert not durable({accepting.store: accepting}, unranked(candidates, 2), candidates)


def test_the_conflict_copy_of_an_expired_version_is_not_replicated_again() -> None:
    alpha, own = connected(kinds=(Kind("npz", expire_after_seconds=60),)), record(NAME, 1, origin="alpha")
    apart = replace(own, name=f"{NAME}~alpha", meta=((CONFLICT_OF, NAME),))
    alpha.has(own, apart, holding("alpha", 1), places=[private(1)])
    alpha.tick(61_000)
    alpha.core.retention.committed(own)
    alpha.tick()
    assert (alpha.catalog.versions(NAME), pending_of(alpha, apart)) == ((), None)
