"""A quota that the free space does not show is treated as a full disk."""

import errno
import os
from pathlib import Path

import pytest

from protocol.messages import NO_SPACE
from storage.blobstore import disk_space
from storage.blobstore.quotas import QuotaLayer, hides_free_space
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, some_bytes
from tests.support.disks.trash import SIZE, dropped, listed
from tests.support.disks.volumes import CONTENT, OtherFileSystem, Volume


def exceed_quota(*_: object) -> None:
    raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))


@pytest.mark.parametrize("layer", [QuotaLayer, OtherFileSystem])
def test_a_file_whose_copy_exceeds_the_quota_is_linked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layer: type[FileLayer]
) -> None:
    files = layer()
    volume = Volume(tmp_path, files)
    monkeypatch.setattr(FileLayer, "pwrite", exceed_quota)
    monkeypatch.setattr(FileLayer, "reflink", OtherFileSystem.reflink)
    place = volume.place(len(CONTENT), keep_free_bytes=0)
    volume.file.unlink()
    assert volume.read(place) == CONTENT
    if isinstance(files, QuotaLayer):
        assert [files.take_refusal(volume.bench.store.device) for _ in range(2)] == [True, False]
        assert files.may_hide_quota(volume.top, volume.bench.store.device)


def test_a_holder_at_its_quota_frees_its_trash_before_it_refuses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "QUOTA_SECONDS", 3600)
    bench = Bench(tmp_path)
    dropped(bench, "a", some_bytes(SIZE))
    bench.space.note_quota_reached()
    assert (listed(bench), bench.space.reserve(1, b"first", SIZE)) == ([], "")
    bench.space.note_quota_reached()
    assert NO_SPACE.search(bench.space.reserve(2, b"second", SIZE))


def test_a_file_whose_link_exceeds_the_quota_is_read_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    volume = Volume(tmp_path, FileLayer())
    monkeypatch.setattr(FileLayer, "link", exceed_quota)
    assert volume.read(volume.place()) == CONTENT


@pytest.mark.parametrize(
    ("mount", "is_hidden"),
    [("xfs d rw,noquota", False), ("xfs d rw,usrquota", True), ("ext4 d rw,grpjquota=a", True), ("nfs4 d rw", True)],
)
def test_the_mount_shows_whether_free_space_is_known(tmp_path, monkeypatch, mount, is_hidden) -> None:
    (tmp_path / "mounts").write_text(f"1 0 8:1 / / rw - {mount}\n2 1 8:11 / /other rw - xfs e rw,usrquota\n")
    monkeypatch.setattr("storage.mounts.MOUNTS_FILE", tmp_path / "mounts")
    assert hides_free_space(tmp_path, os.makedev(8, 1)) == is_hidden


@pytest.mark.parametrize("limit", [0, 10485760])
def test_a_limit_of_btrfs_hides_free_space(tmp_path, monkeypatch, limit) -> None:
    (tmp_path / "mounts").write_text("1 0 0:48 / / rw - btrfs /dev/loop0 rw,subvolid=5\n")
    (tmp_path / "uuid/qgroups/0_256").mkdir(parents=True)
    (tmp_path / "uuid/qgroups/0_256/max_referenced").write_text(f"{limit}\n")
    monkeypatch.setattr("storage.mounts.MOUNTS_FILE", tmp_path / "mounts")
    monkeypatch.setattr("storage.blobstore.quotas.BTRFS_FOLDER", tmp_path)
    assert hides_free_space(tmp_path, os.makedev(0, 50)) == bool(limit)
