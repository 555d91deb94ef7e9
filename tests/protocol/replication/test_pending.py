"""The core finds pending replications in its WAL after a restart, and in sweeps over its records."""

from dataclasses import replace
from typing import Any

import pytest

from protocol import effects as f
from protocol import events as e
from protocol import messages as m
from protocol.clock import COUNTER_BITS
from protocol.gossip.members import REPAIR_GRACE_MS
from protocol.maintenance.sweep import BURST_GAP_MS, BURST_MS_MAX, BURST_RECORDS, FIRST_MS, PAGE, PAGE_IN_DISORDER
from protocol.values import Presence, Record, State
from tests.support.core.cores import NOW, Bench, commits, holding, member, only, place, private, record, sent

STAMP = NOW << COUNTER_BITS
NAME = "checkpoint/checkpoints/a"


def ready(*peers: str, **facts: Any) -> Bench:
    return Bench(**facts).boot().connect(*(peers or ("beta", "gamma")))


# --- restarts ---


def entry(made: Record, source: f.Source | None = None) -> f.Entry:
    return f.Entry(made, source or f.Inline(b"x"))


def test_wal_entries_are_pending_again_after_a_restart() -> None:
    made = record(NAME, 5, origin="alpha")
    alpha = Bench().has(made).boot(pending=[entry(made)])
    assert list(alpha.core.backlog.open) == [made.key]
    alpha.connect("beta", "gamma")
    assert [peer for peer, _ in sent(alpha.effects, m.Offer)] == ["beta", "gamma"]


def test_a_wal_entry_that_the_manifest_lost_is_committed_first() -> None:
    """Power was lost after the log's sync and before the manifest's."""
    made = record(NAME, 5, origin="alpha")
    alpha = Bench()
    out = alpha.handle(e.Boot((entry(made, f.PrivateCopy(private(5))),), 0))
    (batch,) = commits(out)
    assert batch.rows.records == (made,)
    assert batch.places == (private(5),)
    assert alpha.core.backlog.open == {}
    alpha.settle()
    assert list(alpha.core.backlog.open) == [made.key]
    assert holders_after_check(alpha, is_intact=True) == ["alpha"]


def holders_after_check(alpha: Bench, is_intact: bool) -> list[str]:
    """Answer alpha's last check of one of its files, and return the holders of that content."""
    check = only(alpha.effects, f.CheckHeld)[-1]
    alpha.done(e.HeldChecked(check.peer, check.asked, check.stays if is_intact else ()))
    return [held.node for held in alpha.catalog.holdings(check.asked[0])]


def test_a_start_does_not_announce_the_missing_file_of_a_wal_entry() -> None:
    alpha = Bench().boot([entry(record(NAME, 5, origin="alpha"), f.PrivateCopy(private(5)))])
    assert holders_after_check(alpha, is_intact=False) == []


def test_a_wal_entry_whose_name_was_deleted_meanwhile_is_released() -> None:
    made = record(NAME, 5, origin="alpha")
    gone = replace(record(NAME, 0, at_ms=NOW + 1), state=State.DELETED)
    alpha = Bench().has(gone)
    out = alpha.handle(e.Boot((entry(made),), 0))
    assert f.Release((made,)) in out
    assert alpha.core.backlog.open == {}


def test_a_wal_entry_with_two_holders_is_released_once_they_acknowledge_it_again() -> None:
    """They may have deleted the data with an older version while this node was down."""
    made = record(NAME, 5, origin="alpha")
    alpha = Bench().has(made, holding("beta", 5), holding("gamma", 5), places=[place("checkpoints/a", 5)])
    alpha.boot(pending=[entry(made)])
    assert list(alpha.core.backlog.open) == [made.key]
    alpha.connect("beta", "gamma")
    for peer, offer in sent(alpha.effects, m.Offer):
        assert only(alpha.effects, f.Release) == []
        alpha.done(e.Received(peer, m.Take(offer.transfer, (m.HAVE,), ((),))))
    assert alpha.core.backlog.open == {}
    assert only(alpha.effects, f.Release) == [f.Release((made,))]


def test_timestamps_after_a_restart_are_above_the_earlier_ones() -> None:
    last = STAMP + (600_000 << COUNTER_BITS)  # then the wall clock was ten minutes ahead
    alpha = Bench().boot(last_hlc=last)
    assert alpha.accepted(NAME, 5).hlc > last


# --- the sweep ---


def sweep(alpha: Bench, *page: Record) -> list[f.Effect]:
    """The first sweep finds these records."""
    (scan,) = only(alpha.tick(FIRST_MS), f.Scan)
    assert (scan.after, scan.limit) == (("", 0, ""), PAGE)
    return alpha.done(e.Scanned(scan.op, tuple((r, alpha.catalog.holdings(r.digest)) for r in page), last=True))


def test_a_file_moved_aside_before_its_record_arrived_gets_a_holding_later() -> None:
    """The store has no other holding for it: the shared-root peer saw its file change, and the origin is lost."""
    alpha = ready()
    alpha.has(old := record("npz/1", 5, origin="delta"), places=[private(5)])
    sweep(alpha, old)
    assert holders_after_check(alpha, is_intact=True) == ["alpha"]
    (told,) = [rows for _, rows in sent(alpha.effects, m.RowsMessage) if rows.rows.holdings][-1:]
    assert [(h.node, h.digest, h.present) for h in told.rows.holdings] == [("alpha", old.digest, True)]


@pytest.mark.parametrize("was_intact", [False, True], ids=["lost with its root", "deleted during the check"])
def test_the_sweep_does_not_announce_a_missing_file(was_intact: bool) -> None:
    alpha = ready()
    alpha.has(old := record("npz/1", 5, origin="delta"), places=[private(5)])
    sweep(alpha, old)
    if was_intact:
        alpha.done(e.Withdrawn(private(5), "it was removed"))
    assert holders_after_check(alpha, was_intact) == []


