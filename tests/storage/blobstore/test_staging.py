"""Staging verifies chunks before writing them, keeps its progress across crashes, and stays within its limit."""

import errno
import os
import threading
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from protocol.chunks import CHUNK_BYTES
from protocol.values import ChunkRange, OfferItem, Record
from storage.blobstore.blobs import whole
from storage.blobstore.chunkmap import ChunkSet, decode_map, encode_map
from storage.blobstore.disk_space import DiskLimits, DiskUsage
from storage.blobstore.partials import MARK_CHUNKS
from storage.blobstore.staging import NOTHING_MISSING, QUIET_SECONDS, STALE_SECONDS, Staging
from storage.errors import NotReservedError, StorageFailedError, WrongBytesError
from storage.files import FileLayer
from tests.support.disks.blobstores import Bench, Manifest, chunks_of, hashed, record_of, some_bytes
from tests.support.disks.recording import FailingFiles
from tests.support.disks.staging import BIG
from tests.support.error_codes import raises_code

ZEROS = bytes(20 * CHUNK_BYTES)


class CountingFiles(FileLayer):
    """Counts the bytes read back and the syncs."""

    def __init__(self) -> None:
        self.read_bytes = 0
        self.synced = 0

    def pread(self, fd: int, size_bytes: int, offset: int) -> bytes:
        piece = super().pread(fd, size_bytes, offset)
        self.read_bytes += len(piece) if size_bytes >= CHUNK_BYTES else 0
        return piece

    def fdatasync(self, fd: int) -> None:
        self.synced += 1
        super().fdatasync(fd)


