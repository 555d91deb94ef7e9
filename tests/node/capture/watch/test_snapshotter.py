"""Tests what a snapshot of a real directory contains, and what it costs."""

import asyncio
import io
import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
import time
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.capture.watch import content, lost_parts
from node.capture.watch.change_reader import ChangeReader, OutOfTime
from node.capture.watch.registry import Registration
from node.capture.watch.scan import OUTDATED
from node.capture.watch.watch import Watch
from node.run.restoring.tidying import tidy_run_directory
from node.saves.checkpoints import checkpoints_in
from node.saves.private_directory import make_private_directory
from protocol.effects import PrivateCopy, Referenced
from protocol.errors import Code
from storage.snapshots.packs import FAN_IN, PACKED_BYTES_MAX
from tests.support.components.net import run
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import contents, safetensors, save_checkpoint, write
from tests.support.programs.checkpoints import saved

LARGE = PACKED_BYTES_MAX + 1


@pytest.fixture
def watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Watched:
    monkeypatch.setattr("node.capture.watch.file_store.TICK_NS", 5_000_000)
    return Watched(tmp_path)


def same_after_restore(watched: Watched, target: Path) -> bool:
    watched.restore(target)
    return contents(target) == contents(watched.top)


def test_links_modes_times_holes_and_odd_names_survive(watched: Watched, tmp_path: Path) -> None:
    top = watched.top
    for name in ("new\nline", os.fsdecode(b"\xff\xfe"), "é" * 120, "-rf", "empty-file"):
        write(top / "odd" / name, name.encode(errors="replace") * (name != "empty-file"))
    os.utime(write(top / "read-only/old", "1969"), ns=(0, -(10**9)))
    (top / "read-only").chmod(0o555)
    (top / "empty").mkdir(0o700)
    (top / "out").symlink_to("/etc")
    (top / "dangling").symlink_to("nothing")
    with open(top / "sparse", "wb") as file:
        file.seek(1 << 20)
        file.write(b"middle")
        file.truncate(3 << 20)
    assert not watched.snapshot().pending
    assert watched.added_bytes < 50_000
    assert watched.snapshotter.outside_links.paths == {"out"}
    assert same_after_restore(watched, tmp_path / "back")
    assert (tmp_path / "back/sparse").stat().st_blocks < 100
    assert (tmp_path / "back/odd").stat().st_mtime_ns == (top / "odd").stat().st_mtime_ns
    with tarfile.open(fileobj=io.BytesIO(watched.parts[watched.added[0].digest])) as pack:
        assert pack.extractfile("read-only/old").read() == b"1969"


@pytest.mark.costly
@pytest.mark.parametrize("name", ["", "data", "data/small", "data/large", "link", "last.pt", "step-5/state.dat"])
def test_a_time_beyond_64_bits_is_clamped(watched: Watched, tmp_path: Path, name: str) -> None:
    for path in ("data/small", "last.pt", "step-5/state.dat"):
        write(watched.top / path)
    write(watched.top / "data/large", os.urandom(LARGE))
    (watched.top / "link").symlink_to("data")
    os.utime(watched.top / name, (1e10, 1e10), follow_symlinks=False)
    assert not watched.snapshot().pending
    places = [part.source.place for part in watched.added if isinstance(part.source, Referenced)]
    assert all(place.mtime_ns < 1 << 63 for place in places)
    assert not watched.snapshotter.scanner.scan({"": True}).folders
    watched.restore(tmp_path / "back")
    assert contents(tmp_path / "back").keys() == contents(watched.top).keys()


def test_exclusions_and_their_changes(watched: Watched) -> None:
    top = watched.top
    hidden = (".git/HEAD", "src/__pycache__/a.pyc", "myenv/pyvenv.cfg", ".env", "keys/id_rsa", "sub/a.tmp", "big/x")
    for path in (*hidden, "a.tmp", ".env.example", "cache/data", "own.pem", "notes-journal", "notes"):
        write(top / path)
    os.mkfifo(top / "pipe")
    write(top / ".sporeignore", b"\xef\xbb\xbf/big/\r\n!own.pem\r\n")
    write(top / "sub/.sporeignore", "*.tmp")
    watched.snapshot()
    rules = {".sporeignore", "sub/.sporeignore"}
    assert watched.paths() == {*rules, "a.tmp", ".env.example", "cache/data", "own.pem", "notes-journal", "notes"}
    assert watched.snapshotter.scanner.secrets == {".env", "keys/id_rsa"}
    write(top / ".sporeignore", "data\nnotes*")
    watched.snapshot({"": False})
    assert watched.paths() == {*rules, "a.tmp", ".env.example", "big/x"}


