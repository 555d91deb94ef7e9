"""Saves that exceed the limits on files, checkpoints, bytes and time. The limits have their real values."""

import math
import os
import shutil
import time
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from node.agent.verifier.directory import NEWEST_FILES, Comparison
from node.capture.watch import saves
from node.capture.watch.events import HINTS_MAX, EventHints
from node.capture.watch.parts import UNCONFIRMED_MAX
from node.capture.watch.run_reader import SMALL_FILES_MAX
from node.commands.restore.interrupted import interrupted_save
from node.ingest.files.pacing import BUSY_SECONDS, INCOMPLETE_SECONDS
from node.saves.inspection import RECENT_NS
from node.saves.unclosed import PAUSE_SECONDS, Mark, record_unclosed
from protocol.runs.local_files import Attempt
from storage.portable.headers import SIZE_MAX
from storage.snapshots.index import CHECKPOINTS_MAX
from storage.snapshots.packs import PACKED_BYTES_MAX
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import safetensors, save_checkpoint, write
from tests.support.known_faults import known_fault
from tests.support.programs.checkpoints import saved

RANKS = saves.FILES_MAX + 24


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr("node.capture.watch.snapshotter.UPDATE_SECONDS", 3600)  # the machine may be busy
    return Run(tmp_path)


def shards(folder, content, ranks=RANKS):
    return {f"{folder}/model_rank_{rank}.chk": content for rank in range(ranks)}


def write_all(run, files):
    for path, content in files.items():
        write(run.top / path, content)


def files_in(top):
    return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


def under_own_names(run):
    return {path: content for path, content in run.files().items() if "~incomplete" not in path}


@pytest.mark.costly
def test_a_kill_mixes_no_shards_of_two_saves_that_overwrite_each_other(run):
    old = shards("out", OLD)
    run.saved_earlier(*old)
    write_all(run, shards("out", NEW))
    write(run.top / "out/model_rank_7.chk", NEW[:100])
    run.mark("out/model_rank_7.chk", Mark.UNCLOSED)
    run.update(ended=True)
    assert under_own_names(run) == old
    # On the same disk. The flush's response names too few of these paths to record them all as unclosed.
    assert set(interrupted_save(str(run.top), run.listing, None, Attempt(0, 2**63))) == old.keys()


@pytest.mark.costly
@pytest.mark.parametrize("name", ["global_step_{}/", "round{}/", "step{}_"])
def test_a_save_that_lacks_its_last_shard_does_not_get_its_own_name(run, name):
    old, new = ([f"{name.format(step)}model_rank_{rank}.chk" for rank in range(RANKS)] for step in (1, 2))
    run.saved_earlier(*old)
    *cut, last = new
    write_all(run, dict.fromkeys(cut, NEW))
    record_unclosed(str(run.top), cut, Mark.LAST)
    run.update(ended=True)
    assert run.paths().isdisjoint(new)
    write(run.top / last, NEW)
    record_unclosed(str(run.top), cut, Mark.ORDINARY)
    assert not run.update(ended=True).pending
    assert run.files() == dict.fromkeys(old, OLD) | dict.fromkeys(new, NEW)


@pytest.mark.costly
@pytest.mark.parametrize("name", ["round{}/item{}.bin", "round{}/model_rank_{}.chk"])
def test_the_finished_items_of_a_large_round_keep_their_names_after_an_abort(run, name):
    began = time.time() - 2 * RANKS
    for item in range(RANKS + 50):
        os.utime(write(run.top / name.format(1, item), OLD), (0, began + 1.5 * item))
    assert not run.update(ended=True).pending
    finished = [name.format(2, item) for item in range(RANKS)]
    write_all(run, dict.fromkeys(finished, NEW))
    record_unclosed(str(run.top), finished[-5:], Mark.LAST)
    run.update(ended=True)
    assert run.paths() >= set(finished)


def save_pretrained(folder, weights):
    write(folder / "config.json", "{}")
    write(folder / "model.safetensors", weights)


def abandon(folder):
    for path in (*folder.iterdir(), folder):
        os.utime(path, (2000, 2000))


