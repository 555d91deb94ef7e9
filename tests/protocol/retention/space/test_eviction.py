"""Eviction deletes only replicas, only after enough other nodes confirm theirs, and never the last copies."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Kind, Routing
from protocol.replication.control_records import pin_name
from protocol.retention.space.eviction import ASK_MS, PROMISE_MS, TRIM_SWEEPS
from protocol.values import NO_DIGEST, Batch, Place, Record
from tests.support.core.cores import (
    NOW,
    Bench,
    digest,
    fleet,
    holding,
    member,
    only,
    place,
    private,
    record,
    rows_of,
    sent,
)
from tests.support.core.eviction import FINE, FULL, confirms, questions, swept, unlinked

KINDS = (Kind("one", versions=1), Kind("all", strategy="broadcast", versions=1))
NAME = "one/x"
INTERVAL_MS = int(Routing().auto_sync_interval_seconds * 1000)


def ours(path: str = "x", number: int = 5) -> Place:
    return replace(place(path, number), published=True)


def holder(made: Record, *places: Place, holders: tuple[str, ...] = ("gamma", "delta"), **facts: Any) -> Bench:
    """Return alpha with a replica of beta's artifact, which the other `holders` also have."""
    rows = [made, *(holding(node, 5) for node in ("alpha", *holders))]
    alpha = Bench(of=fleet(kinds=KINDS, **facts)).has(*rows, places=places or (ours(),)).boot()
    return alpha.connect("beta", "gamma", "delta", "epsilon")


def test_on_a_full_disk_a_replica_is_evicted_once_enough_others_confirm() -> None:
    alpha = holder(record(NAME, 5))
    assert questions(swept(alpha, FULL)) == ["delta", "gamma"]
    assert unlinked(confirms(alpha, "delta")) == []
    assert unlinked(confirms(alpha, "gamma")) == ["x"]
    assert not alpha.core.ctx.holds(digest(5))


@pytest.mark.parametrize(("role", "evicted"), [("selfplay", {1, 3}), ("training", {1, 2, 3, 4, 5})])
def test_a_player_with_a_full_disk_keeps_the_models_that_it_plays_with(role: str, evicted: set[int]) -> None:
    kinds = (Kind("model", strategy="broadcast", versions=2), Kind("game", namespace="node", roles=("training",)))
    names = {1: "best.pth", 2: "best.pth", 3: "go-1.pth", 4: "go-2.pth", 5: "go-2.sha256"}
    rows = [record(f"model/{name}", number, at_ms=NOW - 10 + number) for number, name in names.items()]
    held = [holding(node, number) for node in ("alpha", "gamma", "delta") for number in names]
    places = (private(1), *(ours(names[number], number) for number in range(2, 6)))
    alpha = Bench(of=fleet(Host("alpha", role=role), kinds=kinds)).has(*rows, *held, places=places).boot()
    alpha.connect("beta", "gamma", "delta")
    asked = {each for _, question in sent(swept(alpha, FULL), m.Confirm) for each in question.digests}
    assert {number for number in names if digest(number) in asked} == evicted


def test_the_retraction_is_committed_before_the_file_is_deleted() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    confirms(alpha, "delta")
    out = alpha.handle(e.Received("gamma", m.Confirmed((digest(5),), (digest(5),))))
    assert unlinked(out) == []
    assert [h.present for c in only(out, f.Commit) for h in c.batch.rows.holdings] == [False]
    assert unlinked(alpha.settle()) == ["x"]


def test_a_retraction_that_cannot_be_committed_deletes_nothing() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    confirms(alpha, "delta")
    alpha.handle(e.Received("gamma", m.Confirmed((digest(5),), (digest(5),))))
    assert unlinked(alpha.fail()) == []
    assert alpha.core.ctx.holds(digest(5))


def test_a_holder_that_lost_its_copy_does_not_count() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    assert unlinked(confirms(alpha, "delta") + confirms(alpha, "gamma", held=False)) == []


def test_a_holder_that_retracts_its_copy_after_confirming_it_does_not_count() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    confirms(alpha, "delta")
    alpha.told("delta", holding("delta", 5, seq=holding("delta", 5).seq + 1, present=False))
    assert unlinked(confirms(alpha, "gamma")) == []


def test_a_holder_that_dies_after_confirming_its_copy_does_not_count() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    confirms(alpha, "delta")
    alpha.loses("delta")
    assert unlinked(confirms(alpha, "gamma")) == []


def test_a_holder_that_does_not_answer_in_time_does_not_count() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    confirms(alpha, "delta")
    alpha.tick(ASK_MS)
    assert unlinked(confirms(alpha, "gamma")) == []


def test_too_few_holders_are_not_even_asked() -> None:
    alpha = holder(record(NAME, 5), holders=("gamma",))
    assert questions(swept(alpha, FULL)) == []


