"""Tests saves that consist of a new numbered file and an overwritten one."""

import os
import time

import pytest

from node.restore.interrupted import interrupted_save
from node.watch import save_gate
from node.watch.unclosed import Mark
from tests.node.watch.test_run_moments import NEW, OLD, Run
from tests.support.trees import write

MODEL, STATE = "model-{}.msgpack", "train_state.msgpack"
STEP_3 = {MODEL.format(3): OLD, STATE: OLD}
both_orders = pytest.mark.parametrize("names", [(MODEL, STATE), (STATE, MODEL)], ids=["model first", "state first"])


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def save(run, step, names, gap_seconds=0.1):
    """Write files of a step, and return their paths. Step 3 is stored."""
    paths = [name.format(step) for name in names]
    for position, path in enumerate(paths):
        os.utime(write(run.top / path, OLD if step == 3 else NEW), (0, step * 100.1 + position * gap_seconds))
    if step == 3:
        assert not run.update().pending
    return paths


def kept(paths):
    return {f"{path}~incomplete": NEW for path in paths}


@both_orders
def test_no_snapshot_has_half_of_the_save(run, names, monkeypatch):
    monkeypatch.setattr(save_gate, "PAUSE_SECONDS", time.time())
    save(run, 3, names)
    save(run, 4, names[:1])
    (run.top / MODEL.format(3)).unlink()
    run.update()
    assert run.files() == STEP_3
    with (run.top / save(run, 4, names)[1]).open("ab"):
        run.update()
        assert run.files() == STEP_3
    assert not run.update().pending
    assert run.files() == {MODEL.format(4): NEW, STATE: NEW}


@both_orders
@pytest.mark.parametrize("gap_seconds", [0, 0.1])
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED)])
def test_a_killed_save_goes_back_as_a_whole(run, names, gap_seconds, count, mark):
    save(run, 3, names, gap_seconds)
    paths = save(run, 4, names[:count], gap_seconds)
    run.mark(paths[-1], mark)
    assert set(interrupted_save(str(run.top), run.listing, None)) == set(paths)
    run.update(ended=True)
    assert run.files() == STEP_3 | kept(paths[:1])


@both_orders
def test_a_killed_first_save_leaves_no_half(run, names):
    first, second = save(run, 1, names)
    run.mark(second, Mark.UNCLOSED)
    run.update(ended=True)
    assert run.files() == kept([first])


@both_orders
@pytest.mark.parametrize("gap_seconds", [0, 0.1])
def test_a_save_that_was_not_read_in_time_counts_only_with_its_state(run, names, gap_seconds):
    save(run, 3, names, gap_seconds)
    missed = save(run, 4, names, gap_seconds)
    last = save(run, 5, names[:1])
    run.mark(last[0], Mark.LAST)
    run.update(ended=True)
    expected = kept(missed) if last == [STATE] else dict.fromkeys(missed, NEW) | kept(last)
    assert run.files() == STEP_3 | expected


@pytest.mark.parametrize("other", ["best.msgpack", "last.msgpack", "final.msgpack", "samples.msgpack", "heartbeat"])
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED)])
def test_an_independent_file_does_not_cost_a_numbered_save(run, other, count, mark):
    save(run, 3, (MODEL, other))
    run.mark(save(run, 4, (MODEL, other)[:count])[-1], mark)
    run.update(ended=True)
    assert run.files()[MODEL.format(4)] == NEW


@both_orders
def test_files_that_are_saved_at_different_times_do_not_wait_for_each_other(run, names):
    save(run, 3, names, gap_seconds=50)
    run.mark(save(run, 4, names[:1])[0], Mark.LAST)
    assert not run.update(ended=True).pending
