"""An audit counts a copy only when its holder confirms it, and moves the copies that nobody else has."""

from dataclasses import replace

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.fleet import ExternalStorage, Fleet, Host, Routing
from protocol.gossip.members import AUDITED_MS
from protocol.gossip.own_row import STORE_FAILED_MS
from protocol.shutdown.audits import AUDIT
from protocol.transfers.outbound import SMALL_BYTES
from protocol.values import FAILED_STORE
from tests.support.core.cores import (
    Bench,
    digest,
    fleet,
    holding,
    member,
    offers,
    only,
    place,
    private,
    record,
    sent,
    store_of,
)

NAME = "checkpoint/checkpoints/last.ckpt"
PATH = "checkpoints/last.ckpt"


def small_fleet(*names, ephemeral=(), **settings):
    hosts = {name: Host(name, address=f"{name}:7946", ephemeral=name in ephemeral) for name in names}
    return Fleet("test", hosts=hosts, **settings)


def holding_node(of, origin="beta", holders=("beta", "gamma")):
    """alpha, connected to all of its fleet, with one artifact that the manifest says these nodes hold too."""
    made = record(NAME, 1, origin)
    alpha = Bench(of=of).has(made, *(holding(node, 1) for node in ("alpha", *holders)), places=[place(PATH, 1)]).boot()
    for node, host in of.hosts.items():
        if node != "alpha":
            alpha.connect(node, ephemeral=host.ephemeral)
    return alpha, made


class Auditing:
    """Plays the driver and the peers of one audit. `having` confirm, `silent` never answer, `taking` accept offers."""

    def __init__(self, alpha, having=(), silent=(), taking=(), seconds=20, **question):
        self.alpha, self.having, self.silent, self.taking = alpha, set(having), set(silent), set(taking)
        self._seen = len(alpha.effects)
        self.answer = None
        alpha.handle(e.Audit(7, alpha.now_ms + seconds * 1000, **question))

    def run(self, steps=1_000):
        for _ in range(steps):
            while self._seen < len(self.alpha.effects):
                self._seen += 1
                self._perform(self.alpha.effects[self._seen - 1])
            if self.answer is not None:
                return self.answer.audit
            self.alpha.now_ms += 100
            self.alpha.done(e.Timer(AUDIT))
        return None

    def _perform(self, effect):
        alpha = self.alpha
        match effect:
            case f.Answer(request=7):
                self.answer = effect
            case f.Send(peer, m.Confirm() as asked) if peer not in self.silent:
                held = asked.digests if peer in self.having else ()
                alpha.hears(peer, m.Confirmed(asked.digests, held, audit=asked.audit))
            case f.Send(peer, m.Offer() as offer) if peer in self.taking:
                self.having.add(peer)
                alpha.receipt(peer, *(item.record for item in offer.parcels), transfer=offer.transfer)
            case f.Send(peer, m.Offer() as offer) if peer not in self.silent:
                alpha.hears(peer, m.Take(offer.transfer, ("the disk is full",), ((),)))


def reasons(report):
    assert report.complete
    return [each.why for each in report.shortfalls]


THREE = small_fleet("alpha", "beta", "gamma")
SPOT = small_fleet("alpha", "beta", "gamma", "delta", ephemeral=("alpha", "beta", "gamma"))


def test_one_confirmation_proves_a_copy_that_is_held_for_another_node():
    alpha, _ = holding_node(THREE)
    report = Auditing(alpha, having=["beta", "gamma"]).run()
    assert (reasons(report), report.confirmed, report.ephemeral_only) == ([], 1, 0)
    assert len(sent(alpha.effects, m.Confirm)) == 1


@pytest.mark.parametrize("silent", [(), ("beta", "gamma")], ids=["deny", "silent"])
def test_recorded_holdings_prove_nothing(silent):
    alpha, _ = holding_node(THREE)
    (why,) = reasons(Auditing(alpha, silent=silent).run())
    assert why.startswith("no other node confirms a copy")


def test_the_next_holder_is_asked_when_the_first_is_silent():
    alpha, _ = holding_node(THREE)
    assert reasons(Auditing(alpha, having=["gamma"], silent=["beta"]).run()) == []


def test_a_last_copy_is_moved_and_then_confirmed():
    alpha, made = holding_node(THREE, holders=())
    assert reasons(Auditing(alpha, taking=["beta", "gamma"]).run()) == []
    assert offers(alpha.effects) == [("gamma", (made,))]  # the origin may have deleted it on purpose


