"""Tests that each snapshot of a run is one moment, and that a wrong guess about a save loses nothing."""

import os
import random
import shutil
import sqlite3
import time
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import count, islice
from string import ascii_lowercase
from unittest.mock import Mock

import pytest

from node.capture.watch import continuous, deltas, pacing, snapshotter
from node.capture.watch.content import store_tail
from node.capture.watch.settings import Settings
from node.capture.watch.snapshotter import store_no_share
from node.commands.restore.interrupted import interrupted_save
from node.saves.checkpoints import checkpoints_in
from node.saves.unclosed import PAUSE_SECONDS, Mark
from protocol.runs.local_files import Attempt
from storage.blobstore.mappings import CLOCK_REALTIME_COARSE
from storage.errors import NoSpaceError
from tests.support.components.run_snapshots import NEW, OLD, Run
from tests.support.disks.trees import save_checkpoint, write
from tests.support.programs.checkpoints import saved

LINE = b"x" * 50 + b"\n"
HAND_WRITTEN = ("pytorch_model.bin", "training_args.bin", "optimizer.pt")


@pytest.fixture
def run(tmp_path):
    return Run(tmp_path)


def test_the_files_of_an_overwritten_save_change_together(run):
    run.saved_earlier("actor.xyz", "critic.xyz")
    write(run.top / "actor.xyz", NEW)
    write(run.top / "game-1.sgf", b"unrelated")
    with (run.top / "critic.xyz").open("wb", buffering=0) as file:
        file.write(NEW)
        assert set(run.update().pending) == {"actor.xyz", "critic.xyz"}
        assert run.files() == {"actor.xyz": OLD, "critic.xyz": OLD, "game-1.sgf": b"unrelated"}
    assert not run.update().pending
    assert run.files() == {"actor.xyz": NEW, "critic.xyz": NEW, "game-1.sgf": b"unrelated"}


@pytest.mark.parametrize("torn", ["game_7.sgf", "curve.png", "other/best.chk"])
def test_a_torn_file_does_not_undo_an_unrelated_save(run, torn):
    run.saved_earlier("state.chk", "curve.png", "other/best.chk")
    write(run.top / "state.chk", NEW)
    write(run.top / torn, b"half")
    run.mark(torn, Mark.UNCLOSED)
    assert set(run.update(ended=True).pending) == {torn}
    assert run.files()["state.chk"] == NEW


def test_a_suspect_save_is_kept_beside_its_predecessor(run):
    run.saved_earlier("state.chk")
    write(run.top / "state.chk", NEW * 2)
    run.mark("state.chk", Mark.SUSPECT)
    run.update(ended=True)
    assert run.files() == {"state.chk": OLD, "state.chk~incomplete": NEW * 2}
    run.mark("state.chk", Mark.ORDINARY)
    run.update(ended=True)
    assert run.files() == {"state.chk": NEW * 2}


def test_a_counter_goes_back_with_its_interrupted_save(run):
    write(run.top / "step.txt", b"9")
    run.saved_earlier("state.chk")
    write(run.top / "step.txt", b"10")
    write(run.top / "state.chk", b"half")
    run.mark("state.chk", Mark.UNCLOSED)
    run.update(ended=True)
    assert run.files() == {
        "state.chk": OLD,
        "step.txt": b"9",
        "step.txt~incomplete": b"10",
        "state.chk~incomplete": b"half",
    }


@pytest.mark.parametrize("separator", ["/", "_"])
def test_a_file_that_only_some_saves_have_is_not_awaited(run, separator):
    run.saved_earlier(f"step4{separator}model.chk", f"step5{separator}model.chk", f"step5{separator}ema.chk")
    write(run.top / f"step6{separator}model.chk", NEW)
    assert not run.update().pending


def test_saves_that_replace_each_other_quickly_share_one_wait(run, monkeypatch):
    run.saved_earlier("step_0/state.chk", "step_0/config.yaml")
    began = time.monotonic()
    for step in range(1, 4):
        monkeypatch.setattr(time, "monotonic", lambda step=step: began + step * 0.6 * PAUSE_SECONDS)
        write(run.top / f"step_{step}/state.chk", NEW)
        shutil.rmtree(run.top / f"step_{step - 1}")
        run.update()
    assert run.files() == {"step_3/state.chk": NEW}


