"""A stream is written once, in several threads, and an archive's large files are renamed instead of copied."""

import errno
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from protocol.chunks import CHUNK_BYTES
from storage.archive.layout import ALIGNED_BYTES
from storage.blobstore import hashing, spooling
from storage.blobstore.spooling import announced_size
from storage.errors import StoreError
from storage.files import Bytes, FileLayer
from storage.portable.headers import Entry, header
from storage.portable.sources import Archive
from tests.support.disks.blobstores import Bench, hashed, some_bytes
from tests.support.disks.folders import read_folder, write_folder
from tests.support.error_codes import raises_code

LARGE = some_bytes(ALIGNED_BYTES)


class Counting(FileLayer):
    """Counts the bytes written and copied, and fails the write at one offset."""

    def __init__(self, failing: int = -1) -> None:
        self.sizes: list[int] = []
        self.failing = failing

    def pwrite(self, fd: int, payload: Bytes, offset: int) -> int:
        if offset == self.failing:
            raise OSError(errno.EIO, "a bad block")
        self.sizes.append(len(payload))
        return super().pwrite(fd, payload, offset)

    def copy_file_range(self, *arguments: int) -> int:  # type: ignore[override]
        self.sizes.append(count := super().copy_file_range(*arguments))
        return count


@pytest.fixture(autouse=True)
def many_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hashing, "_cores", lambda: 64)


def stored(bench: Bench, folder: Path, files: dict[str, bytes]) -> int:
    """Ingest these files as an archive, check the stored copy, and return the archive's size."""
    write_folder(folder, files)
    accepted = bench.blobstore.accept_archive(Archive(folder).blocks())
    assert accepted.digest == hashed(b"".join(Archive(folder).blocks()))[0]
    assert read_folder(bench.root / accepted.source.place.path) == files
    assert bench.staged() == []
    return accepted.size


@pytest.mark.costly
@pytest.mark.parametrize("parts_max", [1, 128])
def test_large_files_are_written_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, parts_max: int) -> None:
    monkeypatch.setattr(spooling, "PARTS_MAX", parts_max)
    bench = Bench(tmp_path, files := Counting())
    # The header of "é" follows in the last chunk of "b".
    size = stored(bench, tmp_path / "in", {"a": b"a", "b": LARGE + b"b", "é": LARGE[::-1], "ü": b"z"})
    assert (sum(files.sizes) - size) // CHUNK_BYTES == (16 if parts_max == 1 else 0)


@pytest.mark.costly
def test_content_that_looks_like_a_header_is_stored_intact(tmp_path: Path) -> None:
    nested = LARGE[: CHUNK_BYTES - 1024] + header(Entry("x", 0o644, 1 << 40)) + b"rest"
    stored(Bench(tmp_path), tmp_path / "in", {"a.tar": nested, "b": LARGE})


@pytest.mark.parametrize("cause", ["disk", "client", "truncated"])
def test_a_failure_in_any_thread_leaves_no_file_and_no_thread(tmp_path: Path, cause: str) -> None:
    bench = Bench(tmp_path, Counting(12 * CHUNK_BYTES if cause == "disk" else -1))
    write_folder(tmp_path / "in", {"a": LARGE})

    def blocks() -> Iterator[bytes]:
        yield from list(Archive(tmp_path / "in").blocks())[:15]
        if cause == "client":
            raise ConnectionError

    with pytest.raises(ConnectionError if cause == "client" else StoreError):
        bench.blobstore.accept_archive(blocks())
    assert (bench.staged(), os.listdir(bench.store.versions)) == ([], [])
    assert "hash" not in [thread.name for thread in threading.enumerate()]


def test_a_write_back_error_that_another_sync_has_seen_fails_the_put(tmp_path: Path) -> None:
    class LostPages(FileLayer):
        """Reports a failed write-back as Linux does once it has been seen: only to descriptors that were open."""

        failed = -1

        def sync_file_range(self, fd: int, offset: int, size_bytes: int) -> None:
            self.failed = fd

        def fdatasync(self, fd: int) -> None:
            if fd == self.failed:
                raise OSError(errno.EIO, "a bad block")

    bench = Bench(tmp_path, LostPages())
    write_folder(tmp_path / "in", {"a": LARGE})
    with raises_code(StoreError, "io_error"):
        bench.blobstore.accept_archive(Archive(tmp_path / "in").blocks())
    assert (bench.staged(), os.listdir(bench.store.versions)) == ([], [])


def test_a_slow_write_of_the_last_chunks_is_awaited(tmp_path: Path) -> None:
    class Slow(FileLayer):
        def pwrite(self, fd: int, payload: Bytes, offset: int) -> int:
            threading.Event().wait(0.05 if threading.current_thread().name == "hash" else 0.01)
            return super().pwrite(fd, payload, offset)

    bench, content = Bench(tmp_path, Slow()), LARGE[: (hashing.ALONE_CHUNKS + 1) * CHUNK_BYTES + 5]
    accepted = bench.blobstore.accept_stream([content])
    assert (accepted.digest, bench.read(accepted.digest)) == (hashed(content)[0], content)


@pytest.mark.costly
@settings(max_examples=40, derandomize=True, deadline=None)
@given(st.text("aé/\n ", min_size=1, max_size=900), st.integers(0, 1 << 50), st.binary(max_size=600))
def test_the_size_of_any_header_is_recognized(path: str, size: int, other: bytes) -> None:
    assert announced_size(memoryview(header(Entry(path, 0o644, size)).rjust(CHUNK_BYTES))) == size
    assert announced_size(memoryview(other.rjust(CHUNK_BYTES))) == 0
