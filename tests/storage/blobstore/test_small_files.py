"""Tests that a batch of small files gives the results of `accept_file`, and leaves every unusual file to it."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from storage.blobstore.ingest import INLINE_BYTES_MAX, Accepted
from storage.blobstore.replica_links import ReplicaLinks
from storage.blobstore.safe_paths import StatSignature, signature_of
from storage.blobstore.small_files import accept_small_files
from tests.support.disks.blobstores import Bench, some_bytes


def stamps(bench: Bench, *paths: str) -> dict[str, StatSignature]:
    return {path: signature_of(os.stat(bench.root / path)) for path in paths}


def accepted(bench: Bench, wanted: dict[str, StatSignature]) -> dict[str, Accepted]:
    return accept_small_files(ReplicaLinks(bench.store, bench.files), bench.blobstore.revalidator.places, wanted)


def test_the_results_are_those_of_single_files(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    sizes = {"top": 1, "a/empty": 0, "a/b/full": INLINE_BYTES_MAX, "private/deep/é x": 100}
    for path, size in sizes.items():
        bench.write(path, some_bytes(size))
    (bench.root / "top").chmod(0o750)
    (bench.root / "private").chmod(0o700)
    wanted = stamps(bench, *sizes)
    together = accepted(bench, wanted)
    assert together == {path: bench.blobstore.accept_file(path, stamp) for path, stamp in wanted.items()}
    assert together["private/deep/é x"].meta == (("umask", "077"),)


def test_unusual_files_are_left_out(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.publish(bench.arrive(b"a replica"), "d/replaced")
    (bench.root / "d/replaced").unlink()
    small = ("d/plain", "d/replaced", "d/changed", "d/gone", "d/linked", "d/target", ".spore/own")
    for path in small:
        bench.write(path, b"small")
    bench.write("d/large", bytes(INLINE_BYTES_MAX + 1))
    os.link(bench.root / "d/linked", tmp_path / "second-name")
    os.mkfifo(bench.root / "d/fifo")
    (bench.root / "d/symlink").symlink_to("target")
    (bench.root / "through").symlink_to("d")
    wanted = stamps(bench, *small, "d/large", "d/fifo", "d/symlink", "through/plain", "d/../d/plain")
    bench.write("d/changed", b"longer now")
    (bench.root / "d/gone").unlink()
    assert list(accepted(bench, wanted)) == ["d/plain", "d/target"]


def test_a_shared_root_has_no_batches_because_each_file_needs_a_claim(tmp_path: Path) -> None:
    bench = Bench(tmp_path, shared=True)
    bench.write("file", b"small")
    assert accepted(bench, stamps(bench, "file")) == {}


def overwrite(file: Path) -> None:
    file.write_bytes(b"other")
    os.utime(file, (1, 1))


def replace_file(file: Path) -> None:
    file.with_name("new").write_bytes(b"other")
    file.with_name("new").replace(file)


def replace_folder(file: Path) -> None:
    file.parent.rename(file.parent.with_name("moved"))
    file.parent.mkdir()


@pytest.mark.parametrize("change", [overwrite, replace_file, replace_folder])
def test_a_file_that_changes_during_the_read_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: Callable[[Path], None]
) -> None:
    bench, pread = Bench(tmp_path), os.pread
    file = bench.write("d/file", b"small")

    def read_and_change(fd: int, size: int, offset: int) -> bytes:
        content = pread(fd, size, offset)
        change(file)
        return content

    monkeypatch.setattr(os, "pread", read_and_change)
    assert accepted(bench, stamps(bench, "d/file")) == {}