@pytest.mark.parametrize("ending", ["none", "orderly", "exception"])
def test_a_shorter_save_counts_unless_an_exception_follows_it(run, ending):
    run.saved_earlier("state.chk")
    path = write(run.top / "state.chk", NEW[:2000])
    assert set(run.update().pending) == {"state.chk"}
    expected = {"state.chk": NEW[:2000]}
    if ending == "none":
        os.utime(path, (0, time.time() - PAUSE_SECONDS))
    if ending == "exception":
        run.mark("state.chk", Mark.UNWOUND)
        expected = {"state.chk": OLD, "state.chk~incomplete": NEW[:2000]}
    run.update(ended=ending != "none")
    assert run.files() == expected


@pytest.mark.parametrize("name", ["round", "epoch_"])
def test_a_directory_with_fewer_files_is_kept_beside_its_predecessor_after_an_abort(run, name):
    run.saved_earlier(f"{name}1/a", f"{name}1/b")
    write(run.top / f"{name}2/a", NEW)
    run.mark(f"{name}2/a", Mark.LAST)
    for _ in range(2):
        assert set(run.update(ended=True).pending) == {f"{name}2"}
        assert run.files() == {f"{name}1/a": OLD, f"{name}1/b": OLD, f"{name}2~incomplete/a": NEW}


def test_saves_that_alternate_between_two_files_do_not_wait_for_each_other(run):
    run.saved_earlier("state_a.chk")
    os.utime(write(run.top / "state_b.chk", OLD), (2000, 2000))
    run.update()
    os.utime(write(run.top / "state_a.chk", NEW), (3000, 3000))
    run.mark("state_a.chk", Mark.LAST)
    assert not run.update(ended=True).pending


def test_the_directory_of_a_new_training_is_not_compared_with_that_of_the_last(run):
    run.saved_earlier("version_0/state_1.chk", "version_0/state_2.chk")
    write(run.top / "version_1/state_3.chk", NEW)
    run.mark("version_1/state_3.chk", Mark.LAST)
    assert not run.update(ended=True).pending


@pytest.mark.parametrize(
    ("steps", "globs", "is_offered"), [(1, (), False), (2, (), True), (1, ("checkpoint-*",), True)]
)
def test_hand_written_checkpoints_with_the_trainers_names_are_stored(run, steps, globs, is_offered):
    paths = [f"checkpoint-{step + 1}/{name}" for step in range(steps) for name in HAND_WRITTEN]
    for path in paths:
        write(run.top / path, saved(1))
        run.mark(path, Mark.LAST)
    assert not run.update(ended=True, globs=globs).pending
    assert run.files().keys() == set(paths)
    assert [found.whole for found in checkpoints_in(run.top, globs)] == [True] * steps * is_offered


def test_a_directory_that_a_framework_rule_refuses_is_kept_if_the_command_went_on(run):
    write(run.top / "checkpoint-1/trainer_state.json", b'{"global_step": 500}')
    run.update(ended=True)
    assert run.files() == {"checkpoint-1~incomplete/trainer_state.json": b'{"global_step": 500}'}


@pytest.mark.parametrize("name", ["frames.dcd", "logs/loss.csv"])
@pytest.mark.parametrize("save", ["state.chk", "step-1/state.chk"])
def test_an_open_file_is_read_with_a_save_although_it_is_not_due(run, name, save):
    with write(run.top / name, b"\0\n").open("ab", buffering=0) as file:
        run.mark(name, Mark.CONTINUOUS)
        run.update()
        file.write(b"2\n")
        run.update()
        assert run.files() == {name: b"\0\n"}
        write(run.top / save, NEW)
        run.update()
        assert run.files() == {name: b"\0\n2\n", save: NEW}


def append(path):
    with path.open("ab") as file:
        file.write(LINE)


@pytest.mark.parametrize("note", ["done.txt", "item.done", "item/"])
def test_any_snapshot_has_the_tail_of_a_log_that_was_opened_without_an_event(run, note):
    results = write(run.top / "out/results.jsonl", LINE)
    run.update()
    with results.open("ab", buffering=0) as file:
        for lines in (2, 3):
            file.write(LINE)
            path = run.top / f"{lines}{note}"
            path.mkdir() if note.endswith("/") else write(path, LINE)
            run.snapshot({"": False}, settings=Settings(0, 3600, 0, is_supervised=True, is_attempt=True))
            assert run.files()["out/results.jsonl"] == LINE * lines


