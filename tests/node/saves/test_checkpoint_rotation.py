"""Tests the detection of a checkpoint that its trainer is deleting."""

import os
import time

import pytest

from node.saves import rotation
from storage.archive.tree import read_tree
from tests.support.programs.checkpoints import lacks, write_checkpoint


@pytest.fixture
def folder(tmp_path):
    return write_checkpoint(tmp_path, "Hugging Face Trainer")


def save_beside(folder, name=""):
    time.sleep(0.03)  # a tick of the file system's clock
    folder.with_name(name or f"{folder.name}0").mkdir()


def is_being_deleted(folder):
    return rotation.is_being_deleted(folder, read_tree(folder))


@pytest.mark.parametrize("writer", ["Hugging Face Trainer", "Accelerate", "Orbax", "Megatron-LM"])
def test_a_deletion_is_detected_after_each_file_in_any_order(tmp_path, writer):
    sample = write_checkpoint(tmp_path, writer)
    files = [path.relative_to(sample) for path in sample.rglob("*") if path.is_file()]
    for first in range(len(files)):
        folder = write_checkpoint(tmp_path / str(first), writer)
        save_beside(folder)
        assert not is_being_deleted(folder)
        for file in (files[first:] + files[:first])[:-1]:
            (folder / file).unlink()
            assert is_being_deleted(folder), file


def test_a_pinned_file_does_not_hide_a_deletion(tmp_path, folder):
    save_beside(folder)
    (folder / "optimizer.pt").unlink()
    os.link(folder / "trainer_state.json", tmp_path / "pin")
    assert is_being_deleted(folder)


def test_a_checkpoint_that_was_stripped_of_its_optimizer_is_only_delayed(folder, monkeypatch):
    save_beside(folder)
    (folder / "optimizer.pt").unlink()
    assert is_being_deleted(folder)
    assert lacks(folder) == "", "`spore run` would move it aside"
    monkeypatch.setattr(rotation, "DELETION_SECONDS", 0)
    assert not is_being_deleted(folder)


@pytest.mark.parametrize("sibling", ["checkpoint-1", "samples-99999"])
def test_the_newest_checkpoint_is_never_delayed(folder, sibling):
    save_beside(folder, sibling)
    (folder / "optimizer.pt").unlink()
    assert not is_being_deleted(folder)


def test_a_marker_that_was_removed_before_the_next_save_causes_no_delay(folder):
    (folder / ".incomplete").touch()
    time.sleep(0.03)
    (folder / ".incomplete").unlink()
    save_beside(folder)
    assert not is_being_deleted(folder)


def test_an_old_file_that_is_moved_in_causes_no_delay(tmp_path, folder):
    (tmp_path / "scores.txt").write_text("0.9")
    save_beside(folder)
    (tmp_path / "scores.txt").rename(folder / "scores.txt")
    assert not is_being_deleted(folder)


def test_a_directory_whose_time_was_set_by_a_copy_causes_no_delay(folder):
    save_beside(folder)
    os.utime(folder, (time.time() + 60,) * 2)
    assert not is_being_deleted(folder)
