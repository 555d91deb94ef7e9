"""Tests that a deletion in a run's save becomes current only with the next whole save, whatever the names are."""

import os
import shutil
import time
from itertools import product
from string import ascii_lowercase

import pytest

from node.capture.watch import run_reader
from node.capture.watch.removals import ROTATION_SECONDS
from node.capture.watch.settings import Settings
from node.ingest.files.pacing import INCOMPLETE_SECONDS
from node.saves.unclosed import PAUSE_SECONDS, Mark
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import save_checkpoint, write
from tests.support.programs.checkpoints import saved

SUCCEEDED = Settings(0, 0, 0, urgent=True, incomplete_seconds=0, is_attempt=True)
STATE = saved(bytes(5000))
ROLES = {"global_step_": ("actor", "critic"), "dqn": ("imagenet", "samples"), "qzv_": ("wk", "hj")}
every_vocabulary = pytest.mark.parametrize("step", ROLES)
every_file_name = pytest.mark.parametrize("word", ["model", "samples", "qzv"])


class CommittingRun(Run):
    def snapshot(self, *arguments, **options):
        update = super().snapshot(*arguments, **options)
        self.listing.rewritten.clear()  # as the agent does after each commit
        return update


@pytest.fixture
def run(tmp_path):
    return CommittingRun(tmp_path)


@pytest.fixture
def wait(monkeypatch):
    """Advance the clocks of the agent."""

    def wait(seconds):
        for clock in ("monotonic", "time"):
            monkeypatch.setattr(time, clock, lambda read=getattr(time, clock): read() + seconds)  # noqa: B008

    return wait


def on_disk(run):
    return {str(path.relative_to(run.top)) for path in run.top.rglob("*") if path.is_file()}


def write_role(run, folder, role):
    for rank in (0, 1):
        write(run.top / f"{folder}/{role}/part_{rank}.pt", STATE)


def write_step(run, step, number, roles=slice(None)):
    for role in ROLES[step][roles]:
        write_role(run, f"{step}{number}", role)


@every_vocabulary
@pytest.mark.parametrize("deletes_first", [False, True])
@pytest.mark.parametrize("pause_seconds", [0, 2 * INCOMPLETE_SECONDS])
def test_verls_rotation_leaves_no_empty_step(run, wait, step, deletes_first, pause_seconds):
    write_step(run, step, 10)
    run.update(ended=True)
    whole = on_disk(run)
    actions = [
        lambda: write_step(run, step, 20, slice(1)),
        lambda: shutil.rmtree(run.top / f"{step}10/{ROLES[step][0]}"),
    ]
    for action in reversed(actions) if deletes_first else actions:
        action()
        for _ in range(2):
            run.update()
            assert run.paths() >= whole
            wait(pause_seconds)
    write_step(run, step, 20, slice(1, None))
    run.update()
    assert run.paths() == on_disk(run)


@every_vocabulary
@pytest.mark.parametrize("has_succeeded", [False, True])
def test_a_deletion_inside_the_last_save_becomes_current_only_at_a_clean_end(run, step, has_succeeded):
    write_step(run, step, 10)
    run.update(ended=True)
    whole = on_disk(run)
    shutil.rmtree(run.top / f"{step}10/{ROLES[step][0]}")
    write(run.top / f"{step}10/scores.json", b"{}")
    run.snapshot(settings=SUCCEEDED) if has_succeeded else run.update(ended=True)
    assert run.files().keys() == on_disk(run) | (set() if has_succeeded else whole)


@every_vocabulary
def test_a_save_that_is_seen_at_each_stage_of_its_deletion_stays_whole(run, wait, step):
    write_step(run, step, 10)
    write(run.top / f"{step}10/a.json", b"{}")
    run.update(ended=True)
    whole = on_disk(run)
    for path in sorted(whole):
        (run.top / path).unlink()
        run.update()
        assert run.paths() == whole
    shutil.rmtree(run.top / f"{step}10")
    run.update()
    wait(ROTATION_SECONDS)
    run.snapshot({}, settings=Settings(0, 0, 0, urgent=True, is_attempt=True))
    assert run.paths() == whole