@pytest.mark.costly
def test_random_changes_cost_little_and_leave_bounded_waste(watched: Watched, tmp_path: Path) -> None:
    chance, top, written, added = Random(1), watched.top, 0, 0
    for number in range(600):
        write(top / f"{number % 6}/{number}", chance.randbytes(2_000))
    watched.snapshot()
    assert not watched.snapshot().pending
    assert (len(watched.indexes), watched.added) == (1, [])
    for _ in range(60):
        numbers = chance.sample(range(700), 12)
        for number in numbers[:10]:
            written += len(write(top / f"{number % 6}/{number}", chance.randbytes(2_000)).read_bytes())
        for number in numbers[10:]:
            (top / f"{number % 6}/{number}").unlink(missing_ok=True)
        watched.snapshot({str(folder): False for folder in range(6)}, urgent=False)
        added += watched.added_bytes
        index = watched.listing.index
        assert len(index.packs) <= 3 * FAN_IN
        assert sum(index.parts[number].size for number in index.packs) < 2.7 * watched.listing.size
    assert added < 5 * written
    assert same_after_restore(watched, tmp_path / "back")


@pytest.mark.costly
def test_an_open_log_costs_its_new_rows_and_a_rewritten_one_is_noticed(watched: Watched, tmp_path: Path) -> None:
    row, added = b'{"loss": 1}' + b" " * 5_000 + b"\n", 0
    with open(watched.top / "metrics.jsonl", "wb", buffering=0) as log:
        log.write(row * 1_000)
        watched.snapshot()
        for _ in range(80):
            log.write(row)
            assert not watched.snapshot().pending
            added += watched.added_bytes
        assert added < 5 * 80 * len(row)
        assert len(watched.listing.get("metrics.jsonl").extents) <= content.APPENDS_MAX
        log.write(b'{"half')
        assert watched.snapshot(urgent=False).pending["metrics.jsonl"].code is Code.QUEUED
        watched.snapshot()
        watched.restore(tmp_path / "back")
        assert (tmp_path / "back/metrics.jsonl").read_bytes() == row * 1_080
        os.pwrite(log.fileno(), b"changed", 2_000_000)
    watched.snapshot()
    assert same_after_restore(watched, tmp_path / "back")


