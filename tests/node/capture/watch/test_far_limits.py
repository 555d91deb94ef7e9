"""Snapshots of directories that exceed the limits on events, logs, lines, paths and rewritten bytes."""

import asyncio
import math
import os
import time
from contextlib import ExitStack, closing
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.agent.verifier.directory import UNFINISHED_LINE_BYTES, Comparison
from node.capture.watch import (
    capture,
    continuous,
    events,
    file_store,
    moment,
    parts,
    rechecks,
    removals,
    scan,
    service,
    stored_listing,
)
from node.capture.watch.progress import Progress
from node.capture.watch.registry import Registration
from node.capture.watch.shares import registry, watched
from node.saves.unclosed import Mark, record_unclosed
from protocol.errors import Code, Reason
from protocol.holds import Cause
from protocol.streams.summary import TEXT_BYTES_MAX, Summary
from storage.snapshots.entries import PATH_BYTES_MAX
from storage.snapshots.listing import REWRITTEN_MAX
from storage.snapshots.packs import PACKED_BYTES_MAX
from tests.support.components.observed import probe_of
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.blobstores import record_of
from tests.support.disks.trees import write
from tests.support.programs.checkpoints import saved


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr("node.capture.watch.snapshotter.UPDATE_SECONDS", 3600)  # the machine may be busy
    return Run(tmp_path)


def test_a_save_is_found_behind_a_flood_of_events(run):
    run.saved_earlier("last/model.chk")
    write(run.top / "last/model.chk", NEW)
    queue = [[("samples/1.png", False)]] * (2 * events.EVENT_BATCHES_MAX) + [[("last/model.chk", False)]]
    hints = events.EventHints(Mock(wait=lambda _: queue.pop(0) if queue else []), run.snapshotter.rechecks)
    hints.hints = {}
    for _ in range(3):  # each update takes at most EVENT_BATCHES_MAX
        run.snapshot(hints.take_hints())
    assert run.files() == {"last/model.chk": NEW}


@pytest.mark.costly
def test_a_write_that_changes_no_time_is_found_after_more_events_than_are_remembered(run, monkeypatch):
    """The file system is made to behave like tmpfs, where a write through a mapping leaves the stamp as it was."""
    monkeypatch.setattr(rechecks, "file_system_of", lambda _: next(iter(rechecks.IN_MEMORY)))
    monkeypatch.setattr(rechecks, "hides_writes", lambda _: True)
    run.saved_earlier("model.chk")
    path = write(run.top / "model.chk", NEW)
    os.utime(path, (1000, 1000))
    run.listing.put(run.listing.get("model.chk")._replace(stamp=rechecks.stamp_of(path.stat())))
    for number in range(rechecks.EVENTS_MAX):
        run.snapshotter.rechecks.note_event(f"sample-{number}")
    run.snapshotter.rechecks.note_event("model.chk")
    assert not run.update(ended=True).pending
    assert run.files() == {"model.chk": NEW}


@pytest.mark.costly
def test_a_flush_has_the_last_line_of_the_oldest_of_hundreds_of_logs(run):
    logs = {f"rank-{rank}.log": b"step 1\n" for rank in range(moment.LOGS_MAX + 1)}
    for age, (path, content) in enumerate(logs.items()):
        os.utime(write(run.top / path, content), (1000 + age, 1000 + age))
    run.update(ended=True)
    with (run.top / "rank-0.log").open("ab", buffering=0) as file:
        file.write(b"step 2\n")
        write(run.top / "model.chk", NEW)
        run.update(ended=True)
    assert run.files() == logs | {"rank-0.log": b"step 1\nstep 2\n", "model.chk": NEW}


def test_an_unfinished_line_of_megabytes_is_stored(run):
    content = b"a,b\n1,2\n" + b"3," * file_store.LINE_BYTES_MAX
    with write(run.top / "rows.csv", content).open("ab"):
        run.update(ended=True)
        assert run.files() == {"rows.csv": content}