def test_an_eviction_waits_for_a_session_with_a_holder_that_it_needs() -> None:
    alpha = holder(record(NAME, 5))
    alpha.done(FULL)
    alpha.done(e.SessionDown("delta", "it was idle"))
    assert questions(swept(alpha)) == []
    alpha.connect("delta")
    assert questions(alpha.tick()) == ["delta", "gamma"]
    assert unlinked(confirms(alpha, "delta", "gamma")) == ["x"]


def test_an_eviction_does_not_wait_for_a_holder_that_it_does_not_need() -> None:
    alpha = holder(record(NAME, 5), holders=("gamma", "delta", "epsilon"))
    alpha.done(FULL)
    alpha.done(e.SessionDown("epsilon", "it was idle"))
    assert questions(swept(alpha)) == ["delta", "gamma"]
    assert unlinked(confirms(alpha, "delta", "gamma")) == ["x"]


def test_the_origins_own_copy_is_no_receipt() -> None:
    alpha = holder(record(NAME, 5), holders=("beta", "gamma"))
    swept(alpha, FULL)
    assert unlinked(confirms(alpha, "beta", "gamma")) == []


def test_without_a_disk_emergency_nothing_is_evicted_soon() -> None:
    assert questions(swept(holder(record(NAME, 5)), FINE)) == []


def test_nothing_is_evicted_while_config_hashes_differ() -> None:
    alpha = holder(record(NAME, 5))
    alpha.told("epsilon", replace(member("epsilon", policy_hash="another"), seq=NOW << 17))
    assert questions(swept(alpha, FULL)) == []


def test_a_config_change_before_the_confirmation_cancels_the_eviction() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    confirms(alpha, "delta")
    alpha.told("epsilon", replace(member("epsilon", policy_hash="another"), seq=NOW << 17))
    assert unlinked(confirms(alpha, "gamma")) == []


@pytest.mark.parametrize(
    ("made", "place_here"),
    [
        (record(NAME, 5, "alpha"), ours()),
        (record(NAME, 5), place("x", 5)),  # a user's own file with the same bytes
    ],
)
def test_own_versions_and_user_files_are_never_evicted(made: Record, place_here: Place) -> None:
    assert questions(swept(holder(made, place_here), FULL)) == []


def test_a_private_replica_is_evicted_too() -> None:
    alpha = holder(record(NAME, 5), private(5))
    swept(alpha, FULL)
    assert unlinked(confirms(alpha, "delta", "gamma")) == [private(5).path]


def test_a_pinned_replica_is_never_evicted() -> None:
    pin = replace(record(pin_name("alpha", NAME), 0, meta=(("pinned", 1),)), digest=NO_DIGEST)
    alpha = holder(record(NAME, 5))
    alpha.told("beta", pin)
    assert questions(swept(alpha, FULL)) == []
    alpha.told("beta", replace(pin, hlc=pin.hlc + 1, meta=(("pinned", 0),)))
    assert questions(swept(alpha, after_ms=INTERVAL_MS)) == ["delta", "gamma"]


def test_data_shared_with_an_own_version_is_never_evicted() -> None:
    alpha = holder(record(NAME, 5)).has(record("one/mine", 5, "alpha"))
    assert questions(swept(alpha, FULL)) == []


def test_data_that_a_shared_root_peer_holds_is_not_evicted() -> None:
    """The peer's holding would still claim that the store has it."""
    alpha = holder(record(NAME, 5)).has(holding("mate", 5, store=alpha_store()))
    assert questions(swept(alpha, FULL)) == []


def alpha_store() -> bytes:
    return Bench().store


def test_no_more_is_evicted_than_necessary() -> None:
    alpha = holder(record(NAME, 5))
    more = [record(f"one/{number}", number) for number in range(10, 20)]
    places = [replace(place(made.name[4:], number), published=True) for number, made in enumerate(more, 10)]
    rows = [holding(node, number) for node in ("alpha", "gamma", "delta") for number in range(10, 20)]
    alpha.catalog.apply([Batch(rows_of(*more, *rows), tuple(places))])
    out = swept(alpha, replace(FULL, excess_bytes=2_000))
    asked = {each for peer, question in sent(out, m.Confirm) for each in question.digests}
    assert len(asked) == 2  # of a thousand bytes each


# --- more copies than policy wants ---


def untargeted(alpha: Bench, **facts: Any) -> Record:
    return next(
        made
        for made in (record(f"one/{number}", 5, **facts) for number in range(200))
        if not alpha.core.policy.is_target(made)
    )


def trimmed(alpha: Bench) -> list[f.Effect]:
    """Sweep long after the last membership change."""
    return swept(alpha, after_ms=TRIM_SWEEPS * INTERVAL_MS)


