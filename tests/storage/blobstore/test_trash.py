"""The trash keeps dropped versions within its limits, and never causes a refusal."""

import errno
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from protocol.retention.collector import margins
from protocol.values import DELETED_BYTES, NO_DIGEST, SNAPSHOT_MARK, SPACE_MARK, OfferItem, Record, State
from storage.blobstore import trash as trash_module
from storage.blobstore.blobs import whole
from storage.blobstore.disk_space import DiskLimits, DiskUsage
from storage.blobstore.trash import SECOND_NS, Dropped, TrashReason
from storage.errors import NoSpaceError
from storage.files import FileLayer
from tests.support.calls import counted
from tests.support.disks.blobstores import Bench, record_of, some_bytes
from tests.support.disks.trash import KIB, SIZE, dropped, listed, stored

KEPT_SECONDS = margins.DELETED_KEPT_MS // 1000
HOUR_NS = 3600 * SECOND_NS


def small_disk(folder: Path, other_kib: int = 0, total_kib: int = 4_000, **more: Any) -> Bench:
    """A store on a disk that counts the files below its root."""

    def usage() -> DiskUsage:
        files = {each.stat().st_ino: each.stat().st_size for each in folder.rglob("*") if each.is_file()}
        used = other_kib * KIB + sum(files.values())
        return DiskUsage(used, total_kib * KIB - used)

    return Bench(folder, usage=usage, **more)


def trashed(bench: Bench, record: Record) -> bytes | None:
    blob = bench.blobstore.open_trashed(record.digest)
    if blob is None:
        return None
    try:
        return whole(blob)
    finally:
        blob.close()


def test_a_dropped_file_survives_a_restart_and_expires_after_a_day(tmp_path: Path) -> None:
    content = some_bytes(SIZE)
    record = dropped(Bench(tmp_path), "a", content)
    again = Bench(tmp_path)
    again.blobstore.sweep(True, ())
    [entry], _ = again.blobstore.trash.page()
    assert (entry.record, entry.reason, trashed(again, record)) == (record, TrashReason.DELETED, content)
    again.blobstore.trash.clock_ns = lambda: entry.at_ns
    again.blobstore.trash.monotonic_ns = lambda: again.blobstore.trash.clock_ns() - entry.at_ns
    again.blobstore.trash.collect(0)
    again.blobstore.trash.clock_ns = lambda: entry.at_ns + (KEPT_SECONDS - 1) * SECOND_NS
    again.blobstore.trash.collect(0)
    assert listed(again) == [record]
    again.blobstore.trash.clock_ns = lambda: entry.at_ns + KEPT_SECONDS * SECOND_NS
    again.blobstore.trash.collect(0)
    assert list(again.blobstore.trash.folder.iterdir()) == []


def test_a_root_peers_file_stays_and_the_trash_gets_a_copy(tmp_path: Path) -> None:
    bench, content = Bench(tmp_path), some_bytes(SIZE)
    record, place = stored(bench, "a", content)
    del bench.manifest.places[place.path]
    assert bench.blobstore.unlink([], [Dropped(record, TrashReason.DELETED)], [place]) == ()
    assert (listed(bench), trashed(bench, record)) == ([record], content)
    assert (bench.root / place.path).read_bytes() == content