def test_the_sweep_replicates_a_version_while_the_check_of_its_file_has_no_result() -> None:
    made = record(NAME, 5, origin="alpha")
    alpha = ready().has(made, places=[private(5)])
    out = sweep(alpha, made)
    assert only(out, f.CheckHeld)
    assert [peer for peer, _ in sent(out, m.Offer)] == ["beta", "gamma"]


def test_the_sweep_reads_all_pages_and_then_waits_for_the_next_interval() -> None:
    alpha = ready()
    pages = [record(f"npz/{number}", number + 10) for number in range(2)]
    (scan,) = only(alpha.tick(FIRST_MS), f.Scan)
    (following,) = only(alpha.handle(e.Scanned(scan.op, ((pages[0], ()),), last=False)), f.Scan)
    assert following.after == pages[0].key
    assert only(alpha.handle(e.Scanned(scan.op, ((pages[1], ()),), last=True)), f.Scan) == []
    assert only(alpha.tick(), f.Scan) == []
    assert len(only(alpha.tick(60_000), f.Scan)) == 1


def test_the_sweep_uses_smaller_pages_if_most_records_lack_copies() -> None:
    """Each costs ten times as much, so an isolated node with a million records would become unresponsive."""
    alpha = ready()
    page = tuple((record(f"npz/{number}", number + 10), ()) for number in range(PAGE))
    (scan,) = only(alpha.tick(FIRST_MS), f.Scan)
    (following,) = only(alpha.handle(e.Scanned(scan.op, page, last=False)), f.Scan)
    assert following.limit == PAGE_IN_DISORDER
    held = tuple((r, (holding("beta", 0), holding("gamma", 0), holding("delta", 0))) for r, _ in page)
    (following,) = only(alpha.handle(e.Scanned(scan.op, held[:PAGE_IN_DISORDER], last=False)), f.Scan)
    assert following.limit == PAGE


@pytest.mark.costly
def test_the_regular_sweep_waits_a_bounded_time_for_a_burst_to_end() -> None:
    alpha = ready()
    for number in range(PAGE):
        alpha.handle(alpha.put(f"npz/{number}", number + 10))
    alpha.settle()
    assert only(alpha.tick(FIRST_MS), f.Scan) == []
    assert len(only(alpha.tick(BURST_MS_MAX), f.Scan)) == 1


def test_the_regular_sweep_also_waits_for_a_burst_from_another_node() -> None:
    alpha = ready()
    alpha.told("beta", *(record(f"npz/{number}", number + 10, origin="beta") for number in range(BURST_RECORDS)))
    assert only(alpha.tick(FIRST_MS), f.Scan) == []
    assert len(only(alpha.tick(BURST_GAP_MS), f.Scan)) == 1


@pytest.mark.parametrize(("unread_max", "sweeps"), [(BURST_RECORDS, 0), (BURST_RECORDS - 1, 1)])
def test_a_sweep_follows_a_large_burst(monkeypatch, unread_max: int, sweeps: int) -> None:
    monkeypatch.setattr("protocol.maintenance.sweep.UNREAD_MAX", unread_max)
    alpha = ready()
    sweep(alpha)
    alpha.told("beta", *(record(f"npz/{number}", number + 10, origin="beta") for number in range(BURST_RECORDS)))
    assert only(alpha.tick(1), f.Scan) == []
    assert len(only(alpha.tick(BURST_GAP_MS), f.Scan)) == sweeps


def test_a_page_of_an_earlier_sweep_is_ignored() -> None:
    alpha = ready()
    assert alpha.handle(e.Scanned(99, ((record(NAME, 5), ()),), last=False)) == []


def test_the_sweep_enqueues_our_own_under_replicated_versions() -> None:
    made = record(NAME, 5, origin="alpha")
    alpha = ready().has(made, holding("alpha", 5), places=[place("checkpoints/a", 5)])
    assert [peer for peer, _ in sent(sweep(alpha, made), m.Offer)] == ["beta", "gamma"]


@pytest.mark.parametrize(("away_ms", "repairs"), [(REPAIR_GRACE_MS - FIRST_MS - 1, False), (REPAIR_GRACE_MS, True)])
def test_the_first_live_holder_repairs_for_an_origin_that_is_long_down(away_ms: int, repairs: bool) -> None:
    made = record(NAME, 5, origin="zeta")
    alpha = ready("beta", "gamma", "zeta").has(made, holding("alpha", 5), holding("zeta", 5), places=[place("a", 5)])
    alpha.loses("zeta")
    alpha.now_ms += away_ms
    assert bool(sent(sweep(alpha, made), m.Offer)) is repairs


def test_the_second_of_two_live_holders_leaves_the_repair_to_the_first() -> None:
    made = record(NAME, 5, origin="zeta")
    gamma = Bench("gamma").boot().connect("beta", "delta")
    gamma.has(made, holding("beta", 5), holding("gamma", 5), places=[place("a", 5)])
    gamma.now_ms += REPAIR_GRACE_MS
    assert sent(sweep(gamma, made), m.Offer) == []


def test_a_node_that_left_is_not_waited_for() -> None:
    made = record(NAME, 5, origin="zeta")
    left = replace(member("zeta"), presence=Presence.LEFT)
    alpha = Bench().has(left, made, holding("alpha", 5), places=[place("a", 5)]).boot().connect("beta", "gamma")
    assert [peer for peer, _ in sent(sweep(alpha, made), m.Offer)] != []
