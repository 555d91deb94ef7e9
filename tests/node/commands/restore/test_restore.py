"""Tests restores into directories that have other data, and from snapshots that are damaged or hostile."""

import errno
import json
import os
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.base.ipc.errors import CommandError
from node.commands.restore import set_aside_torn
from node.commands.restore.selection import Selection
from node.commands.restore.threads import in_threads
from node.commands.restore.workflow import other_writers
from protocol.errors import Code
from protocol.runs.lines import Line
from storage.snapshots.packs import PACKED_BYTES_MAX
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import contents, safetensors, save_checkpoint, write
from tests.support.error_codes import raises_code


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    made = Watched(tmp_path)
    write(made.top / "table/new.parquet", "new")
    write(made.top / "config/a.yaml", "theirs")
    save_checkpoint(made.top, 5)
    made.snapshot()
    return made


def test_local_data_is_set_aside_and_no_symlink_is_followed(watched: Watched, tmp_path: Path) -> None:
    back, outside = tmp_path / "back", write(tmp_path / "outside/a.yaml", "outside")
    write(back / "table/old.parquet", "old")
    write(back / "checkpoint-5", "a file")
    write(back / ".git/HEAD")
    (back / "config").symlink_to(outside.parent)
    result = watched.restore(back)
    assert contents(back, ".git") == contents(watched.top)
    assert sorted(result.set_aside) == ["checkpoint-5", "config", "table/old.parquet"]
    assert Path(result.aside, "table/old.parquet").read_text() == "old"
    assert (outside.read_text(), (back / ".git/HEAD").exists()) == ("outside", True)


def test_an_unrelated_directory_is_not_emptied(watched: Watched, tmp_path: Path) -> None:
    home = write(tmp_path / "home/thesis.tex").parent
    with pytest.raises(CommandError, match="--keep-extra"):
        watched.restore(home)
    assert os.listdir(home) == ["thesis.tex"]
    assert watched.restore(home, keep_extra=True).set_aside == []


def test_newer_local_work_stays_and_torn_checkpoints_do_not(watched: Watched) -> None:
    top, whole = watched.top, contents(watched.top / "checkpoint-5")
    with watched.attempt():
        save_checkpoint(top, 6)
        save_checkpoint(top, 7, finish=False)
        write(top / "checkpoint-5/model.safetensors", "cut")
        write(top / "config/a.yaml", "edited")
    result = watched.restore(top, keep_newer=True)
    assert sorted(result.set_aside) == ["checkpoint-5/model.safetensors", "checkpoint-7"]
    assert sorted(result.kept) == ["checkpoint-6", "config/a.yaml"]
    assert contents(top / "checkpoint-5") == whole
    save_checkpoint(top, 8, finish=False)
    assert set_aside_torn(top) == ["checkpoint-8"]


@pytest.mark.parametrize("hours", [-1, 1])
def test_only_the_files_of_an_attempt_beat_the_snapshot_whatever_their_times(watched: Watched, hours: int) -> None:
    top, when = watched.top, time.time() + hours * 3600
    write(top / "state.json", "of the snapshot")
    watched.snapshot()
    with watched.attempt():
        os.utime(write(top / "table/new.parquet", "by the attempt"), (when, when))
    time.sleep(0.02)  # file times are coarse
    os.utime(write(top / "state.json", "by the set-up"), (when, when))
    os.utime(write(top / "config/a.yaml", "corrected by the user"), (when, when))
    write(top / "checkpoint-5/model.safetensors", safetensors(b"the base model"))
    result = watched.restore(top, keep_newer=True)
    assert sorted(result.set_aside) == ["checkpoint-5/model.safetensors", "state.json"]
    assert sorted(result.kept) == ["config/a.yaml", "table/new.parquet"]


def test_a_new_machine_keeps_its_inputs_and_open_log_and_resumes_from_the_run(watched: Watched, tmp_path: Path) -> None:
    write(watched.top / "train.log", "the first attempt")
    write(watched.top / "model.safetensors", safetensors(b"trained"))
    watched.snapshot()
    back = tmp_path / "back"
    teacher = write(back / "inputs/teacher.safetensors", safetensors(b"teacher"))
    write(back / "old/last.safetensors", safetensors(b"another run"))
    with (back / "train.log").open("w"):
        result = watched.restore(back, keep_newer=True)
    assert result.set_aside == ["old/last.safetensors"]
    assert teacher.stat().st_mtime < (back / "model.safetensors").stat().st_mtime


