"""Tests snapshots and restores of directories that mislead: by their names, their times or their permissions."""

import errno
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from node.base.ipc.errors import CommandError
from node.capture.watch import content
from node.capture.watch.settings import Settings
from node.commands.restore import set_aside_torn
from node.run.restoring.resume import Resumption, _reason_to_wait
from node.saves.checkpoints import checkpoints_in
from protocol.errors import Code
from storage.blobstore.own_links import removing_link
from storage.snapshots.packs import PACKED_BYTES_MAX
from tests.support.components.newest_checkpoint import newest_checkpoint
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import contents, safetensors, save_checkpoint, write
from tests.support.error_codes import raises_code

USER = 54_321


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    return Watched(tmp_path)


@contextmanager
def without_privileges() -> Iterator[Path]:
    """Yield a directory, as a user to whom permissions apply."""
    is_root = os.geteuid() == 0
    base = Path(tempfile.mkdtemp())
    try:
        if is_root:
            os.chown(base, USER, USER)
            os.setresuid(USER, USER, 0)
        yield base
    finally:
        if is_root:
            os.setresuid(0, 0, 0)
        shutil.rmtree(base, ignore_errors=True)


@pytest.mark.costly
def test_a_large_file_that_keeps_its_size_and_time_is_read_again(watched: Watched, tmp_path: Path) -> None:
    path = write(watched.top / "array.npy", os.urandom(PACKED_BYTES_MAX + 1))
    before = path.stat()
    watched.snapshot()
    os.utime(write(path, os.urandom(before.st_size)), ns=(before.st_atime_ns, before.st_mtime_ns))
    watched.snapshot()
    watched.restore(tmp_path / "back")
    assert contents(tmp_path / "back") == contents(watched.top)


def test_the_agents_own_hard_link_costs_no_second_read(watched: Watched, monkeypatch: pytest.MonkeyPatch) -> None:
    path = write(watched.top / "array.npy", os.urandom(PACKED_BYTES_MAX + 1))
    watched.snapshot()
    link = watched.store.root / watched.added[0].source.place.path
    assert link.samefile(path)
    monkeypatch.setattr(content, "has_content", lambda *_: pytest.fail("the file was read again"))
    watched.snapshot()
    with removing_link(link):
        link.unlink()
    assert not watched.snapshot().pending
    assert len(watched.indexes) == 1


@pytest.mark.parametrize(
    ("steps", "names"),
    [
        ((100,), ("model.pt", "optimizer.pt", "config.json")),
        ((100,), ("state.pkl",)),
        ((100,), ("adapter_config.json", "adapter_model.safetensors")),
        ((100, 200), ("model.safetensors",)),
    ],
)
def test_a_script_may_use_the_trainers_names(watched: Watched, steps: tuple[int, ...], names: tuple[str, ...]) -> None:
    for step in steps:
        for name in names:
            write(watched.top / f"checkpoint-{step}" / name, safetensors(b"weights"))
    assert not watched.snapshot().pending
    assert set_aside_torn(watched.top) == []
    assert newest_checkpoint(watched.top).step == steps[-1]
    write(watched.top / "checkpoint-300" / names[-1].replace("json", "pt").replace("pkl", "pt"), b"")
    assert set_aside_torn(watched.top) == ["checkpoint-300"]


@pytest.mark.parametrize(
    "name",
    ["config.json", "README.md", "model.safetensors", "unet/config.json", "rng_state_1.pth", "pytorch_model/a.pt"],
)
def test_the_trainers_first_save_is_still_torn(tmp_path: Path, name: str) -> None:
    write(tmp_path / "checkpoint-5" / name, safetensors(b"weights"))
    assert set_aside_torn(tmp_path) == ["checkpoint-5"]


def test_a_script_may_use_accelerates_names(tmp_path: Path) -> None:
    for step in (1, 2):
        write(tmp_path / f"checkpoint_{step}/model.safetensors", safetensors(b"weights"))
    assert set_aside_torn(tmp_path) == []
    write(tmp_path / "checkpoint_1/random_states_0.pkl")
    assert set_aside_torn(tmp_path) == ["checkpoint_2"]


def test_samples_and_scores_are_protected_but_are_no_saves(watched: Watched) -> None:
    save_checkpoint(watched.top, 5)
    watched.snapshot()
    results = {"samples/step_7/0.png", "eval/checkpoint-5/results.json", "eval/global_step5/predictions.jsonl"}
    for path in results:
        write(watched.top / path)
    update = watched.snapshot()
    assert (update.pending, update.saved, list(watched.listing.index.checkpoints)) == ({}, False, ["checkpoint-5"])
    assert results <= watched.paths()
    assert [found.path for found in checkpoints_in(watched.top)] == ["checkpoint-5"]