@pytest.mark.costly
def test_a_large_log_that_has_rested_for_minutes_is_restored_with_its_later_lines(run):
    content = b"a line\n" * (PACKED_BYTES_MAX // 7 + 1)
    path = write(run.top / "train.log", content)
    os.utime(path, ns=(0, time.time_ns() - 2 * file_store.RECENT_NS))
    assert not run.update(ended=True).pending
    with path.open("ab") as file:
        file.write(b"resumed\n")
    assert not run.update(ended=True).pending
    assert run.files() == {"train.log": content + b"resumed\n"}


@pytest.mark.costly
@pytest.mark.parametrize("size", [capture.ALWAYS_REREAD_BYTES, continuous.SMALL_PAGES_END], ids=["reread", "pages"])
def test_a_large_file_that_changes_in_place_accompanies_each_save(run, tmp_path, size):
    """The file is sparse. Its data is at its start, and on both sides of the limit."""
    tail = size - continuous.PAGE_BYTES
    data = bytearray(b"\1" * (3 << 20))
    with (run.top / "buffer").open("w+b", buffering=0) as file:
        run.mark("buffer", Mark.CONTINUOUS)
        for step, changed in enumerate((0, continuous.PAGE_BYTES + 5, len(data) - 1), 2):
            data[changed] = step
            os.pwrite(file.fileno(), bytes([step]), 0)
            os.pwrite(file.fileno(), data, tail)
            write(run.top / "state.chk", bytes([step]) * len(NEW))
            run.update()
    run.restore(tmp_path / "back")
    assert (tmp_path / "back/state.chk").read_bytes() == b"\4" * len(NEW)
    with (tmp_path / "back/buffer").open("rb") as file:
        assert os.pread(file.fileno(), 1, 0) == b"\4"
        assert os.pread(file.fileno(), len(data) + 1, tail) == data


@pytest.mark.parametrize("pause_seconds", [removals.ROTATION_SECONDS / 2, 4 * removals.ROTATION_SECONDS])
def test_a_trainer_that_pauses_after_deleting_its_only_save_keeps_it(run, monkeypatch, pause_seconds):
    write(run.top / "step-1.pt", saved(1))
    assert not run.update(ended=True).pending
    (run.top / "step-1.pt").unlink()
    run.update()
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + pause_seconds)
    run.update()
    assert run.files() == {"step-1.pt": saved(1)}
    write(run.top / "step-2.pt", saved(2))
    assert not run.update(ended=True).pending
    assert run.files() == {"step-2.pt": saved(2)}