@pytest.mark.parametrize("has_item_files", [False, True])
def test_files_that_grow_during_an_update_are_stored_as_they_were_at_one_moment(run, monkeypatch, has_item_files):
    logs = [write(run.top / name, LINE) for name in ("a.jsonl", "b.txt")]
    run.update()

    def do_item():
        if has_item_files:
            write(run.top / f"{logs[0].stat().st_size}.png", NEW)
        for log in logs:
            append(log)

    monkeypatch.setattr("node.capture.watch.content.store_tail", lambda *arguments: do_item() or store_tail(*arguments))
    do_item()
    run.update()
    files = run.files()
    assert files.pop("a.jsonl") == files.pop("b.txt") == LINE * 2
    assert len(files) == has_item_files


@pytest.mark.parametrize("result", ["png", "npy"])  # only the second may be a save
@pytest.mark.parametrize("note", ["queue", "marker", "empty marker", "named marker", "counter"])
@pytest.mark.parametrize("events", ["complete", "overflow", "none", "network"])
def test_an_item_that_is_done_during_a_scan_has_its_file(run, monkeypatch, note, events, result):
    run.snapshotter.rechecks.has_events = events in ("complete", "overflow")
    run.snapshotter.capture.moment.has_other_clock = events == "network"
    run.saved_earlier("a/first.png", "z/position", *(f"z/{item}.queue" for item in range(9)))
    items = list(range(9))

    def do_item(folder):
        if folder != "z" or not items:
            return
        item = items.pop(0)
        write(run.top / f"a/{item}.{result}", NEW)
        if note == "queue":
            (run.top / f"z/{item}.queue").unlink()
        elif note == "empty marker":
            write(run.top / f"z/{item}.marker", b"")
        elif note == "named marker":
            write(run.top / f"z/{ascii_lowercase[item]}.marker", b"")
        else:
            write(run.top / ("z/position" if note == "counter" else f"z/{item}.marker"), bytes([item]) * len(OLD))
        for path in {"complete": [f"a/{item}.{result}", "z/position"], "overflow": [""]}.get(events, []):
            run.snapshotter.rechecks.note_event(path)
        time.sleep(0.02)  # a tick of the clock

    monkeypatch.setattr(run.snapshotter.scanner, "_entering", do_item)
    hints = None if events == "complete" else {"a": False, "z": False}  # these are scanned in this order
    run.snapshot(hints, settings=Settings(0, 3600, 0, is_supervised=True, is_attempt=True))
    files = run.files()
    done = [item for item in range(9) if f"z/{item}.queue" not in files or f"z/{item}.marker" in files]
    done += [item for item in range(9) if f"z/{ascii_lowercase[item]}.marker" in files]
    last = files["z/position"][0] if note == "counter" else max(done)
    assert f"a/{last}.{result}" in files


def test_the_final_flush_scans_a_network_file_system_once(run):
    run.snapshotter.rechecks.has_events = False
    run.snapshotter.capture.moment.has_other_clock = True
    write(run.top / "out/1.png", NEW)
    run.snapshotter.capture.moment.repeat = lambda live: pytest.fail("it scans again")
    run.snapshot(settings=Settings(0, 0, 0, urgent=True, is_attempt=True))
    assert "out/1.png" in run.files()


def test_a_polled_log_names_no_file_that_a_directory_without_events_hides(run):
    run.saved_earlier("done.log", "out/first.png")
    run.snapshotter.rechecks.has_events = False
    write(run.top / "out/second.png", NEW)
    append(run.top / "done.log")
    run.snapshot({"": False}, settings=Settings(0, 0, 0, is_supervised=True, is_attempt=True))
    assert "out/second.png" in run.files()


@pytest.mark.parametrize("has_events", [False, True])
def test_a_job_that_writes_faster_than_the_agent_reads_gets_complete_snapshots(run, monkeypatch, has_events):
    run.snapshotter.rechecks.has_events = has_events
    log = write(run.top / "done.log", b"")
    capture = run.snapshotter.capture
    read = capture.read
    numbers = count()

    def do_items():
        for number in islice(numbers, 2):
            write(run.top / f"out/{number}.png", NEW)
            run.snapshotter.rechecks.note_event(f"out/{number}.png")
            with log.open("a") as file:
                print(f"out/{number}.png", file=file)

    do_items()
    monkeypatch.setattr(snapshotter, "UPDATE_SECONDS", -1)
    monkeypatch.setattr(snapshotter, "SCAN_FACTOR", -1)
    monkeypatch.setattr(capture, "read", lambda *arguments, **options: do_items() or read(*arguments, **options))
    done = []
    for _ in range(2):
        assert not run.snapshot(settings=Settings(0, 0, 0, is_supervised=True, is_attempt=True)).partial
        files = run.files()
        assert len(files["done.log"].split()) > len(done)
        done = files["done.log"].decode().split()
        assert files.keys() >= set(done)