@every_file_name
@pytest.mark.parametrize("template", ["{}.xyz", "{}_900.xyz", "{}/state", "{}_900/state"])
@pytest.mark.parametrize("ending", ["next save", "success", "time"])
def test_the_only_save_of_an_unknown_format_outlasts_its_deletion(run, wait, word, template, ending):
    path = template.format(word)
    run.saved_earlier(path, "train.log")
    top = run.top / path.partition("/")[0]
    shutil.rmtree(top) if top.is_dir() else top.unlink()
    write(run.top / "scores.json", b"{}")
    run.update()
    wait(ROTATION_SECONDS)
    run.update(ended=True)
    assert run.files()[path] == OLD
    if ending == "next save":
        write(run.top / "other.abc", NEW)
    if ending == "time":
        wait(INCOMPLETE_SECONDS)
    run.snapshot(settings=SUCCEEDED) if ending == "success" else run.update()
    assert run.paths() == on_disk(run)


@every_file_name
def test_a_part_of_a_save_of_several_files_waits_for_the_next_save(run, wait, word):
    run.saved_earlier(f"{word}_10.xyz", "wk_10.xyz")
    (run.top / f"{word}_10.xyz").unlink()
    for _ in range(2):
        run.update(ended=True)
        wait(INCOMPLETE_SECONDS)
    assert run.paths() == {f"{word}_10.xyz", "wk_10.xyz"}


@every_file_name
@pytest.mark.parametrize("template", ["{}_{}.xyz", "version_0/{}_{}.xyz", "{}_{}/state.xyz"])
def test_the_deletion_of_an_older_save_is_current_after_a_preemption(run, word, template):
    older, newer = (template.format(word, number) for number in (1, 2))
    run.saved_earlier(older, newer)
    (run.top / older).unlink()
    run.update(ended=True)
    assert run.paths() == {newer}


@pytest.mark.parametrize("marker", ["RUNNING", "fold_1/RUNNING", "7.claim", "big.xyz.tmp"])
def test_a_deleted_marker_does_not_return_beside_an_interrupted_save(run, marker):
    write(run.top / marker, OLD if marker.endswith(".tmp") else b"4711")
    run.saved_earlier("state.chk", "fold_1/state.chk")
    (run.top / marker).unlink()
    write(run.top / "state.chk", b"half")
    run.mark("state.chk", Mark.UNCLOSED)
    run.update(ended=True)
    assert marker not in run.paths()


LEFTOVERS = {  # the deleted file, and a smaller one that was written with it
    "scratch": ("{}.pt", "notes.md"),
    "export": ("{}.pt", "wk1.pt"),
    "fold": ("{}_1/wk.pt", "{}_1/hj.pt"),
    "archive": ("{}_2017.zip", "{}_2017.idx"),
    "item": ("in/{}_7.json", "in/{}_7.npy"),
}


def delete_leftover(run, word, leftover):
    deleted, smaller = (template.format(word) for template in LEFTOVERS[leftover])
    write(run.top / deleted, saved(bytes(30_000)))
    write(run.top / smaller, STATE)
    run.update(ended=True)
    (run.top / deleted).unlink()
    run.update()
    return deleted


@every_file_name
@pytest.mark.parametrize("leftover", LEFTOVERS)
@pytest.mark.parametrize("has_torn_file", [False, True])
def test_a_flush_has_no_file_that_the_command_went_on_without(run, wait, word, leftover, has_torn_file):
    deleted = delete_leftover(run, word, leftover)
    wait(PAUSE_SECONDS)
    if has_torn_file:
        write(run.top / "torn.bin", b"half")
        run.mark("torn.bin", Mark.UNCLOSED)
    run.update(ended=True)
    assert deleted not in run.paths()


@every_file_name
@pytest.mark.parametrize("leftover", LEFTOVERS)
def test_a_deleted_file_does_not_outlive_later_writes_for_long(run, wait, word, leftover):
    delete_leftover(run, word, leftover)
    write(run.top / "done.log", b"1\n")
    run.update()
    wait(INCOMPLETE_SECONDS)
    run.update()
    assert run.paths() == on_disk(run)


@every_file_name
@pytest.mark.parametrize("paths", ["{}.pt wk.pt", "hj/{}.pt hj/wk.pt", "hj/{}/a.pt hj/wk/a.pt"])
def test_a_stop_in_the_deletion_of_a_save_without_a_number_leaves_it_whole(run, wait, word, paths):
    deleted, rest = paths.format(word).split()
    run.saved_earlier(deleted, rest)
    (run.top / deleted).unlink()
    for has_ended in (False, True, False, True):  # the flush is slow, and timers cause updates between its requests
        run.update(ended=has_ended)
        assert run.paths() == {deleted, rest}
        wait(INCOMPLETE_SECONDS * has_ended)


