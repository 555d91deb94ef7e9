"""Replicas that will not be read soon bypass the page cache, but never while they are being read."""

import ctypes
import errno
import mmap
import os
import resource
import threading
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from node.peers.transports import scratch
from protocol.chunks import CHUNK_BYTES
from protocol.effects import Publication, Pull
from protocol.values import SNAPSHOT_MARK, ChunkRange, OfferItem, Record
from storage.archive.layout import ALIGNED_BYTES
from storage.blobstore import direct_writes, partials
from storage.blobstore.blobs import whole
from storage.blobstore.direct_writes import DirectWrites, chunk_buffer
from storage.blobstore.partials import Partial
from storage.errors import StorageFailedError
from storage.files import Bytes, FileLayer, file_system_of
from tests.support.components.bulk_world import GENEROUS_SECONDS, World, world_fixture  # noqa: F401 - a fixture
from tests.support.disks import folders
from tests.support.disks.blobstores import Bench, chunks_of, hashed, record_of, some_bytes

CONTENT = some_bytes(4 * CHUNK_BYTES + 1234)
RECORD, CHUNKS = record_of(CONTENT), chunks_of(CONTENT)


class Noting(FileLayer):
    """Records which chunks were written directly, and simulates O_DIRECT if the file system lacks it."""

    def __init__(self) -> None:
        self.fds: set[int] = set()
        self.direct: list[int] = []
        self.failure = 0
        self.entered, self.raise_if_cancelled = threading.Event(), threading.Event()
        self.raise_if_cancelled.set()

    def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
        fd = super().open(path, flags & ~os.O_DIRECT, mode)
        if flags & os.O_DIRECT and file_system_of(fd) in direct_writes.SUITED:
            os.close(fd)
            fd = super().open(path, flags, mode)
        self.fds |= {fd} if flags & os.O_DIRECT else set()
        return fd

    def close(self, fd: int) -> None:
        self.fds.discard(fd)
        super().close(fd)

    def pwrite(self, fd: int, payload: Bytes, offset: int) -> int:
        if fd not in self.fds:
            return super().pwrite(fd, payload, offset)
        self.entered.set()
        assert self.raise_if_cancelled.wait(GENEROUS_SECONDS)
        if self.failure:
            raise OSError(self.failure, os.strerror(self.failure))
        count = super().pwrite(fd, payload, offset)
        self.direct.append(offset // CHUNK_BYTES)
        return count


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> Noting:
    monkeypatch.setattr(partials, "DIRECT_BYTES_MIN", 4 * CHUNK_BYTES)
    monkeypatch.setattr(direct_writes, "file_system_of", lambda fd: min(direct_writes.SUITED))
    return Noting()


def spared(bench: Bench, record: Record = RECORD) -> Partial:
    assert bench.blobstore.reserve(1, [OfferItem(record)]).refused == ("",)
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(CONTENT)[2])
    partial.spare_cache()
    return partial


def aligned(chunk: bytes) -> memoryview:
    view = chunk_buffer()[: len(chunk)]
    view[:] = chunk
    return view


def write(partial: Partial, *indexes: int) -> None:
    for index in indexes:
        partial.write_chunk(index, aligned(CHUNKS[index]))


def published(bench: Bench, partial: Partial) -> bytes:
    partial.close()
    assert not bench.publish(RECORD).failed
    return (bench.root / "models/best.pth").read_bytes()


@pytest.mark.costly
@pytest.mark.parametrize("spare", [True, False])
def test_a_pull_uses_direct_writes_only_if_no_program_is_waiting(world: World, files: Noting, spare: bool) -> None:
    a, b = world.node("a"), world.node("b", files=files)
    record = a.blobs.hold(CONTENT)
    b.transfers.pulling.is_spare = lambda record: spare
    b.transfers.pulling.pull(Pull(1, 1, record, "a", ChunkRange(0, len(CHUNKS))))
    assert b.heard.pull_end(1).error == ""
    assert files.direct == ([0, 1, 2, 3] if spare else [])
    assert b.blobs.arrived_bytes(record) == CONTENT


