"""Tests that no word in a name decides when a run's file is stored, or under which name it returns."""

import os

import pytest

from node.capture.watch.settings import Settings
from node.saves.unclosed import Mark
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import save_checkpoint, write
from tests.support.programs.checkpoints import saved

SUCCEEDED = Settings(0, 0, 0, urgent=True, incomplete_seconds=0, is_attempt=True)


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def interrupt_save(run, path):
    write(run.top / path, b"half")
    run.mark(path, Mark.UNCLOSED)


@pytest.mark.parametrize("pointer", ["latest.txt", "newest.txt", "resume.json", "qzv"])
@pytest.mark.parametrize("template", ['"step_{}"', '"/home/user/experiments/first/outputs/step_{}"\n'])
@pytest.mark.parametrize("is_first", [False, True])
def test_a_pointer_waits_for_the_save_that_it_names(run, pointer, template, is_first):
    if not is_first:
        write(run.top / pointer, template.format(1))
        run.saved_earlier("step_1/wk.pt")
    before = run.files() if run.paths() else {}
    interrupt_save(run, "step_2/wk.pt")
    write(run.top / pointer, template.format(2))
    write(run.top / "plot.png", NEW)
    run.update()
    assert run.files() == before | {"plot.png": NEW}


@pytest.mark.parametrize("name", ["latest", "done", "qzv"])
def test_logs_and_results_do_not_wait_for_a_save_that_they_mention(run, name):
    line = "the item with the first name is done\n"
    write(run.top / f"out/{name}.txt", line)
    run.saved_earlier("out/6.npy")
    interrupt_save(run, "out/7.npy")
    write(run.top / f"out/{name}.txt", f"{line}7.npy\n")
    write(run.top / f"out/{name}.log", "7.npy\n")
    for stem in ("3", *"abcdefghijklmnopq"):
        write(run.top / f"out/{name}_{stem}.json", "7")
    assert set(run.update(ended=True).pending) == {"out/7.npy"}


@pytest.mark.parametrize("folder", ["best_model", "imagenet", "qzv"])
def test_an_overwritten_directory_is_compared_with_its_last_save(run, folder):
    save_checkpoint(run.top, 1).rename(run.top / folder)
    write(run.top / folder / "config.json", b"{}")
    write(run.top / folder / "wk.dat", OLD)
    run.update(ended=True)
    write(run.top / folder / "wk.dat", NEW[:2000])
    run.mark(f"{folder}/wk.dat", Mark.UNWOUND)
    run.update(ended=True)
    assert run.files()[f"{folder}/wk.dat"] == OLD


@pytest.mark.parametrize("step", ["step_", "dqn", "qzv_"])
@pytest.mark.parametrize("ending", ["success", "preemption", "kill", "next save"])
def test_a_directory_with_a_doubtful_format_keeps_its_name_unless_its_writer_was_killed(run, step, ending):
    content = saved(NEW)[:-30]
    path = f"{step}1/wk.pt"
    write(run.top / path, content)
    for each in (path, f"{step}1"):
        os.utime(run.top / each, (1000, 1000))
    if ending == "kill":
        run.mark(path, Mark.UNCLOSED)
    run.snapshot(settings=SUCCEEDED) if ending == "success" else run.update(ended=ending != "next save")
    assert run.files() == {f"{step}1~incomplete/wk.pt" if ending == "kill" else path: content}
    assert not run.listing.index.checkpoints
