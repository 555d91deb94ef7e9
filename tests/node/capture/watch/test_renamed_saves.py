"""Tests that the words in a program's names do not decide which of its files a run holds back."""

import os
import pickle
import time

import pytest

from node.commands.restore.interrupted import interrupted_save
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.saves.unclosed import Mark
from protocol.runs.local_files import Attempt
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import write

VOCABULARIES = {
    "common": {"one": "model", "two": "optimizer", "top": "last", "ending": ".pkl"},
    "data": {"one": "samples", "two": "scores", "top": "results", "ending": ".npz"},
    "random": {"one": "xqzvkwp", "two": "hjtrbnc", "top": "mgdlfsy", "ending": ".bin"},
}
LAYOUTS = {
    "overwritten": ("{one}{ending}", "{two}{ending}"),
    "numbered": ("{one}_{step}{ending}", "{two}_{step}{ending}"),
    "mixed": ("{one}_{step}{ending}", "{two}{ending}"),
    "mixed, two levels down": ("{top}/{top}/{one}_{step}{ending}", "{top}/{top}/{two}{ending}"),
    "numbered directory": ("{top}_{step}/{one}{ending}", "{top}_{step}/{two}{ending}"),
    "overwritten directories": ("{top}/{one}/a{ending}", "{top}/{two}/a{ending}"),
}
pytestmark = pytest.mark.parametrize("words", VOCABULARIES.values(), ids=VOCABULARIES)


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def written(run, paths, content, began, gap_seconds=0.1, are_copies=False):
    """Write files in this order, and return their contents. Each differs from the others, unless they `are_copies`."""
    files = {}
    for position, path in enumerate(paths):
        files[path] = content if are_copies else content + b"\0" * position
        os.utime(write(run.top / path, files[path]), (0, began + position * gap_seconds))
    return files


def under_own_names(run):
    run.update(ended=True)
    return {path: content for path, content in run.files().items() if "~incomplete" not in path}


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED), (2, Mark.LAST), (1, None)])
def test_a_save_is_held_back_whole_and_only_if_it_was_interrupted(run, words, layout, count, mark):
    old = written(run, [name.format(step=100, **words) for name in layout], OLD, 1000.5)
    assert under_own_names(run) == old
    paths = [name.format(step=200, **words) for name in layout[:count]]
    new = written(run, paths, NEW, 2000.5)
    if mark is not None:
        run.mark(paths[-1], mark)
    is_interrupted = mark is Mark.UNCLOSED or (count, mark) == (1, Mark.LAST)
    assert under_own_names(run) == (old if is_interrupted else old | new)


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
def test_a_killed_first_save_leaves_no_part(run, words, layout):
    paths = [name.format(step=100, **words) for name in layout]
    written(run, paths, NEW, 1000.5)
    run.mark(paths[-1], Mark.UNCLOSED)
    assert not under_own_names(run)


def test_a_first_save_that_is_cut_off_is_interrupted_if_spore_run_was_killed_too(run, words):
    path = "{top}/{one}{ending}".format(**words)
    write(run.top / path, pickle.dumps(list(range(3000)))[:-9])
    assert interrupted_save(str(run.top), run.listing, time.time(), Attempt(0, 2**63)) == [path]


@pytest.mark.parametrize("steps", [(1, 2, 3), (100, 200, 300)])
def test_the_saves_of_a_second_fold_keep_their_names(run, words, steps):
    name = "{top}_{fold}/{one}_{step}{ending}"
    old = written(run, [name.format(fold=1, step=step, **words) for step in steps], OLD, 1000.5, gap_seconds=60)
    assert under_own_names(run) == old
    path = name.format(fold=2, step=steps[0], **words)
    new = written(run, [path], NEW, 1200.5)
    run.mark(path, Mark.LAST)
    assert under_own_names(run) == old | new


@pytest.mark.parametrize("between", ["{top}.json", "{top}{ending}", "best{ending}"])
@pytest.mark.parametrize(("count", "mark"), [(1, Mark.LAST), (2, Mark.UNCLOSED)])
def test_an_evaluation_between_two_saves_does_not_separate_their_halves(run, words, between, count, mark):
    old = written(run, [name.format(step=1, **words) for name in LAYOUTS["mixed"]], OLD, 1000.5)
    old |= written(run, [between.format(**words)], b"{}", 1500.5)
    assert under_own_names(run) == old
    new = written(run, [name.format(step=2, **words) for name in LAYOUTS["mixed"][:count]], NEW, 2000.5)
    run.mark([*new][-1], mark)
    assert under_own_names(run) == old


def test_steps_are_held_back_with_their_torn_state_although_the_last_ones_were_far_apart(run, words):
    old = written(run, [name.format(step=1, **words) for name in LAYOUTS["mixed"]], OLD, 1000.5, gap_seconds=500)
    assert under_own_names(run) == old
    for step in (2, 3):
        new = written(run, [name.format(step=step, **words) for name in LAYOUTS["mixed"]], NEW, step * 1000.5)
    run.mark([*new][-1], Mark.UNCLOSED)
    assert under_own_names(run) == old


