"""Copies reach a persistent store that returns, and the stores behind NAT if the others are full."""

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import Host, Kind
from protocol.transfers.inbound_state import PUSH_GRACE_MS
from protocol.transfers.indirect_queries import FETCH_MS
from tests.support.core.cores import NOW, Bench, fleet, holding, only, private, record, sent
from tests.support.core.eviction import FINE, FULL, confirms, questions, swept
from tests.support.core.series import name

MADE = record("one/file", 5, at_ms=NOW - 600_000)
RENTALS = ("gamma", "delta")


def home(kind: Kind, *rows, places=()) -> Bench:
    """Return the only persistent store besides beta, which is the origin."""
    hosts = [Host(node, address=f"{node}:7946", ephemeral=True) for node in RENTALS]
    alpha = Bench(of=fleet(*hosts, kinds=(kind,))).has(*rows, places=places)
    return alpha.boot().connect("beta").connect(*RENTALS, ephemeral=True)


@pytest.mark.parametrize("strategy", ["hybrid", "pull"])
@pytest.mark.parametrize(("holder", "is_fetched"), [("delta", True), ("epsilon", False)])
def test_a_persistent_store_fetches_what_is_durable_on_rentals_alone(strategy, holder, is_fetched):
    holdings = [holding(node, 5) for node in ("beta", "gamma", holder)]
    alpha = home(Kind("one", strategy=strategy), MADE, *holdings)
    if not is_fetched:
        alpha.has(holding("zeta", 5)).connect("epsilon", "zeta")
    assert alpha.core.policy.enough(MADE)
    out = swept(alpha) + alpha.tick(PUSH_GRACE_MS)
    assert bool(sent(out, m.UploadRequest)) == is_fetched


@pytest.mark.parametrize("is_full", [False, True])
def test_only_a_full_disk_leaves_an_old_checkpoint_to_rentals(is_full):
    steps = range(1, 7)
    saves = [record(name(step), step, at_ms=NOW - 600_000 + step) for step in steps]
    holdings = [holding(node, step) for node in ("alpha", *RENTALS) for step in steps]
    alpha = home(Kind("run", keep=2), *saves, *holdings, places=[private(step) for step in steps])
    out = swept(alpha, *[FULL] * is_full)
    for scan in only(out, f.Scan)[1:]:  # the first sweep only finds the series
        out += alpha.done(e.Scanned(scan.op, *alpha.catalog.scan(scan.after, scan.limit)))
    out += swept(alpha, after_ms=60_000)
    assert bool(questions(out)) == is_full


def test_a_store_does_not_fetch_again_what_its_full_disk_has_left_to_rentals():
    holdings = [holding(node, 5) for node in ("alpha", *RENTALS)]
    alpha = home(Kind("one"), MADE, *holdings, places=[private(5)])
    swept(alpha, FULL)
    assert only(confirms(alpha, *RENTALS, "beta"), f.Unlink)
    assert not alpha.core.ctx.holds(MADE.digest)
    out = swept(alpha, FINE, after_ms=60_000) + alpha.tick(PUSH_GRACE_MS)
    assert only(out, f.Scan)
    assert not sent(out, m.UploadRequest)


@pytest.mark.parametrize(
    ("asker", "holder", "is_offered"), [("beta", "gamma", True), ("beta", "zeta", False), ("gamma", "delta", False)]
)
def test_a_preempted_rental_hands_a_persistent_store_what_only_rentals_hold(asker, holder, is_offered):
    alpha = Bench(of=fleet(Host("alpha", ephemeral=True), kinds=(Kind("one"),)))
    alpha.has(MADE, holding("alpha", 5), holding(holder, 5), places=[private(5)])
    alpha.boot().connect("beta", "zeta").connect(*RENTALS, ephemeral=True)
    alpha.done(e.Notice(alpha.now_ms + 60_000, "soon"))
    assert bool(sent(alpha.hears(asker, m.UploadRequest(1, (MADE.digest,))), m.Offer)) == is_offered