@every_file_name
@pytest.mark.parametrize("template", ["{}-{}.pt", "{}-{}/a.pt"])
def test_an_interrupted_save_that_is_named_by_a_hash_is_replaced_by_the_deleted_one(run, wait, word, template):
    older, newer = (template.format(word, digest) for digest in ("abc", "fed"))
    run.saved_earlier(older)
    top = run.top / older.partition("/")[0]
    shutil.rmtree(top) if top.is_dir() else top.unlink()
    run.update()
    wait(PAUSE_SECONDS)
    write(run.top / newer, b"half")
    run.mark(newer, Mark.UNCLOSED)
    run.update(ended=True)
    assert older in run.paths()


@every_vocabulary
def test_an_image_is_not_the_next_save(run, step):
    write_step(run, step, 10)
    run.update(ended=True)
    whole = on_disk(run)
    shutil.rmtree(run.top / f"{step}10/{ROLES[step][0]}")
    write(run.top / f"{step}.png", NEW)
    run.update()
    assert run.paths() > whole


@every_file_name
def test_the_items_of_a_queue_without_numbers_are_no_save(run, word):
    items = [f"{word}/{letter}.xyz" for letter in ascii_lowercase]
    run.saved_earlier(*items)
    (run.top / items[0]).unlink()
    run.update(ended=True)
    assert run.paths() == set(items[1:])


def test_a_save_that_is_renamed_or_ignored_is_not_kept(run):
    run.saved_earlier("first.xyz")
    (run.top / "first.xyz").rename(run.top / "second.abc")
    run.update()
    assert run.paths() == {"second.abc"}
    write(run.top / ".sporeignore", b"second.abc\n")
    run.update()
    assert run.paths() == {".sporeignore"}


@pytest.mark.costly
def test_the_items_of_a_queue_are_removed_at_once(run):
    items = [f"queue/{number}.xyz" for number in range(1500)]
    run.saved_earlier(*items)
    for path in items[:-1]:
        (run.top / path).unlink()
    run.update()
    assert run.paths() == {items[-1]}


@pytest.mark.parametrize("step", ["checkpoint-", *ROLES])
@pytest.mark.parametrize("has_succeeded", [False, True])
def test_a_save_that_is_first_seen_partly_deleted_waits_for_a_clean_end(run, wait, step, has_succeeded):
    def save(number):
        folder = save_checkpoint(run.top, number).rename(run.top / f"{step}{number}")
        return write(folder / "wk.pt", STATE)

    save(1)
    run.update(ended=True)
    optimizer = save(2)
    time.sleep(0.02)  # a tick of the clock
    optimizer.unlink()
    for _ in range(2):
        assert set(run.update().pending) == {f"{step}2"}
        wait(PAUSE_SECONDS)
    run.snapshot(settings=SUCCEEDED) if has_succeeded else run.update(ended=True)
    assert f"{step}2{'' if has_succeeded else '~incomplete'}/model.safetensors" in run.files()


def test_a_checkpoint_that_was_saved_without_its_optimizer_is_whole(run):
    write(save_checkpoint(run.top, 1) / "optimizer.pt", STATE)
    run.update()
    state = save_checkpoint(run.top, 2) / "trainer_state.json"
    time.sleep(0.02)  # a tick of the clock
    os.utime(state)
    run.update(ended=True)
    assert "checkpoint-2" in run.listing.index.checkpoints


@pytest.mark.costly
def test_symlinks_are_not_compared_with_each_pending_save(run, monkeypatch):
    links = [f"to-{''.join(letters)}" for letters in product(ascii_lowercase[:18], repeat=2)]
    for number, link in enumerate(links):
        write(run.top / f"out/state_{2 * number}.chk", NEW)
        run.mark(f"out/state_{2 * number}.chk", Mark.UNCLOSED)
        (run.top / link).symlink_to(f"out/state_{number}.chk")
    calls = []
    numbers_in = run_reader.numbers_in
    monkeypatch.setattr(run_reader, "numbers_in", lambda text: calls.append(text) or numbers_in(text))
    assert run.update().pending.keys() & links == set(links[::2])
    assert len(calls) < 10 * len(links)
