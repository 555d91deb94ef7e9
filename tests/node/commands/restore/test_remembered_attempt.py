"""A restore decides by the volume's label when the node knows nothing of the directory."""

import os
import shutil
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from node.commands.restore.attempt_label import LABEL, AttemptLabel
from node.run.checkpoint.inventory import Inventory
from node.saves.labels import write_label
from node.saves.private_directory import ALIVE, make_private_directory
from node.saves.unclosed import record_unclosed
from protocol.composites import Position
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import safetensors, write

OLD, NEW = safetensors(b"0100"), safetensors(b"9000")
RAW_OLD, RAW_NEW = b"\xf1\0" * 4000, b"\xf2\0" * 4000
STORED = {"model.safetensors": OLD, "optimizer.bin": RAW_OLD}
SAVED = {"model.safetensors": NEW, "optimizer.bin": RAW_NEW}


class Volume:
    """A directory whose attempt uploaded `stored`, wrote `saved` 100 seconds later, and was killed."""

    def __init__(self, base: Path, stored: dict[str, bytes] = STORED, saved: dict[str, bytes] = SAVED) -> None:
        self.watched = Watched(base)
        self.watched.facts[0] = {"watch": "own", "generation": 5}
        self.folder = base / "volume/outputs"
        self.data = self.watched.top.parent
        self.saved_at = time.time() - 100
        for path, content in stored.items():
            os.utime(write(self.watched.top / path, content), (self.saved_at - 100,) * 2)
        self.watched.snapshot()
        shutil.copytree(self.watched.top, self.folder)
        for path, content in saved.items():
            os.utime(write(self.folder / path, content), (self.saved_at,) * 2)
        self.private = make_private_directory(self.folder, self.data)
        os.utime(write(self.private / ALIVE), (self.saved_at,) * 2)
        self.label("run")

    def label(self, name: str) -> None:
        AttemptLabel(name, "own", 5, {"parent": 3}, recorded_ns=time.time_ns()).write(self.folder, self.data)

    def restore(self, epoch: str = "other", globs: tuple[str, ...] = ()) -> list[str]:
        """Return the paths that were set aside."""
        with patch.object(Position, "parse", return_value=Position(epoch, 3)):
            result = self.watched.restore(self.folder, keep_newer=True, globs=globs)
        assert all(Path(result.aside, path).exists() for path in result.set_aside)
        return sorted(result.set_aside)


@pytest.mark.parametrize(
    ("writer", "generation", "epoch", "wins"),
    [
        pytest.param("own", 5, "other", True, id="own snapshot"),
        pytest.param("earlier", 4, "parent", True, id="nothing uploaded"),
        pytest.param("later", 6, "other", False, id="successor"),
        pytest.param("own", 6, "other", False, id="rollback"),
        pytest.param("unrelated", 4, "other", False, id="another cluster"),
    ],
)
def test_a_volume_wins_only_over_its_own_history(
    tmp_path: Path, writer: str, generation: int, epoch: str, wins: bool
) -> None:
    volume = Volume(tmp_path)
    volume.watched.facts[0] = {"watch": writer, "generation": generation}
    assert volume.restore(epoch) == ([] if wins else list(SAVED))


@pytest.mark.parametrize("seconds", [-150, 50], ids=["an earlier copy", "a set-up's file"])
def test_a_file_from_before_the_snapshot_or_after_the_attempt_loses(tmp_path: Path, seconds: int) -> None:
    volume = Volume(tmp_path)
    for path in SAVED:
        os.utime(volume.folder / path, (volume.saved_at + seconds,) * 2)
    assert volume.restore() == list(SAVED)


@pytest.mark.parametrize("damage", [None, b"[]", b'{"name": "run"', b'{"name": "run"}'])
def test_a_damaged_label_or_that_of_another_run_is_ignored(tmp_path: Path, damage: bytes | None) -> None:
    volume = Volume(tmp_path)
    volume.label("other")
    if damage:
        write_label(volume.folder, volume.data, LABEL, damage)
    assert volume.restore() == list(SAVED)