def test_a_last_copy_is_moved_to_a_node_above_its_built_in_cap():
    alpha, made = holding_node(small_fleet("alpha", "beta"), holders=())
    full = member("beta", accepting=False, capacity_bytes=100 << 30, used_bytes=75 << 30)
    alpha.told("beta", replace(full, seq=full.seq + 1))
    assert not alpha.core.members.alive["beta"].accepting
    assert reasons(Auditing(alpha, taking=["beta"]).run()) == []
    assert offers(alpha.effects) == [("beta", (made,))]


def test_a_last_copy_goes_back_to_its_origin_if_no_other_node_takes_it():
    alpha, _ = holding_node(THREE, holders=())
    assert reasons(Auditing(alpha, taking=["beta"]).run()) == []
    assert [peer for peer, _ in offers(alpha.effects)] == ["gamma", "beta"]


def test_an_own_version_regains_a_lost_copy_if_a_node_has_space():
    alpha, made = holding_node(small_fleet("alpha", "beta", "gamma", "delta"), origin="alpha")
    auditing = Auditing(alpha, having=["beta"], taking=["gamma", "delta"])
    assert reasons(auditing.run()) == []
    assert (len(auditing.having), [records for _, records in offers(alpha.effects)]) == (2, [(made,)])


def test_a_version_that_is_still_being_replicated_is_not_proven_by_one_copy():
    alpha = Bench(of=THREE).boot().connect("beta")
    alpha.receipt("beta", alpha.accepted(NAME, 1))
    (why,) = reasons(Auditing(alpha, having=["beta"]).run())
    assert "1 eligible stores of the 2 needed" in why


def test_a_version_without_any_copy_is_reported_first():
    alpha = Bench(of=THREE).boot().connect("beta")
    alpha.receipt("beta", alpha.accepted(NAME, 1))
    alpha.accepted(f"{NAME}.new", 2)
    said = [why.partition(";")[0] for why in reasons(Auditing(alpha, having=["beta"]).run())]
    assert said == ["no other node has confirmed a copy", "it was copied to beta"]


def test_a_fleet_with_a_persistent_node_needs_a_copy_there():
    alpha, _ = holding_node(SPOT)
    (why,) = reasons(Auditing(alpha, having=["beta", "gamma"]).run())
    assert why.startswith("only ephemeral nodes confirm a copy (delta: the disk is full)")
    report = Auditing(alpha, having=["beta", "gamma"], taking=["delta"]).run()
    assert (reasons(report), report.ephemeral_only) == ([], 0)


def test_a_fleet_of_ephemeral_nodes_gets_a_qualified_yes_or_needs_its_bucket():
    of = small_fleet("alpha", "beta", "gamma", ephemeral=("alpha", "beta", "gamma"))
    report = Auditing(holding_node(of)[0], having=["beta"]).run()
    assert (reasons(report), report.ephemeral_only) == ([], 1)
    routing = Routing(allowed_external_storage=(ExternalStorage("s3://bucket", "", "live"),))
    report = Auditing(holding_node(replace(of, routing=routing))[0], having=["beta"]).run()
    assert [each.needs_bucket for each in report.shortfalls] == [True]


def test_data_that_moves_to_another_node_of_the_group_during_the_audit_is_not_safe():
    alpha, _ = holding_node(THREE, holders=("beta",))
    audit = Auditing(alpha, silent=["gamma"], ending=("beta",))
    alpha.done(e.Withdrawn(place(PATH, 1), "deleted"))
    assert len(reasons(audit.run())) == 1


def test_nodes_that_end_together_do_not_count_for_each_other():
    alpha, _ = holding_node(THREE, holders=("beta",))
    assert len(reasons(Auditing(alpha, having=["beta"], ending=("b*",)).run())) == 1
    assert {peer for peer, _ in sent(alpha.effects, m.Confirm)} <= {"gamma"}


def test_an_answer_to_an_earlier_audit_does_not_count():
    alpha, _ = holding_node(THREE, holders=("beta",))
    Auditing(alpha, silent=["beta", "gamma"], seconds=1).run()
    (_, earlier), *_ = sent(alpha.effects, m.Confirm)
    auditing = Auditing(alpha, silent=["beta", "gamma"])
    auditing.run(steps=2)
    alpha.hears("beta", m.Confirmed(earlier.digests, earlier.digests, audit=earlier.audit))
    assert len(reasons(auditing.run())) == 1


