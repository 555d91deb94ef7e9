"""The shared tree walker and opener follow no symlink, and survive what users put into directories."""

import errno
import os
import shutil
import sys
from pathlib import Path
from random import Random

import pytest

from storage.blobstore.chunkmap import read_file
from storage.files import FileLayer
from storage.portable import walk as walking
from storage.portable.no_follow import open_folder
from storage.portable.walk import files_below, first_files, ignore_error, make_deletable, remove_empty_folders, walk
from tests.support.disks.trees import write


@pytest.fixture
def unreadable(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply the owner's read permission to listings, also for root."""
    scandir = os.scandir

    def checked_scandir(path: str) -> object:
        if not os.stat(path).st_mode & 0o400:
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return scandir(path)

    monkeypatch.setattr(walking.os, "scandir", checked_scandir)
    monkeypatch.setattr(walking.os, "access", lambda path, mode: os.stat(path).st_mode >> 6 & mode == mode)


@pytest.mark.parametrize("seed", range(5))
def test_each_entry_is_yielded_once_and_nearest_first(tmp_path: Path, seed: int) -> None:
    random = Random(seed)
    folders, made = [""], []
    for number in range(80):
        path = os.path.join(random.choice(folders), str(number))
        made.append(path)
        match random.choice(("folder", "file", "link")):
            case "folder":
                (tmp_path / path).mkdir()
                folders.append(path)
            case "file":
                (tmp_path / path).touch()
            case "link":
                (tmp_path / path).symlink_to(tmp_path)
    empty: list[str] = []
    found = [path for path, _ in walk(tmp_path, on_empty=empty.append)]
    assert sorted(found) == sorted(made)
    assert found == sorted(found, key=lambda path: path.count("/"))
    assert set(empty) == set(folders) - set(map(os.path.dirname, made))
    assert set(files_below(tmp_path)) == set(made) - set(folders)


def test_a_deep_tree_needs_no_recursion(tmp_path: Path) -> None:
    deepest = "d/" * 300 + "file"
    write(tmp_path / deepest, b"")
    limit = sys.getrecursionlimit()
    sys.setrecursionlimit(250)
    try:
        found = list(files_below(tmp_path))
    finally:
        sys.setrecursionlimit(limit)
    assert found == [deepest]


def test_a_deleted_subdirectory_is_skipped_and_a_missing_top_is_an_error(tmp_path: Path) -> None:
    write(tmp_path / "gone" / "file", b"")
    entries = walk(tmp_path)
    assert next(entries)[0] == "gone"
    shutil.rmtree(tmp_path / "gone")
    assert list(entries) == []
    with pytest.raises(FileNotFoundError):
        list(walk(tmp_path / "gone"))


@pytest.mark.usefixtures("unreadable")
def test_an_unreadable_directory_is_an_error_unless_the_caller_ignores_it(tmp_path: Path) -> None:
    write(tmp_path / "closed" / "file", b"").parent.chmod(0o300)
    write(tmp_path / "open" / "file", b"")
    with pytest.raises(PermissionError):
        list(walk(tmp_path))
    assert list(files_below(tmp_path, ignore_error)) == ["open/file"]
    (tmp_path / "closed").chmod(0o700)


@pytest.mark.usefixtures("unreadable")
def test_unreadable_directories_become_deletable_but_not_those_behind_a_symlink(tmp_path: Path) -> None:
    inner = write(tmp_path / "top" / "outer" / "inner" / "file", b"").parent
    other = tmp_path / "other"
    other.mkdir(0o500)
    (inner / "link").symlink_to(other)
    inner.chmod(0o500)
    inner.parent.chmod(0o100)
    make_deletable(tmp_path / "top")
    make_deletable(inner / "link")
    assert [folder.stat().st_mode & 0o777 for folder in (inner.parent, inner, other)] == [0o700, 0o700, 0o500]


def test_the_first_files_do_not_depend_on_the_order_of_a_listing(tmp_path: Path) -> None:
    for path in ("b/x", "a/z", "a/y", "c"):
        write(tmp_path / path, b"")
    assert first_files(tmp_path, 3) == ["c", "a/y", "a/z"]


def test_only_directories_without_files_are_removed(tmp_path: Path) -> None:
    write(tmp_path / "kept" / "file", b"")
    (tmp_path / "kept" / "a" / "b").mkdir(parents=True)
    remove_empty_folders(tmp_path)
    assert [path for path, _ in walk(tmp_path)] == ["kept", "kept/file"]


def test_a_symlink_among_the_parents_is_refused_by_name_and_leaks_no_descriptor(tmp_path: Path) -> None:
    (tmp_path / "a" / "real" / "c").mkdir(parents=True)
    (tmp_path / "a" / "link").symlink_to("real")
    top_fd = os.open(tmp_path, os.O_RDONLY)
    checked: list[int] = []
    try:
        with pytest.raises(NotADirectoryError) as refusal:
            open_folder(top_fd, ["a", "link", "c"], check=checked.append)
        assert refusal.value.filename == "link"
        assert [os.path.realpath(f"/proc/self/fd/{fd}") == str(tmp_path / "a") for fd in checked] == [False]
    finally:
        os.close(top_fd)


def test_a_named_pipe_in_place_of_an_internal_file_blocks_no_reader(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "map")
    assert not read_file(FileLayer(), tmp_path / "map", 100)