def test_a_directory_is_kept_whole(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.write("run/step-1/weights", some_bytes(SIZE))
    bench.write("run/step-1/sub/config", b"{}")
    accepted = bench.blobstore.accept_folder("run/step-1/")
    record = Record("spore-folder/model/run/step-1", 1, "here", accepted.digest, accepted.blake3, accepted.size)
    archive = bench.read(record.digest)
    assert archive
    assert bench.blobstore.unlink([accepted.source.place, accepted.place], [Dropped(record, TrashReason.DELETED)]) == ()
    assert not (bench.root / "run/step-1").exists()
    assert (listed(bench), trashed(bench, record)) == ([record], archive)
    assert bench.blobstore.trash.evict(1)
    assert list(bench.blobstore.trash.folder.iterdir()) == []


def test_a_root_peers_directory_is_readable_from_its_copy_in_the_trash(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    bench.write("run/step-1/weights", some_bytes(SIZE))
    accepted = bench.blobstore.accept_folder("run/step-1/")
    record = Record("spore-folder/model/run/step-1", 1, "here", accepted.digest, accepted.blake3, accepted.size)
    archive = bench.read(record.digest)
    assert archive
    assert bench.blobstore.unlink([], [Dropped(record, TrashReason.DELETED)], [accepted.place]) == ()
    restarted = Bench(tmp_path)
    restarted.blobstore.trash.reload()
    assert trashed(restarted, record) == archive


def test_a_surplus_copy_and_a_modified_file_are_not_trashed(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    _, surplus = stored(bench, "surplus", b"one")
    record, place = stored(bench, "edited", b"two")
    (bench.root / "edited").write_bytes(b"the user's new work")
    bench.manifest.places.clear()
    assert len(bench.blobstore.unlink([surplus, place], [Dropped(record, TrashReason.DELETED)])) == 1
    assert (listed(bench), (bench.root / "edited").read_bytes()) == ([], b"the user's new work")


def test_every_name_of_identical_files_can_be_restored(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    second, place = stored(bench, "second", b"same")
    first = replace(second, name="model/first")
    bench.blobstore.unlink(
        [], [Dropped(first, TrashReason.DELETED), Dropped(record_of(b"never here"), TrashReason.DELETED)]
    )
    assert (listed(bench), trashed(bench, first)) == ([first], b"same")
    bench.blobstore.unlink([place], [Dropped(second, TrashReason.DELETED)])
    assert (listed(bench), trashed(bench, first)) == ([first, second], b"same")


class Failing(FileLayer):
    """Renames into the trash fail with one error number."""

    def __init__(self, code: int) -> None:
        self.code = code

    def rename(self, source: Path, target: Path) -> None:
        if target.parent.name == "trash":
            raise OSError(self.code, "injected")
        super().rename(source, target)


def test_a_file_on_another_file_system_is_copied(tmp_path: Path) -> None:
    bench = Bench(tmp_path, Failing(errno.EXDEV), usage=lambda: DiskUsage(69 << 30, 31 << 30))
    assert trashed(bench, dropped(bench, "a", some_bytes(SIZE))) == some_bytes(SIZE)


@pytest.mark.parametrize("code", [errno.EIO, errno.EACCES, errno.ENOSPC])
def test_a_file_stays_until_its_move_to_the_trash_works(tmp_path: Path, code: int) -> None:
    files = Failing(code)
    bench = Bench(tmp_path, files)
    record, place = stored(bench, "a", b"bytes")
    del bench.manifest.places[place.path]
    assert bench.blobstore.unlink([place], [Dropped(record, TrashReason.DELETED)])
    bench.blobstore.retry_removals()
    assert (bench.root / "a").read_bytes() == b"bytes"
    files.code = errno.EXDEV
    bench.blobstore.retry_removals()
    assert ((bench.root / "a").exists(), trashed(bench, record)) == (False, b"bytes")


def test_a_deletion_frees_a_quota_that_has_no_room_for_trash(tmp_path: Path) -> None:
    bench = Bench(tmp_path, Failing(errno.EDQUOT))
    dropped(bench, "a", b"bytes")
    assert list(bench.blobstore.trash.folder.iterdir()) == []


def test_the_reason_follows_from_the_remaining_records() -> None:
    old = record_of(b"old", hlc=1)
    newer = record_of(b"new", hlc=2)
    tombstone = replace(newer, digest=NO_DIGEST, state=State.DELETED)
    without_old = replace(newer, meta=((DELETED_BYTES, old.digest.hex()),))
    reasons = [Dropped.of(old, remaining).reason for remaining in ([], [newer], [tombstone], [without_old])]
    assert reasons == [TrashReason.EXPIRED, TrashReason.SUPERSEDED, TrashReason.DELETED, TrashReason.DELETED]
    assert Dropped.of(old, [replace(tombstone, meta=(SPACE_MARK,))]).reason is TrashReason.SUPERSEDED


# --- disk space ---

CAPPED = DiskLimits(cap_percent=70, min_free_bytes=0)


def accepted_replicas(bench: Bench) -> int:
    for count in range(100):
        content = some_bytes(SIZE, 100 + count)
        if bench.blobstore.reserve(1, [OfferItem(record_of(content))]).refused != ("",):
            return count
        stored(bench, f"replica-{count}", content)
    raise AssertionError("the disk never filled up")


@pytest.mark.costly
@pytest.mark.parametrize(
    "limits",
    [CAPPED, DiskLimits(cap_percent=100, min_free_bytes=1_500 * KIB), DiskLimits(100, 0, max_bytes=2_100 * KIB)],
)
def test_a_node_accepts_as_many_replicas_as_without_trash(tmp_path: Path, limits: DiskLimits) -> None:
    bench = small_disk(tmp_path / "with", limits=limits)
    for seed in range(5):
        dropped(bench, f"old-{seed}", some_bytes(SIZE, seed))
        bench.space.counted(bench.space.uncounted())
    assert len(listed(bench)) == 5
    assert bench.space.state().trash_bytes > 5 * SIZE
    assert accepted_replicas(bench) == accepted_replicas(small_disk(tmp_path / "without", limits=limits)) > 9
    assert listed(bench) == []


def test_superseded_data_is_evicted_before_deleted_data_and_only_as_needed(tmp_path: Path) -> None:
    bench = small_disk(tmp_path, other_kib=1_500, limits=CAPPED)
    reasons = [TrashReason.DELETED, TrashReason.EXPIRED, TrashReason.SUPERSEDED]
    records = [dropped(bench, str(reason), some_bytes(SIZE, seed), reason) for seed, reason in enumerate(reasons)]
    for transfer, (size_kib, left) in enumerate([(500, 3), (200, 2), (200, 1), (200, 0)]):
        assert bench.space.reserve(transfer, bytes([transfer]) * 32, size_kib * KIB) == ""
        assert listed(bench) == records[:left]


def test_a_put_evicts_the_trash_but_a_hopeless_request_does_not(tmp_path: Path) -> None:
    bench = small_disk(tmp_path, limits=DiskLimits(cap_percent=70, min_free_bytes=1_000 * KIB))
    record = dropped(bench, "a", some_bytes(SIZE))
    assert bench.space.reserve(1, NO_DIGEST, 9_000 * KIB) != ""
    with pytest.raises(NoSpaceError):
        bench.space.require_local(9_000 * KIB)
    assert listed(bench) == [record]
    bench.space.require_local(2_950 * KIB)
    assert listed(bench) == []


def test_the_trash_never_exceeds_the_free_space(tmp_path: Path) -> None:
    bench = small_disk(tmp_path, other_kib=3_000, limits=DiskLimits(cap_percent=100, min_free_bytes=0))
    records = [dropped(bench, f"old-{seed}", some_bytes(SIZE, seed)) for seed in range(4)]
    assert listed(bench) == records[2:]


def test_a_node_evicts_the_trash_of_another_node_on_a_shared_root(tmp_path: Path) -> None:
    one, other = (small_disk(tmp_path, limits=CAPPED, node=node, shared=True) for node in ("one", "other"))
    other.blobstore.sweep(True, ())
    record = dropped(one, "a", some_bytes(SIZE))
    assert other.space.reserve(1, NO_DIGEST, 2_700 * KIB) == ""
    assert (listed(one), trashed(one, record)) == ([], None)


def test_an_entry_is_kept_while_it_is_restored_and_evicted_first_afterwards(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    first, second = dropped(bench, "a", b"first"), dropped(bench, "b", b"second")
    bench.blobstore.trash.evict_first([second.digest])
    bench.blobstore.trash.evict(1)
    assert listed(bench) == [first]
    with bench.blobstore.trash.protected(first.digest):
        assert not bench.blobstore.trash.evict(1)
    assert bench.blobstore.trash.evict(1)


# --- bounds ---


def test_a_live_database_keeps_one_snapshot_per_hour_and_the_one_before_it_shrank(tmp_path: Path) -> None:
    bench = Bench(tmp_path)

    def snapshot(at_ns: int, blocks: int) -> Record:
        bench.blobstore.trash.clock_ns = lambda: at_ns
        return dropped(
            bench, "games.db", some_bytes(blocks * 4096, at_ns), TrashReason.SUPERSEDED, meta=(SNAPSHOT_MARK,)
        )

    growing = [snapshot(second, second) for second in range(1, 9)]
    assert listed(bench) == growing[-1:]
    emptied = [snapshot(second, 1) for second in range(9, 12)]
    assert listed(bench) == [growing[-1], emptied[-1]]
    hourly = [snapshot(hour * HOUR_NS, 1) for hour in range(1, 7)]
    assert listed(bench) == [growing[-1], emptied[-1], *hourly]


def test_the_versions_of_a_name_are_thinned_by_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(margins, "SUPERSEDED_MAX", 6)
    bench = Bench(tmp_path)

    def version(at_ns: int) -> Record:
        bench.blobstore.trash.clock_ns = lambda: at_ns
        return dropped(bench, "a", b"%d" % at_ns, TrashReason.SUPERSEDED)

    good = version(0)
    burst = [version(HOUR_NS + second * SECOND_NS) for second in range(12)]
    oldest, _, _, *newest = listed(bench)
    assert (oldest, newest) == (good, burst[-3:])
    for _ in range(4):
        bench.blobstore.trash.evict(1)
    assert listed(bench) == [good, burst[-1]]


def test_erasing_a_name_removes_its_versions_now_and_when_they_are_dropped(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    dropped(bench, "secret", b"one", TrashReason.SUPERSEDED)
    other = dropped(bench, "other", b"other")
    bench.blobstore.trash.erase("model/secret", 2)
    dropped(bench, "secret", b"two", hlc=2)
    later = dropped(bench, "secret", b"three", hlc=3)
    assert listed(bench) == [other, later]


def test_the_entry_limit_spares_deletions_and_pages_cover_all(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(margins, "ENTRIES_MAX", 3)
    monkeypatch.setattr(trash_module, "PAGE_ENTRIES", 2)
    bench = Bench(tmp_path)
    deleted = dropped(bench, "deleted", b"deleted")
    superseded = [dropped(bench, f"{count}", b"%d" % count, TrashReason.SUPERSEDED) for count in range(4)]
    bench.blobstore.trash.collect(SIZE)
    first, cursor = bench.blobstore.trash.page()
    second, end = bench.blobstore.trash.page(cursor)
    assert ([each.record for each in first + second], end) == ([deleted, *superseded[2:]], "")


def test_finding_one_name_reads_only_its_records(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """After a restart, the first search learns the names."""
    bench = Bench(tmp_path)
    records = [dropped(bench, f"{count:02}", b"%d" % count) for count in range(20)]
    reads = counted(monkeypatch, trash_module, "record_from")
    assert [each.record for each in bench.blobstore.trash.page(prefix="model/07")[0]] == [records[7]]
    assert len(reads) == 1
    again = Bench(tmp_path)
    again.blobstore.sweep(True, ())
    assert [each.record for each in again.blobstore.trash.page(prefix="model/07")[0]] == [records[7]]
    reads.clear()
    assert [each.record for each in again.blobstore.trash.page(prefix="model/1")[0]] == records[10:]
    assert len(reads) == 10