def test_the_short_last_chunk_may_come_between_the_others(tmp_path: Path, files: Noting) -> None:
    bench = Bench(tmp_path, files)
    partial = spared(bench)
    write(partial, 2, 4, 3, 0, 1)
    assert (published(bench, partial), files.direct, files.fds) == (CONTENT, [2, 3, 0, 1], set())


def test_a_reader_waits_for_the_current_write_and_ends_direct_writes(tmp_path: Path, files: Noting) -> None:
    bench = Bench(tmp_path, files)
    partial, view = spared(bench), memoryview(bytearray(CHUNK_BYTES))
    write(partial, 0)
    blob = bench.blobstore.open_partial(RECORD.digest)
    assert blob is not None
    files.entered.clear()
    files.raise_if_cancelled.clear()
    writer = threading.Thread(target=write, args=(partial, 1))
    reader = threading.Thread(target=blob.read_into, args=(view, 0))
    writer.start()
    assert files.entered.wait(GENEROUS_SECONDS)
    reader.start()
    reader.join(0.2)
    waited = reader.is_alive()
    files.raise_if_cancelled.set()
    writer.join()
    reader.join()
    blob.close()
    assert (waited, bytes(view)) == (True, CHUNKS[0])
    partial.spare_cache()
    write(partial, 2, 3, 4)
    assert (published(bench, partial), files.direct) == (CONTENT, [0, 1])


def test_copying_from_the_file_counts_as_reading(tmp_path: Path, files: Noting) -> None:
    bench = Bench(tmp_path, files)
    partial, kit, order = spared(bench), Mock(blobstore=bench.blobstore), Mock(record=RECORD)
    write(partial, 0)
    scratch.prepare(kit, order, tmp_path / "aria2/file")
    write(partial, 1, 2, 3, 4)
    assert (tmp_path / "aria2/file").read_bytes().startswith(CHUNKS[0])
    assert (published(bench, partial), files.direct) == (CONTENT, [0])


def test_an_unsupported_direct_write_falls_back_and_other_errors_are_raised(tmp_path: Path, files: Noting) -> None:
    bench = Bench(tmp_path, files)
    partial, files.failure = spared(bench), errno.EIO
    with pytest.raises(StorageFailedError):
        write(partial, 0)
    assert partial.missing() == (ChunkRange(0, len(CHUNKS)),)
    files.failure = errno.EINVAL
    write(partial, *range(len(CHUNKS)))
    assert (published(bench, partial), files.direct) == (CONTENT, [])


def test_a_speculative_upload_that_replaces_the_file_gets_the_later_chunks(tmp_path: Path, files: Noting) -> None:
    bench = Bench(tmp_path, files)
    bench.blobstore.speculative_uploads.begin(RECORD.origin, 1, spare=True)
    for index in (0, 1):
        bench.blobstore.speculative_uploads.write(RECORD.origin, 1, index, aligned(CHUNKS[index]))
    partial = spared(bench)
    assert partial.fill() == 2 * CHUNK_BYTES
    write(partial, 2, 3, 4)
    assert (published(bench, partial), files.direct, files.fds) == (CONTENT, [0, 1], set())


def test_a_dropped_speculative_upload_leaves_no_descriptor(tmp_path: Path, files: Noting) -> None:
    speculative_uploads = Bench(tmp_path, files).blobstore.speculative_uploads
    speculative_uploads.begin(RECORD.origin, 1, spare=True)
    assert len(files.fds) == 1
    speculative_uploads.drop_all()
    assert files.fds == set()


