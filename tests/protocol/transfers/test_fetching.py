"""The core fetches artifacts that no node pushes: broadcasts, pins, lost copies and user requests."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Kind
from protocol.gossip.anti_entropy import BACKLOG_GAP_MS
from protocol.replication.control_records import pin_name
from protocol.transfers.inbound import ASK_AGAIN_MS, ASK_COUNT, ASK_MS, RETRY_MS
from protocol.transfers.inbound_state import PUSH_GRACE_MS
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import NO_DIGEST, OfferItem, Record, Rows
from tests.support.core.cores import (
    NAMES,
    Bench,
    digest,
    fleet,
    holding,
    large,
    only,
    place,
    record,
    sent,
    store_of,
)

NAME = "npz/training/a.npz"


def ready(*peers: str, **facts: Any) -> Bench:
    return Bench(**facts).boot().connect(*(peers or ("beta", "gamma")))


# --- fetches by policy ---


def test_a_broadcast_artifact_is_fetched_from_its_holder() -> None:
    alpha = ready("beta", "gamma", "delta", "epsilon", "zeta")
    made = untargeted("model/models/a.pth", alpha)
    out = alpha.told("beta", made, holding("beta", number_of(made))) + alpha.tick()
    assert [(peer, ask.digests) for peer, ask in sent(out, m.UploadRequest)] == [("beta", (made.digest,))]
    assert sent(alpha.tick(), m.UploadRequest) == []


def untargeted(name: str, alpha: Bench, **facts: Any) -> Record:
    """Return an artifact of beta's for which alpha is not a push target."""
    for number in range(100, 200):
        made = record(name, number, **facts)
        if not alpha.core.policy.is_target(made):
            return made
    raise AssertionError("alpha is a target of everything")


def targeted(name: str, alpha: Bench, **facts: Any) -> Record:
    return next(
        made
        for made in (record(name, number, **facts) for number in range(100, 200))
        if alpha.core.policy.is_target(made)
    )


def number_of(made: Record) -> int:
    return made.size - 1_000 if made.size < SMALL_BYTES else int.from_bytes(made.digest[:4], "big")


def test_a_target_waits_for_the_push_before_it_fetches_by_itself() -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.told("beta", made, holding("beta", 5))
    assert sent(alpha.tick(PUSH_GRACE_MS - 1), m.UploadRequest) == []
    assert [peer for peer, _ in sent(alpha.tick(1), m.UploadRequest)] == ["beta"]


def test_the_records_of_a_backlog_are_left_to_the_next_sweep() -> None:
    """A new node must not keep 100,000 records in memory to see whether each is pushed."""
    alpha, made = ready("beta"), record(NAME, 5)
    said = holding("beta", 5)
    alpha.done(e.Received("beta", m.RowsMessage(Rows((made,), (said,)), backlog=True)))
    assert sent(alpha.tick(PUSH_GRACE_MS) + alpha.tick(), m.UploadRequest) == []
    (scan,) = only(alpha.tick(BACKLOG_GAP_MS), f.Scan)
    out = alpha.done(e.Scanned(scan.op, ((made, (said,)),), last=True)) + alpha.tick(PUSH_GRACE_MS)
    assert [peer for peer, _ in sent(out, m.UploadRequest)] == ["beta"]


def test_a_pushed_artifact_is_not_also_fetched() -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.told("beta", made, holding("beta", 5))
    alpha.holds_from("beta", made)
    alpha.tick(PUSH_GRACE_MS * 2)
    assert sent(alpha.effects, m.UploadRequest) == []


def test_the_next_holder_is_asked_if_the_first_does_not_deliver() -> None:
    alpha = ready("beta", "gamma", "delta", "epsilon", "zeta")
    made = untargeted("model/models/a.pth", alpha)
    said = [holding(node, number_of(made)) for node in ("beta", "gamma")]
    ((first, ask),) = sent(alpha.told("beta", made, *said) + alpha.tick(), m.UploadRequest)
    alpha.done(e.Received(first, m.Offer(7, (OfferItem(made),), ask.transfer)))
    alpha.done(e.Reserved(first, 7, ((),), ("",)))
    out = alpha.done(e.Arrived(first, 7, (), ((made, "its bytes are no longer there"),))) + alpha.tick(RETRY_MS)
    assert [(peer, again.digests) for peer, again in sent(out, m.UploadRequest)] == [
        ("gamma" if first == "beta" else "beta", (made.digest,))
    ]