@pytest.mark.parametrize(
    ("layout", "are_copies"),
    [
        (("{one}{ending}", "{two}{ending}"), True),
        (("{one}_{step}{ending}", "{two}{ending}"), True),
        (("{one}{ending}", "{one}_{step}{ending}", "{two}{ending}"), True),
        (("{one}{ending}", "best{ending}"), False),
        (("{one}_{step}{ending}", "{two}{ending}", "{one}_best{ending}"), False),
        (("{top}/{one}/a{ending}", "{top}/best/a{ending}"), False),
    ],
)
def test_a_save_is_whole_without_the_best_model_of_the_save_before(run, words, layout, are_copies):
    old = written(run, [name.format(step=1, **words) for name in layout], OLD, 1000.5, are_copies=are_copies)
    assert under_own_names(run) == old
    new = written(run, [name.format(step=2, **words) for name in layout[:-1]], NEW, 2000.5, are_copies=are_copies)
    run.mark([*new][-1], Mark.LAST)
    assert under_own_names(run) == old | new


@pytest.mark.parametrize("layout", ["overwritten", "mixed"])
def test_the_files_of_a_best_model_await_each_other(run, words, layout):
    old = written(run, ["best_" + name.format(step=1, **words) for name in LAYOUTS[layout]], OLD, 1000.5)
    assert under_own_names(run) == old
    (path,) = written(run, ["best_" + LAYOUTS[layout][0].format(step=2, **words)], NEW, 2000.5)
    run.mark(path, Mark.LAST)
    assert under_own_names(run) == old


def test_trainings_that_save_minutes_apart_do_not_await_each_other(run, words):
    paths = [name.format(**words) for name in LAYOUTS["overwritten directories"]]
    old = written(run, paths, OLD, 1000.5, gap_seconds=300)
    assert under_own_names(run) == old
    new = written(run, paths[:1], NEW, 4600.5)
    run.mark(paths[0], Mark.LAST)
    assert under_own_names(run) == old | new


@pytest.mark.parametrize("stem", ["model100", "dqn100", "fold_1"])
def test_an_overwritten_file_with_a_number_belongs_to_the_other_overwritten_ones(run, words, stem):
    paths = ["{one}{ending}".format(**words), stem + words["ending"]]
    old = written(run, paths, OLD, 1000.5)
    assert under_own_names(run) == old
    written(run, paths, NEW, 2000.5)
    run.mark(paths[-1], Mark.UNCLOSED)
    assert under_own_names(run) == old


@pytest.mark.parametrize("has_predecessor", [False, True])
def test_a_file_that_stays_open_holds_back_its_new_directory_only_for_a_while(run, words, has_predecessor, monkeypatch):
    names = ("{top}_{fold}/{one}.chk", "{top}_{fold}/{two}.chk")
    if has_predecessor:
        run.saved_earlier(*(name.format(fold=1, **words) for name in names))
    model, buffer = written(run, [name.format(fold=2, **words) for name in names], NEW, time.time() - 1)
    with (run.top / buffer).open("r+b"):
        run.update()
        assert model not in run.paths()
        for clock in (time.time, time.monotonic):
            monkeypatch.setattr(time, clock.__name__, lambda real=clock: real() + INCOMPLETE_SECONDS + 1)
        run.update()
        assert model in run.paths()


def test_a_longer_file_that_only_its_format_calls_cut_off_replaces_the_one_before(run, words):
    path = "{one}{ending}".format(**words)
    old = written(run, [path], pickle.dumps(list(range(3000))), 1000.5)
    assert under_own_names(run) == old
    new = written(run, [path], pickle.dumps(list(range(4000)))[:-9], 2000.5)
    assert under_own_names(run) == new
    assert path not in run.listing.index.checkpoints


def test_a_torn_item_does_not_hold_back_the_finished_ones(run, words):
    paths = [f"{words['top']}/{words['one']}{'a' * item}{words['ending']}" for item in range(20)]
    items = written(run, paths, NEW, time.time() - 5)
    run.mark(paths[-1], Mark.UNCLOSED)
    del items[paths[-1]]
    assert under_own_names(run) == items


def test_a_closed_file_that_only_its_format_calls_cut_off_keeps_its_name_and_is_no_checkpoint(run, words):
    path = "{one}{ending}".format(**words)
    content = pickle.dumps(list(range(3000)))[:-9]
    write(run.top / path, content)
    assert set(run.update().pending) == {path}
    assert under_own_names(run) == {path: content}
    assert path not in {*run.listing.index.checkpoints, *run.listing.index.incomplete}
    assert not run.restore(run.top, keep_newer=True).set_aside


@pytest.mark.parametrize("name", ["{one}{ending}", "{one}_{step}{ending}"])
def test_a_save_that_a_quota_has_cut_off_is_held_back_although_the_command_went_on(run, words, name):
    content = pickle.dumps(list(range(3000)))
    old = written(run, [name.format(step=100, **words)], content, 1000.5)
    assert under_own_names(run) == old
    written(run, [name.format(step=200, **words)], content[:4096], 2000.5)
    assert under_own_names(run) == old
