"""A watched file is held without a second copy, also on another file system than the root's."""

import errno
import os
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from protocol.effects import PrivateCopy
from protocol.names import HELD_FOLDER
from storage.blobstore.blobs import whole
from storage.blobstore.volume_links import ABANDONED_SECONDS, ABSENT_SECONDS
from storage.errors import BlobChangedError
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench
from tests.support.disks.volumes import CONTENT, NO_ROOM, OtherFileSystem, Volume


def test_a_file_is_held_on_its_own_volume_across_its_deletion_and_a_restart(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    place = volume.place()
    assert (volume.file.stat().st_nlink, os.listdir(volume.top)) == (2, [volume.file.name])
    assert volume.taking_space(place) == []
    volume.file.unlink()
    volume.bench = Bench(tmp_path, OtherFileSystem(), volume.bench.manifest)
    volume.bench.blobstore.tidy_volumes([volume.top.parent])
    assert volume.read(place) == CONTENT
    assert volume.taking_space(place) == [place]
    assert volume.bench.blobstore.missing([place]) == []
    assert volume.bench.blobstore.unlink([place]) == ()
    assert os.listdir(volume.top.parent) == ["outputs"]
    assert volume.bench.blobstore.held() == ()


def test_a_linked_file_that_is_overwritten_is_not_served(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    place = volume.place()
    volume.file.write_bytes(b"the next save")
    assert volume.read(place) is None
    assert [each for each, _ in volume.bench.withdrawn] == [place]
    assert (volume.held.exists(), volume.file.read_bytes()) == (False, b"the next save")


def test_a_file_that_is_overwritten_in_place_is_copied_on_its_volume_if_the_root_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = Volume(tmp_path)
    monkeypatch.setattr(volume.bench.space, "_usage", lambda: None)
    place = volume.place(len(CONTENT), keep_free_bytes=0)
    volume.file.write_bytes(b"the next save")
    assert volume.read(place) == CONTENT
    assert volume.held.exists()


@pytest.mark.parametrize(("keep_free_bytes", "is_copied"), [(0, True), (NO_ROOM, False)])
def test_no_copy_takes_the_space_of_the_next_save(tmp_path: Path, keep_free_bytes: int, is_copied: bool) -> None:
    accepted = Volume(tmp_path, FileLayer()).accept(len(CONTENT), keep_free_bytes)
    assert isinstance(accepted.source, PrivateCopy) == is_copied


def test_without_hard_links_and_space_the_users_file_is_read_and_never_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(errno.EPERM, "")

    volume = Volume(tmp_path)
    monkeypatch.setattr(os, "link", refuse)
    place = volume.place()
    assert volume.read(place) == CONTENT
    assert volume.taking_space(place) == []
    volume.bench.blobstore.unlink([place])
    assert volume.file.read_bytes() == CONTENT
    assert sorted(each.name for each in volume.top.parent.rglob("*")) == ["optimizer.pt", "outputs"]


def test_a_symlink_in_place_of_the_directory_is_not_followed(tmp_path: Path) -> None:
    volume, elsewhere = Volume(tmp_path), tmp_path / "elsewhere"
    elsewhere.mkdir()
    volume.held.symlink_to(elsewhere)
    assert volume.read(volume.place()) == CONTENT
    assert (os.listdir(elsewhere), (volume.top / HELD_FOLDER).is_dir()) == ([], True)


def test_only_leftovers_and_the_files_of_a_long_absent_node_are_tidied(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    place = volume.place()
    (own,) = volume.held.iterdir()
    live, absent = volume.held / f"live-{'0' * 12}", volume.held / f"absent-{'0' * 12}"
    long_ago = time.time() - ABANDONED_SECONDS - 1
    for folder in (own, live, absent):
        folder.mkdir(exist_ok=True)
        (folder / ("f" * 32)).touch()
    for folder in (own, absent):
        os.utime(folder, (long_ago, long_ago))
    volume.bench.blobstore.tidy_volumes([volume.top.parent])
    assert {folder: len(os.listdir(folder)) for folder in volume.held.iterdir()} == {own: 1, live: 1}
    assert own.stat().st_mtime > long_ago + 1
    assert volume.read(place) == CONTENT


@pytest.mark.parametrize(("free_bytes", "stays"), [(200, True), (199, False)])
def test_the_files_of_a_stopped_node_stay_while_there_is_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int, stays: bool
) -> None:
    volume = Volume(tmp_path)
    file = volume.held / f"stopped-{'0' * 12}" / ("f" * 32)
    file.parent.mkdir(parents=True)
    file.write_bytes(bytes(100))
    os.utime(file.parent, (time.time() - ABSENT_SECONDS - 1,) * 2)
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=free_bytes))
    volume.bench.blobstore.tidy_volumes([volume.top.parent])
    assert file.exists() == stays


@pytest.mark.parametrize(
    ("run_tag", "seconds", "stays"),
    [("a" * 16, 100, False), ("a" * 16, 40, True), ("a" * 16, -100, True), ("b" * 16, 100, True), ("", 100, True)],
    ids=["next save", "live node", "restored save", "another run", "no save"],
)
def test_a_stopped_pods_saves_go_when_its_run_saves_again(
    tmp_path: Path, run_tag: str, seconds: int, stays: bool
) -> None:
    volume = Volume(tmp_path)
    volume.run_tag = "a" * 16
    volume.accept()
    (own,) = volume.held.iterdir()
    stopped = own.rename(volume.held / f"stopped-{'0' * 12}")
    os.utime(stopped, (volume.file.stat().st_mtime - seconds,) * 2)
    volume.run_tag = run_tag
    assert volume.read(volume.place()) == CONTENT
    assert stopped.exists() == stays


def test_a_stalled_upload_does_not_keep_the_space_of_a_file_that_was_given_up(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    place = volume.place()
    blob = volume.bench.blobstore.open_blob(place.digest)
    assert blob is not None
    with closing(blob):
        volume.bench.blobstore.unlink([place])
        volume.bench.blobstore.revalidator.stop_readers([place])
        assert not os.path.samestat(os.fstat(blob.fileno()), volume.file.stat())
        with pytest.raises(BlobChangedError):
            whole(blob)


def test_tidying_a_volume_under_a_second_path_keeps_the_held_files(tmp_path: Path) -> None:
    volume = Volume(tmp_path)
    place = volume.place()
    (tmp_path / "second-mount").symlink_to(tmp_path)
    volume.bench.blobstore.tidy_volumes([tmp_path / "second-mount" / "volume"])
    assert volume.read(place) is not None
