"""When a host becomes excluded or stops receiving a kind, running transfers to it stop on both sides."""

from dataclasses import replace

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Fleet, Host, Kind
from protocol.transfers.inbound_state import PUSH_GRACE_MS
from protocol.transfers.outbound import SMALL_BYTES
from tests.support.core.cores import NOW, Bench, fleet, holding, member, only, record, sent

KINDS = (Kind("npz"), Kind("game"))
NAME = "npz/a"


def without(node: str, **facts: object) -> Fleet:
    return fleet(Host(node, address=f"{node}:7946", **{"excluded": True, **facts}), kinds=KINDS)  # type: ignore[arg-type]


def ready(*nodes: str) -> Bench:
    return Bench(of=fleet(kinds=KINDS)).boot().connect(*nodes)


def pushing(alpha: Bench) -> tuple[str, int]:
    """Start a push, and return its receiver and transfer number."""
    (peer, offer), *_ = sent(alpha.done(alpha.put(NAME, 5)), m.Offer)
    alpha.handle(e.Received(peer, m.Take(offer.transfer, ("",), ((),))))
    return peer, offer.transfer


def test_an_upload_to_a_newly_excluded_host_moves_to_another() -> None:
    alpha = ready("beta", "gamma", "delta")
    peer, transfer = pushing(alpha)
    out = alpha.done(e.FleetChanged(without(peer)))
    assert [(stop.transfer, "may no longer store" in stop.why) for stop in only(out, f.Abandon)] == [(transfer, True)]
    (pending,) = alpha.core.backlog.own_open()
    assert peer not in pending.asked
    assert len(pending.asked) == 2
    assert peer not in [to for to, _ in sent(alpha.tick(), m.Offer)]


def test_uploads_of_other_kinds_continue() -> None:
    alpha = ready("beta", "gamma", "delta")
    peer, _ = pushing(alpha)
    out = alpha.done(e.FleetChanged(without(peer, excluded=False, receive={"game": False})))
    assert only(out, f.Abandon) == []


def test_a_host_whose_member_row_says_excluded_gets_nothing_more() -> None:
    """Its hosts file may be newer than ours."""
    alpha = ready("beta", "gamma", "delta")
    peer, transfer = pushing(alpha)
    out = alpha.told(peer, replace(member(peer, excluded=True), seq=NOW << 17))
    assert [stop.transfer for stop in only(out, f.Abandon)] == [transfer]


def test_an_upload_that_an_excluded_host_requested_continues() -> None:
    """An excluded node may still run `spore get`."""
    alpha = ready("beta", "gamma").has(record(NAME, 5, "gamma"), holding("alpha", 5))
    ((_, offer),) = sent(alpha.hears("beta", m.UploadRequest(3, (record(NAME, 5).digest,))), m.Offer)
    alpha.handle(e.Received("beta", m.Take(offer.transfer, ("",), ((),))))
    assert only(alpha.done(e.FleetChanged(without("beta"))), f.Abandon) == []


def test_a_newly_excluded_node_aborts_incoming_transfers_and_notifies_the_sender() -> None:
    alpha, made = ready("beta", "gamma"), record(NAME, 5)
    alpha.offer("beta", made)
    alpha.handle(e.Reserved("beta", 7, ((),), ("",)))
    out = alpha.done(e.FleetChanged(without("alpha")))
    ((peer, receipt),) = sent(out, m.Receipt)
    assert (peer, receipt.holdings) == ("beta", ())
    assert [why for _, why in receipt.failed] == ["alpha is excluded from sync"]
    assert [(gone.peer, gone.transfer) for gone in only(out, f.Unreserve)] == [("beta", 7)]


def test_a_fetch_by_policy_stops_and_a_users_fetch_continues() -> None:
    alpha = ready("beta", "gamma")
    large, wanted = (replace(record(f"npz/{n}", n), size=SMALL_BYTES * 3) for n in (5, 6))
    alpha.told("beta", large, wanted, holding("beta", 5), holding("beta", 6))
    alpha.handle(e.Want(9, wanted))
    alpha.tick(PUSH_GRACE_MS)
    fetched = {key for key in alpha.core.inbound.incoming if key[0] == "alpha"}
    assert len(fetched) == 2
    alpha.done(e.FleetChanged(without("alpha")))
    assert [incoming.request for incoming in alpha.core.inbound.incoming.values()] == [9]