@pytest.mark.costly
def test_an_interrupted_restore_shows_nothing_and_resumes(watched: Watched, tmp_path: Path) -> None:
    write(watched.top / "large", os.urandom(PACKED_BYTES_MAX + 1))
    watched.snapshot()
    large, back = watched.added[0].digest, tmp_path / "back"
    held = {digest: watched.parts.pop(digest) for digest in list(watched.parts) if digest != large}
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("node.commands.restore.staging.in_threads", lambda *given: in_threads(*given[:3], 1))
        with pytest.raises(KeyError):
            watched.restore(back)
    assert os.listdir(back) == [".spore-restore"]
    watched.parts = held
    watched.restore(back)
    assert contents(back) == contents(watched.top)
    shutil.rmtree(back / "table")
    assert watched.restore(back).fetched_bytes < 100_000


def interrupt_large_file(watched: Watched, back: Path) -> Path:
    """Restore while a large part ends 50,000 bytes early. Returns the unfinished file."""
    write(watched.top / "large", os.urandom(PACKED_BYTES_MAX + 1))
    watched.snapshot()
    digest = watched.added[0].digest
    content, watched.parts[digest] = watched.parts[digest], watched.parts[digest][:-50_000]
    with pytest.raises(CommandError):
        watched.restore(back, snapshot="1")
    watched.parts[digest] = content
    return max((path for path in back.rglob("*") if path.is_file()), key=lambda path: path.stat().st_size)


def report_free_bytes(monkeypatch: pytest.MonkeyPatch, free_bytes: int) -> None:
    status = SimpleNamespace(f_blocks=1 << 40, f_frsize=1, f_bavail=free_bytes, f_bfree=free_bytes)
    monkeypatch.setattr(os, "statvfs", lambda _: status)


@pytest.mark.costly
@pytest.mark.parametrize(("is_damaged", "has_ranges"), [(False, True), (True, True), (False, False)])
def test_a_large_file_continues_at_its_end_unless_its_start_is_damaged(
    watched: Watched, tmp_path: Path, is_damaged: bool, has_ranges: bool
) -> None:
    unfinished, watched.has_ranges = interrupt_large_file(watched, tmp_path / "back"), has_ranges
    if is_damaged:
        with unfinished.open("r+b") as file:
            file.write(bytes(100))
    result = watched.restore(tmp_path / "back")
    assert contents(tmp_path / "back") == contents(watched.top)
    assert not result.fell_back
    assert (result.fetched_bytes < 100_000) == (has_ranges and not is_damaged)


@pytest.mark.costly
@pytest.mark.parametrize("is_damaged", [False, True])
def test_a_large_file_of_several_extents_continues_unless_it_is_damaged(
    watched: Watched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_damaged: bool
) -> None:
    monkeypatch.setattr("node.commands.restore.staging.WRITE_BACK_BYTES", 100_000)
    back, large = tmp_path / "back", write(watched.top / "large", os.urandom(PACKED_BYTES_MAX + 1))
    watched.snapshot()
    digest = watched.added[0].digest
    with large.open("ab") as file:
        file.write(b"another extent, as a database's changed pages are")
    watched.snapshot()
    content, watched.parts[digest] = watched.parts[digest], watched.parts[digest][:-50_000]
    with pytest.raises(CommandError):
        watched.restore(back, snapshot="2")
    watched.parts[digest] = content
    if is_damaged:
        with next(back.rglob("large")).open("r+b") as file:
            file.write(bytes(100))
    result = watched.restore(back)
    assert contents(back) == contents(watched.top)
    assert not result.fell_back
    assert (result.fetched_bytes > 300_000) == is_damaged