@pytest.mark.costly
@pytest.mark.parametrize("later", ["step-{}/model.pt", "step-9-rank-{}.pt"])
def test_the_oldest_of_hundreds_of_checkpoints_keeps_its_whole_version(run, later):
    best = {"best/config.json": b"{}", "best/model.safetensors": safetensors(OLD), "best.pt": saved(1)}
    for path, content in best.items():
        os.utime(write(run.top / path, content), (1000, 1000))
    write_all(run, {later.format(number): saved(2) for number in range(CHECKPOINTS_MAX + 10)})
    run.snapshot()
    whole = run.files()
    assert best.items() <= whole.items()
    shutil.rmtree(run.top / "best")
    (run.top / "best").mkdir()
    os.utime(write(run.top / "best.pt", b""), (2000, 2000))
    run.snapshot()
    assert under_own_names(run) == whole
    save_pretrained(run.top / "best", safetensors(NEW)[:-1])
    abandon(run.top / "best")
    run.snapshot()
    assert under_own_names(run) == whole


@pytest.fixture
def skip(monkeypatch):
    """Advance the clocks, and age the files by as much."""
    skipped = [0.0]
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + skipped[0])

    def advance(folder, seconds):
        skipped[0] += seconds
        for path in (*folder.rglob("*"), folder):
            os.utime(path, ns=(0, path.stat().st_mtime_ns - int(seconds * 1e9)))

    return advance


@pytest.mark.costly
@pytest.mark.parametrize(
    ("name", "ranks", "gap_seconds", "is_faulty"),
    [
        ("step_{}/model_{}.chk", 12, 0.8 * PAUSE_SECONDS, False),
        ("step_{}/model_{}.chk", 2, 2 * PAUSE_SECONDS, True),
        ("step_{}/{}.dat", 8, 0.8 * PAUSE_SECONDS, False),  # longer than BUSY_SECONDS
    ],
)
def test_a_slow_save_gets_its_own_name_only_with_its_last_file(run, skip, name, ranks, gap_seconds, is_faulty):
    old = {name.format(1, rank): OLD for rank in range(ranks)}
    new = {name.format(2, rank): NEW for rank in range(ranks)}
    run.saved_earlier(*old)
    *earlier, last = new
    for path in earlier:
        write(run.top / path, NEW)
        run.update()
        skip(run.top / "step_2", gap_seconds)
        run.update()
    with known_fault("A slow save is restored in part") if is_faulty else nullcontext():
        assert under_own_names(run) == old
    write(run.top / last, NEW)
    assert not run.update(ended=True).pending
    assert run.files() == old | new


@pytest.mark.parametrize("is_aborted", [False, True])
@pytest.mark.parametrize("names", [("step_{}/model.chk", "step_{}/optimizer.chk"), ("dqn_{}.bin", "xqzv_{}.bin")])
def test_a_save_may_pause_as_long_as_the_save_before_it_did(run, names, is_aborted):
    gap_seconds = 6 * PAUSE_SECONDS
    old = {name.format(1): OLD for name in names}
    for position, path in enumerate(old):
        os.utime(write(run.top / path, OLD), (0, time.time() - 3600 + position * gap_seconds))
    run.update()
    first = names[0].format(2)
    write(run.top / first, NEW)
    run.update()
    os.utime(run.top / first, (0, time.time() - gap_seconds))
    if is_aborted:
        record_unclosed(str(run.top), [first], Mark.PAUSED, gap_seconds)
    run.update(ended=is_aborted)
    assert under_own_names(run) == old
    os.utime(run.top / first, (0, time.time() - 3 * gap_seconds))
    record_unclosed(str(run.top), [first], Mark.PAUSED, 3 * gap_seconds)
    run.update(ended=is_aborted)
    assert under_own_names(run) == old | {first: NEW}


def test_a_framework_may_pause_for_minutes_within_a_save(run, skip):
    save_checkpoint(run.top, 1)
    run.update(ended=True)
    old = run.files()
    folder = save_checkpoint(run.top, 2, finish=False)
    run.update()
    skip(folder, 0.9 * INCOMPLETE_SECONDS)
    run.update()
    assert under_own_names(run) == old
    skip(folder, INCOMPLETE_SECONDS)
    run.update()
    assert under_own_names(run) == old
    save_checkpoint(run.top, 2)
    assert not run.update(ended=True).pending
    assert run.files() == files_in(run.top)


