"""Files on an unmounted or failing disk do not count as deleted, and return with the disk."""

import errno
from pathlib import Path

import pytest

from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, record_of, some_bytes
from tests.support.disks.recording import FailingFiles

CONTENT = some_bytes(3_000)
PATH = "models/best.pth"


@pytest.mark.parametrize("mount_point", ["missing", "empty", "another disk"])
def test_an_unmounted_disk_withdraws_nothing_and_its_files_return_with_it(tmp_path: Path, mount_point: str) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(CONTENT)
    [(_, place)] = bench.publish(record).done
    away = tmp_path / "away"
    bench.root.rename(away)
    if mount_point != "missing":
        bench.root.mkdir()
    if mount_point == "another disk":
        other = Bench(tmp_path)
        other.write(PATH, b"something else")

    assert bench.blobstore.missing([place]) == []
    assert bench.read(record.digest) is None
    assert bench.withdrawn == []

    if mount_point != "missing":
        bench.root.rename(tmp_path / "other")
    away.rename(bench.root)
    assert bench.read(record.digest) == CONTENT


def test_a_deleted_file_is_missing_and_withdrawn_if_the_disk_is_mounted(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(CONTENT)
    [(_, place)] = bench.publish(record).done
    assert bench.blobstore.missing([place]) == []
    bench.blobstore.revalidator.links.release(PATH)  # else the replica's hard link keeps the bytes
    (bench.root / PATH).unlink()
    assert bench.blobstore.missing([place]) == [place]
    (bench.root / "models").rmdir()
    bench.write("models", b"a file where the folder was")
    assert bench.blobstore.missing([place]) == [place]
    assert bench.read(record.digest) is None
    assert [withdrawn for withdrawn, _ in bench.withdrawn] == [place]


def test_an_ignored_file_is_not_a_copy_and_never_damaged(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    [(_, place)] = bench.publish(bench.arrive(CONTENT)).done
    assert bench.blobstore.verify(place.left_alone()) == ""
    assert (bench.root / PATH).read_bytes() == CONTENT


@pytest.mark.parametrize("code", [errno.EIO, errno.ESTALE, errno.EACCES])
@pytest.mark.parametrize("verb", ["lstat", "open"])
def test_an_io_error_does_not_make_a_file_missing(tmp_path: Path, code: int, verb: str) -> None:
    failing = FailingFiles(verbs={verb}, at=1 << 30, code=code)
    bench = Bench(tmp_path, files=failing)
    [(_, place)] = bench.publish(bench.arrive(CONTENT)).done
    (bench.root / PATH).unlink()
    failing.at, failing.times = failing.calls + 1, 1 << 30
    found = bench.blobstore.missing([place])
    failing.times = 0
    assert found == []
    assert bench.blobstore.missing([place]) == [place]


def test_an_unmount_during_the_search_withdraws_nothing(tmp_path: Path) -> None:
    class Leaving(FileLayer):
        going = False

        def lstat(self, path: Path):  # type: ignore[no-untyped-def]
            if self.going and bench.root.exists():
                bench.root.rename(tmp_path / "away")
            return super().lstat(path)

    files = Leaving()
    bench = Bench(tmp_path, files=files)
    [(_, place)] = bench.publish(bench.arrive(CONTENT)).done
    files.going = True
    assert bench.blobstore.missing([place]) == []
    assert not bench.root.exists()


def test_a_corrupt_store_file_does_not_make_files_missing(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(CONTENT)
    [(_, place)] = bench.publish(bench.arrive(CONTENT, record)).done
    (bench.root / PATH).unlink()
    (bench.store.own / "store").write_text("garbled")
    assert bench.blobstore.missing([place]) == []
