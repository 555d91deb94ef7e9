"""Tests saves that consist of a new numbered file and an overwritten one."""

import os
import re
import shutil
import time

import pytest

from node.capture.watch import save_gate
from node.commands.restore.interrupted import interrupted_save
from node.saves.unclosed import Mark
from protocol.runs.local_files import Attempt
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import write

MODEL, STATE = "model-{}.msgpack", "train_state.msgpack"
MODELS = [MODEL, "step-{}/model.msgpack", "nets/model-{}.msgpack", "out/net-{}/model.msgpack"]
ORDERS = [names for model in MODELS for names in ((model, STATE), (STATE, model))]
both_orders = pytest.mark.parametrize("names", ORDERS, ids=" then ".join)


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def content(path, step=4):
    """Return a file's bytes. Those of a numbered file differ from those of an overwritten one, which is no copy."""
    return (OLD if step == 3 else NEW) + bytes([any(map(str.isdigit, path))])


def save(run, step, names, gap_seconds=0.1, are_copies=False):
    """Write files of a step, and return their paths. Step 3 is stored."""
    paths = [name.format(step) for name in names]
    for position, path in enumerate(paths):
        data = content(paths[0] if are_copies else path, step)
        os.utime(write(run.top / path, data), (0, step * 100.1 + position * gap_seconds))
    if step == 3:
        assert not run.update().pending
    return paths


def whole(step, names):
    return {name.format(step): content(name.format(step), step) for name in names}


def unit(path):
    """Return the step's directory if a file is in one, and otherwise the file."""
    return re.sub(r"(?<=[0-9])/.*", "", path)


def kept(paths):
    return {path.replace(unit(path), f"{unit(path)}~incomplete"): content(path) for path in paths}


@both_orders
def test_no_snapshot_has_half_of_the_save(run, names, monkeypatch):
    monkeypatch.setattr(save_gate, "PAUSE_SECONDS", time.time())
    save(run, 3, names)
    save(run, 4, names[:1])
    (previous,) = whole(3, names).keys() - {STATE}
    (run.top / previous).unlink()
    shutil.rmtree(run.top / unit(previous), ignore_errors=True)
    run.update()
    assert run.files() == whole(3, names)
    with (run.top / save(run, 4, names)[1]).open("ab"):
        run.update()
        assert run.files() == whole(3, names)
    assert not run.update().pending
    assert run.files() == whole(4, names)


@both_orders
@pytest.mark.parametrize("gap_seconds", [0, 0.1])
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED)])
def test_a_killed_save_goes_back_as_a_whole(run, names, gap_seconds, count, mark):
    save(run, 3, names, gap_seconds)
    paths = save(run, 4, names[:count], gap_seconds)
    run.mark(paths[-1], mark)
    assert set(interrupted_save(str(run.top), run.listing, None, Attempt(0, 2**63))) == set(map(unit, paths))
    run.update(ended=True)
    assert run.files() == whole(3, names) | kept(paths)


@both_orders
def test_a_killed_first_save_leaves_no_half(run, names):
    first, second = save(run, 1, names)
    run.mark(second, Mark.UNCLOSED)
    run.update(ended=True)
    assert run.files() == kept([first, second])


@both_orders
@pytest.mark.parametrize("gap_seconds", [0, 0.1])
def test_a_save_that_was_not_read_in_time_counts_only_with_its_state(run, names, gap_seconds):
    save(run, 3, names, gap_seconds)
    missed = save(run, 4, names, gap_seconds)
    last = save(run, 5, names[:1])
    run.mark(last[0], Mark.LAST)
    run.update(ended=True)
    expected = kept(missed) if last == [STATE] else whole(4, names) | kept(last)
    assert run.files() == whole(3, names) | expected


@pytest.mark.parametrize("other", ["last.msgpack", "samples.npz", "xqzvkwp.bin", "heartbeat"])
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED)])
def test_the_extension_of_a_file_that_accompanies_the_steps_decides_whether_it_is_a_half(run, other, count, mark):
    save(run, 3, (MODEL, other))
    run.mark(save(run, 4, (MODEL, other)[:count])[-1], mark)
    run.update(ended=True)
    assert (MODEL.format(4) in run.files()) == (other == "heartbeat")


@pytest.mark.parametrize("other", ["best.msgpack", "final.msgpack"])
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED)])
def test_an_independent_file_does_not_cost_a_numbered_save(run, other, count, mark):
    save(run, 3, (MODEL, other))
    run.mark(save(run, 4, (MODEL, other)[:count])[-1], mark)
    run.update(ended=True)
    assert run.files()[MODEL.format(4)] == content(MODEL.format(4))


@pytest.mark.parametrize("other", [STATE, "last.msgpack", "xqzvkwp.msgpack"])
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED)])
def test_a_copy_holds_back_its_step_only_if_it_is_torn(run, other, count, mark):
    save(run, 3, (MODEL, other), are_copies=True)
    run.mark(save(run, 4, (MODEL, other)[:count])[-1], mark)
    run.update(ended=True)
    assert (MODEL.format(4) in run.files()) == (count == 1)


@both_orders
def test_files_that_are_saved_at_different_times_do_not_wait_for_each_other(run, names):
    save(run, 3, names, gap_seconds=50)
    run.mark(save(run, 4, names[:1])[0], Mark.LAST)
    assert not run.update(ended=True).pending


@pytest.mark.parametrize("names", [("epoch-{}.chk", "model.chk"), ("checkpoint.chk", "checkpoint{:04}.chk")])
def test_a_model_is_whole_without_its_occasional_copy(run, names):
    save(run, 3, names, are_copies=True)
    run.mark(save(run, 4, names[:1])[0], Mark.LAST)
    assert not interrupted_save(str(run.top), run.listing, None, Attempt(0, 2**63))
    assert not run.update(ended=True).pending


@pytest.mark.parametrize("states", [[STATE], [f"a/{STATE}", f"b/{STATE}"]])
def test_trainings_in_sibling_directories_do_not_block_each_other(run, states):
    names = [f"a/{MODEL}", f"b/{MODEL}", *states]
    save(run, 3, names)
    ours, theirs, *_ = save(run, 4, names)
    run.mark(theirs, Mark.UNCLOSED)
    run.update(ended=True)
    assert run.files()[ours] == content(ours)
    assert run.files()[states[0]] == content(states[0])


@both_orders
def test_an_abandoned_step_does_not_block_the_next_save(run, names):
    save(run, 3, names)
    (torn,) = set(save(run, 4, names)) - {STATE}
    run.mark(torn, Mark.UNCLOSED)
    save(run, 5, names)
    run.update(ended=True)
    assert run.files() == whole(3, names) | whole(5, names) | kept([name.format(4) for name in names if name != STATE])


def test_a_directory_with_its_own_state_is_whole_by_itself(run):
    names = ("step-{}/model.msgpack", "step-{}/optimizer.msgpack", STATE)
    save(run, 3, names)
    run.mark(save(run, 4, names)[-1], Mark.UNCLOSED)
    assert set(run.update(ended=True).pending) == {STATE}


def test_a_directory_that_is_read_with_its_state_is_a_checkpoint(run):
    names = ("step-{}/model.msgpack", STATE)
    save(run, 3, names)
    save(run, 4, names)
    run.update()
    assert "step-4" in run.listing.index.checkpoints
