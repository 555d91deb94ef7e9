"""The agent reads or reflinks the large files of a put from descriptors, and the client sends whatever it leaves."""

import errno
import os
import queue
import socket
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from node.agent.api.passed_files import PassedContent, spans_of
from node.base.ipc.address import attached
from node.base.ipc.errors import ApiError
from protocol.chunks import CHUNK_BYTES, chunk_digest
from storage.archive.layout import ALIGNED_BYTES
from storage.blobstore.ingest import Accepted
from storage.blobstore.spooling import Followed
from storage.files import Bytes, FileLayer
from storage.portable.errors import DamagedError
from storage.portable.sources import MARKER, Archive, Passed, Piece, Span, file_pieces, passable, signature
from tests.support.components.api_world import World, put, run
from tests.support.disks.blobstores import Bench, hashed, some_bytes
from tests.support.disks.folders import read_folder, write_folder
from tests.support.error_codes import raises_code

LARGE = some_bytes(ALIGNED_BYTES)
OFFERED = ALIGNED_BYTES - CHUNK_BYTES


class Disk(FileLayer):
    """Counts the written bytes. Reflinks are simulated by copying, or fail halfway."""

    def __init__(self, reflinks: bool = False) -> None:
        self.reflinks, self.written = reflinks, list[int]()

    def reflink(self, source_fd: int, target_fd: int) -> None:
        os.pwrite(target_fd, os.pread(source_fd, 2 * ALIGNED_BYTES, 0), 0)
        if not self.reflinks:
            raise OSError(errno.ENOSPC, "no space")

    def pwrite(self, fd: int, payload: Bytes, offset: int) -> int:
        self.written.append(len(payload))
        return super().pwrite(fd, payload, offset)


def passed(
    accept: Callable[[Followed], Accepted],
    size: int,
    spans: list[Span],
    pieces: Iterable[Piece],
    swap: Callable[[int | None], int | None] = lambda fd: fd,
) -> tuple[Accepted, list[int]]:
    """Play the client. Return the accepted content, and how much the agent took from each descriptor."""
    (ours, theirs), rows, taken = socket.socketpair(), queue.SimpleQueue[tuple[int, bool]](), []
    with ThreadPoolExecutor(1) as thread, ours, theirs:
        content = PassedContent(size, ours, lambda: None, spans, lambda *row: rows.put(row))
        accepted = thread.submit(accept, followed := Followed(content, content.clone_next))
        for piece in pieces:
            if isinstance(piece, Passed):
                theirs.sendmsg([MARKER], attached(swap(piece.descriptor)))
                piece.taken, ready = rows.get(timeout=60)
                assert ready
                taken.append(piece.taken)
            else:
                theirs.sendall(piece)
        result = accepted.result(60)
    assert followed.leaf(next(iter(followed.paths)), 1) == chunk_digest(LARGE[CHUNK_BYTES : 2 * CHUNK_BYTES])
    return result, taken


def passed_file(bench: Bench, path: Path, **more: Any) -> tuple[Accepted, list[int]]:
    path.write_bytes(LARGE)
    with path.open("rb") as file:
        pieces = file_pieces(file.fileno(), signature(path.stat()), path, passing=True)
        return passed(bench.blobstore.accept_stream, len(LARGE), passable(len(LARGE)), pieces, **more)


@pytest.mark.costly
@pytest.mark.parametrize("reflinks", [False, True])
def test_a_passed_file_gets_a_private_copy(tmp_path: Path, reflinks: bool) -> None:
    bench = Bench(tmp_path, disk := Disk(reflinks))
    accepted, taken = passed_file(bench, tmp_path / "in")
    (tmp_path / "in").write_bytes(b"overwritten")
    assert (taken, sum(disk.written)) == ([OFFERED], CHUNK_BYTES if reflinks else len(LARGE))
    assert (accepted.digest, bench.read(accepted.digest) == LARGE) == (hashed(LARGE)[0], True)


@pytest.mark.costly
@pytest.mark.parametrize("reflinks", [False, True])
def test_the_large_files_of_a_directory_are_passed_except_databases(tmp_path: Path, reflinks: bool) -> None:
    bench = Bench(tmp_path, disk := Disk(reflinks))
    files = {"a": b"a", "b": LARGE + b"b", "c": b"SQLite format 3\0" + LARGE, "d": b"d"}
    archive = Archive(write_folder(tmp_path / "in", files))
    accepted, taken = passed(bench.blobstore.accept_archive, archive.size, archive.passable(), archive.pieces(True))
    assert (taken, sum(disk.written)) == ([len(LARGE), 0], archive.size - len(LARGE) * reflinks)
    assert accepted.digest == hashed(b"".join(archive.blocks()))[0]
    assert read_folder(bench.root / accepted.source.place.path) == files


@pytest.mark.parametrize("other", ["none", "/proc/self/maps", "database", "directory", "write-only"])
def test_the_client_sends_a_file_whose_descriptor_is_unusable(tmp_path: Path, other: str) -> None:
    bench = Bench(tmp_path)
    (tmp_path / "database").write_bytes(b"SQLite format 3\0")
    path = {"directory": tmp_path, "none": tmp_path, "write-only": tmp_path / "database"}.get(other, tmp_path / other)
    fd = os.open(path, os.O_WRONLY if other == "write-only" else os.O_RDONLY)
    before = len(os.listdir("/proc/self/fd"))
    accepted, taken = passed_file(bench, tmp_path / "in", swap=lambda _: None if other == "none" else fd)
    assert (taken, accepted.digest, len(os.listdir("/proc/self/fd"))) == ([0], hashed(LARGE)[0], before)
    os.close(fd)


@pytest.mark.parametrize("size", [CHUNK_BYTES + 1, len(LARGE) + 1])
@pytest.mark.parametrize("reflinks", [False, True])
def test_a_passed_file_that_changes_is_not_stored(tmp_path: Path, reflinks: bool, size: int) -> None:
    def change(fd: int | None) -> int | None:
        os.truncate(tmp_path / "in", size)
        return fd

    bench = Bench(tmp_path, Disk(reflinks))
    with raises_code(DamagedError, "file_changing"):
        passed_file(bench, tmp_path / "in", swap=change)
    assert (bench.staged(), os.listdir(bench.store.versions)) == ([], [])


@pytest.mark.parametrize(("files", "content"), [([[0, 9]], b""), ([[0, 1]], b"early")])
def test_a_put_that_breaks_the_rules_ends_its_connection(tmp_path: Path, files: list[Any], content: bytes) -> None:
    async def body(world: World) -> None:
        talk = await world.talk()
        assert "'files'" in (await talk.ask(content, **put("x", 9, files=files)))["error"]
        assert (await talk.answer(), world.api.puts) == (None, [])

    run(tmp_path, body)


@pytest.mark.costly
@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.lists(st.lists(st.integers(-1, 9) | st.none(), min_size=1, max_size=3) | st.just("ab"), max_size=2))
def test_accepted_spans_are_in_order_and_leave_the_last_byte_to_the_client(files: list[Any]) -> None:
    try:
        spans = spans_of(files, 9)
    except ApiError:
        return
    borders = [0, *(border for offset, count in spans for border in (offset, offset + count)), 8]
    assert (borders, [list(span) for span in spans]) == (sorted(borders), files)
