"""Batches of publications: their cost, and what scans, readers and other threads see meanwhile."""

import os
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from protocol.effects import Publication
from protocol.values import Record
from storage.blobstore.blobs import whole
from storage.blobstore.blobstore import BlobStore
from storage.blobstore.disk_space import DiskLimits, DiskSpace
from storage.blobstore.publication import SYNC_EACH_MAX, Outcome
from storage.blobstore.safe_paths import signature_of
from storage.blobstore.store import open_store
from storage.errors import StorageFailedError
from storage.files import FileLayer
from tests.support.disks.blobstores import (
    NEW,
    NO_HOOKS,
    NO_LOOKUPS,
    OLD,
    Bench,
    empty_disk,
    record_of,
    some_bytes,
)

PATH, BESIDE = "models/best.pth", "peers/model/best.pth"


@pytest.mark.parametrize("durable", [True, False])
def test_many_files_cost_one_syncfs_and_one_sync_for_each_folder(tmp_path: Path, durable: bool) -> None:
    """If `syncfs` guarantees nothing, each file is synced too."""

    class Counting(FileLayer):
        def __init__(self) -> None:
            self.calls: list[str] = []

        def fsync(self, fd: int) -> None:
            self.calls.append("fsync")
            super().fsync(fd)

        def syncfs(self, fd: int) -> bool:
            self.calls.append("syncfs")
            super().syncfs(fd)
            return durable

        def fsync_dir(self, path: Path) -> None:
            self.calls.append(f"folder {path.name}")
            super().fsync_dir(path)

    counting = Counting()
    bench = Bench(tmp_path, counting)
    (bench.root / "even").mkdir()
    (bench.root / "odd").mkdir()
    contents = [b"content %d" % n for n in range(SYNC_EACH_MAX + 4)]
    records = [record_of(content, f"npz/{n}") for n, content in enumerate(contents)]
    counting.calls.clear()
    assert bench.blobstore.arrive_small(list(zip(records, contents, strict=True))) == []
    assert counting.calls == []
    items = [Publication(record, f"{('even', 'odd')[n % 2]}/{n}") for n, record in enumerate(records)]
    assert len(bench.blobstore.publish(items).done) == len(items)
    each = [] if durable else ["fsync"] * len(items)
    assert counting.calls == ["syncfs", *each, "folder here", "folder even", "folder odd"]


@pytest.mark.costly
@pytest.mark.parametrize("others", [0, 10_000])
def test_a_batch_respects_existing_files_in_a_directory_of_any_size(tmp_path: Path, others: int) -> None:
    bench = Bench(tmp_path)
    for number in range(others):  # more than are worth listing
        bench.write(f"games/other{number}", b"")
    bench.write("games/1.db-wal", b"sidecar")
    bench.write("games/2.db", b"a user's")
    contents = [b"content %d" % number for number in range(SYNC_EACH_MAX + 4)]
    records = [record_of(content, f"npz/{number}.db") for number, content in enumerate(contents)]
    bench.blobstore.arrive_small(list(zip(records, contents, strict=True)))
    outcome = bench.blobstore.publish([Publication(record, f"games/{n}.db") for n, record in enumerate(records)])
    assert [record.name for record, place in outcome.done if place.private] == ["npz/1.db", "npz/2.db"]
    assert len(outcome.done) == len(records)
    assert (bench.root / "games/2.db").read_bytes() == b"a user's"
    assert not (bench.root / "games/1.db").exists()


def test_inline_content_is_read_from_the_wal_without_a_manifest_lookup(tmp_path: Path) -> None:
    def asked(_digest: bytes) -> None:
        raise AssertionError("the manifest is asked")

    record = record_of(b"accepted", "model/a")
    files = FileLayer()
    store = open_store(tmp_path / "files", "here", files)
    space = DiskSpace(DiskLimits(min_free_bytes=0), empty_disk)
    inline = {record.digest: b"accepted"}.get
    blobstore = BlobStore(store, space, replace(NO_LOOKUPS, places_of=asked, inline_of=inline), NO_HOOKS)  # type: ignore[arg-type]
    blob = blobstore.open_blob(record.digest)
    assert blob is not None
    assert whole(blob) == b"accepted"
    [(_, place)] = blobstore.publish([Publication(record, "models/a")]).done
    assert (store.root / place.path).read_bytes() == b"accepted"


