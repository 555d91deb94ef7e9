"""The choices of `spore rm --history`, `--version` and `--finished`, and how `spore du` divides shared content."""

import pytest

from protocol.holds import Cause
from protocol.retention import cleanup, usage
from protocol.retention.cleanup import Request
from protocol.retention.keeping import DAY_MS
from protocol.streams import holding, lease_record
from protocol.streams.summary import snapshot_id
from tests.support.core.run_history import Run
from tests.support.core.streams import STREAM


def clean(run, index=None, writing=()):
    request = Request(history=True, version=snapshot_id(index) if index else "")
    run.apply(cleanup.retirements(run.view, cleanup.plan(run.view, STREAM, request, writing).leaving))
    assert all(map(run.view.whole, run.view.snapshots(STREAM)))
    return run.steps()


def test_the_current_the_last_durable_and_a_held_save_stay_even_if_they_are_named():
    run = Run(keep_last=9)
    held = run.train(1, 2)
    run.post(holding.declared(holding.user_hold(held, "paper")))
    durable = run.train(3, 4)
    current = run.train(5, durable=False)
    assert clean(run, writing=[STREAM]) == [1, 2, 3, 4, 5]
    for index in (None, held, durable, current):
        assert clean(run, index) == [2, 4, 5]


def test_the_save_before_a_regression_is_deleted_only_by_its_id():
    run = Run(keep_last=9)
    handed_over = run.train(700)
    run.post(holding.declared(holding.protection(handed_over, Cause.HANDED_OVER, run.bench.now_ms)))
    best = run.train(800)
    run.train(1, 2)
    assert clean(run) == [2, 800]
    assert clean(run, best) == [2]


def test_the_last_checkpoint_stays_after_the_trainer_has_deleted_it():
    run = Run()
    last = run.train(1, 2)
    run.snapshot(checkpoint="", step=-1, change=9)
    clean(run)
    assert clean(run, last) == [-1, 2]


def test_the_target_of_a_rollback_stays():
    run = Run(keep_last=9)
    target = run.train(1, 2)
    run.train(3)
    run.end_with(target)
    assert clean(run) == clean(run, target) == [2, 3]


def test_a_save_that_a_rollback_abandoned_stays_although_it_was_handed_to_a_guest():
    run = Run(keep_last=9)
    target = run.train(1, 2)
    best = run.train(3)
    run.post(holding.declared(holding.protection(best, Cause.HANDED_OVER, run.bench.now_ms)))
    run.end_with(target)
    assert clean(run) == [2, 3]
    assert clean(run, best) == [2]


@pytest.mark.parametrize("state", ["finished", "running", "interrupted", "preempted", "failed", "stopped", "unsafe"])
def test_age_selects_only_a_finished_run_and_counts_from_its_last_save(state):
    run = Run()
    run.post(lease_record.written(run.view.ctx, "run7", "token", state))
    run.train(1, every_ms=40 * DAY_MS)
    request = Request(finished=True, older_seconds=30 * 86_400)
    assert not cleanup.is_selected(run.view, STREAM, request)
    run.view.ctx.now_ms += 31 * DAY_MS
    assert cleanup.is_selected(run.view, STREAM, request) == (state == "finished")


def test_shared_content_counts_once_and_as_current_if_any_run_needs_it():
    claims = [(usage.TRASH, "a", 2), (usage.HISTORY, "a", 1), (usage.HISTORY, "a", 2), (usage.CURRENT, "fork", 1)]
    assert usage.divide(claims, {1: 10, 2: 5}) == {"fork": {"current": 10}, "a": {"history": 5, "trash": 0}}
