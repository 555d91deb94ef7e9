"""A trainer on a small disk never runs out of space because of spore, and its saves still get their copies."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from protocol.retention.space.headroom import needed_bytes
from spore.hooks import Run, shares
from spore.hooks.gathering import files_in
from tests.support.clusters.agents import GENEROUS_SECONDS, HOSTS, lines, logged, running, started
from tests.support.clusters.watches import restored, snapshot
from tests.support.disks.memory_disks import MIB, tmpfs
from tests.support.disks.trees import contents, save_checkpoint, write

pytestmark = [pytest.mark.processes, pytest.mark.root]
SAVE = 16 * MIB


@contextmanager
def watching(root: Path, top: Path, copy_max: str) -> Iterator[LocalFleet]:
    """Yield a cluster in which node a watches `top`, and both holders are down."""
    top.mkdir()
    hosts = {**HOSTS, "a": {**HOSTS["a"], "root": str(root), "min_free_bytes": "1 MiB"}}
    with running(hosts, only=("a",), copy_max=copy_max) as fleet:
        fleet.spore("a", "watch", str(top), "--name", "run")
        yield fleet


def wait_for_snapshot(fleet: LocalFleet, step: int) -> None:
    def is_taken() -> bool:
        rows = fleet.ask("a", "snapshots", name="run")
        return any(row["step"] == step and row["bytes"] < 2 * SAVE for row in rows)

    fleet.until(is_taken, f"step {step} has a snapshot of its own", GENEROUS_SECONDS)


def given_up(fleet: LocalFleet) -> int:
    """Count those of the first three saves that node a has given up."""
    log = "\n".join(line for line in lines(fleet, "a") if "save_given_up" in line)
    return sum(f"checkpoint-{step}" in log for step in (1, 2, 3))


def train(fleet: LocalFleet, top: Path, steps: range) -> None:
    """Keep one checkpoint. Instead of training for a while, wait until the next save would fit."""
    for step in steps:
        fleet.until(lambda: shutil.disk_usage(top).free >= needed_bytes(SAVE), "the next save fits", GENEROUS_SECONDS)
        save_checkpoint(top, step, SAVE)
        shutil.rmtree(top / f"checkpoint-{step - 1}", ignore_errors=True)
        wait_for_snapshot(fleet, step)


@pytest.mark.main
@pytest.mark.slow(cases=["3.5-False-64 MiB", "3.5-True-1 MiB"])
@pytest.mark.parametrize(
    ("saves", "is_same_disk", "copy_max"), [(3.5, True, "1 MiB"), (3.5, False, "64 MiB"), (2.5, True, "64 MiB")]
)
def test_saves_that_wait_for_their_upload_give_way(
    tmp_path: Path, saves: float, is_same_disk: bool, copy_max: str
) -> None:
    with tmpfs(tmp_path / "volume", int(saves * SAVE)) as volume, tmpfs(tmp_path / "system", SAVE // 2) as system:
        top = volume / "outputs"
        with watching((volume if is_same_disk else system) / "root", top, copy_max) as fleet:
            train(fleet, top, range(1, 5))
            count = 3 if saves < 3 else 2  # with room for one more save, one of the deleted ones stays
            fleet.until(lambda: given_up(fleet) >= count, "the deleted saves give way", GENEROUS_SECONDS)
            assert given_up(fleet) == count
            assert not [line for line in lines(fleet, "a") if " ERROR " in line]
            started(fleet, "b", "c")
            newest = snapshot(fleet, "a")
            restored(fleet, "b", tmp_path / "newest", newest)
            assert contents(tmp_path / "newest") == contents(top)
            fleet.until(lambda: shutil.disk_usage(volume).used < 1.2 * SAVE, "spore keeps nothing", GENEROUS_SECONDS)
            fleet.until(lambda: ".spore-held" not in os.listdir(volume), "the links are gone", GENEROUS_SECONDS)


@pytest.mark.parametrize("is_same_disk", [True, False])
def test_unsent_saves_stay_while_there_is_room(
    is_same_disk: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shares, "COPIED_BYTES_MAX", MIB)
    root = tmp_path / ("volume/root" if is_same_disk else "root")
    with tmpfs(tmp_path / "volume", 90 * SAVE) as volume, watching(root, volume / "out", "1 MiB") as fleet:
        train(fleet, volume / "out", range(1, 7))

        def steps() -> dict[int, str]:
            rows = fleet.ask("a", "snapshots", name="run") + fleet.ask("a", "retired", name="run")["snapshots"]
            return {row["step"]: row["snapshot"] for row in rows if row["available"] and row["step"]}

        fleet.until(lambda: len(steps()) == 6, "every save is kept or in the trash", GENEROUS_SECONDS)
        fleet.spore("a", "restore", "run", str(tmp_path / "look"), "--snapshot", steps()[2])
        assert not given_up(fleet)
        hook = Run("hook", required=True, directory=fleet.nodes["a"].folder)
        hook.after_save(save_checkpoint(volume / "hook", 9, SAVE))
        started(fleet, "b", "c")
        published = root / "checkpoints/hook/checkpoint-9"
        fleet.until(published.exists, "a local disk with room publishes a hook's save", GENEROUS_SECONDS)


@pytest.mark.slow(cases=["True"])
@pytest.mark.parametrize("is_same_disk", [True, False])
def test_a_hook_makes_no_copy_on_a_small_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_same_disk: bool
) -> None:
    monkeypatch.setattr(shares, "COPIED_BYTES_MAX", MIB)
    with tmpfs(tmp_path / "volume", int(2.5 * SAVE)) as volume, tmpfs(tmp_path / "system", SAVE // 2) as system:
        root, top = (volume if is_same_disk else system) / "root", volume / "outputs"
        hosts = {**HOSTS, "a": {**HOSTS["a"], "root": str(root), "min_free_bytes": "1 MiB"}}
        with running(hosts) as fleet:
            run = Run("run", wait=2, required=True, directory=fleet.nodes["a"].folder)
            resuming = Run("run", directory=fleet.nodes["b"].folder)
            for step, size in [(1, SAVE), (2, SAVE), (3, 1_000), (4, SAVE), (4, 1_000), (4, SAVE)]:  # 1,000 are copied
                fleet.until(lambda: shutil.disk_usage(volume).free >= needed_bytes(SAVE), "the next save fits")
                saved = save_checkpoint(top, step, size)
                shutil.rmtree(top / f"checkpoint-{step - 1}", ignore_errors=True)
                run.after_save(saved)
                assert shutil.disk_usage(volume).used < 1.2 * SAVE or step > 1
                if step > 2:
                    assert data_in(Path(resuming.resume(tmp_path / "cache") or "")) == data_in(saved)
            assert not [line for line in lines(fleet, "a") if " ERROR " in line]


@contextmanager
def small_disks(tmp_path: Path, is_same_disk: bool, saves: float = 2.5) -> Iterator[tuple[LocalFleet, Path]]:
    """Yield a cluster, and the output directory of node a on a small volume."""
    with tmpfs(tmp_path / "volume", int(saves * SAVE)) as volume, tmpfs(tmp_path / "system", SAVE // 2) as system:
        root = (volume if is_same_disk else system) / "root"
        (volume / "outputs").mkdir()
        with running({**HOSTS, "a": {**HOSTS["a"], "root": str(root), "min_free_bytes": "1 MiB"}}) as fleet:
            yield fleet, volume / "outputs"


def wait_until_released(fleet: LocalFleet, top: Path, saved: Path) -> None:
    """Delete a durable save, and wait until spore takes no space for it."""
    shutil.rmtree(saved) if saved.is_dir() else saved.unlink()
    fleet.until(lambda: shutil.disk_usage(top).used < SAVE // 2, "spore has released the save", GENEROUS_SECONDS)


@pytest.mark.parametrize("is_same_disk", [True, False])
def test_a_hook_holds_a_file_where_it_is(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_same_disk: bool) -> None:
    monkeypatch.setattr(shares, "COPIED_BYTES_MAX", MIB)
    with small_disks(tmp_path, is_same_disk) as (fleet, top):
        for kind, name in [("checkpoint", "step=1.ckpt"), ("checkpoint", "last.ckpt"), ("model", "step=2.ckpt")]:
            (top / name).write_bytes(content := os.urandom(SAVE))
            saved = Run("run", wait=2, required=True, kind=kind, directory=fleet.nodes["a"].folder).after_save(
                top / name
            )
            assert saved is not None
            assert shutil.disk_usage(top).used < 1.2 * SAVE
            wait_until_released(fleet, top, top / name)
            assert spore.read(saved, directory=fleet.nodes["b"].folder) == content


@pytest.mark.main
def test_held_files_survive_their_trainer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shares, "COPIED_BYTES_MAX", MIB)
    with tmpfs(tmp_path / "volume", int(4.5 * SAVE)) as volume:
        hosts = {**HOSTS, "a": {**HOSTS["a"], "root": str(volume / "root"), "min_free_bytes": "1 MiB"}}
        with running(hosts, only=("a",)) as fleet:
            run = Run("run", required=True, directory=fleet.nodes["a"].folder)
            for name in ("last.ckpt", "step=1.ckpt"):
                (volume / name).write_bytes(content := os.urandom(SAVE))
                saved = run.after_save(volume / name)
                if name == "last.ckpt":
                    (volume / name).write_bytes(b"the next save overwrites it in place")
                (volume / name).unlink()
                assert saved is not None
                assert spore.read(saved, directory=run.directory) == content


@pytest.mark.parametrize("saved_name", ["last.ckpt", "last"])
def test_a_save_under_one_name_is_copied_if_the_root_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, saved_name: str
) -> None:
    """The file's own volume has no room for a copy. The directory is on the root's, and its kind needs one piece."""
    monkeypatch.setattr(shares, "COPIED_BYTES_MAX", MIB)
    with tmpfs(tmp_path / "volume", int(1.5 * SAVE)) as volume, tmpfs(tmp_path / "system", int(3.9 * SAVE)) as system:
        is_file = saved_name == "last.ckpt"
        path = (volume if is_file else system) / saved_name
        weights = path if is_file else path / "weights"
        hosts = {**HOSTS, "a": {**HOSTS["a"], "root": str(system / "root"), "min_free_bytes": "1 MiB"}}
        with running(hosts, only=("a",)) as fleet:
            write(weights, content := os.urandom(SAVE))
            run = Run("run", required=True, kind="model", directory=fleet.nodes["a"].folder)
            saved = run.after_save(path)
            assert saved is not None
            weights.write_bytes(b"the next save overwrites it in place")
            spore.get(saved, fetched := tmp_path / "fetched", directory=run.directory)
            assert (fetched if is_file else fetched / "weights").read_bytes() == content


def test_a_held_file_gives_way_to_the_next_save(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shares, "COPIED_BYTES_MAX", MIB)
    with tmpfs(tmp_path / "volume", int(2.5 * SAVE)) as volume:
        hosts = {**HOSTS, "a": {**HOSTS["a"], "root": str(volume / "root"), "min_free_bytes": "1 MiB"}}
        with running(hosts, only=("a",)) as fleet:
            for _ in range(3):
                fleet.until(lambda: shutil.disk_usage(volume).free >= needed_bytes(SAVE), "the next save fits")
                (volume / "next").write_bytes(os.urandom(SAVE))
                (volume / "next").rename(volume / "last.ckpt")
                Run("run", required=True, directory=fleet.nodes["a"].folder).after_save(volume / "last.ckpt")
            logged(fleet, "a", "save_given_up", "last.ckpt")


@pytest.mark.slow(cases=["True"])
@pytest.mark.parametrize("is_same_disk", [True, False])
def test_a_hook_holds_a_directory_with_symlinks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_same_disk: bool
) -> None:
    monkeypatch.setattr(shares, "COPIED_BYTES_MAX", MIB)
    with small_disks(tmp_path, is_same_disk) as (fleet, top):
        (top / "vocabulary").write_bytes(b"words")
        for step, kind in enumerate(["checkpoint", "model"]):  # a model is broadcast
            saved = save_checkpoint(top, step, SAVE)
            (saved / "empty").mkdir()
            (saved / "to-directory").symlink_to("empty")
            (saved / "to-file").symlink_to("trainer_state.json")
            (saved / "outside").symlink_to("../vocabulary")
            weights = (saved / "model.safetensors").read_bytes()
            Run("run", wait=2, required=True, kind=kind, directory=fleet.nodes["a"].folder).after_save(saved)
            assert shutil.disk_usage(top).used < 1.2 * SAVE
            wait_until_released(fleet, top, saved)

            resumed = Path(Run("run", kind=kind, directory=fleet.nodes["b"].folder).resume(tmp_path / kind) or "")
            assert (resumed / "model.safetensors").read_bytes() == weights
            assert [os.readlink(resumed / name) for name in ("to-directory", "to-file")] == [
                "empty",
                "trainer_state.json",
            ]
            assert (resumed / "outside").read_bytes() == b"words"
        if is_same_disk:
            published = fleet.nodes["b"].root / "checkpoints/run/checkpoint-1/model.safetensors"
            fleet.until(published.exists, "b has published the save", GENEROUS_SECONDS)
            assert published.read_bytes() == weights


@pytest.mark.slow(cases=["True"])
@pytest.mark.parametrize("has_leftover", [False, True])
def test_a_share_may_have_more_files_than_a_request_can_name(tmp_path: Path, has_leftover: bool) -> None:
    for number in range(2_600):  # also ten times as many as stay unpacked
        write(tmp_path / "step-1" / f"{number:0200}", b"x")
    view = shares._View(tmp_path / "step-1", (tmp_path / "step-1").stat().st_ino, files_in(tmp_path / "step-1"))
    if has_leftover:
        write(tmp_path / "step-1" / "leftover", b"x")
    job = {"id": "job", "host": 0, "hosts": 1, "ranks": [0], "world": 1, "nodes": ["a"]}
    with running({"a": HOSTS["a"]}) as fleet:
        shares._share("checkpoint/checkpoints/run/step-1", view, {"job": job, "save": "1"}, fleet.nodes["a"].folder)
        assert [row["files"] for row in fleet.ask("a", "saves", name="checkpoint/checkpoints/run/step-1")] == [2_600]


def data_in(folder: Path) -> dict[str, int]:
    return {path.name: hash(path.read_bytes()) for path in folder.iterdir()}
