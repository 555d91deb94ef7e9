"""Repair: most endangered first, slower than new data, after a grace period, or at once for a lost node."""

from collections.abc import Callable

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Bandwidth, Host, Kind
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.maintenance.sweep import FIRST_MS
from protocol.placement.ranking import weight
from protocol.replication.repair import BURST_SECONDS, SHARE
from protocol.values import Record
from tests.support.core.cores import Bench, digest, fleet, holding, only, place, record, sent

KINDS = (Kind("one", versions=1),)
MBIT = 1_000_000


def swept(alpha: Bench, after_ms: int = FIRST_MS) -> list[f.Effect]:
    out = alpha.tick(after_ms)
    for scan in only(out, f.Scan):
        page, last = alpha.catalog.scan(scan.after, scan.limit)
        out += alpha.done(e.Scanned(scan.op, page, last))
    return out


def offered(effects: list[f.Effect]) -> list[str]:
    return [item.record.name for _, offer in sent(effects, m.Offer) for item in offer.parcels]


def mine(number: int, size: int = 1_000) -> Record:
    return Record(f"one/{number:03}", 115_343_360_000_000_000, "alpha", digest(number), digest(number), size)


def with_copies(of: dict[int, tuple[str, ...]], size: int = 1_000, **facts: object) -> Bench:
    """Return alpha with its own artifacts, by number, which these nodes also hold."""
    alpha = Bench(of=fleet(Host("alpha", address="alpha:7946", **facts), kinds=KINDS))  # type: ignore[arg-type]
    for number, holders in of.items():
        rows = [mine(number, size), *(holding(node, number) for node in ("alpha", *holders))]
        alpha.has(*rows, places=[place(f"{number}", number)])
    return alpha.boot().connect("beta", "gamma", "delta", "epsilon")


def test_the_artifact_with_the_fewest_copies_is_repaired_first() -> None:
    alpha = with_copies({1: ("beta",), 2: (), 3: ("gamma",), 4: ()})
    assert list(dict.fromkeys(offered(swept(alpha)))) == ["one/002", "one/004", "one/001", "one/003"]


def test_repair_takes_a_share_of_the_egress_and_no_more() -> None:
    size = 1_000_000
    limit = Bandwidth(4 * size)
    alpha = with_copies(dict.fromkeys(range(40), ("beta",)), size, bandwidth_limit=limit)
    at_once = {*offered(swept(alpha))}
    assert len(at_once) == pytest.approx(4 * SHARE * BURST_SECONDS, abs=1)
    assert alpha.core.repair.waiting() == 40 - len(at_once)
    more = {*offered(alpha.tick(1_000))} - at_once
    assert len(more) <= 4 * SHARE + 1


def test_fresh_data_makes_repair_slower() -> None:
    size = 1_000_000
    alpha = with_copies(dict.fromkeys(range(40), ("beta",)), size, bandwidth_limit=Bandwidth(8 * size))
    alpha.accepted("one/fresh", 900)
    assert len({*offered(swept(alpha))} - {"one/fresh"}) <= 3


def test_an_artifact_queued_for_repair_is_advertised_as_at_risk() -> None:
    size = 1_000_000
    alpha = with_copies(dict.fromkeys(range(40), ("beta",)), size, bandwidth_limit=Bandwidth(size))
    swept(alpha)
    alpha.tick(2_000)
    assert alpha.core.members.own.at_risk_count == 40


def test_an_artifact_that_regained_its_copies_in_the_queue_is_skipped() -> None:
    size = 1_000_000
    alpha = with_copies(dict.fromkeys(range(40), ("beta",)), size, bandwidth_limit=Bandwidth(size))
    swept(alpha)
    waiting = [record for _, record in alpha.core.repair.worst(40)]
    alpha.told("gamma", *(holding("gamma", int(made.name[4:])) for made in waiting))
    for _ in range(60):
        out = alpha.tick()
        assert not {*offered(out)} & {made.name for made in waiting}
    assert alpha.core.repair.waiting() == 0


def orphan(ephemeral: bool = False) -> tuple[Bench, Record]:
    """Beta wrote it; alpha is the holder that repairs, gamma the other."""
    number = next(n for n in range(100) if weight(digest(n), "alpha") < weight(digest(n), "gamma"))
    made = record("one/x", number)
    rows = [made, *(holding(node, number) for node in ("alpha", "beta", "gamma"))]
    alpha = Bench(of=fleet(kinds=KINDS)).has(*rows, places=[place("x", number)]).boot()
    return alpha.connect("beta", "gamma", ephemeral=ephemeral).connect("delta", "epsilon"), made


def stop(alpha: Bench, *nodes: str) -> None:
    for node in nodes:
        alpha.done(e.Received(node, m.Goodbye("maintenance")))


@pytest.mark.parametrize("go_down", [stop, Bench.loses])
def test_a_stopped_node_gets_the_grace_period_of_a_crashed_one(go_down: Callable[[Bench, str], object]) -> None:
    alpha, _ = orphan()
    swept(alpha)
    go_down(alpha, "gamma")
    go_down(alpha, "beta")
    assert offered(swept(alpha, 1_000)) == []
    assert offered(swept(alpha, REPAIR_GRACE_MS - 3_000)) == []
    assert offered(swept(alpha, 3_000)) == ["one/x"]


@pytest.mark.parametrize("cause", ["ephemeral", "audited", "removed"])
def test_repair_begins_at_once_if_a_stopped_node_may_not_return(cause: str) -> None:
    alpha, _ = orphan(ephemeral=cause == "ephemeral")
    swept(alpha)
    for node in ("gamma", "beta"):
        if cause == "audited":
            alpha.core.members.mark_audited([node])
        stop(alpha, node)
        if cause == "removed":
            alpha.core.members.remove(node)
            alpha.core.sweep.hurry(alpha.now_ms)
    assert offered(swept(alpha, 1_000)) == ["one/x"]


def test_the_receipt_of_a_stopped_node_does_not_make_new_data_durable() -> None:
    alpha = Bench(of=fleet(kinds=KINDS)).boot().connect("beta", "gamma")
    made = alpha.accepted("one/new", 900)
    alpha.receipt("beta", made)
    stop(alpha, "beta")
    alpha.receipt("gamma", made)
    assert [each.node for each in alpha.core.backlog.receipts(made).values()] == ["gamma"]
    assert made.key in alpha.core.backlog.open


def test_a_node_that_flaps_moves_nothing() -> None:
    alpha, _ = orphan()
    swept(alpha)
    for _ in range(3):
        alpha.loses("gamma")
        assert offered(swept(alpha, REPAIR_GRACE_MS // 3)) == []
        alpha.connect("gamma")
        alpha.tick()


def test_all_holders_agree_on_the_one_that_repairs() -> None:
    """They rank by a hash of digest and node, which spreads a dead origin's work over its holders."""
    number = next(n for n in range(100) if weight(digest(n), "alpha") > weight(digest(n), "gamma"))
    rows = [record("one/x", number), *(holding(node, number) for node in ("alpha", "gamma"))]
    alpha = Bench(of=fleet(kinds=KINDS)).has(*rows, places=[place("x", number)]).boot()
    alpha.connect("beta", "gamma", "delta", "epsilon")
    alpha.done(e.Received("beta", m.Goodbye("maintenance")))
    assert offered(swept(alpha)) == []