def test_a_preempted_rental_pauses_a_replica_for_the_second_copy_of_its_own_data():
    alpha = Bench(of=fleet(Host("alpha", ephemeral=True), kinds=(Kind("one"),)))
    alpha.has(MADE, holding("alpha", 5), places=[private(5)]).boot().connect("beta", "gamma")
    own = alpha.accepted("one/own", 6)
    alpha.receipt("beta", own)
    alpha.done(e.Notice(alpha.now_ms + 60_000, "soon"))
    alpha.hears("beta", m.UploadRequest(1, (MADE.digest,)))
    for peer, offered in (("beta", MADE), ("gamma", own)):
        alpha.hears(peer, m.Take(alpha.offer_of(peer, offered).transfer, ("",), ((),)))
    assert only(alpha.done(e.SendsMeasured(())), f.PauseSends) == [f.PauseSends((("beta", MADE.digest),))]
    alpha.receipt("gamma", own)
    assert only(alpha.done(e.SendsMeasured(())), f.PauseSends) == [f.PauseSends()]


def behind_nat() -> Bench:
    """Return a node that can dial only beta, and knows that gamma and delta are alive."""
    hosts = [Host(node) for node in ("alpha", *RENTALS)]
    alpha = Bench(of=fleet(*hosts, kinds=(Kind("one", strategy="pull"),))).boot().connect("beta")
    for node in RENTALS:
        alpha.connect(node, address="").done(e.SessionDown(node, "it has no route"))
    return alpha


def test_an_origin_asks_the_stores_behind_nat_in_turn_while_its_hub_refuses():
    alpha = behind_nat()
    made = alpha.accepted("one/file", 5)
    for _ in range(3 * FETCH_MS // 1_000 - 1):
        alpha.tick()
        alpha.hears("beta", m.Take(alpha.offer_of("beta", made).transfer, ("the disk of beta is at its cap",), ((),)))
    assert sorted(query.asked for _, query in sent(alpha.effects, m.IndirectQuery)) == sorted(RENTALS)


@pytest.mark.parametrize(("holders", "is_fetched"), [((), True), (("beta", "delta"), False)])
def test_a_store_behind_nat_fetches_a_queried_version_that_lacks_copies(holders, is_fetched):
    made = record("one/file", 5, "gamma", NOW - 600_000)
    alpha = behind_nat().has(made, *(holding(node, 5) for node in ("gamma", *holders)))
    out = alpha.hears("beta", m.IndirectQuery("gamma", "alpha", (made.key,), answer=False)) + alpha.tick()
    assert bool(only(out, f.Reserve)) == is_fetched


def test_a_store_behind_nat_forgets_a_queried_version_that_gets_its_copies_elsewhere():
    made = record("one/file", 5, "gamma", NOW - 600_000)
    alpha = behind_nat().has(made)
    alpha.hears("beta", m.IndirectQuery("gamma", "alpha", (made.key,), answer=False))
    out = alpha.told("beta", holding("beta", 5), holding("delta", 5)) + alpha.tick()
    assert not only(out, f.Reserve)


def test_a_store_behind_nat_fetches_no_queried_version_that_has_no_announced_holder():
    made = record("one/file", 5, "gamma", NOW - 600_000)
    alpha = behind_nat().has(made)
    out = alpha.hears("beta", m.IndirectQuery("gamma", "alpha", (made.key,), answer=False)) + alpha.tick()
    assert not only(out, f.Reserve)


def test_a_failed_fetch_for_a_peer_says_once_that_the_version_lacks_copies():
    made = record("one/file", 5, "gamma", NOW - 600_000)
    alpha = behind_nat().has(made, holding("gamma", 5))
    reports = []
    for _ in range(2):
        out = alpha.hears("beta", m.IndirectQuery("gamma", "alpha", (made.key,), answer=False)) + alpha.tick()
        (reserve,) = only(out, f.Reserve)
        out += alpha.handle(e.Reserved("alpha", reserve.transfer, ((),), ("",)))
        out += alpha.handle(e.Arrived("alpha", reserve.transfer, (), ((made, "every relay is full"),)))
        reports += [report for report in only(out, f.Report) if report.event == "fetch_failed"]
    (report,) = reports
    assert "still lacks copies" in str(report)