def test_a_save_whose_path_is_too_long_is_reported_and_the_others_are_stored(run):
    path = "/".join(["a" * 249] * (PATH_BYTES_MAX // 250) + ["model.chk"])
    write(run.top / path, NEW)
    write(run.top / "last.chk", NEW)
    update = run.update(ended=True)
    assert path in update.unreadable
    assert run.files() == {"last.chk": NEW}


def test_a_cut_save_whose_copy_would_have_too_long_a_path_does_not_replace_the_whole_one(run):
    path = "/".join(["a" * 249] * (PATH_BYTES_MAX // 250 - 1) + ["m" * 240 + ".chk"])
    run.saved_earlier(path)
    write(run.top / path, NEW[:100])
    run.mark(path, Mark.UNCLOSED)
    run.update(ended=True)
    assert run.files()[path] == OLD


@pytest.mark.costly
def test_an_edit_counts_as_a_change_behind_a_thousand_changed_logs(run):
    with closing(probe_of(run.top)) as probe:
        progress = Progress(run.listing, Summary(), Registration("run", str(run.top)), probe)
        for rank in range(REWRITTEN_MAX):
            write(run.top / f"rank-{rank}.log", b"step 1\n")
        run.snapshot()
        write(run.top / "result.dat", NEW)
        run.snapshot({})
        assert progress.summary(Summary(change=1), None).change == 2


@pytest.mark.slow
def test_files_survive_while_more_packs_are_garbage_than_one_snapshot_rewrites(run):
    for number in range(4 * parts.REWRITE_BYTES >> 20):
        write(run.top / f"{number:04}.dat", number.to_bytes(2) * (1 << 19))
    run.snapshot()
    kept = {}
    in_pack_order = sorted(run.top.iterdir(), key=lambda path: run.listing.get(path.name).extents)
    for number, path in enumerate(in_pack_order):
        if number % 3:
            path.unlink()
        else:
            kept[path.name] = path.read_bytes()
    added_bytes = []
    for step in range(3):
        kept["step"] = write(run.top / "step", bytes([step])).read_bytes()
        run.snapshot(urgent=False)
        added_bytes.append(run.added_bytes)
        assert run.files() == kept
    assert parts.REWRITE_BYTES <= max(added_bytes) < sum(added_bytes) - PACKED_BYTES_MAX


def test_a_lower_step_is_a_regression_although_a_record_has_only_the_end_of_its_path(run):
    folder = "t" * TEXT_BYTES_MAX
    write(run.top / folder / "step-1000.pt", saved(1000))
    run.update(ended=True)
    with closing(probe_of(run.top)) as probe:
        progress = Progress(run.listing, Summary(), Registration("run", str(run.top)), probe)
        write(run.top / folder / "step-1.pt", saved(1))
        progress.after_update(run.update(ended=True), is_replaced=False)
        assert progress.regression() is Cause.STEP_FELL


def test_a_watch_whose_last_listing_does_not_arrive_in_time_reads_everything(tmp_path, monkeypatch):
    monkeypatch.setattr(stored_listing, "LOAD_SECONDS", 0.01)
    head = record_of(b"an index")
    context = Mock(want=lambda _: asyncio.Event().wait())
    context.core.streams.whole.return_value = [head]
    context.blobstore.open_blob.return_value = None

    async def load():
        context.loop = asyncio.get_running_loop()
        return await stored_listing.load_listing(context, Registration("run", str(tmp_path)), head)

    assert not asyncio.run(load()).files
    assert context.report.called


def test_a_share_waits_for_its_writer_and_is_ready_later_among_a_thousand_unfinished_ones():
    unshared = watched._UnsharedSaves()
    files = SimpleNamespace(mark=1, mtime_ns=time.time_ns())
    rested = SimpleNamespace(mark=2, mtime_ns=files.mtime_ns - 3600 * 10**9)
    for _ in range(2):
        for step in range(watched.UNFINISHED_MAX + 1):
            unshared.observe(f"step-{step}", rested)
        assert unshared.observe("written", files) < 3600 <= unshared.observe("rested", rested)
        assert "rested" in unshared.first_seen_ns


def test_a_restarted_agent_counts_only_the_remembered_directories_as_shared(tmp_path, monkeypatch):
    monkeypatch.setattr(registry, "DIRECTORIES_MAX", 2)
    folders = [str(write(tmp_path / f"step-{step}/shard").parent) for step in range(3)]
    context = Mock(directory=tmp_path, in_thread=asyncio.to_thread)
    context.ingestor.folders.shared = {}

    async def share_and_restart():
        shares = registry.Shares(context)
        for folder in folders:
            await shares.add(folder, registry.Shared("watch/run/step"))
        context.ingestor.folders.shared.clear()
        await registry.Shares(context).start()

    asyncio.run(share_and_restart())
    assert list(context.ingestor.folders.shared) == folders[1:]


@pytest.mark.costly
def test_no_secret_is_stored_among_more_than_are_named(run):
    for number in range(scan.SECRETS_MAX + 1):
        write(run.top / f"host-{number}/.env", b"TOKEN=1")
    write(run.top / "model.chk", NEW)
    assert not run.update(ended=True).pending
    assert run.files() == {"model.chk": NEW}


@pytest.mark.costly
def test_more_continuous_files_than_have_hashes_in_memory_are_restored_as_they_are(run):
    files = {f"frames-{number}.dcd": b"%d" % number + OLD for number in range(continuous.FILES_MAX + 1)}
    record_unclosed(str(run.top), [write(run.top / path, data).name for path, data in files.items()], Mark.CONTINUOUS)
    run.update(ended=True)
    with ExitStack() as stack:
        for path, data in files.items():
            files[path] = b"head" + data[4:] + b"frame"
            stack.enter_context((run.top / path).open("r+b", buffering=0)).write(files[path])
        run.update(ended=True)
    assert run.files() == files


@pytest.mark.parametrize(("extra_bytes", "differing"), [(100, []), (UNFINISHED_LINE_BYTES + 1, ["rows.csv"])])
def test_the_verifier_excuses_only_a_short_unfinished_line(run, extra_bytes, differing):
    with write(run.top / "rows.csv", b"a,b\n1,2\n").open("ab", buffering=0) as file:
        run.update(ended=True)
        file.write(b"3" * extra_bytes)
        comparison = Comparison(str(run.top), run.listing, time.time_ns() + 10**10, 0, (), {}, math.inf)
        assert list(comparison.differences()) == differing


def test_pending_files_beyond_those_that_are_named_still_make_the_node_unsafe():
    why = Reason(Code.PERMISSION_DENIED, "cannot be read")
    pending = dict.fromkeys((f"cache/{number}" for number in range(service.GROUPS_MAX)), why) | {"model.pt": why}
    watch = Mock(registration=Registration("run", "/outputs"))
    groups = service.Watches.groups(Mock(registry=Mock(damage=None)), [(watch, pending)])
    assert [group.example for group in groups if "/cache/" not in group.example] == ["/outputs"]
