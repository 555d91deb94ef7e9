"""Parallel hashing gives the same digests as a single pass, and always terminates."""

import errno
import os
import threading
import time
from pathlib import Path

import pytest

from protocol.chunks import CHUNK_BYTES, Hasher
from storage.blobstore import hashing
from storage.blobstore.file_io import Hashed, finish, hash_file
from storage.blobstore.hashing import ALONE_CHUNKS, THREADS_MAX, hashed_in_turns, read_by
from storage.files import FileLayer
from tests.support.disks import folders
from tests.support.disks.blobstores import Bench, some_bytes

CONTENT = some_bytes((ALONE_CHUNKS + 2 * THREADS_MAX) * CHUNK_BYTES + 5)


@pytest.fixture(autouse=True)
def many_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hashing, "_cores", lambda: 64)


def in_one_pass(content: bytes) -> Hashed:
    hasher = Hasher()
    hasher.update(content)
    return finish(hasher)


@pytest.mark.parametrize("chunks", [0, 1, *range(ALONE_CHUNKS - 1, ALONE_CHUNKS + THREADS_MAX + 2)])
@pytest.mark.parametrize("more_bytes", [0, 1, CHUNK_BYTES - 1])
def test_the_digests_match_a_single_pass_for_any_length(chunks: int, more_bytes: int) -> None:
    content = CONTENT[: chunks * CHUNK_BYTES + more_bytes]

    def read_into(view: memoryview, offset: int) -> int:
        chunk = content[offset : offset + len(view)]
        view[: len(chunk)] = chunk
        return len(chunk)

    assert finish(hashed_in_turns(read_by(read_into))) == in_one_pass(content)


def test_chunks_that_are_read_out_of_order_are_hashed_in_order() -> None:
    done = [threading.Event() for _ in range(THREADS_MAX)]

    def read(offset: int) -> bytes:
        at = offset // CHUNK_BYTES - ALONE_CHUNKS
        if 0 <= at < THREADS_MAX:
            assert at == THREADS_MAX - 1 or done[at + 1].wait(60), "they are read one after the other"
            done[at].set()
        return CONTENT[offset : offset + CHUNK_BYTES]

    assert finish(hashed_in_turns(read)) == in_one_pass(CONTENT)


@pytest.mark.parametrize("failing", [0, *range(ALONE_CHUNKS, ALONE_CHUNKS + THREADS_MAX + 1)])
def test_a_read_that_fails_in_any_thread_fails_the_whole_and_leaves_no_thread(failing: int) -> None:
    def read(offset: int) -> bytes:
        if offset == failing * CHUNK_BYTES:
            raise OSError(errno.EIO, "a bad block")
        return CONTENT[offset : offset + CHUNK_BYTES]

    with pytest.raises(OSError, match="a bad block"):
        hashed_in_turns(read)
    assert "hash" not in [thread.name for thread in threading.enumerate()]


def test_a_short_read_is_not_taken_for_eof(tmp_path: Path) -> None:
    class Stingy(FileLayer):
        def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
            return super().pread(fd, min(size_bytes, 300_000), offset)

    (tmp_path / "x").write_bytes(CONTENT)
    fd = os.open(tmp_path / "x", os.O_RDONLY)
    try:
        assert hash_file(Stingy(), fd) == in_one_pass(CONTENT)
    finally:
        os.close(fd)


@pytest.mark.costly
def test_a_directory_is_verified_from_the_disk_and_not_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench, dropped, early, preadv = Bench(tmp_path), set[int](), list[int](), os.preadv
    folders.write_folder(bench.root / folders.PATH, {"a.bin": CONTENT, "b.bin": CONTENT})
    place = bench.blobstore.accept_folder(folders.PATH).place
    assert place is not None

    def drop(fd: int, *_: int) -> None:
        time.sleep(0.1)  # with gigabytes it takes longer
        dropped.add(os.fstat(fd).st_ino)

    def read(fd: int, views: list[memoryview], offset: int) -> int:
        early.extend([] if os.fstat(fd).st_ino in dropped else [offset])
        return preadv(fd, views, offset)

    monkeypatch.setattr(os, "posix_fadvise", drop)
    monkeypatch.setattr(os, "preadv", read)
    assert (bench.blobstore.verify(place), len(dropped), early) == ("", 2, [])
