"""The sync of a user's files covers their names and SQLite logs, is grouped, and does not delay a final flush."""

import errno
import os
import threading
from pathlib import Path

import pytest

from node.base.ipc import runs
from node.ingest.root import source_sync
from node.ingest.root.source_sync import SYNC_EACH_MAX, SourceSync
from storage.files import FileLayer
from tests.support.components.observed import observed, state_of
from tests.support.disks.folders import write_folder


class Disk(FileLayer):
    """Lists the synced paths. Each sync waits for `is_ready`."""

    def __init__(self, top: Path) -> None:
        self.top = top
        self.synced: list[str] = []
        self.failing = ""
        self.is_syncfs_reliable = True
        self.is_ready = threading.Event()
        self.is_ready.set()
        self.has_begun = threading.Event()
        self.has_synced_top = threading.Event()

    def fsync(self, fd: int) -> None:
        self.has_begun.set()
        self.is_ready.wait()
        path = os.path.relpath(os.readlink(f"/proc/self/fd/{fd}"), self.top)
        if path == self.failing:
            raise OSError(errno.EIO, "the disk fails")
        self.synced.append(path)
        if path == ".":
            self.has_synced_top.set()

    def syncfs(self, fd: int) -> bool:
        self.synced.append("all")
        return self.is_syncfs_reliable


@pytest.fixture
def disk(tmp_path: Path) -> Disk:
    return Disk(tmp_path)


def test_a_database_is_synced_after_its_log_and_before_its_directories(disk: Disk) -> None:
    write_folder(disk.top, {"a/b/play.db": b"", "a/b/play.db-wal": b"", "a/b/other": b""})
    SourceSync(disk, lambda: False).sync(disk.top, ["a/b/play.db"])
    assert disk.synced == ["a/b/play.db-wal", "a/b/play.db", ".", "a", "a/b"]


def test_a_directory_is_synced_again_only_after_a_change(disk: Disk, monkeypatch) -> None:
    monkeypatch.setattr(source_sync, "tick_of", lambda time_ns: -1)
    write_folder(disk.top, {"a/log": b""})
    sources = SourceSync(disk, lambda: False)
    sources.sync(disk.top, ["a/log"])
    disk.synced.clear()
    sources.sync(disk.top, ["a/log"])
    assert disk.synced == ["a/log"]

    ctime_ns = (disk.top / "a").stat().st_ctime_ns
    while (disk.top / "a").stat().st_ctime_ns == ctime_ns:
        (disk.top / "a/new").touch()
        (disk.top / "a/new").rename(disk.top / "a/log")
    sources.sync(disk.top, ["a/log"])
    assert disk.synced == ["a/log", "a/log", "a"]


def test_many_files_share_one_sync(disk: Disk) -> None:
    files = {f"{number}/file": b"" for number in range(SYNC_EACH_MAX + 1)}
    SourceSync(disk, lambda: False).sync(write_folder(disk.top, files), files)
    assert disk.synced == ["all"]


def test_a_deleted_file_and_a_failed_sync_do_not_stop_the_others(disk: Disk) -> None:
    write_folder(disk.top, {"bad": b"", "good": b""})
    disk.failing = "bad"
    SourceSync(disk, lambda: False).sync(disk.top, ["gone/file", "missing", "bad", "good"])
    assert disk.synced == ["good", "."]


@pytest.mark.parametrize("target", ["root/real/model", "outside/model"])
def test_a_symlink_is_followed_only_on_request(disk: Disk, target: str) -> None:
    write_folder(disk.top, {target: b"", "root/other": b""})
    (disk.top / "root/latest").symlink_to(disk.top / target)
    sources = SourceSync(disk, lambda: False)
    sources.sync(disk.top / "root", ["latest"])
    assert disk.synced == ["root"]
    sources.sync_resolved(disk.top / "root", ["latest"])
    assert target in disk.synced


@pytest.mark.parametrize("flush", ["agent", "run"])
def test_a_final_flush_does_not_wait_for_the_sync(disk: Disk, flush: str) -> None:
    write_folder(disk.top, {"save": b""})
    disk.is_ready.clear()
    sources = SourceSync(disk, lambda: flush == "agent")
    sources.sync(disk.top, ["save"], lambda: flush == "run")
    sources.close()
    assert disk.synced == []
    disk.is_ready.set()
    assert disk.has_synced_top.wait(60)
    assert disk.synced == ["save", "."]


def test_each_file_is_synced_where_syncfs_guarantees_nothing(disk: Disk) -> None:
    files = {f"{number}": b"" for number in range(SYNC_EACH_MAX + 1)}
    disk.is_syncfs_reliable = False
    SourceSync(disk, lambda: False).sync(write_folder(disk.top, files), files)
    assert disk.synced == ["all", *files, "."]


def test_a_final_flush_ends_the_wait_for_a_sync_that_has_begun(disk: Disk) -> None:
    write_folder(disk.top, {"save": b""})
    disk.is_ready.clear()
    answers = [False, False, True]
    SourceSync(disk, lambda: answers.pop(0)).sync(disk.top, ["save"])
    assert (answers, disk.synced) == ([], [])
    disk.is_ready.set()
    assert disk.has_synced_top.wait(60)


@pytest.mark.parametrize("is_read", [False, True])
@pytest.mark.parametrize(
    "observed_from",
    [
        "before the open",
        "after the open",
    ],
)
def test_a_sync_that_outlasts_its_update_neither_counts_as_a_read_nor_hides_one(
    disk: Disk, observed_from: str, is_read: bool
) -> None:
    write_folder(disk.top, {"a/last.pt": b"5"})
    sources = SourceSync(disk, lambda: True)
    disk.is_ready.clear()
    if observed_from == "before the open":
        probe = observed(disk.top)
    sources.sync(disk.top, ["a/last.pt"])
    assert disk.has_begun.wait(60)
    if observed_from != "before the open":
        probe = observed(disk.top)
    if is_read:
        (disk.top / "a/last.pt").read_bytes()
    disk.is_ready.set()
    assert disk.has_synced_top.wait(60)
    (disk.top / "a/last.pt").write_bytes(b"6")
    assert state_of(probe) == (runs.READ if is_read else runs.STARTED_OVER)
    probe.close()