def test_a_holder_that_gets_a_notice_during_a_long_audit_stops_counting():
    alpha, made = holding_node(THREE, holders=("beta",))
    alpha.has(record("model/models/b.pth", 2), holding("alpha", 2), holding("gamma", 2), places=[place("b", 2)])
    auditing = Auditing(alpha, having=["beta"], silent=["gamma"])
    assert auditing.run(steps=30) is None
    auditing.having.clear()
    ((_, asked),) = [each for each in sent(alpha.effects, m.Confirm) if each[0] == "gamma"]
    alpha.hears("gamma", m.Confirmed(asked.digests, asked.digests, audit=asked.audit))
    assert made in [each.record for each in auditing.run().shortfalls]


@pytest.mark.costly
@pytest.mark.parametrize(("seconds", "complete"), [(20, True), (0, False)])
def test_a_large_store_is_confirmed_in_batches_and_an_unfinished_listing_proves_nothing(seconds, complete):
    alpha, _ = holding_node(THREE)
    for number in range(2, 3_501):
        rows = (record(f"npz/{number}", number), holding("alpha", number), holding("gamma", number))
        alpha.has(*rows, places=[place(str(number), number)])
    report = Auditing(alpha, having=["beta", "gamma"], seconds=seconds).run()
    assert (report.complete, report.confirmed == 3_500) == (complete, complete)
    assert len(sent(alpha.effects, m.Confirm)) <= 5


# --- the holder's side ---


def checked(alpha, question):
    """Return the digests that alpha would confirm if its files are intact."""
    (check,) = only(alpha.hears("beta", question), f.CheckHeld)
    ((_, answer),) = sent(alpha.handle(e.HeldChecked("beta", check.asked, check.stays, check.audit)), m.Confirmed)
    assert answer.audit == question.audit
    return answer.held


@pytest.mark.parametrize("event", [e.Notice(1 << 50, ""), e.Drain(0, 0, 0), e.Flush(0, 1 << 50, leave=True)])
def test_a_node_that_is_stopping_confirms_nothing(event):
    alpha, _ = holding_node(THREE)
    question = m.Confirm((digest(1), digest(2)), 9, ("beta",))
    assert checked(alpha, question) == (digest(1),)
    alpha.handle(event)
    assert checked(alpha, question) == ()


def test_an_audited_node_justifies_no_eviction_for_some_minutes():
    alpha, _ = holding_node(THREE)
    Auditing(alpha, having=["beta"]).run()
    assert checked(alpha, m.Confirm((digest(1),))) == ()
    assert checked(alpha, m.Confirm((digest(1),), 9, ("beta", "gamma"))) == (digest(1),)
    assert [alpha.core.members.was_audited(node) for node in ("beta", "gamma")] == [True, True]
    alpha.now_ms += AUDITED_MS
    assert checked(alpha, m.Confirm((digest(1),))) == (digest(1),)


@pytest.mark.parametrize("was_asked", [True, False])
def test_a_private_copy_that_an_audit_has_counted_stays_because_the_original_may_be_gone(was_asked):
    alpha = Bench(of=THREE).boot().connect("beta", "gamma")
    made = alpha.accepted(NAME, 1)
    asked = digest(1 if was_asked else 2)
    checked(alpha, m.Confirm((asked,), 9, ("beta", "gamma")))
    alpha.receipt("beta", made)
    alpha.receipt("gamma", made)
    alpha.tick()
    assert (private(1) in alpha.catalog.places(made.digest)) == was_asked
    assert not alpha.core.deletions.needs_no_link(made.digest, [made])
    alpha.tick(AUDITED_MS)
    assert alpha.catalog.places(made.digest) == (place(PATH, 1),)
    assert alpha.core.deletions.needs_no_link(made.digest, [made])


def test_a_node_confirms_no_content_while_it_deletes_one_of_its_files():
    alpha, _ = holding_node(THREE, origin="alpha")
    alpha.has(places=[private(1)])
    alpha.core.publications.forget((private(1),), lambda: None)
    question = m.Confirm((digest(1),), 9, ("beta", "gamma"))
    assert checked(alpha, question) == ()
    alpha.settle()
    assert checked(alpha, question) == (digest(1),)


# --- lost stores ---