def test_a_volume_without_attributes_may_be_mounted_elsewhere(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    with suppress(OSError):
        os.removexattr(volume.folder, "user.spore.attempt")
    volume.folder = shutil.copytree(volume.folder.parent, tmp_path / "elsewhere") / "outputs"
    assert volume.restore() == []


def test_a_mount_point_needs_no_sign_of_life(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    (volume.private / ALIVE).unlink()
    assert volume.restore() == []


@pytest.mark.parametrize(
    ("saved", "set_aside"),
    [
        (SAVED | {"model.safetensors": NEW[:-2]}, list(SAVED)),
        (SAVED | {"optimizer.bin": RAW_NEW[:3000]}, list(SAVED)),
        ({"model.safetensors": NEW}, ["model.safetensors"]),
        (SAVED | {"optimizer.bin.tmp": RAW_NEW[:3000]}, []),
    ],
    ids=["cut off", "short", "half", "temporary"],
)
def test_an_interrupted_save_is_replaced_whole(tmp_path: Path, saved: dict[str, bytes], set_aside: list[str]) -> None:
    assert Volume(tmp_path, saved=saved).restore() == set_aside


@pytest.mark.parametrize("name", ["critic.foo", "critic.txt"])
def test_a_selected_directory_with_an_unclosed_file_is_replaced_whole(tmp_path: Path, name: str) -> None:
    paths = ["mine/actor.foo", f"mine/{name}"]
    volume = Volume(tmp_path, dict.fromkeys(paths, RAW_OLD), dict.fromkeys(paths, RAW_NEW))
    record_unclosed(str(volume.folder), paths[1:])
    assert not Inventory([volume.folder], ["mine"]).scan().checkpoints
    volume.restore(globs=("mine",))
    assert [(volume.folder / path).read_bytes() for path in paths] == [RAW_OLD] * 2


@pytest.mark.parametrize(("optimizer", "seen"), [(RAW_NEW, SAVED), (RAW_NEW[:3000], STORED)], ids=["whole", "short"])
def test_a_selected_directory_has_one_save(tmp_path: Path, optimizer: bytes, seen: dict[str, bytes]) -> None:
    states = (STORED, SAVED | {"optimizer.bin": optimizer})
    volume = Volume(tmp_path, *({f"mine/{name}": files[name] for name in files} for files in states))
    volume.restore(globs=("mine",))
    assert {path.name: path.read_bytes() for path in volume.folder.glob("mine/*")} == seen


def test_a_wide_glob_costs_no_log_commit_marker_or_edit(tmp_path: Path) -> None:
    stored = dict.fromkeys(["mine.log", "mine.db", "mine.py"], b"old")
    volume = Volume(tmp_path, stored, {"mine.log": b"older", "mine.db-wal": b"commit", "mine.done": b""})
    write(volume.folder / "mine.py", b"edited")
    (volume.folder / "mine").mkdir()
    assert volume.restore(globs=("mine*",)) == []


def test_the_save_before_an_interrupted_one_stays(tmp_path: Path) -> None:
    stored = {f"step_1/{path}": content for path, content in STORED.items()}
    saved = {f"step_9/{path}": content for path, content in SAVED.items()}
    assert Volume(tmp_path, stored, saved | {"step_10/model.safetensors": NEW}).restore() == ["step_10"]


def test_an_unclosed_file_is_known_with_another_inode(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    record_unclosed(str(volume.folder), ["optimizer.bin"])
    shutil.copy2(volume.folder / "optimizer.bin", tmp_path / "copy").rename(volume.folder / "optimizer.bin")
    assert volume.restore() == list(SAVED)


@pytest.mark.parametrize(("saved", "set_aside"), [(SAVED, []), ({"optimizer.bin": RAW_NEW}, ["optimizer.bin"])])
def test_a_node_that_knows_the_killed_attempt_keeps_only_a_whole_save(tmp_path: Path, saved, set_aside) -> None:
    with patch("protocol.runs.local_files.best_informed", lambda _, known, __: replace(known, is_remembered=False)):
        assert Volume(tmp_path, saved=saved).restore() == set_aside


@pytest.mark.parametrize("edited", ["train.py", "model.py", "config.yaml"])
@pytest.mark.parametrize(("saved", "set_aside"), [(SAVED, []), ({"optimizer.bin": RAW_NEW[:3000]}, ["optimizer.bin"])])
def test_a_correction_after_a_kill_is_no_part_of_the_last_save(tmp_path: Path, edited: str, saved, set_aside) -> None:
    volume = Volume(tmp_path, STORED | {edited: b"# wrong\n" * 400}, saved)
    write(volume.folder / edited, b"# right\n" * 100)
    assert volume.restore() == set_aside