@pytest.mark.costly
def test_the_space_is_checked_first_and_only_for_what_is_missing(
    watched: Watched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    interrupt_large_file(watched, tmp_path / "resumed")
    report_free_bytes(monkeypatch, 100_000)
    with pytest.raises(CommandError, match=r"back has 97\.7 KiB free") as failure:
        watched.restore(tmp_path / "back")
    assert (failure.value.code, watched.read, os.listdir(tmp_path / "back")) == (Code.DISK_FULL, [], [])
    assert not watched.restore(tmp_path / "resumed").fell_back


def test_a_selection_reads_and_changes_nothing_else(watched: Watched, tmp_path: Path) -> None:
    write(watched.top / "large", os.urandom(PACKED_BYTES_MAX + 1))
    write(watched.top / "runs/a/events.out.tfevents.1", "scalars")
    write(watched.top / "runs/a/notes.txt")
    watched.snapshot()
    back = tmp_path / "back"
    for path in ("thesis.tex", "config/a.yaml", "runs/mine.tfevents", "checkpoint-5/stale.bin"):
        write(back / path, "mine")
    result = watched.restore(back, only=Selection(["./checkpoint-5/", "*tfevents*"]))
    assert contents(back / "checkpoint-5") == contents(watched.top / "checkpoint-5")
    assert sorted(os.listdir(back)) == [".spore-aside", "checkpoint-5", "config", "runs", "thesis.tex"]
    assert os.listdir(back / "runs/a") == ["events.out.tfevents.1"]
    assert (result.set_aside, (back / "config/a.yaml").read_text()) == (["checkpoint-5/stale.bin"], "mine")
    assert result.files == len(os.listdir(back / "checkpoint-5")) + 1
    assert result.fetched_bytes < 100_000


@pytest.mark.costly
def test_a_selection_keeps_the_progress_of_a_whole_restore(watched: Watched, tmp_path: Path) -> None:
    unfinished = interrupt_large_file(watched, tmp_path / "back")
    watched.restore(tmp_path / "back", only=Selection(["config"]))
    assert unfinished.exists()


@pytest.mark.parametrize("pattern", ["checkpoint-6", "a.yaml", "../config", "/config", ""])
def test_a_pattern_that_selects_nothing_is_an_error(watched: Watched, tmp_path: Path, pattern: str) -> None:
    with pytest.raises(CommandError) as failure:
        watched.restore(tmp_path / "back", only=Selection(["table", pattern]))
    assert failure.value.code in (Code.NOT_FOUND, Code.INVALID_REQUEST)
    assert not (tmp_path / "back/table").exists()


def test_a_selection_does_not_fall_back_to_a_snapshot_that_lacks_it(watched: Watched, tmp_path: Path) -> None:
    write(watched.top / "large", os.urandom(PACKED_BYTES_MAX + 1))
    watched.snapshot()
    watched.parts[watched.added[0].digest] = b""
    with raises_code(CommandError, "unavailable") as failure:
        watched.restore(tmp_path / "back", only=Selection(["large"]))
    assert failure.value.code is Code.UNAVAILABLE


def test_a_damaged_snapshot_falls_back_and_a_time_selects_an_older_one(watched: Watched, tmp_path: Path) -> None:
    first = contents(watched.top)
    save_checkpoint(watched.top, 6)
    watched.snapshot()
    assert not watched.restore(tmp_path / "then", at=0.5).fell_back
    watched.parts[watched.added[0].digest] = bytes(watched.added[0].size)
    assert watched.restore(tmp_path / "back").fell_back
    assert "cannot be assembled" in watched.warnings[0]
    assert contents(tmp_path / "back") == contents(tmp_path / "then") == first
    with pytest.raises(CommandError) as failure:
        watched.restore(tmp_path / "never", at=-1)
    assert failure.value.code is Code.NOT_FOUND


@pytest.mark.parametrize("path", ["../escape", "/escape", "link/escape", "table/../../escape", ".spore-aside", "a\0"])
def test_a_hostile_listing_writes_nothing(watched: Watched, tmp_path: Path, path: str) -> None:
    index = json.loads(watched.indexes[0])
    file = next(row for row in index["rows"] if row[2] == "f")
    index["rows"] += [["link", 0, "l", 0o777, 0, str(tmp_path), []], [path, *file[1:]]]
    watched.indexes = [json.dumps(index).encode()]
    with pytest.raises(CommandError) as failure:
        watched.restore(tmp_path / "back")
    assert failure.value.code is Code.UNAVAILABLE
    assert (os.listdir(tmp_path / "back"), (tmp_path / "escape").exists()) == ([], False)


def test_a_listing_creates_no_set_user_id_program(watched: Watched, tmp_path: Path) -> None:
    write(watched.top / "shell").chmod(0o4755)
    watched.snapshot()
    watched.restore(tmp_path / "back")
    assert (tmp_path / "back/shell").stat().st_mode & 0o7777 == 0o755


@pytest.mark.parametrize("refusal", [errno.EPERM, errno.EOPNOTSUPP])
def test_contents_and_the_order_of_saves_are_restored_where_modes_and_times_are_refused(
    watched: Watched, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, refusal: int
) -> None:
    names = ["c.safetensors", "a.safetensors", "b.safetensors"]
    for seconds, name in enumerate(names, 1):
        os.utime(write(watched.top / name, safetensors(name[0].encode() * 4)), (seconds, seconds))
    write(watched.top / "start.sh").chmod(0o700)
    (watched.top / "latest").symlink_to(names[-1])
    watched.snapshot()

    def refuse(*_: object, **__: object) -> None:
        raise OSError(refusal, os.strerror(refusal))

    for call in ("chmod", "fchmod", "utime"):
        monkeypatch.setattr(os, call, refuse)
    back = tmp_path / "back"
    watched.restore(back)
    assert (back / "latest").read_bytes() == safetensors(b"bbbb")
    assert os.access(back / "start.sh", os.X_OK)
    first, second, third = ((back / name).stat().st_mtime_ns for name in names)
    assert first < second < third
    again = watched.restore(back, keep_newer=True)
    assert (again.fetched_bytes, again.set_aside) == (0, [])


def test_a_training_that_fresh_has_replaced_is_no_other_directory() -> None:
    def row(node: str, training: int) -> dict[str, object]:
        return {"node": node, "line": node, "available": True, "command": Line("c", "p", training).text}

    assert other_writers([row("new", 1), row("beside", 1), row("old", 0)]) == ["beside"]