def test_a_node_that_is_no_target_of_a_hybrid_kind_without_roles_fetches_nothing() -> None:
    alpha = ready("beta", "gamma", "delta", "epsilon", "zeta")
    made = untargeted(NAME, alpha)
    alpha.told("beta", made, holding("beta", number_of(made)))
    alpha.tick(PUSH_GRACE_MS * 2)
    assert sent(alpha.effects, m.UploadRequest) == []


@pytest.mark.parametrize(("role", "fetched"), [("training", True), ("selfplay", False)])
def test_a_kind_with_roles_is_fetched_by_these_roles(role: str, fetched: bool) -> None:
    of = fleet(Host("alpha", address="alpha:7946", role=role), kinds=(Kind("npz", roles=("training",)),))
    alpha = ready(*NAMES[1:], of=of)
    made = record(NAME, 100) if fetched else untargeted(NAME, alpha)  # a node whose role wants it is a push target
    out = alpha.told("beta", made, holding("beta", number_of(made))) + alpha.tick(PUSH_GRACE_MS)
    assert bool(sent(out, m.UploadRequest)) is fetched


def test_existing_copies_do_not_move_to_a_new_node() -> None:
    """A node that becomes a target later fetches only while copies are too few."""
    alpha = ready("beta", "gamma", "delta")
    made = targeted(NAME, alpha)
    alpha.told("beta", made, *(holding(node, number_of(made)) for node in ("beta", "gamma", "delta")))
    alpha.tick(PUSH_GRACE_MS * 2)
    assert sent(alpha.effects, m.UploadRequest) == []


def test_a_kind_that_a_host_does_not_receive_is_refused_there() -> None:
    of = fleet(Host("alpha", address="alpha:7946", receive={"npz": False}))
    alpha, made = ready("beta", of=of), record(NAME, 5)
    (_, take), *_ = sent(alpha.offer("beta", made), m.Take)
    assert take.refused == ("alpha does not receive the kind npz",)
    assert sent(alpha.told("beta", made, holding("beta", 5)) + alpha.tick(PUSH_GRACE_MS * 2), m.UploadRequest) == []


def test_a_pinned_name_is_fetched_regardless_of_the_strategy() -> None:
    alpha = ready(of=fleet(kinds=(Kind("npz", strategy="pull"),)))
    alpha.told("beta", record(NAME, 5), holding("beta", 5))
    assert sent(alpha.tick(), m.UploadRequest) == []
    pin = replace(record(pin_name("alpha", NAME), 0, meta=(("pinned", 1),)), digest=NO_DIGEST)
    assert sent(alpha.told("beta", pin) + alpha.tick(PUSH_GRACE_MS), m.UploadRequest) != []


@pytest.mark.parametrize("remembered", [0, 10])
def test_a_pin_survives_a_restart_however_many_pins_there_are(monkeypatch: pytest.MonkeyPatch, remembered: int) -> None:
    monkeypatch.setattr("protocol.replication.control_records.REMEMBERED_MAX", remembered)
    pin = replace(record(pin_name("alpha", NAME), 0, meta=(("pinned", 1),)), digest=NO_DIGEST)
    alpha = Bench(of=fleet(kinds=(Kind("npz", strategy="pull"),))).has(pin).boot().connect("beta")
    assert (
        sent(alpha.told("beta", record(NAME, 5), holding("beta", 5)) + alpha.tick(PUSH_GRACE_MS), m.UploadRequest) != []
    )


