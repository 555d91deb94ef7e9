"""A sync of a staging file does not stop the other connections, and forwarded chunks leave the page cache."""

import errno
import threading
from contextlib import closing
from pathlib import Path

import pytest

from protocol.chunks import CHUNK_BYTES
from protocol.values import OfferItem
from storage.blobstore import partials
from storage.blobstore.partials import WRITE_BACK_CHUNKS
from storage.files import FileLayer
from tests.support.components.bulk_world import GENEROUS_SECONDS
from tests.support.disks.blobstores import Bench, chunks_of, hashed, record_of, some_bytes


class Held(FileLayer):
    """Holds other threads' syncs until `released`, and records the ranges that are dropped from the page cache."""

    def __init__(self) -> None:
        self.entered, self.released = threading.Event(), threading.Event()
        self.dropped: list[tuple[int, int]] = []

    def fdatasync(self, fd: int) -> None:
        if threading.current_thread() is not threading.main_thread():
            self.entered.set()
            assert self.released.wait(GENEROUS_SECONDS)

    def drop_pages(self, fd: int, offset: int = 0, size_bytes: int = 0) -> None:
        self.dropped.append((offset, size_bytes))


def test_other_threads_write_a_bounded_amount_during_a_sync(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(partials, "MARK_CHUNKS", 1)
    monkeypatch.setattr(partials, "UNMARKED_CHUNKS_MAX", 3)
    content, files = some_bytes(5 * CHUNK_BYTES), Held()
    bench, record, chunks = Bench(tmp_path, files), record_of(content), chunks_of(content)
    bench.blobstore.reserve(1, [OfferItem(record)])
    with closing(bench.blobstore.partial(record)) as partial:
        partial.set_leaves(hashed(content)[2])
        syncing, free, bounded = (threading.Thread(target=partial.write_chunk, args=(n, chunks[n])) for n in range(3))
        syncing.start()
        assert files.entered.wait(GENEROUS_SECONDS)
        free.start()
        free.join(GENEROUS_SECONDS / 2)
        bounded.start()
        bounded.join(0.2)
        waiting = free.is_alive(), bounded.is_alive()
        files.released.set()
        for thread in (syncing, free, bounded):
            thread.join()
    assert waiting == (False, True)


@pytest.mark.parametrize("spare", [True, False])
def test_forwarded_chunks_stay_cached_only_for_a_local_program(tmp_path: Path, spare: bool) -> None:
    files, chunk = Held(), memoryview(bytearray(some_bytes(CHUNK_BYTES)))
    uploads = Bench(tmp_path, files).blobstore.speculative_uploads
    uploads.begin("origin", 1, spare)
    for index in range(WRITE_BACK_CHUNKS + 1):
        uploads.write("origin", 1, index, chunk)
        assert uploads.read("origin", 1, index, chunk)
    uploads.drop_all()
    assert files.dropped == ([(0, WRITE_BACK_CHUNKS * CHUNK_BYTES)] if spare else [])


def test_a_retry_does_not_publish_chunks_whose_sync_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux reports a failed write-back once, and keeps serving the lost pages from its cache."""

    def fail(fd: int) -> None:
        raise OSError(errno.EIO, "")

    bench = Bench(tmp_path)
    record = bench.arrive(some_bytes(2 * CHUNK_BYTES))
    with monkeypatch.context() as patched:
        patched.setattr(bench.files, "fsync", fail)
        assert bench.publish(record).failed
    for _ in range(2):  # the second attempt opens the staging files again
        assert bench.publish(record).failed