def test_a_file_that_is_open_or_changes_keeps_its_previous_content(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write(watched.top / "table.parquet", "first")
    watched.snapshot()
    first = watched.listing.get("table.parquet")
    with open(path, "wb", buffering=0) as file:
        file.write(b"hal")
        assert watched.snapshot().pending["table.parquet"].code is Code.FILE_IN_USE
    pread = os.pread

    def read_then_write(fd: int, size: int, offset: int) -> bytes:
        piece = pread(fd, size, offset)
        path.write_text("longer than before")
        return piece

    with monkeypatch.context() as patched:
        patched.setattr(os, "pread", read_then_write)
        assert watched.snapshot().pending["table.parquet"].code is Code.FILE_CHANGING
    assert watched.listing.get("table.parquet") == first
    assert not watched.snapshot({}).pending
    assert watched.listing.get("table.parquet").size == 18


def test_a_write_that_restores_size_and_time_is_noticed(watched: Watched, tmp_path: Path) -> None:
    path = write(watched.top / "a", "one")
    before = path.stat()
    watched.snapshot()
    os.utime(write(path, "two"), ns=(before.st_atime_ns, before.st_mtime_ns))
    watched.snapshot()
    assert same_after_restore(watched, tmp_path / "back")


@pytest.mark.costly
def test_databases_are_consistent_while_in_use_and_after_a_crash(watched: Watched, tmp_path: Path) -> None:
    crash = "import sqlite3,os,sys; c=sqlite3.connect(sys.argv[1]); c.executescript(sys.argv[2]); os._exit(0)"
    start = "CREATE TABLE t(x); INSERT INTO t VALUES (1);"
    spill = "PRAGMA cache_size=1; BEGIN; UPDATE t SET x=2; INSERT INTO t VALUES (randomblob(500000));"
    subprocess.run([sys.executable, "-S", "-c", crash, watched.top / "hot.db", start + spill], check=True)
    with closing(sqlite3.connect(watched.top / "live.db")) as live:
        live.executescript(f"PRAGMA journal_mode=WAL; {start}")
        watched.snapshot()
        live.executescript("UPDATE t SET x=3")  # only the WAL changes
        assert not watched.snapshot().pending
    assert watched.paths() == {"hot.db", "live.db"}
    assert (watched.top / "hot.db-journal").exists()
    write(tmp_path / "back/live.db-wal", "of another database")
    assert watched.restore(tmp_path / "back", keep_extra=True).set_aside == ["live.db-wal"]
    for name, value in (("hot.db", 1), ("live.db", 3)):
        with closing(sqlite3.connect(tmp_path / "back" / name)) as copy:
            assert copy.execute("SELECT x FROM t").fetchall() == [(value,)]


def test_a_torn_checkpoint_stays_out_and_the_deleted_one_stays_in(watched: Watched) -> None:
    first = save_checkpoint(watched.top, 1)
    write(watched.top / "latest", "1")
    assert watched.snapshot().saved
    before = {entry for entry in watched.listing.below() if entry.type == "f"}
    shutil.rmtree(first)
    save_checkpoint(watched.top, 2, finish=False)
    write(watched.top / "latest", "2")
    assert watched.snapshot().pending["checkpoint-2"].code is Code.CHECKPOINT_INCOMPLETE
    assert {entry for entry in watched.listing.below() if entry.type == "f"} == before
    assert "checkpoint-2" not in watched.listing.folders
    assert [found[:3] for found in checkpoints_in(watched.top)] == [("checkpoint-2", 2, False)]
    save_checkpoint(watched.top, 2)
    assert watched.snapshot({}, settle_seconds=60).saved  # its marker makes waiting unnecessary
    assert list(watched.listing.index.checkpoints) == ["checkpoint-2"]
    assert {path.partition("/")[0] for path in watched.paths()} == {"checkpoint-2", "latest"}


@pytest.mark.costly
def test_a_checkpoint_that_is_rewritten_in_place_keeps_its_whole_version(watched: Watched, tmp_path: Path) -> None:
    weights = safetensors(os.urandom(LARGE))
    write(watched.top / "last.safetensors", weights)
    write(watched.top / "step-5/state.dat", "old")
    watched.snapshot()
    assert any(isinstance(part.source, Referenced) for part in watched.added)
    whole = contents(watched.top)
    write(watched.top / "last.safetensors", weights[:-1])
    write(watched.top / "step-5/state.dat", "new")
    assert set(watched.snapshot(settle_seconds=60).pending) == {"last.safetensors", "step-5"}
    watched.restore(tmp_path / "back")
    assert contents(tmp_path / "back") == whole
    write(watched.top / "last.safetensors", safetensors(os.urandom(LARGE)))
    write(watched.top / "best.pt", bytes(LARGE + 1))
    watched.snapshot()
    assert [type(part.source) for part in watched.added if part.size > LARGE] == [PrivateCopy] * 2


def test_a_checkpoint_that_changes_while_it_is_read_stays_out(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(watched.top / "step-1/a.dat")
    read = watched.snapshotter.capture.read

    def write_then_read(*arguments: object, **options: object) -> object:
        write(watched.top / "step-1/b.dat")
        return read(*arguments, **options)

    monkeypatch.setattr(watched.snapshotter.capture, "read", write_then_read)
    assert watched.snapshot().pending["step-1"].code is Code.FILE_CHANGING
    assert not watched.paths()


def test_a_checkpoint_that_was_never_finished_is_kept_under_another_name(watched: Watched, tmp_path: Path) -> None:
    torn = save_checkpoint(watched.top, 9, finish=False)
    for path in (torn / "model.safetensors", torn):
        os.utime(path, (time.time() - 3600,) * 2)
    assert not watched.snapshot().pending
    watched.restore(tmp_path / "back")
    assert os.listdir(tmp_path / "back") == ["checkpoint-9~incomplete"]
    assert contents(tmp_path / "back/checkpoint-9~incomplete") == contents(torn)
    assert checkpoints_in(tmp_path / "back") == []


@pytest.mark.parametrize("name", ["checkpoint-9", "checkpoint-9~incomplete"])
def test_a_run_finds_no_unfinished_directory_among_its_checkpoints(watched: Watched, tmp_path: Path, name: str) -> None:
    save_checkpoint(watched.top, 8)
    torn = save_checkpoint(watched.top, 9, finish=False).rename(watched.top / name)
    for path in (torn / "model.safetensors", torn):
        os.utime(path, (time.time() - 3600,) * 2)
    saved = contents(torn)
    assert not watched.snapshot().pending
    watched.restore(tmp_path / "restored by hand")
    for folder in (tmp_path / "new", tmp_path / "restored by hand", watched.top):
        watched.restore(folder, keep_newer=True)
        private = make_private_directory(folder, tmp_path / "data")
        tidy_run_directory(folder, tmp_path / "data", [], print)
        assert os.listdir(folder) == ["checkpoint-8"]
        assert [contents(each) for each in private.glob("*/checkpoint-9~incomplete")] == [saved]
    assert not watched.snapshot().pending


def test_a_directory_that_vanished_or_is_being_restored_gets_no_snapshot(watched: Watched, tmp_path: Path) -> None:
    write(watched.top / "data/a")
    watched.snapshot()
    watched.top.rename(tmp_path / "unmounted")
    assert watched.snapshot().trouble.code is Code.STORE_UNAVAILABLE
    (watched.top / ".spore-restore").mkdir(parents=True)
    assert watched.snapshot().trouble.code is Code.STORE_UNAVAILABLE
    write(watched.top / ".spore-restore/publishing")
    write(watched.top / "half")
    assert watched.snapshot().trouble.code is Code.IN_PROGRESS
    assert (len(watched.indexes), watched.paths()) == (1, {"data/a"})


def test_an_unmounted_subdirectory_keeps_its_files(watched: Watched) -> None:
    path = write(watched.top / "volume/a")
    watched.snapshot()
    watched.listing.put(watched.listing.get("volume")._replace(stamp=1))  # as a scan records a mount point
    path.unlink()
    assert watched.snapshot().pending["volume"].code is Code.STORE_UNAVAILABLE
    assert watched.paths() == {"volume/a"}


def test_an_outdated_file_may_become_a_directory(watched: Watched) -> None:
    path = write(watched.top / "stdout")
    watched.snapshot()
    watched.listing.put(watched.listing.get("stdout")._replace(stamp=OUTDATED))
    path.unlink()
    write(path / "rank0")
    assert not watched.snapshot().pending
    assert watched.paths() == {"stdout/rank0"}


@pytest.mark.costly
def test_lost_parts_are_stored_again_and_hold_back_a_snapshot_that_would_lack_them(
    watched: Watched, tmp_path: Path
) -> None:
    write(watched.top / "a", "small")
    weights = write(watched.top / "last.safetensors", safetensors(os.urandom(LARGE)))
    watched.snapshot()
    watched.parts.clear()
    watched.snapshotter.lost.numbers |= set(watched.listing.index.parts)
    assert not watched.snapshot().trouble
    assert same_after_restore(watched, tmp_path / "back")
    write(weights, b"torn")
    watched.snapshotter.lost.numbers.add(watched.listing.get("last.safetensors").extents[0][0])
    assert "last.safetensors" in watched.snapshot().trouble


def test_an_update_that_runs_out_of_time_removes_nothing_and_continues(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    old = write(watched.top / "table/old")
    watched.snapshot()
    old.unlink()
    write(watched.top / "table/new")
    write(watched.top / "more/deep/file")
    with monkeypatch.context() as patched:
        patched.setattr(ChangeReader, "_check_time", lambda _: (_ for _ in ()).throw(OutOfTime))
        assert watched.snapshot().partial
    assert watched.paths() == {"table/old"}
    assert not watched.snapshot({}).pending
    assert same_after_restore(watched, tmp_path / "back")


@pytest.mark.parametrize("urgent", [False, True])
@pytest.mark.parametrize("name", ["a/replay.dat", "step-1/replay.dat"])
def test_a_file_that_changes_during_each_long_read_holds_back_no_other(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, name: str, urgent: bool
) -> None:
    old = write(watched.top / "old")
    watched.snapshot()
    old.unlink()
    busy = write(watched.top / name)
    write(watched.top / "b/results.json")
    reads: list[int] = []
    pack = watched.snapshotter.parts.pack
    monotonic = time.monotonic

    def pack_slowly(path: str, mode: int, piece: bytes) -> object:
        if path == name:
            reads.append(len(piece))
            busy.write_bytes(piece + b"x")
        return pack(path, mode, piece)

    monkeypatch.setattr(watched.snapshotter.parts, "pack", pack_slowly)
    monkeypatch.setattr("node.ingest.files.pacing.BUSY_SECONDS", 3600)  # so that no unfinished copy adds a read
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 100 * len(reads))
    for _ in range(3):
        update = watched.snapshot(urgent=urgent)
    assert watched.paths() == {"b/results.json"}
    assert [why.code for why in update.pending.values()] == [Code.FILE_CHANGING]
    assert len(reads) == (3 if urgent else 2)
    monkeypatch.setattr(watched.snapshotter.parts, "pack", pack)
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 1000)
    assert not watched.snapshot({}, urgent=urgent).pending
    assert name in watched.paths()


def test_a_watch_that_a_bug_has_ended_says_so_to_every_safety_check(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    updater = MagicMock()
    updater.events.fileno.return_value = -1
    updater.scan.side_effect = KeyError("a bug")
    monkeypatch.setattr(Watch, "_load", AsyncMock(return_value=updater))
    monkeypatch.setattr("node.capture.watch.watch.snapshots_of", lambda *_: [])

    async def story() -> None:
        loop = asyncio.get_running_loop()
        registration = Registration("run", str(tmp_path))
        watch = Watch(MagicMock(loop=loop), MagicMock(), MagicMock(), registration, AsyncMock())
        waiting = loop.create_task(watch.snapshot_now(loop.time() + 60, {}))
        with pytest.raises(KeyError):  # the agent logs the exception of a task
            await watch.run()
        for lacking in (await waiting, await watch.snapshot_now(loop.time() + 60, {}), watch.pending):
            assert lacking[""].code is Code.INTERNAL_ERROR

    run(story)


@pytest.mark.main
@pytest.mark.root
def test_a_user_gets_only_the_files_that_they_can_read(tmp_path: Path) -> None:
    user = 54_321
    watched = Watched(tmp_path, user)
    secret = write(tmp_path / "secret", "root's")
    secret.chmod(0o600)
    os.link(secret, watched.top / "hard")
    (watched.top / "soft").symlink_to(secret)
    write(watched.top / "closed/public").parent.chmod(0o700)
    write(watched.top / "open", "anybody's")
    assert watched.snapshot().trouble
    os.chown(watched.top, user, user)
    assert {path: why.code for path, why in watched.snapshot().pending.items()} == dict.fromkeys(
        ("hard", "closed"), Code.PERMISSION_DENIED
    )
    assert watched.paths() == {"open", "soft"}
    assert not any(b"root's" in part for part in watched.parts.values())


def lose_and_tear(watched: Watched, path: str) -> None:
    watched.snapshotter.lost.numbers.add(watched.listing.get(path).extents[0][0])
    write(watched.top / path, b"torn")


@pytest.fixture
def loss_clock(monkeypatch: pytest.MonkeyPatch) -> MagicMock:
    clock = MagicMock(return_value=0)
    monkeypatch.setattr(lost_parts, "time", MagicMock(monotonic=clock))
    return clock


@pytest.mark.costly
def test_each_lost_checkpoint_holds_back_snapshots_for_a_while_and_is_then_left_out(
    watched: Watched, loss_clock: MagicMock
) -> None:
    write(watched.top / "notes")
    for step in (1, 2):
        save_checkpoint(watched.top, step, LARGE)
    watched.snapshot()
    for step in (1, 2):
        lose_and_tear(watched, f"checkpoint-{step}/model.safetensors")
        assert "was lost" in watched.snapshot().trouble
        loss_clock.return_value += lost_parts.INCOMPLETE_SECONDS
        assert not watched.snapshot().trouble
    assert (watched.paths(), watched.listing.index.checkpoints) == ({"notes"}, {})


@pytest.mark.costly
def test_a_directory_that_is_one_checkpoint_is_not_whole_without_its_lost_file(
    watched: Watched, loss_clock: MagicMock
) -> None:
    write(watched.top / "model.safetensors", safetensors(os.urandom(LARGE)))
    write(watched.top / "random_states_0.pkl", saved(1))
    watched.snapshot()
    assert list(watched.listing.index.checkpoints) == [""]
    lose_and_tear(watched, "model.safetensors")
    assert "was lost" in watched.snapshot().trouble
    loss_clock.return_value += lost_parts.INCOMPLETE_SECONDS
    assert not watched.snapshot().trouble
    assert (watched.paths(), watched.listing.index.checkpoints) == ({"random_states_0.pkl"}, {})
    write(watched.top / "model.safetensors", safetensors(os.urandom(LARGE)))
    write(watched.top / "random_states_0.pkl", saved(2))
    watched.snapshot()
    assert list(watched.listing.index.checkpoints) == [""]


@pytest.mark.costly
def test_only_the_smallest_of_too_many_holes_are_stored(
    watched: Watched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(content, "RANGES_MAX", 2)
    with (watched.top / "sparse").open("wb") as file:
        for offset in (0, 1 << 16, 2 * LARGE, 2 * LARGE + (1 << 17)):
            os.pwrite(file.fileno(), b"data", offset)
    watched.snapshot()
    assert len(content.ranges_of(watched.listing.get("sparse"))) == 2
    assert watched.added_bytes < LARGE
    assert same_after_restore(watched, tmp_path / "back")
