"""Tests that a member keeps a run's history against guests that are honest, outdated or faulty."""

from dataclasses import replace

import pytest

from protocol.clock import HLC_MAX
from protocol.composites import Position, Retirement, index_name, part_name, position_of, retirement_name
from protocol.holds import Cause
from protocol.names import called
from protocol.retention import deleting
from protocol.retention.keeping import DAY_MS, EXTRA_MAX, HOUR_MS, Rule
from protocol.retention.reasons import reasons_for
from protocol.retention.watch_retention import KEEP_LAST, WatchPolicy
from protocol.streams import holding, order, pruning
from protocol.streams.holding import PROTECTED_MS
from protocol.streams.lease_record import LEASES, Lease, Result
from protocol.streams.marks import DIRECTORY_MARK
from protocol.streams.trash import KEPT_MS
from protocol.values import NO_DIGEST, STREAMED_MARK, State
from tests.support.core.cores import record, takes
from tests.support.core.guest_pruning import active, exceed_quota, keep_only
from tests.support.core.histories import SCOPE, STREAM, Run

HANDOVER = {"cause": Cause.HANDED_OVER, "label": ""}


@pytest.mark.costly
def test_the_retirements_of_an_honest_guest_are_committed_at_once() -> None:
    run = Run()
    for step in (*range(1, 9), *range(1, 6), *range(1, 5)):
        newest = run.save(step)
        history = order.history_of(run.view, newest)
        run.relays("gpu1", WatchPolicy(run.view, STREAM, history, 0).decisions())
        retirement = run.retires(newest, WatchPolicy(run.view, STREAM, history, 0)(history))
        assert run.alpha.catalog.record(retirement.key) == retirement
        run.wait(20 * 60_000)
    assert {hold.author for hold in active(run)} == {"gpu1"}


@pytest.mark.costly
def test_members_add_only_the_aged_and_the_first_protected_snapshots_to_what_an_honest_guest_keeps() -> None:
    run = Run()
    for step in (1, 10, 1, 20, 1, 30, 1, 40, 1, 50, 1, 60, *range(1, 12)):
        newest = run.save(step)
        history = order.history_of(run.view, newest)
        run.relays("gpu1", WatchPolicy(run.view, STREAM, history, 0).decisions())
        run.retires(newest, WatchPolicy(run.view, STREAM, history, 0)(history))
        run.settle()
        assert len(run.steps()) <= KEEP_LAST + 2 * EXTRA_MAX + 1
        run.wait(25 * 60_000)
    assert run.steps() == [11, 10, 9, 8, 60, 50, 40, 30, 10, 1]


@pytest.mark.costly
def test_a_guest_that_prunes_by_count_loses_nothing_by_restarting_and_still_converges() -> None:
    run = Run()
    for step in (700, 800, 1, 2, 3, 4):
        newest = run.save(step, keep_last=1)
        run.retires(newest, [newest])
        run.settle()
    assert run.steps() == [4, 800]
    assert [(hold.cause, hold.author) for hold in active(run)] == [(Cause.STEP_FELL, "alpha")]
    run.wait(PROTECTED_MS)
    run.retires(newest, [newest])
    run.settle()
    assert (run.steps(), run.records()) == ([4], 2)


def test_a_guest_cannot_retire_its_last_snapshot_or_a_part_of_it() -> None:
    run = Run()
    newest = run.save(1, keep_last=1)
    run.retires(newest)
    run.settle()
    run.says("gpu1", f"spore/retired/{STREAM}/{position_of(newest.name).epoch}", (("below", 1), ("kept", "")))
    run.settle()
    assert run.steps() == [1]


@pytest.mark.parametrize("forged", [{"keep_last": 1}, {"age_ms": DAY_MS + 1}, {"age_ms": -HOUR_MS + 60_000}])
def test_later_snapshots_do_not_end_the_history_by_age(forged: dict[str, int]) -> None:
    run = Run()
    run.save(100)
    run.wait(DAY_MS)
    run.save(200)
    run.wait(HOUR_MS)
    for step in (301, 302, 303):
        newest = run.save(step, **forged)
    keep_only(run, run.save(304) if "age_ms" in forged else newest)
    assert {100, 200} <= {*run.steps()}


@pytest.mark.costly
def test_forged_steps_do_not_displace_the_first_protected_snapshot() -> None:
    run = Run()
    run.save(800, keep_last=1)
    for step in range(10**6, 10**6 + 8):
        run.save(0, keep_last=1)
        keep_only(run, run.save(step, keep_last=1))
    assert 800 in run.steps()
    assert len(run.steps()) <= 1 + 4 + 1


def test_a_new_epoch_that_denies_its_ancestry_leaves_the_old_one_protected() -> None:
    run = Run()
    good = run.save(800, keep_last=1)
    run.save(900, epoch="new", generation=1, keep_last=1)
    run.retires(good)
    run.settle()
    assert run.steps() == [900, 800]


