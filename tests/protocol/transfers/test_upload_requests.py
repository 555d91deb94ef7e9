"""Upload requests to undialable holders, and offers whose receiver cannot be dialled."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.errors import Code, Reason
from protocol.fleet import Host
from protocol.transfers.inbound_state import ALONE_MS, PUSH_GRACE_MS
from protocol.transfers.outbound import RECEIPT_MS_MAX
from protocol.values import OfferItem, Record
from tests.support.core.cores import Bench, fleet, holding, only, record, store_of

EXCLUDED = fleet(Host("alpha", address="alpha:7946", excluded=True), Host("beta"))


def carrying(excluded: bool = True) -> tuple[Bench, Record]:
    """Return a dialable node with a session to the undialable beta, and an artifact that beta holds."""
    alpha = Bench(of=EXCLUDED if excluded else fleet(Host("beta")))
    alpha.boot()
    alpha.connect("beta", address="")
    made = record("model/a", 1)
    alpha.told("beta", made, holding("beta", 1))
    return alpha, made


def asked_of_beta(alpha: Bench, made: Record) -> m.UploadRequest:
    """Return the upload request that a `Want` causes."""
    (send,) = [x for x in only(alpha.handle(e.Want(7, made)), f.Send) if isinstance(x.message, m.UploadRequest)]
    assert send.peer == "beta"
    assert isinstance(send.message, m.UploadRequest)
    return send.message


def uploaded(alpha: Bench, made: Record, answers: int, *failed: tuple[Record, str]) -> list[f.Effect]:
    """Have beta offer and upload an artifact. Returns the effects of its arrival."""
    (reserve,) = only(alpha.hears("beta", m.Offer(5, (OfferItem(made),), answers)), f.Reserve)
    alpha.handle(e.Reserved("beta", reserve.transfer, ((),), ("",)))
    complete = () if failed else (made,)
    return alpha.handle(e.Arrived("beta", 5, complete, failed))


def test_a_holder_that_cannot_be_dialled_is_asked_for_an_upload_and_the_waiter_is_answered() -> None:
    alpha, made = carrying()
    ask = asked_of_beta(alpha, made)
    assert ask.digests == (made.digest,)
    effects = uploaded(alpha, made, ask.transfer)
    assert only(effects, f.Answer) == [f.Answer(7, "", made)]


def test_an_excluded_node_relays_the_artifact_and_publishes_nothing() -> None:
    alpha, made = carrying()
    effects = uploaded(alpha, made, asked_of_beta(alpha, made).transfer)
    assert only(effects, f.Publish) == only(effects, f.Commit) == []
    assert only(effects, f.Unreserve) == [f.Unreserve("beta", 5)]
    (receipt,) = [x.message for x in only(effects, f.Send) if isinstance(x.message, m.Receipt)]
    assert receipt.holdings == ()


def test_an_excluded_node_takes_no_other_offer() -> None:
    alpha, made = carrying()
    (take,) = [x.message for x in only(alpha.hears("beta", m.Offer(5, (OfferItem(made),))), f.Send)]
    assert take == m.Take(5, ("alpha is excluded from sync",), ((),))


def test_above_the_cap_the_disk_decides_and_its_refusal_reaches_the_waiter_at_once() -> None:
    alpha, made = carrying(excluded=False)
    ask = asked_of_beta(alpha, made)
    alpha.done(e.DiskChanged(False, True, 100, 100))
    (reserve,) = only(alpha.hears("beta", m.Offer(5, (OfferItem(made),), ask.transfer)), f.Reserve)
    refusal = Reason(Code.DISK_FULL, "it does not fit")
    (answer,) = only(alpha.handle(e.Reserved("beta", reserve.transfer, ((),), (refusal,))), f.Answer)
    assert (answer.request, answer.error.code) == (7, Code.DISK_FULL)
    assert refusal in answer.error


def test_the_waiter_is_answered_at_once_if_no_space_can_be_reserved() -> None:
    alpha, made = carrying()
    alpha.hears("beta", m.Offer(5, (OfferItem(made),), asked_of_beta(alpha, made).transfer))
    (answer,) = only(alpha.handle(e.Reserved("beta", 5, ((),), ("there is no room",))), f.Answer)
    assert answer.error == "model/a could not be fetched: there is no room"


def test_a_failed_upload_is_reported_to_the_waiter() -> None:
    alpha, made = carrying()
    effects = uploaded(alpha, made, asked_of_beta(alpha, made).transfer, (made, "it was changed"))
    assert only(effects, f.Answer) == [f.Answer(7, "model/a could not be fetched: it was changed", made)]


def test_an_upload_request_times_out() -> None:
    alpha, made = carrying()
    asked_of_beta(alpha, made)
    (answer,) = only(alpha.tick(RECEIPT_MS_MAX + 1_000), f.Answer)
    assert answer.error == "model/a could not be fetched: beta did not upload it in time"


def test_a_closed_session_fails_the_upload_request() -> None:
    alpha, made = carrying()
    asked_of_beta(alpha, made)
    (answer,) = only(alpha.handle(e.SessionDown("beta", "gone")), f.Answer)
    assert answer.error == "model/a could not be fetched: the session with beta ended"


def test_a_fetch_that_failed_is_tried_once_more_as_an_upload() -> None:
    alpha = Bench(of=EXCLUDED)
    alpha.boot()
    alpha.connect("beta")
    made = record("model/a", 1)
    alpha.told("beta", made, holding("beta", 1))
    (reserve,) = only(alpha.handle(e.Want(7, made, direct=True)), f.Reserve)
    (fetch,) = only(alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",))), f.Fetch)
    assert fetch.direct
    effects = alpha.handle(e.Arrived("alpha", reserve.transfer, (), ((made, "beta cannot be reached"),)))
    assert only(effects, f.Answer) == []
    assert [x.message.digests for x in only(effects, f.Send) if isinstance(x.message, m.UploadRequest)] == [
        (made.digest,)
    ]


def test_an_undialable_receiver_is_asked_to_fetch() -> None:
    alpha = Bench(of=fleet())
    alpha.boot()
    alpha.connect("beta", "gamma")
    alpha.accepted("model/a", 1)
    offers = [x.message for x in alpha.effects if isinstance(x, f.Send) and x.peer == "beta"]
    (offer,) = [message for message in offers if isinstance(message, m.Offer)]
    alpha.hears("beta", m.Take(offer.transfer, ("",), ((),)))
    effects = alpha.handle(e.Uploaded(offer.transfer, "beta cannot be reached", unreachable=True))
    assert f.Send("beta", m.Unreachable(offer.transfer)) in effects


def test_a_receiver_asked_to_fetch_starts_at_once_and_releases_its_reservation() -> None:
    alpha = Bench()
    alpha.boot()
    alpha.connect("beta")
    made = record("model/a", 1)
    (reserve,) = only(alpha.hears("beta", m.Offer(5, (OfferItem(made),))), f.Reserve)
    alpha.handle(e.Reserved("beta", reserve.transfer, ((),), ("",)))
    effects = alpha.hears("beta", m.Unreachable(5))
    assert f.Unreserve("beta", 5) in effects
    (own,) = only(effects, f.Reserve)
    (fetch,) = only(alpha.handle(e.Reserved("alpha", own.transfer, ((),), ("",))), f.Fetch)
    assert (fetch.record, fetch.sources) == (made, ("beta",))
    assert alpha.hears("beta", m.Unreachable(6)) == []


def test_a_small_artifact_is_fetched_when_no_holder_has_a_session() -> None:
    alpha = Bench()
    alpha.boot()
    alpha.connect("beta", "gamma")
    made = record("model/a", 1)
    alpha.told("gamma", made, holding("beta", 1))
    alpha.handle(e.SessionDown("beta", "gone"))
    waited = alpha.tick(PUSH_GRACE_MS + 1_000)
    assert only(waited, f.Reserve) == []
    assert only(alpha.tick(ALONE_MS + 1_000), f.Reserve)


def beside_a_clone(holder: str, clone: str, excluded: bool, **of_clone) -> tuple[Bench, Record]:
    """Set up a large artifact on an undialable holder, and a cloned disk with its UUID but without the data."""
    alpha = Bench(of=fleet(Host("alpha", address="alpha:7946", excluded=excluded), Host(holder), Host(clone)))
    alpha.boot()
    alpha.connect(holder, address="")
    alpha.connect(clone, store=store_of(holder), **of_clone)
    made = replace(record("model/a", 1, origin=holder), size=8 << 20)
    alpha.told(holder, made, holding(holder, 1))
    return alpha, made


def asked_for_uploads(effects: list[f.Effect]) -> list[str]:
    return [x.peer for x in only(effects, f.Send) if isinstance(x.message, m.UploadRequest)]


either_way = pytest.mark.parametrize(("holder", "clone"), [("beta", "gamma"), ("gamma", "beta")])


@either_way
def test_an_undialable_holder_is_asked_when_the_others_fail(holder: str, clone: str) -> None:
    alpha, made = beside_a_clone(holder, clone, excluded=False)
    for _ in range(30):
        for reserve in only(alpha.tick(), f.Reserve):
            alpha.handle(e.Arrived("alpha", reserve.transfer, (), ((made, f"{clone} does not have it"),)))
    assert asked_for_uploads(alpha.effects) == [holder]


@either_way
def test_a_get_asks_that_holder_too(holder: str, clone: str) -> None:
    alpha, made = beside_a_clone(holder, clone, excluded=True)
    (reserve,) = only(alpha.handle(e.Want(7, made)), f.Reserve)
    effects = alpha.handle(e.Arrived("alpha", reserve.transfer, (), ((made, f"{clone} does not have it"),)))
    assert (asked_for_uploads(effects), only(effects, f.Answer)) == ([holder], [])


@either_way
def test_if_no_node_is_dialable_a_get_asks_the_author_of_the_holding(holder: str, clone: str) -> None:
    alpha, made = beside_a_clone(holder, clone, excluded=True, address="")
    assert asked_for_uploads(alpha.handle(e.Want(7, made))) == [holder]


@pytest.mark.parametrize("asked", ["before the upload", "during the publication"])
def test_a_relay_keeps_and_serves_a_copy_that_the_origin_pushes_to_it(asked: str) -> None:
    alpha, _ = carrying(excluded=False)
    made = record("checkpoint/a", 2)
    alpha.told("beta", made, holding("beta", 2))
    want = e.Want(7, made, direct=True)
    if asked == "before the upload":
        alpha.handle(want)
    (publish,) = only(uploaded(alpha, made, answers=0), f.Publish)
    if asked == "during the publication":
        alpha.handle(want)
    alpha.done(e.Published(publish.op, ((made, alpha.published_at(publish.items[0])),)))
    alpha.tick()
    assert only(alpha.effects, f.Answer) == [f.Answer(7, "", made)]