def test_a_pull_kind_is_fetched_only_on_request() -> None:
    alpha = ready(of=fleet(kinds=(Kind("npz", strategy="pull"),)))
    alpha.told("beta", record(NAME, 5), holding("beta", 5))
    alpha.tick(PUSH_GRACE_MS)
    assert sent(alpha.effects, m.UploadRequest) == []


@pytest.mark.costly
def test_small_artifacts_are_requested_in_batches_and_again_only_after_a_timeout() -> None:
    alpha = ready("beta")
    made = [record(f"model/{number}", number + 10) for number in range(ASK_COUNT + 7)]
    alpha.told("beta", *made, *(holding("beta", number + 10) for number in range(ASK_COUNT + 7)))
    assert [len(ask.digests) for _, ask in sent(alpha.tick(PUSH_GRACE_MS), m.UploadRequest)] == [ASK_COUNT]
    assert [len(ask.digests) for _, ask in sent(alpha.tick(), m.UploadRequest)] == [7]
    assert sent(alpha.tick(), m.UploadRequest) == []
    assert [len(ask.digests) for _, ask in sent(alpha.tick(ASK_MS), m.UploadRequest)] == [ASK_COUNT]


def test_a_holder_that_ignores_a_request_delays_a_model_by_seconds() -> None:
    alpha = ready("beta", "gamma")
    alpha.told("beta", record("model/a", 5), holding("beta", 5), holding("gamma", 5))
    effects = alpha.tick(PUSH_GRACE_MS) + alpha.tick(ASK_AGAIN_MS)
    assert sorted(node for node, _ in sent(effects, m.UploadRequest)) == ["beta", "gamma"]


def test_a_large_artifact_is_pulled_piece_by_piece_from_every_live_holder() -> None:
    alpha, made = ready("beta", "gamma", "delta"), large("model/a", 5)
    alpha.told("beta", made, holding("beta", 5), holding("gamma", 5), holding("zeta", 5))
    (reserve,) = only(alpha.tick(PUSH_GRACE_MS), f.Reserve)
    assert (reserve.peer, reserve.parcels) == ("alpha", (OfferItem(made),))
    (first,) = only(alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",))), f.Pull)
    (second,) = only(alpha.handle(e.Pulled(first.number)), f.Pull)  # with the chunk list, both are used
    assert {first.source, second.source} == {"beta", "gamma"}
    assert sorted(run.first for run in (first.run, second.run)) == [0, 1]
    (publish,) = only(alpha.handle(e.Pulled(second.number)), f.Publish)
    out = alpha.done(e.Published(publish.op, ((made, place("a", 5)),)))
    assert sent(out, m.Receipt) == []  # there was no offer to answer
    assert alpha.core.ctx.holds(made.digest)


def test_concurrent_fetches_are_bounded_by_the_hosts_file() -> None:
    alpha = ready("beta")
    alpha.told(
        "beta", *(large(f"model/{at}", at + 10) for at in range(9)), *(holding("beta", at + 10) for at in range(9))
    )
    assert len(only(alpha.tick(PUSH_GRACE_MS), f.Reserve)) == alpha.core.ctx.routing.max_concurrent_syncs


def test_a_failed_fetch_is_retried_later() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    alpha.told("beta", made, holding("beta", 5))
    (reserve,) = only(alpha.tick(PUSH_GRACE_MS), f.Reserve)
    alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",)))
    out = alpha.handle(e.Arrived("alpha", reserve.transfer, (), ((made, "beta closed the connection"),)))
    assert [report.event for report in only(out, f.Report)] == ["fetch_failed"]
    assert f.Unreserve("alpha", reserve.transfer) in out
    assert only(alpha.tick(RETRY_MS - 1), f.Reserve) == []
    assert len(only(alpha.tick(1), f.Reserve)) == 1


def test_a_failed_fetch_for_placement_ends_once_the_version_is_not_needed_here(monkeypatch) -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    alpha.told("beta", made, holding("beta", 5))
    effects = alpha.tick(PUSH_GRACE_MS)
    for is_needed in (True, False):
        monkeypatch.setattr(alpha.core.policy, "places_here", lambda record, is_needed=is_needed: is_needed)
        (reserve,) = only(effects, f.Reserve)
        alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("the disk is full",)))
        effects = alpha.tick(RETRY_MS)
    assert only(effects, f.Reserve) == []


