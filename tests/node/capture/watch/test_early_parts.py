"""The closed files of a save are stored while the save is still being written."""

import os
import shutil
from dataclasses import replace
from unittest.mock import Mock

import pytest

from node.base.files.inotify import Notifications
from node.capture.watch.early_reader import READS_MAX
from node.capture.watch.settings import Settings
from node.capture.watch.watch import Watch
from storage.blobstore.mappings import folder_hides_writes
from storage.errors import NoSpaceError
from storage.snapshots.packs import PACKED_BYTES_MAX
from tests.support.components.run_snapshots import Run
from tests.support.disks.trees import write
from tests.support.known_faults import known_fault

SIZE = PACKED_BYTES_MAX + 1
FIRST, SECOND = b"\1" * SIZE, b"\2" * SIZE
RUNNING = Settings(0, 3600, 0, is_supervised=True, is_attempt=True)


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A run whose close events reach its early parts."""
    if folder_hides_writes(str(tmp_path)):
        pytest.skip("a file in memory is always read again")
    monkeypatch.setattr("node.capture.watch.early_reader.READ_SECONDS", 3600)  # the machine may be busy
    run = Run(tmp_path)
    notifications = Notifications(str(run.top))
    notifications.on_change = run.snapshotter.early.note_change
    run.snapshotter.scanner._entering = notifications.watch
    run.snapshotter.rechecks.read_events = lambda: list(notifications.wait(0))
    yield run
    notifications.close()


def large_reads(run):
    return sum(content.size >= SIZE for content in run.added)


def begin_save(run, first="step-1/shard-0.pt"):
    """Close one shard and take a snapshot while the next is open. Return the open file."""
    file = write(run.top / first, FIRST).with_name("shard-1.pt").open("wb", buffering=0)
    file.write(SECOND)
    assert run.update().pending
    return file


@pytest.mark.parametrize("first", ["step-1/shard-0.pt", "tmp-checkpoint-1/shard-0.pt", "step-1/shard-0.pt.tmp"])
def test_a_closed_shard_is_stored_at_once_and_only_once_but_is_listed_with_its_save(run, first):
    with begin_save(run, first):
        assert (large_reads(run), run.paths()) == (1, set())
        write(run.top / "notes.txt", "a snapshot in between")
        run.update()
        assert (large_reads(run), run.paths()) == (0, {"notes.txt"})
    shard = run.top / first
    shard.rename(shard.with_name("shard-0.pt")).parent.rename(run.top / "step-1")
    assert not run.update(ended=True).pending
    assert large_reads(run) == 1
    assert run.files().items() >= {"step-1/shard-0.pt": FIRST, "step-1/shard-1.pt": SECOND}.items()
    run.update()
    assert not run.snapshotter.early.digests


@pytest.mark.parametrize("first", ["step-1/shard-0.pt", "step-1/shard-0.pt.tmp"])
@pytest.mark.parametrize("restores_mtime", [False, True])
def test_a_shard_that_is_rewritten_after_its_close_is_read_again(run, first, restores_mtime):
    shard = run.top / first
    with begin_save(run, first):
        before = shard.stat()
        with shard.open("r+b") as file:
            file.write(b"new")
        if restores_mtime:
            os.utime(shard, ns=(before.st_atime_ns, before.st_mtime_ns))
        shard.rename(shard.with_name("shard-0.pt"))
    run.update(ended=True)
    assert run.files()["step-1/shard-0.pt"] == b"new" + FIRST[3:]


@pytest.mark.parametrize("other", ["step-1/.other.tmp", "../outside"])
def test_other_content_with_the_same_inode_size_and_mtime_is_read(run, other):
    """To the agent, this looks like a new file that has reused the inode."""
    shard = run.top / "step-1/shard-0.pt"
    with begin_save(run):
        before = shard.stat()
        moved = shard.rename(run.top / other)
        with moved.open("r+b") as file:
            file.write(b"new")
        os.utime(moved, ns=(before.st_atime_ns, before.st_mtime_ns))
        moved.rename(shard.with_name("shard-2.pt"))
    run.update(ended=True)
    assert run.files()["step-1/shard-2.pt"][:4] == b"new\1"


@pytest.mark.parametrize(
    ("rules", "line", "first", "reads"),
    [
        (".sporeignore", "checkpoint-*/shard-0.pt", "tmp-checkpoint-1/shard-0.pt", 0),
        ("final/.sporeignore", "*.pt", "step-1/shard-0.pt", 0),
        (".sporeignore", "# no rule", "step-1/shard-0.pt", 1),
        (".gitignore", "*.pt", "step-1/shard-0.pt.tmp", 0),
        (".gitignore", "step-*/", "step-1/shard-0.pt.tmp", 1),
    ],
)
def test_no_file_leaves_early_that_a_rule_could_keep_back_after_a_rename(run, rules, line, first, reads):
    run.snapshotter.capture.withholding.is_active = True
    write(run.top / rules, line)
    with begin_save(run, first):
        assert large_reads(run) == reads


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_the_parts_of_a_deleted_save_are_released(run, monkeypatch, is_disk_full):
    def fail(*arguments):
        raise NoSpaceError("the disk is full")

    with begin_save(run):
        if is_disk_full:
            monkeypatch.setattr(run.snapshotter, "_read", fail)
        run.update()
        run.update()
    assert run.snapshotter.early.digests
    shutil.rmtree(run.top / "step-1")
    assert run.update().retry_seconds <= 1
    run.update()
    assert not run.snapshotter.early.digests


def test_after_a_failed_commit_only_the_former_parts_that_the_listing_uses_are_kept(run):
    begin_save(run).close()
    reused = run.snapshotter.early.digests
    run.update(ended=True)
    run.update()
    watch = Mock(**{"writer.stream": "run", "_schedule.prune_at": 0.0})
    watch._context.core.streams.early_parts = {"run": reused | {b"of a deleted save"}}
    Watch._keep_early_parts(watch, run.snapshotter, is_committed=False)
    watch.writer.state.keep_early.assert_called_once_with(reused)


def test_a_file_that_is_reopened_all_the_time_is_not_stored_each_time(run):
    with begin_save(run):
        reads = large_reads(run)
        for _ in range(READS_MAX + 1):
            with (run.top / "step-1/shard-0.pt").open("ab") as file:
                file.write(b"more")
            run.update()
            reads += large_reads(run)
    assert reads == READS_MAX


def test_an_early_copy_leaves_the_space_to_the_rest_of_the_save(run):
    run.snapshotter.capture.files.next_save.min_free_bytes = shutil.disk_usage(run.top).free * 2 // 3
    with write(run.top / "step-1/shard-0.pt", FIRST).with_name("shard-1.pt").open("wb"):
        run.snapshot(settings=replace(RUNNING, copy_max_bytes=2 * SIZE))
        assert large_reads(run) == 0
        write(run.top / "step-1/shard-2.pt", SECOND)
        run.snapshot(settings=RUNNING)  # a link takes no space
        assert large_reads(run) == 2


def test_the_first_snapshot_of_a_slow_flush_that_has_the_last_save_can_be_continued(run, monkeypatch):
    run.saved_earlier("step-1/model.pt")
    write(run.top / "step-2/model.pt", FIRST)
    write(run.top / "results/item.txt", "done")
    reader = "node.capture.watch.change_reader.ChangeReader"
    monkeypatch.setattr(f"{reader}._is_overdue", lambda self: True)
    update = run.snapshot(settings=replace(RUNNING, urgent=True, is_supervised=False, is_run_waiting=lambda: True))
    assert "step-2/model.pt" in run.paths()
    with known_fault("The next attempt misses the last save"):
        assert not update.partial
