"""Tests that only a whole version of a file replaces a whole one in a snapshot."""

import io
import os
import pickle
import shutil
import time
from pathlib import Path

import numpy as np
import pytest

from node.capture.watch import staging
from node.capture.watch.settings import Settings
from node.commands.restore import set_aside_torn
from node.saves.unclosed import RECORD, UnclosedFiles, record_unclosed
from protocol.errors import Code
from storage.snapshots.entries import ASIDE
from tests.support.components.newest_checkpoint import newest_checkpoint
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import contents, safetensors, save_checkpoint, write
from tests.support.programs.checkpoints import saved


@pytest.fixture
def watched(tmp_path: Path) -> Watched:
    return Watched(tmp_path)


def restored(watched: Watched) -> dict[str, bytes]:
    target = watched.top.with_name(f"back-{time.monotonic_ns()}")
    watched.restore(target)
    return {str(path.relative_to(target)): path.read_bytes() for path in target.rglob("*") if path.is_file()}


def array(value: int) -> bytes:
    np.save(buffer := io.BytesIO(), np.full(50, value))
    return buffer.getvalue()


def killed_with(watched: Watched, path: str) -> None:
    (watched.top / ASIDE).mkdir(0o700, exist_ok=True)
    record_unclosed(str(watched.top), [path])


@pytest.mark.parametrize("name", ["model.keras", "a.pth.tar", "state.pkl", "checkpoint", "step-5/state.pkl"])
def test_a_cut_off_save_never_replaces_the_whole_one(watched: Watched, name: str) -> None:
    dump = pickle.dumps if name.endswith(".pkl") else saved
    path = write(watched.top / name, dump({"step": 1}))
    assert watched.snapshot().saved
    for length in (0, 20):
        os.utime(write(path, dump({"step": 2})[:length]), (1, 1))
        assert watched.snapshot().pending[name.partition("/")[0]].code is Code.CHECKPOINT_INCOMPLETE
        assert restored(watched) == {name: dump({"step": 1})}
    watched.restore(watched.top, keep_newer=True)
    assert path.read_bytes() == dump({"step": 1})
    assert newest_checkpoint(watched.top).path == name.partition("/")[0]


def test_data_files_are_no_saves_but_keep_their_whole_version(watched: Watched) -> None:
    path = write(watched.top / "00001.npy", array(1))
    write(watched.top / "fixture.zip", saved(1)[:50])
    write(watched.top / "checkpoint", "a text that names the newest one")
    update = watched.snapshot()
    assert (update.saved, update.pending, watched.listing.index.checkpoints) == (False, {}, {})
    before = restored(watched)
    assert len(before) == 3
    write(path, array(2)[:-1])
    assert set(watched.snapshot().pending) == {"00001.npy"}
    os.utime(path, (1, 1))  # nothing will finish it
    for _ in range(2):
        assert not watched.snapshot().pending
        assert restored(watched) == before | {"00001.npy~incomplete": array(2)[:-1]}
    write(path, array(3))
    watched.snapshot()
    assert restored(watched) == before | {"00001.npy": array(3)}