def test_a_fetch_without_disk_space_is_retried_later() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    alpha.told("beta", made, holding("beta", 5))
    (reserve,) = only(alpha.tick(PUSH_GRACE_MS), f.Reserve)
    out = alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("no room for it",)))
    assert only(out, f.Fetch) == []
    assert len(only(alpha.tick(RETRY_MS), f.Reserve)) == 1


def test_the_core_sets_no_deadline_for_its_own_fetches() -> None:
    """A large artifact on a slow link takes hours. The driver ends transfers that stall."""
    alpha, made = ready("beta"), large("model/a", 5)
    alpha.told("beta", made, holding("beta", 5))
    (reserve,) = only(alpha.tick(PUSH_GRACE_MS), f.Reserve)
    alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",)))
    assert only(alpha.tick(24 * 3600 * 1000), f.Unreserve, f.Reserve) == []
    out = alpha.handle(e.Arrived("alpha", reserve.transfer, (), ((made, "it stalled"),)))
    assert f.Unreserve("alpha", reserve.transfer) in out


def test_on_a_shared_root_the_first_node_in_name_order_fetches() -> None:
    of = fleet(*(Host(name, address=f"{name}:7946", nfs_group="alpha") for name in ("alpha", "beta")))
    shared, made = store_of("nfs"), record("model/models/a.pth", 5, origin="gamma")
    for node, root_peer, fetches in (("alpha", "beta", True), ("beta", "alpha", False)):
        bench = Bench(node, of, shared).boot().connect(root_peer, store=shared).connect("gamma")
        bench.told("gamma", made, holding("gamma", 5))
        assert bool(sent(bench.tick(PUSH_GRACE_MS), m.UploadRequest)) is fetches