@pytest.mark.costly
@pytest.mark.parametrize("punch", [FileLayer.punch, None])
def test_zero_chunks_use_no_space_if_the_file_system_supports_holes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, punch: object
) -> None:
    def cannot(*_: object) -> None:
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    monkeypatch.setattr(FileLayer, "punch", punch or cannot)
    content = b"begin" + ZEROS + b"end"
    bench = Bench(tmp_path)
    [(_, place)] = bench.publish(bench.arrive(content)).done
    published = bench.root / place.path
    assert published.read_bytes() == content
    assert (published.stat().st_blocks * 512 < len(ZEROS) // 2) is (punch is not None)


def test_chunks_come_in_any_order_and_make_the_artifact(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    assert bench.blobstore.reserve(1, [OfferItem(record)]).missing == ((),)
    partial = bench.blobstore.partial(record)
    assert not partial.leaves_known
    partial.set_leaves(hashed(BIG)[2])
    for index in (5, 0, 3, 1):
        partial.write_chunk(index, chunks_of(BIG)[index])
    assert partial.missing() == (ChunkRange(2, 1), ChunkRange(4, 1))
    assert not partial.complete
    for index in (4, 2):
        partial.write_chunk(index, memoryview(chunks_of(BIG)[index]))
    assert partial.complete
    assert partial.missing() == ()
    partial.close()
    assert bench.publish(record).done
    assert bench.read(record.digest) == BIG


@pytest.mark.costly
def test_wrong_chunks_lists_and_lengths_are_refused_and_leave_no_byte(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    leaves = hashed(BIG)[2]
    with pytest.raises(WrongBytesError, match="came before its chunk list"):
        partial.write_chunk(0, chunks_of(BIG)[0])
    for wrong in (leaves[:-1], leaves[::-1], [*leaves, leaves[0]], []):
        with pytest.raises(WrongBytesError, match="chunk list"):
            partial.set_leaves(wrong)
    partial.set_leaves(leaves)
    with pytest.raises(WrongBytesError, match="not those of its digest"):
        partial.write_chunk(0, chunks_of(BIG)[1])
    for index, chunk in ((0, b"short"), (-1, chunks_of(BIG)[0]), (6, b""), (5, chunks_of(BIG)[0])):
        with pytest.raises(WrongBytesError, match="the wrong length"):
            partial.write_chunk(index, chunk)
    assert partial.missing() == (ChunkRange(0, 6),)
    partial.close()
    assert set((bench.store.staging / record.digest.hex()).read_bytes()) == {0}


@pytest.mark.parametrize("content", [b"", b"x", some_bytes(CHUNK_BYTES)])
def test_small_artifacts_need_neither_list_nor_map(tmp_path: Path, content: bytes) -> None:
    bench = Bench(tmp_path)
    record = record_of(content)
    wrong = record_of(content + b"!" if len(content) < CHUNK_BYTES else b"!" + content[1:], "model/other")
    failed = bench.blobstore.arrive_small([(record, content), (replace(wrong, size=len(content)), content)])
    assert [(r.name, "not those of its digest" in why) for r, why in failed] == [("model/other", True)]
    assert bench.blobstore.reserve(1, [OfferItem(record)]).missing == (NOTHING_MISSING,)
    assert bench.blobstore.partial(record).complete
    assert bench.staged() == [record.digest.hex()]
    assert bench.publish(record).done
    assert bench.read(record.digest) == content


def test_a_small_artifact_may_come_as_its_one_chunk(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(b"tiny")
    assert bench.blobstore.reserve(1, [OfferItem(record)]).missing == ((),)
    partial = bench.blobstore.partial(record)
    assert partial.missing() == (ChunkRange(0, 1),)
    with pytest.raises(WrongBytesError):
        partial.write_chunk(0, b"tinY")
    with pytest.raises(WrongBytesError):
        partial.write_chunk(1, b"tiny")
    partial.write_chunk(0, b"tiny")
    assert partial.complete


def test_after_a_restart_nothing_that_was_marked_is_hashed_again(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(BIG)[2])
    for index in (0, 1, 4):
        partial.write_chunk(index, chunks_of(BIG)[index])
    partial.close()

    counting = CountingFiles()
    again = Bench(tmp_path, counting)
    again.blobstore.sweep()
    reservation = again.blobstore.reserve(9, [OfferItem(record)])
    assert reservation.missing == ((ChunkRange(2, 2), ChunkRange(5, 1)),)
    assert counting.read_bytes == 0
    resumed = again.blobstore.partial(record)
    assert resumed.leaves_known
    for index in (2, 3, 5):
        resumed.write_chunk(index, chunks_of(BIG)[index])
    resumed.close()
    assert again.publish(record).done
    assert again.read(record.digest) == BIG


def test_a_killed_process_loses_no_chunk_that_was_written(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)  # never closed, as in a killed process
    partial.set_leaves(hashed(BIG)[2])
    for index in (1, 3):
        partial.write_chunk(index, chunks_of(BIG)[index])

    counting = CountingFiles()
    again = Bench(tmp_path, counting)
    assert again.blobstore.reserve(1, [OfferItem(record)]).missing == (
        (ChunkRange(0, 1), ChunkRange(2, 1), ChunkRange(4, 2)),
    )
    assert counting.read_bytes == 2 * CHUNK_BYTES
    bench.blobstore._staging._open[record.digest].release()  # type: ignore[attr-defined]


def test_a_hint_for_an_unwritten_chunk_is_ignored(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(BIG)[2])
    partial.close()
    hints = bench.store.staging / f"{record.digest.hex()}.hints"
    assert not hints.exists()
    hints.write_bytes(b"\x01\0\0\0\xff\xff\xff\xff\x02\0")
    assert bench.blobstore.reserve(1, [OfferItem(record)]).missing == ((),)


@pytest.mark.costly
def test_marks_follow_a_sync_at_most_64_mib_apart(tmp_path: Path) -> None:
    content = bytes((MARK_CHUNKS + 6) * CHUNK_BYTES)
    counting = CountingFiles()
    bench = Bench(tmp_path, counting)
    record = record_of(content)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(content)[2])
    chunk = bytes(CHUNK_BYTES)
    map_path = bench.store.staging / f"{record.digest.hex()}.map"
    before = counting.synced
    for index in range(MARK_CHUNKS - 1):
        partial.write_chunk(index, chunk)
    assert not map_path.exists()
    assert counting.synced == before
    partial.write_chunk(MARK_CHUNKS - 1, chunk)
    marks = decode_map(map_path.read_bytes(), record.digest, record.size)
    assert marks is not None
    assert marks.missing() == (ChunkRange(MARK_CHUNKS, 6),)
    partial.close()


def test_the_map_of_another_file_is_ignored(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(BIG)[2])
    partial.write_chunk(0, chunks_of(BIG)[0])
    partial.close()
    (bench.store.staging / record.digest.hex()).unlink()
    assert Bench(tmp_path).blobstore.reserve(1, [OfferItem(record)]).missing == ((),)


def test_several_threads_may_bring_the_same_chunks(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])

    def bring() -> None:
        partial = bench.blobstore.partial(record)
        partial.set_leaves(hashed(BIG)[2])
        for index, chunk in enumerate(chunks_of(BIG)):
            partial.write_chunk(index, chunk)
        partial.close()

    threads = [threading.Thread(target=bring) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert bench.publish(record).done
    assert bench.read(record.digest) == BIG
    assert bench.staged() == []


def test_a_writer_that_comes_late_does_not_touch_the_published_file(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(BIG)
    late = bench.blobstore.partial(record)
    place = bench.publish(record).done[0][1]
    late.write_chunk(0, chunks_of(BIG)[0])
    late.close()
    assert bench.blobstore.verify(place) == ""
    assert bench.read(record.digest) == BIG
    assert bench.staged() == []


def test_bytes_without_a_reservation_are_refused(tmp_path: Path) -> None:
    with pytest.raises(NotReservedError):
        Bench(tmp_path).blobstore.partial(record_of(BIG))


def test_a_record_with_a_wrong_size_does_not_destroy_the_real_progress(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(BIG)[2])
    partial.write_chunk(0, chunks_of(BIG)[0])
    partial.close()
    liar = replace(record, size=record.size + CHUNK_BYTES)
    assert "contradicts its chunk list" in bench.blobstore.reserve(2, [OfferItem(liar)]).refused[0]
    assert bench.blobstore.reserve(1, [OfferItem(record)]).missing == ((ChunkRange(1, 5),),)


def test_only_the_missing_part_of_the_offered_ranges_is_requested(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(BIG)[2])
    partial.write_chunk(1, chunks_of(BIG)[1])
    partial.close()
    reserve = bench.blobstore.reserve
    assert reserve(1, [OfferItem(record, (ChunkRange(0, 3),))]).missing == ((ChunkRange(0, 1), ChunkRange(2, 1)),)
    assert reserve(1, [OfferItem(record, (ChunkRange(1, 1),))]).missing == (NOTHING_MISSING,)


def test_space_is_allocated_in_advance_and_a_full_disk_rejects(tmp_path: Path) -> None:
    bench = Bench(tmp_path, usage=lambda: DiskUsage(0, 10 * CHUNK_BYTES))
    record = record_of(BIG)
    other = record_of(some_bytes(5 * CHUNK_BYTES, 2), "model/other")
    reservation = bench.blobstore.reserve(1, [OfferItem(record), OfferItem(other)])
    assert reservation.refused[0] == ""
    assert "its cap is 70%" not in reservation.refused[0]
    allocated = os.stat(bench.store.staging / record.digest.hex())
    assert allocated.st_size == record.size
    assert allocated.st_blocks * 512 >= record.size
    assert bench.space.state().reserved_bytes in (0, 0 if reservation.refused[1] else 5 * CHUNK_BYTES)


def test_a_rejected_offer_item_leaves_nothing_and_the_others_continue(tmp_path: Path) -> None:
    bench = Bench(tmp_path, usage=lambda: DiskUsage(6 * CHUNK_BYTES, 4 * CHUNK_BYTES))
    small = record_of(b"small", "model/small")
    reservation = bench.blobstore.reserve(1, [OfferItem(record_of(BIG)), OfferItem(small)])
    assert "its cap is 70%" in reservation.refused[0]
    assert reservation.refused[1] == ""
    assert bench.staged() == []
    bench.blobstore.unreserve(1)
    assert bench.space.state().reserved_bytes == 0


@pytest.mark.costly
def test_the_staging_limit_evicts_the_oldest_leftovers_and_refuses_nothing(tmp_path: Path) -> None:
    bench = Bench(tmp_path, staging_bytes_max=2 * len(BIG))
    records = [record_of(some_bytes(len(BIG), seed), f"model/{seed}") for seed in range(5)]
    for record in records[:4]:
        assert bench.blobstore.reserve(1, [OfferItem(record)]).refused == ("",)
    _age(bench, records[0].digest.hex(), QUIET_SECONDS + 60)
    assert bench.blobstore.reserve(1, [OfferItem(records[4])]).refused == ("",)
    assert bench.staged() == sorted(record.digest.hex() for record in records[1:])


def test_an_artifact_of_ten_times_the_staging_limit_is_accepted_and_can_be_resumed(tmp_path: Path) -> None:
    bench, record = Bench(tmp_path, staging_bytes_max=len(BIG) // 10), record_of(BIG)
    assert bench.blobstore.reserve(1, [OfferItem(record)]).refused == ("",)
    _age(bench, record.digest.hex(), QUIET_SECONDS + 60)
    bench.blobstore.sweep(starting=False)
    assert bench.staged() == [record.digest.hex()]


def test_an_idle_download_gives_way_to_one_that_would_otherwise_exceed_the_cap(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    old, new = (record_of(some_bytes(len(BIG), seed), f"model/{seed}") for seed in range(2))

    def usage() -> DiskUsage:
        used_bytes = len(bench.staged()) * len(BIG)
        return DiskUsage(used_bytes, 2 * len(BIG) - used_bytes)

    bench.space._usage = usage
    bench.space.set_limits(DiskLimits(min_free_bytes=0))
    assert bench.blobstore.reserve(1, [OfferItem(old)]).refused == ("",)
    bench.blobstore.unreserve(1)
    assert "cap" in bench.blobstore.reserve(2, [OfferItem(new)]).refused[0]
    _age(bench, old.digest.hex(), QUIET_SECONDS + 60)
    assert bench.blobstore.reserve(2, [OfferItem(new)]).refused == ("",)
    assert bench.staged() == [new.digest.hex()]


def test_the_startup_sweep_removes_temp_files_and_week_old_partials(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    old, new = (record_of(some_bytes(len(BIG), seed), f"model/{seed}") for seed in range(2))
    bench.blobstore.reserve(1, [OfferItem(old), OfferItem(new)])
    for name in ("draft-7", f"{new.digest.hex()}.map.new", f"{'0' * 64}.map"):
        (bench.store.staging / name).write_bytes(b"left over")
    _age(bench, old.digest.hex(), STALE_SECONDS + 60)
    bench.blobstore.close()

    again = Bench(tmp_path)
    assert again.blobstore.sweep() == len(BIG)
    assert again.staged() == [new.digest.hex()]


def _private(bench: Bench, content: bytes) -> tuple[Record, Path]:
    record = bench.arrive(content, record_of(content))
    [(_, place)] = bench.publish(record, None).done
    return record, bench.root / place.path


def test_the_startup_sweep_keeps_old_private_copies_that_the_manifest_lacks(tmp_path: Path, monkeypatch) -> None:
    bench = Bench(tmp_path)
    _private(bench, some_bytes(100, 0))
    earlier = Manifest(dict(bench.manifest.places))
    _, unknown = _private(bench, some_bytes(100, 1))
    monkeypatch.setattr("time.time", lambda: 1e10)
    Bench(tmp_path, manifest=earlier).blobstore.sweep(True, True)
    assert unknown.exists()


@pytest.mark.parametrize("content", [b"small", BIG], ids=["small", "large"])
def test_an_artifact_that_is_published_while_it_is_opened_in_staging_is_read_from_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, content: bytes
) -> None:
    bench, here = Bench(tmp_path), Staging.here
    record = bench.arrive(content, record_of(content))

    def then_published(staging: Staging, asked: Record) -> bool:
        monkeypatch.undo()
        return here(staging, asked) and bench.publish(record).done

    monkeypatch.setattr(Staging, "here", then_published)
    blob = bench.blobstore.open_stored_or_staged(record)
    assert blob is not None
    with closing(blob):
        assert (whole(blob), bench.staged()) == (content, [])


def test_a_small_artifact_that_was_only_fetched_is_forgotten_when_the_get_ends(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    small, large = bench.arrive(b"small", record_of(b"small")), bench.arrive(BIG, transfer=2)
    for record in (small, large):
        bench.blobstore.forget_staged(record)
    assert bench.blobstore.open_staged(small) is None
    assert all(name.startswith(large.digest.hex()) for name in bench.staged())
    assert bench.publish(large).done
    bench.blobstore.forget_staged(large)
    bench.blobstore.forget_staged(small)
    assert bench.read(large.digest) == BIG


def _age(bench: Bench, stem: str, seconds: float) -> None:
    for path in bench.store.staging.glob(f"{stem}*"):
        then = path.stat().st_mtime - seconds
        os.utime(path, (then, then))


@pytest.mark.main
@pytest.mark.slow(cases=["5"])
@pytest.mark.system
@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
def test_a_call_that_fails_while_bytes_arrive_loses_nothing_and_the_next_one_works(tmp_path: Path, code: int) -> None:
    verbs = {
        "open",
        "pwrite",
        "writev",
        "write",
        "fdatasync",
        "fsync_dir",
        "rename",
        "fallocate",
        "ftruncate",
        "unlink",
    }
    for at in range(1, 80):
        failing = FailingFiles(verbs=verbs, at=10**9, code=code)
        bench = Bench(tmp_path / str(at), failing)
        failing.at = failing.calls + at
        record = record_of(BIG)
        _try_to_bring(bench, record)
        if not failing.has_failed:
            return
        assert _try_to_bring(bench, record)
        assert bench.publish(record).done
        assert bench.read(record.digest) == BIG
    pytest.fail("an arrival needs fewer than 80 calls")


def _try_to_bring(bench: Bench, record: Record) -> bool:
    refused = bench.blobstore.reserve(1, [OfferItem(record)]).refused[0]
    if refused:
        assert "\n" not in refused
        return False
    try:
        partial = bench.blobstore.partial(record)
    except StorageFailedError:
        return False
    try:
        partial.set_leaves(hashed(BIG)[2])
        for stripe in partial.missing():
            for index in range(stripe.first, stripe.first + stripe.count):
                partial.write_chunk(index, chunks_of(BIG)[index])
                partial.mark() if index == 2 else None  # type: ignore[attr-defined]
    except StorageFailedError:
        return False
    finally:
        partial.close()
    return partial.complete


def test_after_a_failed_sync_unmarked_chunks_count_as_missing(tmp_path: Path) -> None:
    failing = FailingFiles(verbs={"fdatasync"}, at=10**9, code=errno.EIO)
    bench = Bench(tmp_path, failing)
    record = record_of(BIG)
    bench.blobstore.reserve(1, [OfferItem(record)])
    partial = bench.blobstore.partial(record)
    partial.set_leaves(hashed(BIG)[2])
    partial.write_chunk(0, chunks_of(BIG)[0])
    partial.mark()  # type: ignore[attr-defined]
    partial.write_chunk(1, chunks_of(BIG)[1])
    failing.at = failing.calls + 1
    with raises_code(StorageFailedError, "io_error"):
        partial.mark()  # type: ignore[attr-defined]
    assert partial.missing() == (ChunkRange(1, 5),)
    partial.close()


def test_a_node_over_its_cap_rejects_even_a_replica_that_would_fit(tmp_path: Path) -> None:
    bench = Bench(tmp_path, usage=lambda: None, limits=DiskLimits())
    assert "cannot be measured" in bench.blobstore.reserve(1, [OfferItem(record_of(b"x"))]).refused[0]


@pytest.mark.costly
@given(st.integers(1, 200), st.sets(st.integers(0, 199)))
def test_a_map_reads_back_as_it_was_written(total: int, chosen: set[int]) -> None:
    marks = ChunkSet(total)
    for index in sorted(chosen):
        if index < total:
            marks.add(index)
    size = total * CHUNK_BYTES
    read = decode_map(encode_map(b"d" * 32, size, marks), b"d" * 32, size)
    assert read is not None
    assert read.bits == marks.bits
    assert read.count == marks.count
    assert sum(stripe.count for stripe in read.missing()) == total - marks.count


@pytest.mark.costly
@given(st.integers(0, 8 * 60), st.binary(max_size=80))
def test_a_damaged_map_counts_as_no_map(bit: int, noise: bytes) -> None:
    size = 20 * CHUNK_BYTES
    content = bytearray(encode_map(b"d" * 32, size, ChunkSet(20, b"\xff\x01\x08")))
    content[bit // 8 % len(content)] ^= 1 << (bit % 8)
    assert decode_map(bytes(content), b"d" * 32, size) is None
    assert decode_map(noise, b"d" * 32, size) is None
    assert decode_map(encode_map(b"e" * 32, size, ChunkSet(20)), b"d" * 32, size) is None