def test_the_copy_of_an_open_file_goes_beside_the_closed_version(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.ingest.files.pacing.BUSY_SECONDS", 0)
    monkeypatch.setattr("node.ingest.files.pacing.PAUSE_FACTOR", 0)
    table, grown = write(watched.top / "table", "first"), write(watched.top / "grown", "first")
    watched.snapshot()
    with open(table, "wb", 0) as one, open(grown, "ab", 0) as other, open(watched.top / "new", "wb", 0) as third:
        for text in (b"se", b"seco"):
            for file in (one, other, third):
                file.write(text[-2:])
            assert set(watched.snapshot().pending) == {"table", "grown", "new"}
            assert restored(watched) == {
                "table": b"first",
                "table~incomplete": text,
                "grown": b"first",
                "grown~incomplete": b"first" + text,
                "new~incomplete": text,
            }
    killed_with(watched, "new")
    watched.snapshot()
    assert restored(watched) == {"table": b"seco", "grown": b"firstseco", "new~incomplete": b"seco"}
    write(watched.top / "new", "again")
    watched.snapshot()
    assert restored(watched)["new"] == b"again"


@pytest.mark.parametrize("name", ["blob", "step-5/blob"])
def test_an_unclosed_file_keeps_its_previous_version_on_every_machine(watched: Watched, name: str) -> None:
    write(watched.top / name, "whole")
    watched.snapshot()
    for path in (name, "first"):
        write(watched.top / path, "ha")
        killed_with(watched, path)
    assert set(watched.snapshot().pending) == {name.partition("/")[0], "first"}
    assert restored(watched) == {name: b"whole"}
    assert sorted(watched.restore(watched.top, keep_newer=True).set_aside) == sorted([name, "first"])
    assert (watched.top / name).read_bytes() == b"whole"
    assert not watched.snapshot().pending


def test_a_run_directory_stays_whole_if_a_file_beside_its_save_is_unclosed(watched: Watched) -> None:
    write(watched.top / "random_states_0.pkl", saved(1))
    write(watched.top / "scratch", "ha")
    killed_with(watched, "scratch")
    assert set(watched.snapshot().pending) == {"scratch"}
    assert watched.paths() == {"random_states_0.pkl"}
    assert set_aside_torn(watched.top) == ["scratch"]


def test_a_file_that_is_recorded_just_after_it_was_read_stays_out(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    write(watched.top / "blob", "whole")
    watched.snapshot()
    whole = watched.listing.get("blob")
    write(watched.top / "blob", "ha")
    monkeypatch.setattr(staging.time, "sleep", lambda _: None)
    monkeypatch.setattr(watched.snapshotter.parts, "flush", lambda: killed_with(watched, "blob"))
    assert "blob" in watched.snapshotter.update({"": True}, Settings(0, 0, 0, is_supervised=True)).pending
    assert watched.listing.get("blob") == whole


def test_a_malformed_record_is_ignored(watched: Watched) -> None:
    write(watched.top / "blob")
    write(watched.top / RECORD, b'5\n[]\n{"a": 1}\n[1, 2]\n["a\\u0000", 1]\n["../x", 1]\n\xff\n["blob", 1, 2')
    killed_with(watched, "blob")
    assert UnclosedFiles.read(str(watched.top)).within("") == ["blob"]


def test_a_checkpoint_that_loses_files_is_not_a_new_save(watched: Watched) -> None:
    for number in range(5):
        os.utime(write(watched.top / f"step-1/{number}.dat", "x" * (9 - number)), (number + 1, number + 1))
    save_checkpoint(watched.top, 2)
    watched.snapshot()
    for number in (2, 3):
        (watched.top / f"step-1/{number}.dat").unlink()
    assert not watched.snapshot().saved
    assert contents(watched.top).keys() >= watched.paths()


def save_pretrained(folder: Path, version: str) -> None:
    write(folder / "config.json", f'{{"version": "{version}"}}')
    write(folder / "model.safetensors", safetensors(version.encode()))


def abandon(folder: Path) -> None:
    for path in (*folder.rglob("*"), folder):
        os.utime(path, (1, 1))


@pytest.mark.costly
def test_a_directory_that_is_emptied_for_the_next_save_keeps_its_whole_version(watched: Watched) -> None:
    folder = watched.top / "best_model"
    save_pretrained(folder, "first")
    watched.snapshot()
    first = restored(watched)
    shutil.rmtree(folder)
    folder.mkdir()
    assert not watched.snapshot().pending
    assert restored(watched) == first
    for name in ("config.json", ".tmpAb12Cd", "model.safetensors"):
        write(folder / name, "{}")
        assert watched.snapshot({"best_model": False}).pending["best_model"].code is Code.CHECKPOINT_INCOMPLETE
        assert restored(watched) == first
    (folder / ".tmpAb12Cd").unlink()
    save_pretrained(folder, "second")
    assert watched.snapshot({}).saved
    assert restored(watched)["best_model/model.safetensors"] == safetensors(b"second")


def test_a_part_that_is_saved_again_does_not_replace_that_of_the_whole_version(watched: Watched) -> None:
    folder = watched.top / "latest"
    save_pretrained(folder / "unet", "first")
    write(folder / "random_states_0.pkl", saved(1))
    watched.snapshot()
    first = restored(watched)
    shutil.rmtree(folder)
    save_pretrained(folder / "unet", "second")
    assert set(watched.snapshot().pending) == {"latest"}
    assert restored(watched) == first


def test_a_directory_whose_weights_were_deleted_becomes_a_plain_one(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_pretrained(watched.top / "run", "first")
    watched.snapshot()
    (watched.top / "run/model.safetensors").unlink()
    write(watched.top / "run/notes")
    assert not watched.snapshot().pending
    assert watched.paths() == {"run/config.json", "run/model.safetensors", "run/notes"}
    write(watched.top / "run/config.json", "edited")
    assert set(watched.snapshot().pending) == {"run"}
    later = time.monotonic() + 601
    monkeypatch.setattr(time, "monotonic", lambda: later)
    assert not watched.snapshot({}).pending
    assert not watched.listing.index.checkpoints
    assert restored(watched) == {"run/config.json": b"edited", "run/notes": b"x"}


@pytest.mark.parametrize("is_emptied", [False, True])
def test_a_former_checkpoint_is_unmarked_once_it_contains_another(watched: Watched, is_emptied: bool) -> None:
    save_pretrained(watched.top / "run", "first")
    watched.snapshot()
    if is_emptied:
        shutil.rmtree(watched.top / "run")
    save_checkpoint(watched.top / "run", 100)
    assert not watched.snapshot().pending
    watched.snapshot({})
    assert list(watched.listing.index.checkpoints) == ["run/checkpoint-100"]
    assert ("run/model.safetensors" in watched.paths()) != is_emptied


def test_a_directory_that_is_no_longer_a_checkpoint_is_not_restored_as_incomplete(watched: Watched) -> None:
    write(watched.top / "run/config.json", "{}")
    write(watched.top / "run/model.safetensors", safetensors(b"weights")[:-1])
    (watched.top / "epoch_0").mkdir()
    abandon(watched.top)
    watched.snapshot()
    assert watched.listing.index.incomplete == {"run", "epoch_0"}
    save_checkpoint(watched.top / "run", 100)
    save_pretrained(watched.top / "epoch_0/step_500", "first")
    assert not watched.snapshot().pending
    good = {"run/checkpoint-100/model.safetensors", "epoch_0/step_500/model.safetensors"}
    assert restored(watched).keys() >= {*good, "run/model.safetensors~incomplete"}
    save_pretrained(watched.top / "run", "second")
    assert not watched.snapshot().pending
    assert not watched.listing.index.incomplete


def test_a_part_of_a_whole_checkpoint_is_not_restored_as_incomplete(watched: Watched) -> None:
    write(watched.top / "latest/unet/config.json", "{}")
    write(watched.top / "latest/unet/model.safetensors", "cut")
    abandon(watched.top)
    watched.snapshot()
    save_pretrained(watched.top / "latest/unet", "first")
    write(watched.top / "latest/random_states_0.pkl", saved(1))
    assert watched.snapshot().saved
    assert "latest/unet/model.safetensors" in restored(watched)


@pytest.mark.parametrize("name", ["ema_200.safetensors", "model-00001-of-00002.safetensors"])
def test_a_kept_version_is_not_mixed_with_a_new_file_of_the_next_save(watched: Watched, name: str) -> None:
    save_pretrained(watched.top / "best", "first")
    watched.snapshot()
    first = restored(watched)
    shutil.rmtree(watched.top / "best")
    write(watched.top / "best" / name, safetensors(b"second"))
    assert set(watched.snapshot().pending) == {"best"}
    assert restored(watched) == first


def test_a_listed_torn_file_stays_incomplete_while_its_successor_is_written(watched: Watched) -> None:
    write(watched.top / "best/config.json", "{}")
    write(watched.top / "best/model.safetensors", safetensors(b"weights")[:-1])
    abandon(watched.top)
    watched.snapshot()
    shutil.rmtree(watched.top / "best")
    (watched.top / "best").mkdir()
    with (watched.top / "best/model.safetensors").open("wb", buffering=0) as file:
        file.write(safetensors(b"second"))
        watched.snapshot()
    assert "best/model.safetensors" not in restored(watched)