def test_an_undialable_node_fetches_the_artifacts_it_is_offered() -> None:
    of = fleet(Host("alpha"))
    alpha, made = ready("beta", of=of), record(NAME, 5)
    out = alpha.offer("beta", made)
    assert [take.refused for _, take in sent(out, m.Take)] == [(m.BUSY,)]
    (reserve,) = only(out, f.Reserve)
    (fetch,) = only(alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",))), f.Fetch)
    assert fetch.sources == ("beta",)


def test_an_undialable_node_downloads_a_batch_and_retries_its_failures_alone() -> None:
    alpha = ready("beta", of=fleet(Host("alpha")))
    refused, *made = (record(f"npz/training/{number}.npz", number) for number in range(1, 4))
    (reserve,) = only(alpha.offer("beta", refused, *made), f.Reserve)
    (fetch,) = only(alpha.handle(e.Reserved("alpha", reserve.transfer, ((),) * 3, ("no space", "", ""))), f.Fetch)
    assert fetch.records == tuple(made)
    out = alpha.handle(e.Arrived("alpha", fetch.transfer, (), tuple((each, "reset") for each in made)))
    assert [each.parcels for each in only(out, f.Reserve)] == [(OfferItem(each),) for each in (refused, *made)]


def test_a_large_artifact_is_requested_from_an_undialable_holder() -> None:
    alpha = Bench(of=fleet(Host("beta"))).boot().connect("beta", address="")
    alpha.told("beta", large("model/a", 5), holding("beta", 5))
    out = alpha.tick(PUSH_GRACE_MS)
    assert [(peer, ask.digests) for peer, ask in sent(out, m.UploadRequest)] == [("beta", (digest(5),))]
    assert only(out, f.Reserve) == []


def test_a_damaged_copy_is_fetched_again_if_copies_are_too_few() -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.holds_from("beta", made)
    alpha.told("beta", holding("beta", 5))
    (lost,) = alpha.catalog.places(digest(5))
    alpha.done(e.Withdrawn(lost, "its bytes are damaged"))
    assert [ask.digests for _, ask in sent(alpha.tick(), m.UploadRequest)] == [(digest(5),)]


def test_a_copy_that_a_user_deleted_is_not_refetched_if_copies_are_enough() -> None:
    alpha, made = ready("beta", "gamma", "delta"), record(NAME, 5)
    alpha.holds_from("beta", made)
    alpha.told("beta", holding("beta", 5), holding("gamma", 5), holding("delta", 5))
    (lost,) = alpha.catalog.places(digest(5))
    alpha.done(e.Withdrawn(lost, "it was deleted"))
    assert sent(alpha.tick(60_000), m.UploadRequest) == []


# --- a user's get ---


def test_a_get_fetches_into_staging_without_creating_a_holding() -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.has(made, holding("beta", 5))
    (reserve,) = alpha.handle(e.Want(3, made))
    assert isinstance(reserve, f.Reserve)
    (fetch,) = only(alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",))), f.Fetch)
    assert (fetch.record, fetch.sources) == (made, ("beta",))
    assert alpha.done(e.Arrived("alpha", reserve.transfer, (made,))) == [
        f.Answer(3, "", made),
        f.Unreserve("alpha", reserve.transfer),
    ]
    assert not alpha.core.ctx.holds(made.digest)


def test_a_get_fails_if_no_node_has_the_artifact() -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.has(made, holding("zeta", 5))
    (answer,) = only(alpha.handle(e.Want(3, made)), f.Answer)
    assert answer.error == f"no reachable node holds {NAME}; try again when one is back"


@pytest.mark.parametrize(
    ("origin", "advice"), [("alpha", "the log of alpha"), ("beta", "the log of beta"), ("zeta", "when one is back")]
)
def test_a_get_without_any_copy_advises_waiting_only_if_the_origin_is_down(origin: str, advice: str) -> None:
    alpha, made = ready("beta"), record(NAME, 5, origin)
    alpha.has(made, holding(origin, 5, present=False))
    (answer,) = only(alpha.handle(e.Want(3, made)), f.Answer)
    assert answer.error.endswith(advice)


@pytest.mark.parametrize("refused", ["no room for it", ""])
def test_a_failed_get_reports_the_reason(refused: str) -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.has(made, holding("beta", 5))
    (reserve,) = only(alpha.handle(e.Want(3, made)), f.Reserve)
    out = alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), (refused,)))
    if not refused:
        out = alpha.handle(e.Arrived("alpha", reserve.transfer, (), ((made, "beta sent wrong bytes"),)))
    (answer,) = only(out, f.Answer)
    assert (refused or "beta sent wrong bytes") in answer.error
    assert answer.request == 3
    assert f.Unreserve("alpha", reserve.transfer) in out


def test_a_get_fails_if_the_fetch_ends_without_data_or_reason() -> None:
    alpha, made = ready("beta"), record(NAME, 5)
    alpha.has(made, holding("beta", 5))
    (reserve,) = only(alpha.handle(e.Want(3, made)), f.Reserve)
    alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",)))
    (answer,) = only(alpha.handle(e.Arrived("alpha", reserve.transfer, ())), f.Answer)
    assert answer.request == 3
    assert "ended without the bytes" in answer.error


# --- senders that fail ---


def test_an_excluded_node_gets_bytes_for_its_users() -> None:
    of = fleet(Host("alpha", address="alpha:7946", excluded=True))
    alpha, made = ready("beta", of=of), record(NAME, 5)
    alpha.has(made, holding("beta", 5))
    assert only(alpha.handle(e.Want(3, made)), f.Reserve)


def test_a_full_disk_is_reported_once_and_not_at_every_try() -> None:
    alpha = ready("beta")
    alpha.told("beta", large("model/a", 5), holding("beta", 5))

    def reports(why: str) -> int:
        (reserve,) = only(alpha.tick(RETRY_MS), f.Reserve)
        return len(only(alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), (why,))), f.Report))

    assert [reports(f"the disk is {used}% used") for used in (80.0, 80.0, 81.5)] == [1, 0, 0]
    assert reports("the free space of the disk cannot be measured") == 1