def test_bytes_whose_log_entry_is_damaged_are_served_from_their_file(tmp_path: Path) -> None:
    def damaged(_digest: bytes) -> bytes:
        raise StorageFailedError("the log entry cannot be read")

    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    [(_, place)] = bench.blobstore.publish([Publication(record, PATH)]).done
    blobstore = BlobStore(
        bench.blobstore.store,
        bench.blobstore.space,
        replace(NO_LOOKUPS, places_of=lambda digest: (place,), inline_of=damaged),
        NO_HOOKS,
    )
    blob = blobstore.open_blob(record.digest)
    assert blob is not None
    assert whole(blob) == NEW
    blob.close()
    (bench.root / PATH).unlink()
    blobstore.revalidator.links.release(PATH)
    with pytest.raises(StorageFailedError):
        blobstore.open_blob(record.digest)


def test_one_bad_item_does_not_stop_the_others(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    good, bad = record_of(b"good", "npz/good"), record_of(b"bad", "npz/bad")
    bench.blobstore.arrive_small([(good, b"good")])
    outcome = bench.blobstore.publish([Publication(bad, "b"), Publication(good, "../a"), Publication(good, "a")])
    assert [record.name for record, _ in outcome.done] == ["npz/good"]
    assert [record.name for record, _ in outcome.failed] == ["npz/bad", "npz/good"]


def test_a_scan_recognises_a_replica_before_it_is_committed(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    record = bench.arrive(NEW)
    bench.blobstore.publish([Publication(record, PATH)])
    assert bench.blobstore.knows(PATH, signature_of(os.stat(bench.root / PATH)))
    bench.write(PATH, b"changed")
    assert not bench.blobstore.knows(PATH, signature_of(os.stat(bench.root / PATH)))


def test_no_scan_ever_sees_a_published_file_as_unknown(tmp_path: Path) -> None:
    seen: list[bool] = []

    class Looking(FileLayer):
        def rename_new(self, source: Path, target: Path) -> None:
            super().rename_new(source, target)
            if target.name == "best.pth":
                seen.append(bench.blobstore.knows(PATH, signature_of(os.stat(target))))

        def rename(self, source: Path, target: Path) -> None:
            super().rename(source, target)
            if target.name == "best.pth":
                seen.append(bench.blobstore.knows(PATH, signature_of(os.stat(target))))

    bench = Bench(tmp_path, Looking())
    bench.publish(bench.arrive(OLD))
    bench.publish(bench.arrive(NEW))
    assert seen == [True, True]


def test_a_version_can_be_opened_while_it_is_displaced(tmp_path: Path) -> None:
    class Busy(FileLayer):
        """Publishes a newer version between the lookup of a location and the opening of its file."""

        next_version: Record | None = None

        def open(self, path: Path, flags: int, mode: int = 0o600) -> int:
            if self.next_version is not None and path == bench.root / PATH:
                record, self.next_version = self.next_version, None
                bench.publish(record)
            return super().open(path, flags, mode)

    files = Busy()
    bench = Bench(tmp_path, files)
    old = bench.arrive(OLD)
    bench.publish(old)
    files.next_version = bench.arrive(NEW)
    assert bench.read(old.digest) == OLD
    assert files.next_version is None
    assert bench.withdrawn == []


def test_concurrent_publications_do_not_interfere(tmp_path: Path) -> None:
    bench = Bench(tmp_path)
    records = [bench.arrive(some_bytes(1000, n), record_of(some_bytes(1000, n), f"m/{n}", hlc=n + 1)) for n in range(6)]
    outcomes: list[Outcome] = []

    def publish(record: object) -> None:
        outcomes.append(bench.blobstore.publish([Publication(record, PATH), Publication(record, None)]))  # type: ignore[arg-type]

    threads = [threading.Thread(target=publish, args=(record,)) for record in records]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [outcome.failed for outcome in outcomes] == [()] * 6
    for record in records:
        assert bench.read(record.digest) is not None
