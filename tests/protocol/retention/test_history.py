"""The history of a run in one core: which snapshots stay, and which is current."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.composites import Numbers, Position, Retirement, position_of, retirement_name
from protocol.events import Declare
from protocol.holds import HELD, Cause, Hold, hold_of
from protocol.retention import upkeep
from protocol.retention.keeping import DAY_MS, EXTRA_MAX, HOUR_MS, Rule
from protocol.retention.regressions import cause_between, saved_lower_step
from protocol.retention.space import making_space
from protocol.retention.watch_retention import KEEP_LAST, Suspect
from protocol.streams import holding, order, pruning
from protocol.streams import lease_record as leases
from protocol.streams.lease_record import Lease
from protocol.streams.summary import Summary
from protocol.streams.writer import EpochWriter
from tests.support.core.cores import holding as held_by
from tests.support.core.cores import record
from tests.support.core.run_history import Run
from tests.support.core.streams import STREAM


def test_the_last_saves_stay_however_many_logs_change_after_them():
    run = Run(keep_last=2)
    run.train(1, 2, 3)
    for _ in range(6):
        run.snapshot()
    assert run.steps() == [2, 3]


def test_a_writer_ends_its_epoch_again_after_another_node_has_replaced_its_retirement():
    run = Run()
    epoch, number = position_of(run.train(1).name)
    run.move_to(run.train(2))
    ended = run.view.ctx.current(retirement_name(STREAM, epoch))
    run.bench.told("gamma", replace(ended, origin="gamma", hlc=ended.hlc + 1, meta=Retirement(through=number).meta()))
    assert not run.view.epochs(STREAM)[epoch].retirement.ended
    run.apply(pruning.collect_abandoned(run.view, STREAM))
    assert run.view.epochs(STREAM)[epoch].retirement.ended
    assert run.steps() == [1, 2]


def test_changes_of_logs_do_not_displace_the_last_changes_of_other_files():
    run = Run(keep_last=2)
    for change in (1, 2, 3, 3, 3, 3, 3):
        run.snapshot(change=change)
    assert {summary.change for summary in run.summaries()} == {2, 3}


def test_the_snapshot_before_a_lower_step_stays_for_seven_days_and_is_protected_once():
    run = Run(keep_last=1)
    best = run.train(700, 800)
    run.train(100, 200, 300, every_ms=2 * DAY_MS)
    assert run.steps() == [300, 800]
    assert (run.reason(best).rule, run.reason(best).hold.cause) == (Rule.PROTECTED, Cause.STEP_FELL)
    run.train(400, every_ms=2 * DAY_MS)
    assert run.steps() == [400, 800]
    run.train(500, every_ms=2 * DAY_MS)
    assert run.steps() == [500]


@pytest.mark.costly
def test_a_crash_loop_keeps_the_protected_snapshots_with_the_most_progress():
    run = Run(keep_last=1)
    for peak in (100, 800, 300, 700, 600, 500, 20, 20, 20):
        run.train(peak, 1)
    assert run.steps() == [1, 500, 600, 700, 800]


def test_a_save_that_never_gets_its_copies_leaves_the_durable_one_protected():
    run = Run(keep_last=1)
    run.train(700)
    run.train(800, durable=False)
    run.train(1, 2, 3)
    assert run.steps() == [3, 700, 800]


def test_a_regression_that_only_the_writer_sees_is_recorded():
    run = Run(keep_last=1)
    run.train(5)
    run.apply(run.policy([Suspect(run.policy()[1], Cause.NOT_RESUMED)])[0].decisions())
    run.train(6, 7)
    assert run.steps() == [5, 7]


@pytest.mark.costly
def test_a_save_an_hour_older_and_one_a_day_older_stay_within_the_bound():
    run, minutes = Run(), 20
    for step in range(1, 3 * 72):
        run.train(step, every_ms=minutes * 60_000)
        ages_ms = [(step - kept) * minutes * 60_000 for kept in run.steps()]
        assert len(ages_ms) <= KEEP_LAST + EXTRA_MAX
        if step > 73:
            assert any(HOUR_MS <= age <= 2 * HOUR_MS for age in ages_ms)
            assert any(DAY_MS <= age <= 2 * DAY_MS for age in ages_ms)


@pytest.mark.costly
def test_the_state_before_a_slow_mass_deletion_stays_although_files_are_saved_again():
    run = Run(keep_last=1)
    for change, files in enumerate((*range(100, 0, -5), *range(1, 20)), 1):
        run.snapshot(change=change, files=files, loose=files, size=files)
    assert max(summary.files for summary in run.summaries()) == 100


def test_a_partial_snapshot_does_not_replace_the_last_complete_one():
    run = Run(keep_last=1)
    for change in range(1, 6):
        run.snapshot(change=change, partial=int(change > 1))
    assert [summary.partial for summary in run.summaries()] == [1, 0]


def test_a_durable_partial_snapshot_does_not_replace_the_last_durable_complete_one():
    run = Run(keep_last=1)
    durable = run.train(1)
    unsent = run.train(2, durable=False)
    for step in (3, 4, 5):
        run.snapshot(save=step, change=step, step=step, partial=1)
    assert order.complete_among(order.snapshots_of(run.view, STREAM)) == [unsent, durable]


def test_the_last_complete_snapshot_does_not_give_way_to_partial_ones():
    run = Run()
    complete = run.train(1)
    run.summary = replace(run.summary, partial=1)
    run.train(2, 3)
    newest = run.view.whole(run.train(4, durable=False))
    shortage = making_space.Shortage(frozenset({"gamma"}), False, [[replace(newest[0], size=1_000)]])
    policy, history = run.policy()
    kept = policy.explain(history)
    while sacrifice := making_space.sacrifice_for(run.view, history, kept, shortage):
        history = [index for index in history if index not in sacrifice.snapshots]
        kept = [each for each in kept if each.index not in sacrifice.snapshots]
    assert [Summary.of(index).step for index in history] == [4, 3, 1]
    assert complete in history


def test_the_snapshot_before_the_first_save_does_not_stand_for_an_older_save():
    run = Run()
    run.snapshot()
    run.train(*range(1, 10), every_ms=HOUR_MS // 6)
    assert 0 < run.steps()[0] <= 3


@pytest.mark.costly
def test_a_crash_loop_with_numbered_checkpoints_does_not_displace_a_long_training_without_them():
    run = Run(keep_last=1)
    best = run.snapshot(save=1, change=1, checkpoint="last.pt", trained=90)
    for save in range(2, 9):
        _, history = run.policy()
        run.apply(run.policy([Suspect(history, Cause.NOT_RESUMED)])[0].decisions())
        run.snapshot(save=save, change=save, checkpoint="epoch0.pt", step=0, trained=1, attempt_ms=save)
    assert best in order.snapshots_of(run.view, STREAM)


def test_a_run_may_delete_a_few_files_beside_its_checkpoint():
    clean = Summary(command="hash train", checkpoint="ckpt.pt", files=2, loose=1, size=1_000, save_size=1_000)
    assert cause_between(replace(clean, files=5, loose=4), clean) is None
    assert cause_between(replace(clean, files=50, loose=49), clean) is Cause.SHRANK
    assert cause_between(replace(clean, files=5, loose=4), replace(clean, command="")) is Cause.SHRANK


def test_ordinary_training_is_no_regression():
    two = Summary(checkpoint="step-2.pt", step=2, files=4, loose=2, size=2_001, save_size=1_000)
    assert cause_between(two, replace(two, files=3, size=1_000)) is None  # rotation
    assert cause_between(two, replace(two, checkpoint="ema-1.pt", step=1)) is None
    assert cause_between(two, replace(two, files=3, loose=1)) is None  # a lock file
    assert cause_between(replace(two, size=6_000), replace(two, size=2_000)) is Cause.SHRANK
    assert cause_between(two, replace(two, checkpoint="", step=-1)) is Cause.SHRANK
    assert saved_lower_step({"step-170.pt": 1}, {"step-170.pt": 1, "step-10.pt": 2})
    assert not saved_lower_step({"step-170.pt": 1, "step-10.pt": 2}, {"step-170.pt": 1, "step-20.pt": 3})


def test_a_new_epoch_or_another_experiment_is_no_lower_step():
    for earlier, later, has_fallen in (
        ("epoch0_batch900.pt", "epoch1_batch100.pt", False),
        ("epoch1_batch100.pt", "epoch0_batch100.pt", True),
        ("version_0/checkpoints/step=900.ckpt", "version_1/checkpoints/step=100.ckpt", False),
        ("run_1/step_900/actor", "run_2/step_100/actor", False),
        ("run_1/step_900/actor", "run_1/step_100/actor", True),
    ):
        assert saved_lower_step({earlier: 1}, {earlier: 1, later: 2}) is has_fallen, later
    before, after = Summary(checkpoint="ep0_it900.pt", step=900), Summary(checkpoint="ep1_it100.pt", step=100)
    assert cause_between(before, after) is None


def test_a_hold_overrides_the_retirement_of_a_writer_that_does_not_know_it():
    run = Run(keep_last=1)
    held = run.train(1)
    hold = holding.user_hold(held, "paper")
    run.post(holding.declared(hold))
    run.train(2, 3, every_ms=30 * DAY_MS)
    newest = position_of(run.writer.head.name)
    unaware = Retirement(newest.number + 1, Numbers.of([newest.number - 1, newest.number]))
    run.apply([Declare(0, retirement_name(STREAM, newest.epoch), unaware.meta())])
    assert (run.steps(), len(run.view.whole(held)), run.reason(held).reason) == ([1, 3], 2, "held as paper")
    run.apply([holding.released(hold)])
    assert len(run.contents()) == 2


def test_after_a_rollback_the_run_continues_there_and_the_abandoned_end_is_protected():
    run = Run(keep_last=1)
    good = run.train(800)
    bad = run.train(10, 20, 30)
    run.end_with(good)
    assert order.snapshots_of(run.view, STREAM)[0] == good
    run.move_to(good)
    later = run.train(810, 820)
    assert order.snapshots_of(run.view, STREAM)[0] == later
    assert (run.steps(), run.reason(bad).hold.cause) == ([30, 800, 820], Cause.ABANDONED)


def test_of_an_abandoned_end_that_never_gets_its_copies_the_furthest_and_the_best_copied_snapshots_stay():
    run = Run()
    good = run.train(10)
    *earlier, furthest = (run.train(step, durable=False) for step in (20, 30, 40))
    assert upkeep.surplus_among(run.view, good, [furthest, *earlier], ()) == earlier
    for part in run.view.whole(earlier[0]):
        run.bench.told("gamma", held_by("gamma", part.size - 1_000, seq=part.hlc + 1))
    assert upkeep.surplus_among(run.view, good, [furthest, *earlier], ()) == earlier[1:]


def test_the_result_outranks_a_copy_that_was_watched_meanwhile_but_not_an_older_release_that_continues_it():
    run = Run()
    early, final = run.train(2), run.train(8)
    run.end_with(final)
    for parent, is_current in ((early, False), (final, True)):
        run.writer = EpochWriter(run.view, STREAM, Random(run.number), parent)
        index = run.snapshot(save=run.number, command="", generation=2)
        assert order.snapshots_of(run.view, STREAM)[0] == (index if is_current else final)


def test_a_node_that_is_cut_off_never_outranks_a_later_term():
    run = Run()
    ctx = run.view.ctx
    first = run.post(leases.started("run7", Lease("running", "a", announced=leases.next_term(ctx, "run7"))))
    successor = replace(first, hlc=first.hlc + leases.TERM, origin="gamma", meta=Lease("running", "b").meta())
    for _ in range(5):
        run.bench.now_ms += HOUR_MS
        run.post(leases.written(ctx, "run7", "again", "running"))
    run.bench.told("gamma", successor)
    assert leases.current_lease(ctx, "run7").token == "b"


@pytest.mark.costly
def test_history_gives_way_oldest_first_but_not_what_must_stay():
    run = Run()
    run.train(800, 5, 1)
    run.post(holding.declared(holding.user_hold(run.train(2), "keep")))
    run.train(3, 4, 6)
    newest = run.view.whole(run.train(7, durable=False))
    shortage, gone = making_space.Shortage(frozenset({"gamma"}), False, [[replace(newest[0], size=1_000)]]), []
    policy, history = run.policy()
    kept = policy.explain(history)
    too_large = replace(shortage, saves=[[replace(newest[0], size=1 << 50)]])
    assert not making_space.sacrifice_for(run.view, history, kept, too_large)
    while sacrifice := making_space.sacrifice_for(run.view, history, kept, shortage):
        gone += [Summary.of(index).step for index in sacrifice.snapshots]
        history = [index for index in history if index not in sacrifice.snapshots]
        kept = [each for each in kept if each.index not in sacrifice.snapshots]
    assert gone == [3, 4, 5]
    assert [Summary.of(index).step for index in history] == [7, 6, 2, 800]


def test_no_history_gives_way_to_a_log_or_where_it_frees_nothing():
    run = Run()
    run.train(1, 2, 3)
    run.snapshot(durable=False)
    policy, history = run.policy()
    assert not making_space.sacrifice_for(
        run.view, history, policy.explain(history), making_space.Shortage(frozenset({"gamma"}), True, [history[:1]])
    )
    run.train(4, durable=False)
    policy, history = run.policy()
    elsewhere = making_space.Shortage(frozenset({"zeta"}), False, [history[:1]])
    assert not making_space.sacrifice_for(run.view, history, policy.explain(history), elsewhere)


def test_any_member_ends_the_history_of_a_finished_run_after_a_week():
    run = Run()
    run.train(800, 1, 2, 3, 4, 5)
    run.apply(run.writer.prune(run.policy()[0], ended=True))
    for days, steps in ((2, [3, 4, 5, 800]), (6, [3, 4, 5])):
        run.bench.tick(days * DAY_MS)
        run.bench.compares("gamma", "delta")
        run.apply(upkeep.tidy(run.view, STREAM))
        assert run.steps() == steps


@pytest.mark.costly
@settings(derandomize=True, max_examples=100, deadline=None)
@given(
    st.none() | st.sets(st.integers(0, 2**32 - 1), max_size=9).map(Numbers.of),
    st.sampled_from(["", "paper-v1"]),
    st.integers(1, 2**50),
    st.booleans(),
)
def test_a_hold_survives_its_record(needs, label, until_ms, released):
    terms = (label, "", 0) if label else ("", Cause.SHRANK, until_ms)
    hold = Hold("watch/a/b", Position("0" * 16, 7), needs, *terms, released, "beta")
    assert hold_of(record(hold.name, 0, meta=hold.meta())) == hold


@pytest.mark.costly
@settings(derandomize=True, max_examples=100, deadline=None)
@given(st.dictionaries(st.sampled_from(["label", "needs", "until", "cause", "epoch"]), st.text() | st.integers()))
def test_a_malformed_hold_still_keeps_its_snapshot(fields):
    hold = hold_of(record(f"{HELD}/{STREAM}/{Position('0' * 16, 7)}-user", 0, meta=tuple(fields.items())))
    assert (hold.is_active(2**60), hold.keeps(7), hold.label.isprintable()) == (True, True, True)


def test_the_seven_days_begin_again_when_the_trainer_deletes_the_checkpoint_that_it_ignored():
    run = Run(keep_last=1)
    best = run.snapshot(save=3, trained=3, step=300, checkpoint="step-300.pt")
    run.apply(run.policy([Suspect([best], Cause.NOT_RESUMED)])[0].decisions())
    run.snapshot(save=4, trained=1)  # step 100 is saved beside step 300
    run.bench.now_ms += 6 * DAY_MS
    run.snapshot(save=5, trained=1, step=200, checkpoint="step-200.pt")
    for trained in (2, 3):
        run.bench.now_ms += 3 * DAY_MS
        run.snapshot(save=4 + trained, trained=trained, step=200 + trained, checkpoint=f"step-{200 + trained}.pt")
    assert run.steps() == [203, 300]
    run.train(204, every_ms=2 * DAY_MS)
    assert run.steps() == [204]


def rolled_back_across_a_retirement():
    """Return a run and the target of its rollback, which a writer that was cut off has retired."""
    run = Run()
    target = run.train(100)
    newest = position_of(run.train(200).name)
    run.post(holding.protect(target, Cause.ROLLED_BACK, run.bench.now_ms))
    run.end_with(target)
    unaware = Retirement(newest.number + 1, Numbers.of((newest.number - 1, newest.number)), ended=True)
    run.post(Declare(0, retirement_name(STREAM, newest.epoch), unaware.meta()))
    return run, target


def tidy_after_eight_days(run):
    run.bench.now_ms += 8 * DAY_MS
    run.bench.compares("gamma", "delta")
    for _ in range(3):
        run.apply(upkeep.tidy(run.view, STREAM))
        run.bench.compares("gamma", "delta")


def continue_from(run, index, *steps_and_copies):
    run.writer = EpochWriter(run.view, STREAM, Random(7), index)
    run.summary = replace(run.summary, generation=order.next_generation(run.view, STREAM), keep_last=1)
    run.prune = lambda: None  # its machine dies before it prunes
    for step, durable in steps_and_copies:
        run.train(step, durable=durable)


def test_the_target_of_a_rollback_outlives_its_protection_although_a_writer_that_was_cut_off_retired_it():
    run, target = rolled_back_across_a_retirement()
    continue_from(run, target, (110, False))
    tidy_after_eight_days(run)
    assert run.view.whole(target) is not None
    assert not any(map(run.view.retirements.saves_result, run.view.retirements.holds(STREAM)))


def test_the_retired_target_of_a_rollback_is_deleted_once_any_later_snapshot_is_durable():
    run, target = rolled_back_across_a_retirement()
    continue_from(run, target, (110, True), (120, False))
    tidy_after_eight_days(run)
    assert run.view.whole(target) is None


def test_a_protection_that_was_extended_by_a_slower_clock_is_not_extended_again_at_once():
    run = Run(keep_last=1)
    best = run.snapshot(save=3, trained=3, step=300, checkpoint="step-300.pt")
    run.apply(run.policy([Suspect([best], Cause.NOT_RESUMED)])[0].decisions())
    run.snapshot(save=4, trained=1)
    run.bench.now_ms += DAY_MS
    run.prune = lambda: None
    run.snapshot(save=5, trained=1, step=200, checkpoint="step-200.pt")
    run.bench.now_ms -= HOUR_MS // 2
    run.post(holding.declared(holding.protection(best, Cause.NOT_RESUMED, run.bench.now_ms)))
    assert run.policy()[0].decisions() == []


def test_a_damaged_abandoned_end_is_protected_with_the_intact_snapshot_before_it(monkeypatch):
    run = Run()
    intact = run.train(10)
    damaged = run.train(20, durable=False)
    monkeypatch.setattr(run.view, "has_lost_part", lambda index: index == damaged)
    assert [each.history for each in upkeep.suspects_among(run.view, [damaged, intact])] == [[damaged], [intact]]