@pytest.mark.parametrize("change", [{"released": True}, {"until_ms": 1}, {"needs": None}, {"label": "mine"}, HANDOVER])
@pytest.mark.parametrize("label", ["", "paper"])
def test_a_guest_cannot_change_the_hold_or_protection_of_a_member(label: str, change: dict[str, object]) -> None:
    run = Run()
    good = run.save(800, keep_last=1)
    hold = holding.user_hold(good, label) if label else holding.protection(good, Cause.SHRANK, run.alpha.now_ms)
    run.post([holding.declared(hold)])
    newest = run.save(900, keep_last=1)
    run.says("gpu1", hold.name, replace(hold, **change).meta())  # type: ignore[arg-type]
    run.retires(newest, [newest])
    run.settle()
    assert (run.steps(), active(run)) == ([900, 800], [replace(hold, author="alpha")])


def test_a_guest_releases_the_holds_of_its_token() -> None:
    run = Run()
    run.relays("gpu2", [holding.declared(holding.user_hold(run.save(1, keep_last=1), "mine"))])
    keep_only(run, run.save(2, keep_last=1))
    assert run.steps() == [2]


def test_an_ended_protection_in_advance_does_not_prevent_the_real_one() -> None:
    run = Run()
    good = run.save(800, keep_last=1)
    run.relays("gpu1", [holding.released(holding.protection(good, Cause.SHRANK, run.alpha.now_ms))])
    run.relays("gpu1", [holding.declared(holding.protection(good, Cause.SHRANK, 0))])
    keep_only(run, run.save(0, keep_last=1))
    assert run.steps() == [0, 800]


@pytest.mark.costly
@pytest.mark.parametrize("writer", ["beta", "other"])
def test_the_snapshot_that_a_guest_continues_stays_for_seven_days(writer: str) -> None:
    run = Run()
    run.save(700, writer, keep_last=1)
    theirs = run.save(800, writer, keep_last=1)
    run.wait(HOUR_MS)
    for step in range(10**6, 10**6 + 6):
        run.save(step, after=theirs, generation=1, keep_last=1)
        newest = run.save(900, generation=1, keep_last=1)
        run.retires(theirs)
        keep_only(run, newest)
    exceed_quota(run)
    run.retires(theirs)
    keep_only(run, newest)
    assert run.steps() == [900, 10**6 + 5, 10**6, 800]
    run.wait(PROTECTED_MS)
    run.retires(theirs)
    run.settle()
    assert 800 not in run.steps()


def test_a_regression_after_a_handover_is_still_recorded() -> None:
    run = Run()
    theirs = run.save(800, "beta", keep_last=1)
    run.alpha.offer("gpu1", record(index_name(STREAM, Position("1" * 16, 0)), 9_000, "gpu1"))
    run.alpha.settle()
    assert [hold.cause for hold in active(run)] == [Cause.HANDED_OVER]
    run.wait(HOUR_MS)
    newest = run.save(1, after=theirs, generation=1)
    run.relays("gpu1", WatchPolicy(run.view, STREAM, order.history_of(run.view, newest), 0).decisions())
    assert [hold.cause for hold in active(run)] == [Cause.STEP_FELL]


@pytest.mark.costly
def test_a_guest_cannot_retire_the_multi_host_save_before_a_regression() -> None:
    run = Run()
    saves = [run.shared_save(step) for step in (700, 800, 1, 2)]
    run.relays("gpu1", (pruning.retire_save(called(each.name), position_of(each.name).epoch) for each in saves))
    run.settle()
    assert [save.name for save in run.view.saves_below(STREAM)] == [f"{STREAM}/step-2", f"{STREAM}/step-800"]


def test_a_guest_cannot_retire_the_snapshot_before_a_directory_shrank() -> None:
    run, stream, epoch = Run(), "file/run7/data", "1" * 16
    for number, size in enumerate((100 << 20, 100 << 20, 1 << 20)):
        meta = (DIRECTORY_MARK, ("needs", ""), ("size", size))
        run.stored(index_name(stream, Position(epoch, number)), "gpu1", meta)
    run.says("gpu1", f"spore/retired/{stream}/{epoch}", (("below", 2), ("kept", "")))
    run.settle()
    assert [position_of(index.name).number for index in run.view.snapshots(stream)] == [2, 1]


def test_a_guest_cannot_prune_the_epoch_of_a_member_that_is_writing() -> None:
    run = Run()
    run.save(1, "gamma", keep_last=1)
    newest = run.save(2, "gamma", keep_last=1)
    run.retires(newest, [newest])
    run.settle()
    assert run.steps() == [2, 1]