@pytest.mark.parametrize(
    "row", [{"store": store_of("new")}, dict(zip(("capacity_bytes", "used_bytes"), FAILED_STORE, strict=True))]
)
def test_a_replaced_or_failed_store_stops_counting_and_repair_begins(row):
    alpha, made = holding_node(small_fleet("alpha", "beta", "gamma", "delta"), origin="alpha")
    assert alpha.core.backlog.enough(made, 0, 0)
    before = member("beta", **row, accepting=False)
    alpha.told("beta", replace(before, seq=before.seq + 1))
    assert not alpha.core.backlog.enough(made, 0, 0)
    (scan,) = only(alpha.tick(), f.Scan)
    out = alpha.done(e.Scanned(scan.op, *alpha.catalog.scan(scan.after, scan.limit)))
    assert offers(out) == [("delta", (made,))]


def test_a_node_reports_its_store_as_failed_after_a_grace_period_until_it_recovers():
    alpha, _ = holding_node(THREE)
    alpha.done(e.DiskChanged(False, False, 100, 10, trouble=True))
    alpha.tick(STORE_FAILED_MS - 1)
    assert not alpha.core.members.own.failed
    assert [row.failed for _, said in sent(alpha.tick(1), m.RowsMessage) for row in said.rows.members] == [True] * 2
    alpha.done(e.DiskChanged(False, False, 100, 10, trouble=True))
    assert alpha.core.members.own.failed
    alpha.done(e.DiskChanged(True, True, 100, 10))
    assert not alpha.core.members.own.failed


def test_a_node_retracts_the_holdings_of_its_former_store():
    rows = (record(NAME, 1), holding("alpha", 1), holding("beta", 1))
    alpha = Bench(of=THREE, store=store_of("new")).has(*rows).boot().connect("beta")
    (scan,) = only(alpha.tick(20_000), f.Scan)
    alpha.done(e.Scanned(scan.op, *alpha.catalog.scan(scan.after, scan.limit)))
    assert [each.node for each in alpha.catalog.holdings(digest(1))] == ["beta"]


@pytest.mark.parametrize(("others", "left"), [(["beta"], ["beta"]), ([], ["alpha"])], ids=["spare", "last"])
def test_a_former_store_whose_clone_is_alive_keeps_only_the_last_known_copy(others, left):
    rows = (record(NAME, 1), holding("alpha", 1), *(holding(node, 1) for node in others))
    alpha = Bench(of=THREE, store=store_of("new")).has(*rows).boot().connect("beta")
    alpha.connect("gamma", store=store_of("alpha"))
    (scan,) = only(alpha.tick(20_000), f.Scan)
    assert alpha.core.members.counts("alpha", store_of("alpha"))
    alpha.done(e.Scanned(scan.op, *alpha.catalog.scan(scan.after, scan.limit)))
    assert [each.node for each in alpha.catalog.holdings(digest(1))] == left


# --- a fleet of two ---


@pytest.mark.parametrize(
    ("of", "copies"),
    [
        (small_fleet("alpha", "beta", min_copies_stated=False), 1),
        (small_fleet("alpha", "beta"), 2),
        (small_fleet("alpha", min_copies_stated=False), 2),
        (fleet(min_copies_stated=False), 2),
    ],
)
def test_one_other_copy_is_enough_in_a_fleet_of_two_unless_min_copies_is_stated(of, copies):
    assert Bench(of=of).boot().core.ctx.min_copies(record(NAME, 1, "alpha")) == copies


def test_a_third_node_that_joins_restores_the_default():
    alpha, made = Bench(of=small_fleet("alpha", min_copies_stated=False)).boot(), record(NAME, 1, "alpha")
    assert alpha.connect("beta").core.ctx.min_copies(made) == 1
    assert alpha.connect("gamma").core.ctx.min_copies(made) == 2


# --- replication that an audit waits for ---


def test_a_peer_that_holds_a_copy_without_sending_its_receipt_is_offered_it_again_soon():
    alpha = Bench(of=THREE).boot().connect("beta")
    alpha.done(replace(alpha.put(NAME, 1), size=SMALL_BYTES + 1))
    ((_, first),) = sent(alpha.effects, m.Offer)
    alpha.hears("beta", m.Take(first.transfer, (m.FETCHING,), ((),)))
    alpha.told("beta", holding("beta", 1))
    for _ in range(20):
        alpha.tick()
    assert len(sent(alpha.effects, m.Offer)) == 2


def test_a_store_is_replaced_only_if_its_node_has_another_and_no_live_node_has_it():
    members = Bench().boot().connect("beta", "gamma").core.members
    stores = [store_of("beta"), store_of("gamma"), store_of("old")]
    assert [members.is_replaced("beta", store) for store in stores] == [False, False, True]
    assert [members.is_replaced(node, store_of("old")) for node in ("alpha", "unknown")] == [True, False]