@pytest.mark.parametrize("save", ["last.pt", "dqn_900.pt", "qzv_9/wk.pt", "checkpoint-9/wk.pt"])
@pytest.mark.parametrize("cached", ["cache/{}.bin", "zz/a{}.xyz"])
def test_a_flush_stores_the_last_save_before_a_cache_that_takes_long_to_read(run, monkeypatch, save, cached):
    cache = {cached.format(number) for number in range(10, 20)}
    for path in cache:
        write(run.top / path, OLD)
    capture = run.snapshotter.capture
    read = capture.read
    monotonic = time.monotonic
    reads = []

    def read_slowly(folder_fd, path, *arguments, **options):
        reads.append(path)
        if len(reads) == 1:  # the notice arrives, and the command saves and exits
            write(run.top / save, NEW)
        return read(folder_fd, path, *arguments, **options)

    monkeypatch.setattr(capture, "read", read_slowly)
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 0.6 * snapshotter.UPDATE_SECONDS * len(reads))
    monkeypatch.setattr(snapshotter, "SCAN_FACTOR", 0)
    running = Settings(0, 0, 0, is_run_waiting=lambda: bool(reads), is_supervised=True, is_attempt=True)
    flush = replace(running, urgent=True, is_supervised=False)
    assert run.snapshot(settings=running).partial
    update = run.snapshot(settings=flush)
    assert update.partial
    assert update.pending  # so the run is not safe
    assert run.files()[save] == NEW
    assert len(reads) <= 4
    assert not all(run.snapshot(settings=flush).partial for _ in cache)
    assert run.paths() == {save, *cache}


def test_an_update_that_reads_nothing_does_not_complete_a_partial_snapshot(run, monkeypatch):
    write(run.top / "out/1.png", NEW)
    with monkeypatch.context() as patch:
        patch.setattr(run.snapshotter.parts, "flush", Mock(side_effect=NoSpaceError("the disk is full")))
        assert run.update().partial
    settings = Settings(0, 0, 0, is_supervised=True, is_attempt=True)
    assert run.snapshotter.update(run.snapshotter.rescans(), settings, only_for_checkpoints=True).partial
    assert not run.update().partial