@pytest.mark.parametrize("strategy", ["hybrid", "broadcast"])
def test_a_surplus_copy_is_evicted_late_unless_the_strategy_wants_it(strategy: str) -> None:
    kinds = (Kind("one", strategy=strategy, versions=1, roles=()),)  # type: ignore[arg-type]
    rows = [record(NAME, 5), *(holding(node, 5) for node in ("alpha", "gamma", "delta"))]
    alpha = Bench(of=fleet(kinds=kinds)).has(*rows, places=(ours(),)).boot().connect("beta", "gamma", "delta")
    targeted = alpha.core.policy.is_target(record(NAME, 5))
    assert questions(swept(alpha, FINE)) == []
    asked = questions(trimmed(alpha))
    assert bool(asked) == (strategy == "hybrid" and not targeted)


def test_data_wanted_under_another_name_is_not_evicted_and_refetched_forever() -> None:
    """Gamma and delta rank first for this digest, but alpha holds it for a broadcast name."""
    for number in range(5, 50):
        one, every = record(NAME, number), record("all/y", number)
        rows = [one, *(holding(node, number) for node in ("alpha", "gamma", "delta"))]
        alpha = Bench(of=fleet(kinds=KINDS)).has(*rows, places=(ours(number=number),)).boot()
        alpha.connect("beta", "gamma", "delta", "epsilon")
        if not alpha.core.policy.is_target(one):
            alpha.has(every)
            assert questions(trimmed(alpha)) == []
            return
    raise AssertionError("alpha is a target of everything")


def test_a_membership_change_postpones_the_eviction_of_surplus_copies() -> None:
    alpha = holder(record(NAME, 5))
    alpha.tick(TRIM_SWEEPS * INTERVAL_MS - 2_000)
    alpha.loses("epsilon")
    assert questions(swept(alpha, after_ms=INTERVAL_MS)) == []


def test_a_surplus_copy_that_has_just_arrived_stays_although_the_cluster_has_long_been_quiet() -> None:
    kinds = (Kind("one", versions=1, roles=()),)
    alpha = Bench(of=fleet(kinds=kinds)).boot().connect("beta", "gamma", "delta", "epsilon")
    made = next(made for number in range(5, 50) if not alpha.core.policy.is_target(made := record(NAME, number)))
    number = made.size - 1_000
    trimmed(alpha)
    alpha.has(made, holding("gamma", number), holding("delta", number))
    alpha.holds_from("gamma", made)
    assert questions(swept(alpha, after_ms=INTERVAL_MS)) == []
    assert questions(trimmed(alpha)) == ["delta", "gamma"]


# --- confirming ---


def asks(alpha: Bench, peer: str = "beta") -> list[f.Effect]:
    return alpha.done(e.Received(peer, m.Confirm((digest(5),))))


def test_a_holder_checks_its_file_before_it_confirms() -> None:
    alpha = holder(record(NAME, 5))
    (look,) = only(asks(alpha), f.CheckHeld)
    assert (look.peer, look.asked, look.stays) == ("beta", (digest(5),), (digest(5),))
    out = alpha.done(e.HeldChecked("beta", look.asked, look.stays))
    assert sent(out, m.Confirmed) == [("beta", m.Confirmed((digest(5),), (digest(5),)))]


def test_a_file_that_changed_is_not_confirmed() -> None:
    alpha = holder(record(NAME, 5))
    asks(alpha)
    out = alpha.done(e.HeldChecked("beta", (digest(5),), ()))
    assert sent(out, m.Confirmed) == [("beta", m.Confirmed((digest(5),), ()))]


def test_a_digest_that_is_not_held_is_not_confirmed() -> None:
    alpha = Bench(of=fleet(kinds=KINDS)).has(record(NAME, 5)).boot().connect("beta")
    (look,) = only(asks(alpha), f.CheckHeld)
    assert look.stays == ()


def test_a_confirmed_copy_is_kept_for_a_while() -> None:
    alpha = holder(record(NAME, 5))
    asks(alpha, "gamma")
    assert questions(swept(alpha, FULL)) == []
    assert questions(swept(alpha, after_ms=PROMISE_MS)) == ["delta", "gamma"]


def test_of_two_concurrent_evictions_the_first_node_in_name_order_wins() -> None:
    alpha = holder(record(NAME, 5))
    swept(alpha, FULL)
    (look,) = only(asks(alpha, "gamma"), f.CheckHeld)
    assert look.stays == ()  # alpha continues its eviction
    assert unlinked(confirms(alpha, "delta", "gamma")) == ["x"]


def test_the_second_node_in_name_order_confirms_and_keeps_its_copy() -> None:
    rows = [record(NAME, 5), *(holding(node, 5) for node in ("zeta", "gamma", "delta"))]
    zeta = Bench("zeta", of=fleet(kinds=KINDS)).has(*rows, places=(ours(),)).boot().connect("beta", "gamma", "delta")
    assert questions(swept(zeta, FULL)) == ["delta", "gamma"]
    (look,) = only(asks(zeta, "gamma"), f.CheckHeld)
    assert look.stays == (digest(5),)
    assert unlinked(confirms(zeta, "delta", "gamma")) == []
