"""Tests that the remainder of a checkpoint that its trainer is deleting does not pass as complete."""

import shutil
import time

import pytest

from node.ingest.checkpoints import frameworks
from tests.support.checkpoints import lacks, write_checkpoint

TRAINER, REMOVED = "Hugging Face Trainer", "files were just removed from it"


def save_beside(folder, name=""):
    time.sleep(0.03)  # a tick of the file system's clock
    shutil.copytree(folder, folder.with_name(name or f"{folder.name}0"), copy_function=shutil.copyfile).touch()


@pytest.mark.parametrize("writer", [TRAINER, "Accelerate", "Orbax", "Megatron-LM"])
def test_a_checkpoint_is_incomplete_whichever_file_is_deleted_first(tmp_path, writer):
    sample = write_checkpoint(tmp_path, writer)
    for number, file in enumerate(path for path in sample.rglob("*") if path.is_file()):
        folder = write_checkpoint(tmp_path / str(number), writer)
        save_beside(folder)
        assert lacks(folder) == ""
        (folder / file.relative_to(sample)).unlink()
        assert lacks(folder), file


def test_a_checkpoint_that_was_stripped_of_its_optimizer_passes_after_a_pause(tmp_path, monkeypatch):
    folder = write_checkpoint(tmp_path, TRAINER)
    save_beside(folder)
    (folder / "optimizer.pt").unlink()
    assert lacks(folder) == REMOVED
    monkeypatch.setattr(frameworks, "PAUSE_SECONDS", 0)
    assert lacks(folder) == ""


@pytest.mark.parametrize("sibling", ["checkpoint-1", "samples-99999"])
def test_the_newest_checkpoint_is_never_delayed(tmp_path, sibling):
    folder = write_checkpoint(tmp_path, TRAINER)
    save_beside(folder, sibling)
    (folder / "optimizer.pt").unlink()
    assert lacks(folder) == ""


def test_a_marker_that_was_removed_before_the_next_save_causes_no_delay(tmp_path):
    folder = write_checkpoint(tmp_path, TRAINER)
    (folder / ".incomplete").touch()
    time.sleep(0.03)
    (folder / ".incomplete").unlink()
    save_beside(folder)
    assert lacks(folder) == ""


def test_an_old_file_that_is_moved_in_causes_no_delay(tmp_path):
    (tmp_path / "scores.txt").write_text("0.9")
    folder = write_checkpoint(tmp_path, TRAINER)
    save_beside(folder)
    (tmp_path / "scores.txt").rename(folder / "scores.txt")
    assert lacks(folder) == ""