@pytest.mark.costly
def test_a_busy_counter_does_not_let_a_log_get_ahead_of_a_database(run, monkeypatch):
    capture = run.snapshotter.capture
    items = []

    def do_item():
        items.append(f"out/{len(items)}.png")
        database.execute(f"PRAGMA user_version={len(items)}")
        write(run.top / items[-1], NEW)
        run.snapshotter.rechecks.note_event(items[-1])
        append(run.top / "done.log")
        write(run.top / "position", NEW * len(items))
        time.sleep(0.02)  # a tick of the clock

    def before(step):
        return lambda *arguments, **options: do_item() or step(*arguments, **options)

    with closing(sqlite3.connect(run.top / "results.db", isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        do_item()
        run.update()
        monkeypatch.setattr(capture, "read", before(capture.read))
        monkeypatch.setattr(capture.moment, "repeat", before(capture.moment.repeat))
        do_item()
        run.snapshot(settings=Settings(0, 0, 0, is_supervised=True, is_attempt=True))
    files = run.files()
    assert int.from_bytes(files["results.db"][60:64]) >= files["done.log"].count(LINE) > 1
    assert files["done.log"].count(LINE) >= len(files["position"]) / len(NEW) > 1


@pytest.mark.parametrize(("name", "stays_open"), [("step.txt", False), ("position", False), ("state.json", True)])
def test_a_counter_that_is_rewritten_before_each_read_advances_with_its_save(run, monkeypatch, name, stays_open):
    counter = write(run.top / name, b"0")
    run.saved_earlier("state.chk")
    read = run.snapshotter.capture.read
    for step in (b"1", b"2", b"3"):
        with monkeypatch.context() as patch, ExitStack() as stack:

            def rewrite_and_read(*arguments, stack=stack, **options):
                time.sleep(0.02)  # a tick of the clock
                write(counter, b"later")
                if stays_open:
                    stack.enter_context(counter.open("ab"))
                return read(*arguments, **options)

            write(run.top / "state.chk", step * len(OLD))
            write(counter, step)
            patch.setattr(run.snapshotter.capture, "read", rewrite_and_read)
            patch.setattr(run.snapshotter.rechecks, "has_unlisted_writes", lambda: False)
            run.update()
        assert run.files() == {name: step, "state.chk": step * len(OLD)}


@pytest.mark.parametrize("is_urgent", [False, True])
@pytest.mark.parametrize("mode", ["WAL", "DELETE"])
@pytest.mark.parametrize("name", ["a/{}.png", "a/{}.pt", "a/items.log"])
def test_a_database_has_the_same_items_as_the_files(run, monkeypatch, name, mode, is_urgent):
    """Either may have the results, and the other the notes that they are done."""
    items = []

    def do_item():
        path = name.format(len(items))
        items.append(path)
        write(run.top / path, LINE * len(items) if path == name else saved(1))
        run.snapshotter.rechecks.note_event(path)
        database.execute(f"PRAGMA user_version={len(items)}")

    def with_item(step):
        def wrapped(*arguments):
            returned = step(*arguments)
            do_item()
            return returned

        return wrapped

    with closing(sqlite3.connect(run.top / "done.db", isolation_level=None)) as database:
        database.execute(f"PRAGMA journal_mode={mode}")
        do_item()
        run.update()
        for owner, step in ((run.snapshotter.scanner, "scan"), (run.snapshotter.capture.databases, "store")):
            monkeypatch.setattr(owner, step, with_item(getattr(owner, step)))
        do_item()
        update = run.snapshot(settings=Settings(0, 0, 0, urgent=is_urgent, is_supervised=True, is_attempt=True))
    files = run.files()
    user_version = int.from_bytes(files.pop("done.db")[60:64])
    assert user_version == (files[name].count(LINE) if name in files else len(files)) > 1
    assert not (is_urgent and update.pending)


def test_a_database_that_was_copied_before_it_had_a_wal_accompanies_a_save(run):
    with closing(sqlite3.connect(run.top / "games.db", isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        run.update()
        database.execute("PRAGMA user_version=1")
        write(run.top / "state.chk", NEW)
        run.update()
    files = run.files()
    assert files["state.chk"] == NEW
    assert int.from_bytes(files["games.db"][60:64]) == 1


def test_a_counter_that_changes_during_the_first_pass_is_read_by_the_second(run, monkeypatch):
    run.saved_earlier("position")
    write(run.top / "position", NEW)
    capture = run.snapshotter.capture

    def before(step, item):
        def wrapped(*arguments, **options):
            if not (run.top / f"{item}.png").exists():
                write(run.top / f"{item}.png", NEW)
                run.snapshotter.rechecks.note_event(f"{item}.png")
                write(run.top / "position", NEW * item)
                written_ns = time.time_ns()
                while time.clock_gettime_ns(CLOCK_REALTIME_COARSE) <= written_ns:
                    time.sleep(0.001)
            return step(*arguments, **options)

        return wrapped

    monkeypatch.setattr(capture, "read", before(capture.read, 2))
    monkeypatch.setattr(capture.moment, "repeat", before(capture.moment.repeat, 3))
    run.update()
    assert len(run.files()["position"]) == 3 * len(NEW)


def test_a_save_from_after_the_moment_keeps_its_small_file(run, monkeypatch):
    run.saved_earlier("train.log", "state-1.chk", "meta-1.json")
    append(run.top / "train.log")
    save = {"state-2.chk": NEW, "meta-2.json": b"{}"}
    with monkeypatch.context() as patch:
        patch.setattr(run.snapshotter.scanner, "_entering", lambda _: [write(run.top / n, save[n]) for n in save])
        run.update()
    assert len(save.keys() & run.files().keys()) != 1
    run.update()
    assert save.items() <= run.files().items()


def test_a_log_that_is_rewritten_after_the_moment_is_not_cut(run, monkeypatch):
    write(run.top / "table.csv", LINE)
    run.update()
    write(run.top / "table.csv", LINE * 2)
    monkeypatch.setattr(run.snapshotter.rechecks, "read_events", lambda: write(run.top / "table.csv", NEW))
    run.update()
    assert run.files() == {"table.csv": NEW}


def test_a_large_log_delays_other_files_but_no_save(run, monkeypatch):
    monkeypatch.setattr(pacing, "EARLY_BYTES_MAX", len(LINE))
    with write(run.top / "results.jsonl", LINE).open("ab", buffering=0) as file:
        run.update()
        file.write(LINE)
        write(run.top / "done.txt", LINE)
        assert run.update().pending
        assert run.files() == {"results.jsonl": LINE}
        write(run.top / "state.chk", NEW)
        run.update()
        assert run.files() == {"results.jsonl": LINE * 2, "done.txt": LINE, "state.chk": NEW}


def test_a_new_open_file_accompanies_a_save_before_it_is_recorded_as_continuous(run):
    with write(run.top / "frames.dcd", OLD).open("ab"):
        write(run.top / "state.chk", NEW)
        run.update()
    assert run.files() == {"frames.dcd": OLD, "state.chk": NEW}


@pytest.mark.costly
def test_a_continuous_file_costs_its_change_also_after_a_restore(run):
    path = write(run.top / "frames.dcd", random.Random(0).randbytes(64 * continuous.PAGE_BYTES))
    run.mark("frames.dcd", Mark.CONTINUOUS)
    run.update(ended=True)
    path.chmod(0o600)  # a new stamp, as after a restore
    parts = run.snapshotter.parts
    run.snapshotter = snapshotter.Snapshotter(
        run.access, run.listing, parts, (), lambda _: None, lambda: None, store_no_share, time.time_ns()
    )
    run.update(ended=True)
    with path.open("r+b", buffering=0) as file:
        file.write(b"header")
        file.seek(0, os.SEEK_END)
        file.write(b"frame")
        run.update(ended=True)
    assert run.added_bytes == continuous.PAGE_BYTES + len(b"frame")
    assert run.files() == {"frames.dcd": path.read_bytes()}


@pytest.mark.costly
@pytest.mark.parametrize("seed", range(4))
def test_random_writes_to_a_sparse_file_are_restored_from_a_bounded_number_of_parts(run, monkeypatch, seed):
    monkeypatch.setattr(continuous, "PAGE_BYTES", 8192)
    monkeypatch.setattr(deltas, "EXTENTS_MAX", 64 if seed % 2 else 2048)
    draw = random.Random(seed)
    path = run.top / "buffer"
    with path.open("w+b", buffering=0) as file:
        run.mark("buffer", Mark.CONTINUOUS)
        for _ in range(40):
            os.pwrite(file.fileno(), draw.randbytes(draw.randrange(30_000)), draw.randrange(2 << 20))
            if draw.random() < 0.05:
                file.truncate(draw.randrange(3 << 20))
            run.update(ended=True)
            assert run.files() == {"buffer": path.read_bytes()}
            assert len(run.listing.index.parts) <= deltas.PARTS_MAX


@pytest.mark.parametrize("is_new", [False, True])
def test_a_file_that_was_left_open_long_before_holds_back_only_a_new_directory(run, is_new):
    first, second = ("step5/actor.chk", "step5/critic.chk") if is_new else ("actor.chk", "critic.chk")
    run.saved_earlier("actor.chk", "critic.chk")
    write(run.top / second, NEW)
    with (run.top / first).open("wb", buffering=0) as file:
        file.write(NEW)
        os.utime(file.fileno(), (2000, 2000))
        run.update()
        assert run.files().get(second) == (None if is_new else NEW)
    assert not run.update().pending
    assert run.files()[first] == run.files()[second] == NEW


@pytest.mark.parametrize("folder", ["", "out/", "latest/"])
@pytest.mark.parametrize("rewritten", [["config.json"], ["config.json", "head.pt"]])
def test_a_failure_keeps_the_files_beside_frozen_weights(run, folder, rewritten):
    old = {"config.json": b'{"layers": 1}', "pytorch_model.bin": saved(1), "head.pt": saved(1)}
    new = {"config.json": b"{}", "head.pt": saved(2)}
    for seconds, (name, content) in enumerate(old.items(), 1000):
        os.utime(write(run.top / folder / name, content), (seconds, seconds))
    assert not run.update().pending
    expected = run.files()
    for name in rewritten:
        expected[folder + name] = write(run.top / folder / name, new[name]).read_bytes()
        run.mark(folder + name, Mark.LAST)
    assert not interrupted_save(str(run.top), run.listing, None, Attempt(0, 2**63))
    assert not run.update(ended=True).pending
    assert run.files() == expected


def test_a_checkpoint_that_is_first_seen_partly_deleted_is_not_whole(run):
    write(save_checkpoint(run.top, 1) / "optimizer.pt", saved(1))
    run.update()
    write(save_checkpoint(run.top, 2) / "optimizer.pt", saved(1)).unlink()
    run.update(ended=True)
    assert "checkpoint-1/optimizer.pt" in run.files()
    assert "checkpoint-2" not in run.listing.index.checkpoints