@pytest.mark.parametrize("name", ["scratch.dat", ".trainer_state.json.swp", ".cache/download"])
def test_an_excluded_file_that_is_being_written_does_not_hold_back_its_checkpoint(
    watched: Watched, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    write(watched.top / ".sporeignore", "/checkpoint-*/scratch.dat")
    path = write(save_checkpoint(watched.top, 5) / name)
    read = watched.snapshotter.capture.read
    with open(path, "ab", 0) as file:

        def write_then_read(*arguments: object, **options: object) -> object:
            file.write(b"more")
            return read(*arguments, **options)

        monkeypatch.setattr(watched.snapshotter.capture, "read", write_then_read)
        assert not watched.snapshot().pending
    assert list(watched.listing.index.checkpoints) == ["checkpoint-5"]


def test_an_excluded_file_that_is_cut_off_is_not_left_for_a_run_to_load(watched: Watched) -> None:
    write(watched.top / ".sporeignore", "optimizer.pt")
    folder = save_checkpoint(watched.top, 5)
    write(folder / "optimizer.pt", b"PK\3\4" + bytes(200))
    watched.snapshot()
    watched.restore(watched.top, keep_newer=True)
    assert not (folder / "optimizer.pt").exists()


def test_torn_files_that_were_set_aside_do_not_tear_the_directory(watched: Watched) -> None:
    """Accelerate saves into the run's directory itself."""
    write(watched.top / "model.safetensors", safetensors(b"weights"))
    write(watched.top / "random_states_0.pkl")
    watched.snapshot()
    write(watched.top / "model.safetensors", "cut")
    assert watched.restore(watched.top, keep_newer=True).set_aside == ["model.safetensors"]
    assert newest_checkpoint(watched.top) is not None
    write(watched.top / "model.safetensors", safetensors(b"better weights"))
    assert watched.snapshot().saved


def test_a_fresh_copy_of_an_old_checkpoint_is_not_the_newest(watched: Watched, tmp_path: Path) -> None:
    back = tmp_path / "back"
    for step in (400, 500):
        for path in save_checkpoint(watched.top, step).iterdir():
            os.utime(path, (time.time() - 10_000 + step,) * 2)
    watched.snapshot()
    save_checkpoint(back, 100)
    shutil.copytree(watched.top / "checkpoint-400", back / "checkpoint-400", copy_function=shutil.copy)
    assert watched.restore(back, keep_newer=True).set_aside == ["checkpoint-100"]
    assert newest_checkpoint(back).step == 500


@pytest.mark.parametrize(
    ("files", "is_replaced", "stays"), [(0, True, True), (2, False, True), (1, True, False), (5, False, False)]
)
def test_starting_over_drops_the_old_checkpoint(
    watched: Watched, tmp_path: Path, files: int, is_replaced: bool, stays: bool
) -> None:
    save_checkpoint(watched.top, 5)
    for number in range(files):
        write(watched.top / f"old-{number}")
    watched.snapshot()
    if is_replaced:
        watched.top.rename(tmp_path / "before")
    for path in list(watched.top.glob("*")):
        path.rename(tmp_path / path.name)
    write(watched.top / "train.log")
    watched.snapshot()
    assert bool(watched.listing.index.checkpoints) == stays


def test_an_unreadable_checkpoint_is_not_taken_for_a_torn_one() -> None:
    """`spore run` excuses a torn checkpoint when it exits with 75."""
    with without_privileges() as base:
        watched = Watched(base)
        (save_checkpoint(watched.top, 5) / "model.safetensors").chmod(0)
        write(watched.top / "last.pt").chmod(0)
        codes = {path: why.code for path, why in watched.snapshot().pending.items()}
        assert codes == dict.fromkeys(("checkpoint-5", "last.pt"), Code.PERMISSION_DENIED)
        assert set_aside_torn(watched.top) == []


def test_a_run_starts_neither_without_saves_of_one_name_nor_in_half_a_restore(tmp_path: Path) -> None:
    resumption = Resumption(tmp_path, "run", tmp_path, 0, False, print)
    rows = [{"snapshot": str(save), "save": save, "checkpoint": "last.ckpt", "available": False} for save in (2, 1)]
    assert "spore adopt" in _reason_to_wait(rows, "", [], has_saves=False)
    assert not _reason_to_wait(rows, "", [], has_saves=True)  # the volume has outlived its machine
    assert not _reason_to_wait(rows[1:], "", [], has_saves=False)  # the first save died with its machine
    write(tmp_path / "last.ckpt")
    assert resumption._is_intact_locally("last.ckpt")
    write(tmp_path / ".spore-restore/publishing")
    assert not resumption._is_intact_locally("last.ckpt")


def test_a_read_only_directory_is_set_aside() -> None:
    with without_privileges() as base:
        watched = Watched(base)
        write(watched.top / "data/new").parent.chmod(0o555)
        watched.snapshot()
        write(base / "back/data/old").parent.chmod(0o555)
        write(base / "back/frozen/old").parent.chmod(0o555)
        result = watched.restore(base / "back")
        assert contents(base / "back") == contents(watched.top)
        assert Path(result.aside, "frozen").stat().st_mode & 0o777 == 0o555


def set_modes(top: Path, mode: int) -> None:
    for folder, _, _ in os.walk(top):
        os.chmod(folder, mode)


@pytest.mark.parametrize("mode", [0o555, 0o755])
@pytest.mark.parametrize("across_mounts", [False, True])
def test_a_read_only_destination_is_restored_again(
    mode: int, across_mounts: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    rename = os.rename

    def rename_within_a_mount(source: str, target: str) -> None:
        if (".spore-aside" in str(source)) != (".spore-aside" in str(target)):
            raise OSError(errno.EXDEV, "another mount")
        rename(source, target)

    with without_privileges() as base:
        watched, back = Watched(base), base / "back"
        for path in ("part", "kept/part", "gone/deep/part"):
            write(watched.top / path, "old")
        set_modes(watched.top, 0o555)
        watched.snapshot()
        watched.restore(back)
        set_modes(watched.top, 0o755)
        shutil.rmtree(watched.top / "gone")
        for path in ("part", "kept/part", "added/part"):
            write(watched.top / path, "newer")
        set_modes(watched.top, mode)
        watched.snapshot()
        if across_mounts:
            monkeypatch.setattr(os, "rename", rename_within_a_mount)
        assert sorted(watched.restore(back).set_aside) == ["gone", "kept/part", "part"]
        assert contents(back) == contents(watched.top)
        assert {path.stat().st_mode & 0o777 for path in (back, back / "kept", back / "added")} == {mode}


def test_a_read_only_directory_keeps_its_mode_when_a_restore_is_refused_or_a_checkpoint_set_aside() -> None:
    with without_privileges() as base:
        watched, other = Watched(base), base / "other"
        write(watched.top / "part")
        watched.snapshot()
        save_checkpoint(other / "run", 5, finish=False)
        set_modes(other, 0o555)
        with raises_code(CommandError, "conflict", match="nothing in common"):
            watched.restore(other)
        assert os.listdir(other) == ["run"]
        assert set_aside_torn(other) == ["run/checkpoint-5"]
        assert {path.stat().st_mode & 0o777 for path in (other, other / "run")} == {0o555}


def test_an_unreadable_file_holds_back_the_rest_of_its_save_and_a_restore_names_it() -> None:
    in_run = Settings(0, 0, 0, True, is_attempt=True)
    with without_privileges() as base:
        watched = Watched(base)
        for step, mode in ((b"1", 0o644), (b"2", 0)):
            write(watched.top / "model.safetensors", safetensors(step)).chmod(mode)
            write(watched.top / "optimizer.safetensors", safetensors(step))
            watched.snapshot(settings=in_run)
        result = watched.restore(base / "back")
        assert {path.read_bytes() for path in (base / "back").iterdir()} == {safetensors(b"1")}
        assert "model.safetensors cannot be read" in result.unreadable["optimizer.safetensors"]


def test_a_file_stays_unreadable_while_the_rate_limit_postpones_its_read() -> None:
    with without_privileges() as base:
        watched = Watched(base)
        for number in range(102):
            write(watched.top / f"results/{number}.txt").chmod(0)
        watched.snapshot()
        update = watched.snapshotter.update({"": True}, Settings(0, 0, 0, False), only_for_checkpoints=True)
        assert len(update.unreadable) == 102
        assert not watched.listing.changed
        assert "2 more" in watched.restore(base / "back").unreadable["*"]
