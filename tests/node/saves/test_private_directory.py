"""spore's records and set-aside files are outside the directories that a command lists, and can be found again."""

import errno
import os
from pathlib import Path

import pytest

from node.run.restoring.tidying import tidy_run_directory
from node.saves.labels import read_label, write_label
from node.saves.private_directory import make_private_directory, private_directory
from tests.support.disks.memory_disks import MIB, tmpfs
from tests.support.disks.trees import write


def test_hosts_find_one_place_outside_the_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = write(tmp_path / "disk/project/out/file").parent
    monkeypatch.chdir(folder.parent)
    private = make_private_directory(Path("out"), tmp_path / "one")
    assert private.parents[1] == tmp_path / "disk"
    assert private_directory(folder, tmp_path / "two") == private
    assert make_private_directory(Path(), tmp_path / "one").parent == private.parent


def test_a_parent_that_cannot_be_used_is_skipped(tmp_path: Path) -> None:
    folder = write(tmp_path / "parent/out/file").parent
    (folder.parent / ".spore-aside").symlink_to(folder)
    assert make_private_directory(folder, tmp_path / "data").parents[1] == tmp_path
    assert os.listdir(folder) == ["file"]


def test_labels_need_no_attributes_and_move_out_of_an_outer_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise OSError(errno.ENOTSUP, "")

    monkeypatch.setattr(os, "setxattr", refuse)
    data = tmp_path / "data"
    inner = write(tmp_path / "outer/inner/file").parent
    make_private_directory(inner, data)
    write_label(inner, data, "host", b"1")
    tidy_run_directory(inner.parent, data, [inner.parent], print)
    assert os.listdir(inner.parent) == ["inner"]
    assert read_label(inner, data, "host") == b"1"


@pytest.mark.main
@pytest.mark.root
@pytest.mark.parametrize("fits", [True, False])
def test_a_mount_point_uses_the_data_directory_if_the_files_fit(tmp_path: Path, fits: bool) -> None:
    with tmpfs(tmp_path / "volume", 4 * MIB) as volume, tmpfs(tmp_path / "data", 4 * MIB if fits else MIB) as data:
        write(volume / ".spore-aside/1/torn.pt", bytes(MIB))
        said: list[str] = []
        tidy_run_directory(volume, data, [], said.append)
        place = private_directory(volume, data / "runs/run7-0123abcd") if fits else volume / ".spore-aside"
        assert (place / "1/torn.pt").read_bytes() == bytes(MIB)
        assert str(place) in said[-1]
        assert (os.listdir(volume) == [], place.is_relative_to(data)) == (fits, fits)
