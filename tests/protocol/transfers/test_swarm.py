"""The core in a swarm: answers to pull offers, progress reports, and failures."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.chunks import CHUNK_BYTES
from protocol.fleet import DEFAULT_KINDS, Host
from protocol.replication.broadcast_time import Bound, bound
from protocol.replication.control_records import broadcast_name, version_meta
from protocol.transfers.outbound import PULL_MS_MAX
from protocol.transfers.swarms import HOPELESS_MS
from protocol.values import ChunkRange, OfferItem, Record
from tests.support.core.cores import Bench, fleet, holding, only, place, record, sent

CHUNKS = 8


def ready(*peers: str, **hosts: Any) -> Bench:
    return Bench(of=fleet(**hosts)).boot().connect(*peers)


def large(name: str, number: int, **facts: Any) -> Record:
    return replace(record(name, number, **facts), size=CHUNKS * CHUNK_BYTES)


def offered(alpha: Bench, peer: str, made: Record, transfer: int = 7) -> list[f.Effect]:
    return alpha.hears(peer, m.Offer(transfer, (OfferItem(made),), pull=True))


def begun(alpha: Bench, peer: str, made: Record, missing: tuple[ChunkRange, ...] = ()) -> list[f.Effect]:
    """Offer an artifact for pulling and reserve space for it. Returns the effects."""
    (reserve,) = only(offered(alpha, peer, made), f.Reserve)
    assert reserve.peer == "alpha"
    return alpha.handle(e.Reserved("alpha", reserve.transfer, (missing,), ("",)))


def pulled_all(alpha: Bench, out: list[f.Effect]) -> list[f.Effect]:
    """Complete every pull, including follow-ups, and return the effects of the last."""
    pulls = only(out, f.Pull)
    while pulls:
        out = alpha.handle(e.Pulled(pulls.pop(0).number))
        pulls += only(out, f.Pull)
    return out


# --- the receiver ---


def test_a_pull_offer_is_answered_with_fetching_and_ends_with_a_receipt() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    out = begun(alpha, "beta", made)
    assert sent(out, m.Take) == [("beta", m.Take(7, (m.FETCHING,), ((),)))]
    (publish,) = only(alpha.settle() + pulled_all(alpha, out) + alpha.settle(), f.Publish)
    out = alpha.done(e.Published(publish.op, ((made, place("a", 5)),)))
    ((peer, receipt),) = sent(out, m.Receipt)
    assert (peer, receipt.transfer, [h.digest for h in receipt.holdings]) == ("beta", 7, [made.digest])


def test_an_offer_without_disk_space_is_refused_with_the_reason() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    (reserve,) = only(offered(alpha, "beta", made), f.Reserve)
    out = alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("the disk is full",)))
    assert sent(out, m.Take) == [("beta", m.Take(7, ("the disk is full",), ((),)))]
    assert only(out, f.Pull) == []


def test_a_second_offer_of_a_running_download_adds_a_source() -> None:
    alpha, made = ready("beta", "gamma"), large("model/a", 5)
    out = begun(alpha, "beta", made)
    again = offered(alpha, "gamma", made, 9)
    assert sent(again, m.Take) == [("gamma", m.Take(9, (m.FETCHING,), ((),)))]
    assert only(again, f.Reserve) == []
    out = alpha.handle(e.Pulled(only(out, f.Pull)[0].number))
    assert {pull.source for pull in only(out, f.Pull)} == {"beta", "gamma"}


def test_chunks_in_staging_are_not_pulled_again() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    out = begun(alpha, "beta", made, (ChunkRange(6, 1),))
    (pull,) = only(out, f.Pull)
    assert pull.run == ChunkRange(6, 1)
    assert only(alpha.handle(e.Pulled(pull.number)) + alpha.settle(), f.Publish)


def test_chunks_stored_here_under_another_name_are_not_pulled() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    (first,) = only(begun(alpha, "beta", made), f.Pull)
    out = alpha.handle(e.Pulled(first.number, missing=(ChunkRange(2, 1),)))
    assert [pull.run for pull in only(out, f.Pull)] == [ChunkRange(2, 1)]


def test_fetchers_of_one_artifact_report_their_pieces_to_each_other() -> None:
    alpha, made = ready("beta", "gamma"), large("model/a", 5)
    (pull,) = only(begun(alpha, "beta", made), f.Pull)
    out = alpha.hears("beta", m.Fetchers(made.digest, ("gamma",)))
    asked = 1 << pull.run.first
    assert ("gamma", m.Pieces(made.digest, 0, asked)) in sent(out, m.Pieces)
    early = dict(sent(alpha.handle(e.Pulled(pull.number)), m.Pieces))
    assert (set(early), early["gamma"].have) == ({"gamma"}, asked)  # gamma need not wait for the timer
    alpha.now_ms += 2_000
    told = dict(sent(alpha.handle(e.Timer("swarm")), m.Pieces))
    assert told["gamma"].have == asked
    assert set(told) == {"beta", "gamma"}  # the source gets reports too, so it keeps waiting


def test_pieces_are_pulled_from_another_fetcher_that_has_them() -> None:
    alpha, made = ready("beta", "gamma"), large("model/a", 5)
    (pull,) = only(begun(alpha, "beta", made), f.Pull)
    alpha.hears("beta", m.Fetchers(made.digest, ("gamma",)))
    alpha.handle(e.Pulled(pull.number))
    theirs = 0xFF & ~(1 << pull.run.first)
    out = alpha.hears("gamma", m.Pieces(made.digest, theirs, 0))
    assert {p.source for p in only(out, f.Pull)} == {"gamma"}


def test_a_fetcher_that_dies_is_asked_no_more() -> None:
    alpha, made = ready("beta", "gamma"), large("model/a", 5)
    begun(alpha, "beta", made)
    alpha.hears("beta", m.Fetchers(made.digest, ("gamma",)))
    alpha.loses("gamma")
    swarm = alpha.core.swarms.under_way[made.digest].swarm
    assert "gamma" not in swarm.fetchers
    assert "gamma" not in swarm.sources


def test_without_a_usable_source_a_plain_fetch_is_tried_before_failing() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    pulls, out = only(begun(alpha, "beta", made), f.Pull), []
    for _ in range(600):
        for pull in pulls:
            out = alpha.handle(e.Pulled(pull.number, "the connection was refused"))
        out = alpha.tick(1_000)
        pulls = only(out, f.Pull)
        if only(out, f.Fetch):
            break
    (fetch,) = only(out, f.Fetch)
    assert fetch.sources == ("beta",)
    out = alpha.done(e.Arrived("alpha", fetch.transfer, (), ((made, "no way leads there"),)))
    ((peer, receipt),) = sent(out, m.Receipt)
    assert (peer, receipt.failed) == ("beta", ((made.digest, "no way leads there"),))


def test_a_lone_fetcher_falls_back_soon_and_one_in_a_swarm_waits() -> None:
    """A source that restarts is back within seconds: eight plain fetches would then cost its uplink eight times."""
    waited = {}
    for others in ((), ("gamma",)):
        alpha, made = ready("beta", "gamma"), large("model/a", 5)
        pulls = only(begun(alpha, "beta", made), f.Pull)
        alpha.hears("beta", m.Fetchers(made.digest, others))
        out: list[f.Effect] = []
        while not only(out, f.Fetch):
            for pull in pulls:
                alpha.handle(e.Pulled(pull.number, "timed out", unreached=True))
            out = alpha.tick(1_000)
            pulls = only(out, f.Pull)
            waited[others] = waited.get(others, 0) + 1
    assert 4 < waited[()] < HOPELESS_MS // 1_000 < waited["gamma",]


def test_a_source_that_sent_wrong_bytes_is_never_asked_again() -> None:
    alpha, made = ready("beta"), large("model/a", 5)
    (pull,) = only(begun(alpha, "beta", made), f.Pull)
    alpha.handle(e.Pulled(pull.number, "beta sent wrong bytes", lied=True))
    out = []
    for _ in range(HOPELESS_MS // 1_000 + 2):
        out += alpha.tick(1_000)
    assert only(out, f.Pull) == []
    assert len(only(out, f.Fetch)) == 1


def test_a_download_that_only_an_offer_started_ends_when_the_source_disconnects() -> None:
    """Policy does not want a copy on the receiver, and the source will offer it again."""
    alpha = ready("beta", "gamma", "delta", "epsilon")
    made = next(
        candidate
        for candidate in (large("checkpoint/a", number) for number in range(5, 50))
        if not alpha.core.policy.places_here(candidate)
    )
    (pull,) = only(begun(alpha, "beta", made), f.Pull)
    out = alpha.handle(e.SessionDown("beta", "it was killed"))
    assert f.CutPull(pull.number) in out
    assert made.digest not in alpha.core.swarms.under_way


def test_a_download_that_policy_wants_continues_when_the_source_disconnects() -> None:
    alpha, made = ready("beta", "gamma"), large("model/a", 5)  # broadcast: every node is to have it
    alpha.told("gamma", made)
    begun(alpha, "beta", made)
    alpha.hears("beta", m.Fetchers(made.digest, ("gamma",)))
    alpha.handle(e.SessionDown("beta", "it was killed"))
    out = alpha.hears("gamma", m.Pieces(made.digest, 0xFF, 0))
    assert made.digest in alpha.core.swarms.under_way
    assert only(out, f.Pull) or alpha.core.swarms.under_way[made.digest].swarm.sources["gamma"].seed


# --- the source ---


def test_a_large_artifact_is_offered_to_be_pulled_and_small_ones_are_not() -> None:
    alpha = ready("beta", "gamma")
    put = alpha.put("checkpoint/large", 5)
    out = alpha.done(replace(put, size=CHUNKS * CHUNK_BYTES))
    assert [message.pull for _, message in sent(out, m.Offer)] == [True, True]
    out = alpha.done(alpha.put("checkpoint/small", 6))
    assert [message.pull for _, message in sent(out, m.Offer)] == [False, False]


def test_an_artifact_that_no_node_has_is_not_offered_to_be_pulled() -> None:
    alpha = ready("beta")
    lost = replace(record("checkpoint/large", 5, origin="alpha"), size=CHUNKS * CHUNK_BYTES)
    alpha.core.outbound.offer_to("beta", [lost])
    assert [message.pull for _, message in sent(alpha.tick(), m.Offer)] == [False]


def test_an_undialable_sender_offers_an_upload_instead_of_a_pull() -> None:
    alpha = Bench(of=fleet(Host("alpha", address=None))).boot().connect("beta")
    out = alpha.done(replace(alpha.put("checkpoint/large", 5), size=CHUNKS * CHUNK_BYTES))
    assert [message.pull for _, message in sent(out, m.Offer)] == [False]


def offering(alpha: Bench) -> tuple[Record, dict[str, int]]:
    """Return a large artifact of ours that beta and gamma are fetching, and its transfer numbers."""
    out = alpha.done(replace(alpha.put("checkpoint/large", 5), size=CHUNKS * CHUNK_BYTES))
    transfers = {peer: message.transfer for peer, message in sent(out, m.Offer)}
    for peer, transfer in transfers.items():
        out = alpha.hears(peer, m.Take(transfer, (m.FETCHING,), ((),)))
        assert only(out, f.Upload) == []
    ((made, _),) = [(pending.record, key) for key, pending in alpha.core.backlog.open.items()]
    return made, transfers


@pytest.mark.parametrize("excluded", [False, True])
def test_holders_introduce_their_fetchers_to_each_other(excluded: bool) -> None:
    alpha = Bench(of=fleet(Host("alpha", address="alpha:7946", excluded=excluded))).boot().connect("beta", "gamma")
    made, _ = offering(alpha)
    assert sent(alpha.hears("beta", m.Pieces(made.digest, 0, 0)), m.Fetchers) == []
    out = alpha.hears("gamma", m.Pieces(made.digest, 0, 0))
    assert sent(out, m.Fetchers) == [
        ("gamma", m.Fetchers(made.digest, ("beta",))),
        ("beta", m.Fetchers(made.digest, ("gamma",))),
    ]
    assert sent(alpha.hears("gamma", m.Pieces(made.digest, 1, 0)), m.Fetchers) == []
    assert alpha.core.swarms.bytes_of(made.digest, "gamma", made.size) == CHUNK_BYTES


def test_a_fetcher_is_waited_for_only_while_it_reports_progress() -> None:
    alpha = ready("beta", "gamma", "delta")
    made, transfers = offering(alpha)
    silent, other = sorted(transfers)
    out = []
    for _ in range(PULL_MS_MAX // 1_000 + 5):
        alpha.hears(other, m.Pieces(made.digest, 1, 2))
        out += alpha.tick(1_000)
    assert {peer for peer, _ in sent(out, m.Offer)} == {"beta", "gamma", "delta"} - transfers.keys()
    assert any(report.event == "push_failed" and silent in report.message for report in only(out, f.Report))


def test_receipts_from_fetchers_make_an_artifact_durable() -> None:
    alpha = ready("beta", "gamma")
    made, transfers = offering(alpha)
    for peer, transfer in transfers.items():
        assert alpha.core.backlog.open
        alpha.receipt(peer, made, transfer=transfer)
    assert not alpha.core.backlog.open


# --- broadcasts ---


def declared(made: Record, origin: str = "beta") -> Record:
    return Record(broadcast_name(made.name), made.hlc + 1, origin, bytes(32), bytes(32), 0, meta=version_meta(made))


def test_a_broadcast_version_is_fetched_by_every_node_whatever_the_strategy() -> None:
    kinds = tuple(replace(kind, strategy="pull") for kind in DEFAULT_KINDS)
    alpha = ready("beta", kinds=kinds)
    made = large("checkpoint/a", 5)
    alpha.told("beta", made, holding("beta", 5))
    assert only(alpha.tick(5_000), f.Reserve) == []
    alpha.told("beta", declared(made))
    assert [r.parcels[0].record for r in only(alpha.tick(5_000), f.Reserve)] == [made]


def test_only_the_broadcast_version_is_fetched() -> None:
    kinds = tuple(replace(kind, strategy="pull") for kind in DEFAULT_KINDS)
    alpha = ready("beta", kinds=kinds)
    old, new = large("checkpoint/a", 5), large("checkpoint/a", 6, at_ms=1_760_000_000_500)
    alpha.told("beta", old, new, declared(old), holding("beta", 5), holding("beta", 6))
    policy = alpha.core.policy
    assert policy.wants(old)
    assert not policy.wants(new)


def test_a_broadcast_keeps_to_the_roles_of_its_kind() -> None:
    kinds = tuple(replace(kind, strategy="pull", roles=("training",)) for kind in DEFAULT_KINDS)
    alpha, made = ready("beta", kinds=kinds), large("checkpoint/a", 5)
    alpha.told("beta", made, declared(made))
    assert not alpha.core.policy.wants(made)


def test_the_minimum_broadcast_time_depends_on_the_source_or_the_total_uplink() -> None:
    assert bound(100, {"a": 10, "b": 100, "c": 100}, "a", 2).seconds == 10
    assert bound(100, {"a": 100, "b": 10, "c": 10}, "a", 2) == Bound(
        200 / 120, "all uplinks together, 0.00012 MB/s, of which b has the least"
    )
    assert bound(100, {"a": 10, "b": None}, "a", 1).seconds == 10
    assert bound(100, {"a": None, "b": None}, "a", 1) == Bound(0.0, "")


def test_a_configured_downlink_can_limit_a_broadcast() -> None:
    slow = Bound(20, "the downlink of c, 5e-06 MB/s")
    assert bound(100, {"a": 10, "b": 100}, "a", 2, {"b": 50, "c": 5}) == slow
    assert bound(100, {"a": None, "b": None}, "a", 2, {"b": 50, "c": 5}) == slow
    assert bound(100, {"a": 10, "b": 100}, "a", 2, {"b": 50}).seconds == 10