@pytest.mark.costly
def test_history_gives_way_to_a_full_quota_except_the_best_protected_snapshot() -> None:
    run = Run(replace(SCOPE, quota_bytes=8_000))
    for step in (10, 50, 1, 800, 2, 3, 4):
        newest = run.save(step)
    keep_only(run, newest)
    assert run.steps() == [4, 800, 50, 10]
    exceed_quota(run)
    keep_only(run, newest)
    assert run.steps() == [4, 800]


def test_a_guest_cannot_replace_delete_or_add_to_the_records_of_a_snapshot() -> None:
    run = Run()
    good = run.save(800, "beta")
    epoch, before = position_of(good.name).epoch, run.records()
    ours = replace(good, origin="gpu1", hlc=good.hlc + 1)
    tombstone = replace(ours, state=State.DELETED, digest=NO_DIGEST, size=0, meta=(STREAMED_MARK,))
    names = (part_name(STREAM, Position(epoch, 0)), part_name(STREAM, Position(epoch, 1)))
    for forged in (ours, tombstone, *(replace(ours, name=n) for n in (*names, index_name(STREAM, Position(epoch, 9))))):
        run.alpha.told("gpu1", forged)
        assert takes(run.alpha.offer("gpu1", forged))[0].refused[0].startswith("gpu1 is a guest")
    assert (run.steps(), run.records()) == ([800], before)


def test_a_guest_cannot_state_a_generation_that_nobody_could_exceed() -> None:
    run = Run()
    good = run.save(800, "beta")
    for generation, is_accepted in ((HLC_MAX, False), (run.alpha.now_ms << 16, True)):
        name = index_name(STREAM, Position("1" * 16, 0))
        index = replace(good, name=name, origin="gpu1", meta=(("generation", generation), ("needs", "")))
        run.alpha.told("gpu1", index)
        result = Result(position_of(good.name), generation)
        lease = run.says("gpu1", f"{LEASES}run7", Lease("finished", "ab", result=result).meta())
        assert [run.alpha.core.ctx.knows_record(each) for each in (index, lease)] == [is_accepted] * 2


def test_a_guests_deletion_leaves_the_current_and_the_protected_snapshots_for_seven_days() -> None:
    run = Run()
    for step in (700, 800, 1):
        run.save(step)
    newest = run.save(2)
    run.relays("gpu1", deleting.delete(run.view, STREAM, ()))
    run.relays("gpu1", map(holding.released, active(run)))
    run.retires(newest)
    run.settle()
    assert (run.steps(), run.records()) == ([], 8)
    exceed_quota(run)
    run.wait(KEPT_MS)
    run.post(event for each in deleting.expired(run.view) for event in deleting.purge(run.view, each))
    run.post(deleting.undelete(deleting.deleted_runs(run.view)[0]))
    assert run.steps() == [2, 800]


def test_a_guest_cannot_delete_the_run_of_a_member() -> None:
    run = Run()
    run.save(800, "beta")
    run.relays("gpu1", deleting.delete(run.view, STREAM, ()))
    run.settle()
    assert run.steps() == [800]


def test_a_refused_deletion_is_undone_so_that_it_cannot_take_effect_later() -> None:
    """Found by `runs --seed 300648`: the guest repeated it once the member's snapshots had expired."""
    run = Run()
    run.save(800, "beta")
    (event,) = deleting.delete(run.view, STREAM, ())
    refused = run.says("gpu1", event.name, event.meta)
    run.settle()
    current = run.view.ctx.current(event.name)
    assert current is not None
    assert current.order > refused.order
    assert ("undone", 1) in current.meta
    run.post(deleting.delete(run.view, STREAM, ()))
    assert run.steps() == []


def test_a_member_releases_no_protection_in_favor_of_a_guests_steps() -> None:
    run = Run()
    for step in (800, 801, 802, 803, 804):
        newest = run.save(step, keep_last=1)
        run.post([holding.declared(holding.protection(newest, Cause.SHRANK, run.alpha.now_ms))])
    assert WatchPolicy(run.view, STREAM, order.history_of(run.view, newest), 1).decisions() == []
    reasons = reasons_for(run.view, STREAM, order.snapshots_of(run.view, STREAM))
    assert [reasons[index.key][0].rule for index in order.snapshots_of(run.view, STREAM)[1:]] == [Rule.PROTECTED] * 4


def test_a_node_without_an_epochs_records_accepts_the_index_that_voids_its_retirement() -> None:
    """The nodes that have the index keep the epoch, so rejecting it would leave the manifests different forever."""
    run, epoch = Run(), b"beta".hex().rjust(16, "0")
    run.says("gpu1", retirement_name(STREAM, epoch), Retirement(pruning.NUMBERS, through=0).meta())
    index = run.save(800, "beta")
    run.stored(part_name(STREAM, Position(epoch, 0)), "beta")  # the next comparison of manifests delivers it again
    run.settle()
    assert run.view.whole(index) is not None