@pytest.mark.costly
def test_the_large_files_of_a_directory_are_written_directly(tmp_path: Path, files: Noting) -> None:
    origin, receiver = Bench(tmp_path / "one"), Bench(tmp_path / "two", files)
    contents = {"config.json": b"{}", "model.bin": some_bytes(ALIGNED_BYTES + 5), "z.bin": CONTENT}
    folders.write_folder(origin.root / folders.PATH, contents)
    accepted = origin.blobstore.accept_folder(folders.PATH)
    record, blob = folders.record_of(accepted), origin.blobstore.open_blob(accepted.digest)
    assert blob is not None
    assert receiver.blobstore.reserve(1, [OfferItem(record)]).refused == ("",)
    partial = receiver.blobstore.partial(record)
    partial.set_leaves(accepted.leaves)
    receiver.blobstore.unpack(partial)
    partial.spare_cache()
    for index, chunk in reversed(list(enumerate(chunks_of(whole(blob))))):
        partial.write_chunk(index, aligned(chunk))
        partial.ask_first()
    partial.close()
    assert not receiver.blobstore.publish([Publication(record, folders.PATH)]).failed
    assert folders.read_folder(receiver.root / folders.PATH) == contents
    assert sorted(files.direct) == list(range(ALIGNED_BYTES // CHUNK_BYTES + 1))


def test_no_direct_writes_on_a_network_file_system_or_for_a_database(
    tmp_path: Path, files: Noting, monkeypatch: pytest.MonkeyPatch
) -> None:
    database = spared(Bench(tmp_path / "one", files), replace(RECORD, meta=(SNAPSHOT_MARK,)))
    monkeypatch.setattr(direct_writes, "file_system_of", lambda fd: 0x6969)
    for partial in (database, spared(Bench(tmp_path / "two", files))):
        write(partial, 0)
        partial.close()
    assert files.direct == []


def test_no_second_descriptor_is_kept_if_descriptors_are_scarce(
    tmp_path: Path, files: Noting, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path, files)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (12, 12))
    partial = spared(bench)
    assert files.fds == set()
    write(partial, *range(len(CHUNKS)))
    assert (published(bench, partial), files.direct) == (CONTENT, [])


def test_nothing_is_written_to_another_file_at_the_same_path(tmp_path: Path, files: Noting) -> None:
    (tmp_path / "other").touch()
    with (tmp_path / "ours").open("wb") as ours:
        direct = DirectWrites(files)
        direct.begin(tmp_path / "other", ours.fileno())
        assert (direct.write(aligned(CHUNKS[0]), 0), files.fds) == (False, set())


@pytest.mark.parametrize("spare", [True, False])
def test_only_synced_older_chunks_of_a_spare_replica_leave_the_cache(
    tmp_path: Path, files: Noting, monkeypatch: pytest.MonkeyPatch, spare: bool
) -> None:
    monkeypatch.setattr(partials, "MARK_CHUNKS", 2)
    monkeypatch.setattr(files, "drop_pages", dropped := Mock())
    bench = Bench(tmp_path, files)
    bench.blobstore.reserve(1, [OfferItem(RECORD)])
    partial = spared(bench) if spare else bench.blobstore.partial(RECORD)
    partial.set_leaves(hashed(CONTENT)[2])
    write(partial, 3, 2, 0, 1, 4)
    assert [call.args[1:] for call in dropped.call_args_list] == [(2 * CHUNK_BYTES, 2 * CHUNK_BYTES)] * spare
    assert published(bench, partial) == CONTENT


@pytest.mark.parametrize("advice", [mmap.MADV_HUGEPAGE, -1], ids=["huge pages", "refused"])
def test_chunk_buffers_are_separate_halves_of_huge_pages(monkeypatch: pytest.MonkeyPatch, advice: int) -> None:
    monkeypatch.setattr(mmap, "MADV_HUGEPAGE", advice)
    buffers = [aligned(chunk) for chunk in CHUNKS]
    addresses = [ctypes.addressof(ctypes.c_char.from_buffer(buffer)) for buffer in buffers]
    assert {address % CHUNK_BYTES for address in addresses} == {0}
    assert b"".join(buffers) == CONTENT