@pytest.mark.costly
@pytest.mark.parametrize("stalled_seconds", [BUSY_SECONDS + RECENT_NS / 1e9, 2 * INCOMPLETE_SECONDS])
@pytest.mark.parametrize("name", ["step_{}", "last", "round{}"])
def test_a_rank_that_stalls_for_minutes_holds_back_its_directory(run, skip, stalled_seconds, name):
    old = shards(name.format(1), OLD, 2)
    run.saved_earlier(*old)
    new = shards(name.format(2), NEW, 2)
    slow, fast = new
    with write(run.top / slow, NEW[:100]).open("ab", buffering=0) as file:
        run.update()
        skip(run.top / name.format(2), stalled_seconds)
        write(run.top / fast, NEW)
        run.update()
        is_faulty = stalled_seconds > INCOMPLETE_SECONDS and name == "last"
        with known_fault("A slow save is restored in part") if is_faulty else nullcontext():
            assert under_own_names(run) == old
        file.write(NEW[100:])
    assert not run.update(ended=True).pending
    assert run.files() == old | new


@pytest.mark.costly
def test_the_ranks_of_a_save_may_exceed_the_limits_on_packs_rows_and_small_files(run):
    """The counters are overwritten with each save. Each large shard is a part of its own."""
    for step in (1, 2):
        write_all(run, {f"rng-{rank}.chk": b"%d" % step for rank in range(SMALL_FILES_MAX + 1)})
        for rank in range(UNCONFIRMED_MAX + 1):
            write(run.top / f"step-{step}/model-{rank}.chk", bytes([step, rank]) * (PACKED_BYTES_MAX // 2 + 1))
        assert not run.update(ended=True).pending
    assert run.files() == files_in(run.top)


def test_a_save_is_found_among_the_events_of_thousands_of_directories(run):
    run.saved_earlier("last/model.chk")
    write(run.top / "last/model.chk", NEW)
    others = [(f"samples-{number}/1.png", False) for number in range(HINTS_MAX + 1)]
    queue = [[("last/model.chk", False), *others]]
    events = EventHints(Mock(wait=lambda _: queue.pop(0) if queue else []), run.snapshotter.rechecks)
    events.hints = {}
    events.read_all()
    run.snapshot(events.hints)
    assert run.files() == {"last/model.chk": NEW}


def test_a_save_with_long_paths_is_restored_and_a_cut_one_does_not_replace_it(run):
    path = "/".join(["a" * 200] * 10 + ["m" * 240 + ".chk"])
    run.saved_earlier(path)
    write(run.top / path, NEW[:100])
    run.mark(path, Mark.UNCLOSED)
    run.update(ended=True)
    assert run.files() == {path: OLD, f"{path}~incomplete": NEW[:100]}


@pytest.mark.costly
def test_the_verifier_finds_a_changed_file_that_is_older_than_those_it_reads_anyway(run):
    run.saved_earlier("last/model.chk")
    os.utime(write(run.top / "last/model.chk", NEW), (1000, 1000))
    run.snapshot({})  # it misses that write, and lets the clock tick
    write_all(run, shards("step-2", NEW, NEWEST_FILES))
    run.snapshot({"step-2": True})
    comparison = Comparison(str(run.top), run.listing, time.time_ns() + 10**10, 0, (), {}, math.inf)
    assert list(comparison.differences()) == ["last/model.chk"]


def test_data_beyond_the_offsets_of_32_bits_and_of_a_tar_header_is_restored(run, tmp_path):
    offsets = [0, (4 << 30) - 100, SIZE_MAX]
    with (run.top / "buffer.dat").open("wb") as file:
        for offset in offsets:
            os.pwrite(file.fileno(), NEW, offset)
    assert not run.update(ended=True).pending
    run.restore(tmp_path / "restored")
    with (tmp_path / "restored/buffer.dat").open("rb") as file:
        assert os.fstat(file.fileno()).st_size == SIZE_MAX + len(NEW)
        assert [os.pread(file.fileno(), len(NEW), offset) for offset in offsets] == [NEW] * 3
