"""Tests real agents while users keep working inside directory artifacts."""

import json
import os
import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import spore
from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import GENEROUS_SECONDS, durable, running
from tests.support.disks.folders import read_folder, write_folder
from tests.support.programs.checkpoints import COMPLETE, safetensors

pytestmark = pytest.mark.processes
FILES = COMPLETE["Hugging Face Trainer"][1] | {"model.safetensors": safetensors({"w": 30_000})}


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    with running() as made:
        yield made


def saved(fleet: LocalFleet, run: str, step: int) -> Path:
    state = {"trainer_state.json": json.dumps({"global_step": step, "run": run}).encode()}
    return write_folder(fleet.nodes["a"].root / f"checkpoints/{run}/checkpoint-{step}", FILES | state)


def not_safe(fleet: LocalFleet, node: str = "a") -> list[str]:
    facts = json.loads(fleet.spore(node, "safe", "--json", check=False).stdout)
    return [row["name"] for row in facts["lost"]] + [group["folder"] for group in facts["unprotected"]]


def test_adding_results_to_an_old_checkpoint_does_not_make_it_the_newest(fleet: LocalFleet, tmp_path: Path) -> None:
    def newest(into: str) -> str:
        assert not_safe(fleet) == []
        said = fleet.spore("b", "get", "--newest", "checkpoint/checkpoints/eval/*", "-o", str(tmp_path / into))
        return said.stdout.split()[-1]

    old = saved(fleet, "eval", 500)
    durable(fleet, "a", "checkpoint/checkpoints/eval/checkpoint-500")
    saved(fleet, "eval", 1000)
    durable(fleet, "a", "checkpoint/checkpoints/eval/checkpoint-1000")
    for name in ("eval.json", "test.json"):
        (old / name).write_text("{}")
        assert newest(name) == "checkpoint/checkpoints/eval/checkpoint-1000"
    write_folder(old, {"adapter.safetensors": safetensors({"w": 40})})  # a restarted run, next to a frozen base model
    write_folder(old, {name: (old / name).read_bytes() for name in FILES if name != "model.safetensors"})
    assert newest("anew") == "checkpoint/checkpoints/eval/checkpoint-500"


@pytest.mark.parametrize("name", ["given", "deep/below/given"])
def test_changes_inside_a_directory_that_another_node_put_are_reported(
    fleet: LocalFleet, tmp_path: Path, name: str
) -> None:
    folder = write_folder(tmp_path / "given", {"a.txt": name.encode(), "sub/b.txt": b"b"})
    fleet.spore("a", "put", str(folder), "--kind", "checkpoint", "--name", name, "--wait", "2")
    assert not_safe(fleet, "b") == []
    (fleet.nodes["b"].root / name / "sub/notes.txt").write_text("mine")
    assert not_safe(fleet, "b") == [name.partition("/")[0]]
    shutil.rmtree(fleet.nodes["b"].root / name)


@pytest.mark.main
def test_a_checkpoint_is_not_safe_without_the_target_of_its_link(fleet: LocalFleet, tmp_path: Path) -> None:
    link = saved(fleet, "link", 1) / "base.dat"
    link.symlink_to(tmp_path / "base.dat")
    assert not_safe(fleet) == not_safe(fleet) == ["checkpoints/link/checkpoint-1"]
    (tmp_path / "base.dat").write_text("weights")
    assert not_safe(fleet) == []
    fleet.spore("b", "get", "checkpoint/checkpoints/link/checkpoint-1", "-o", str(tmp_path / "back"))
    assert read_folder(tmp_path / "back")["base.dat"] == b"weights"
    assert link.is_symlink()


def test_an_open_log_does_not_block_the_replication_of_a_complete_checkpoint(fleet: LocalFleet, tmp_path: Path) -> None:
    folder, name = fleet.nodes["a"].root / "checkpoints/log/checkpoint-7", "checkpoint/checkpoints/log/checkpoint-7"
    folder.mkdir(parents=True)
    with (folder / "train.log").open("w", buffering=1) as log:
        saved(fleet, "log", 7)
        fleet.until(lambda: log.write("step\n") and fleet.where("b", name), "it is ingested", GENEROUS_SECONDS)
        assert not_safe(fleet) == []
        fleet.spore("b", "get", name, "-o", str(tmp_path / "back"))
    assert read_folder(tmp_path / "back") == read_folder(folder)


def test_an_incomplete_directory_is_checked_again_for_each_request(fleet: LocalFleet) -> None:
    path = "checkpoints/half/checkpoint-9"
    folder = write_folder(fleet.nodes["a"].root / path, {"model.safetensors": FILES["model.safetensors"]})
    (row,) = json.loads(fleet.spore("a", "safe", "--json", check=False).stdout)["lost"]
    assert (row["name"], row["size"]) == (path, len(FILES["model.safetensors"]))
    shutil.rmtree(folder)
    assert not_safe(fleet) == []


def test_new_weights_wait_for_open_data_files_but_not_for_an_open_log() -> None:
    with running(auto_sync_interval_seconds=3600) as fleet:
        path = "checkpoints/run/checkpoint-7"
        folder, name = write_folder(fleet.nodes["a"].root / path, {"train.log": b""}), f"checkpoint/{path}"
        with (folder / "train.log").open("a"):
            saved(fleet, "run", 7)
            first = fleet.until(lambda: fleet.where("b", name), "it is ingested", GENEROUS_SECONDS)["digest"]
            write_folder(folder, {"adapter.safetensors": safetensors({"w": 40})})
            saved(fleet, "run", 7)
            fleet.until(lambda: fleet.where("b", name)["digest"] != first, "and again", GENEROUS_SECONDS)
        with (folder / "data.jsonl").open("w"):
            assert not_safe(fleet) == [path]


@pytest.mark.main
def test_the_newest_checkpoint_survives_a_pause_a_rename_and_a_copy(fleet: LocalFleet, tmp_path: Path) -> None:
    top, process = fleet.nodes["a"].root / "checkpoints", fleet.nodes["a"].process
    assert process is not None

    def newest(run: str) -> str:
        assert not_safe(fleet) == []
        found = spore.newest(f"checkpoint/checkpoints/{run}/*", directory=fleet.nodes["a"].folder)
        return found.name if found else ""

    process.send_signal(signal.SIGSTOP)
    try:
        for step, age_seconds in ((0, 100), (9_000, 300), (10_000, 200)):  # the run was restarted at step 0
            for file in saved(fleet, "paused", step).iterdir():
                os.utime(file, (0, time.time() - age_seconds))
    finally:
        process.send_signal(signal.SIGCONT)
    assert newest("paused").endswith("/checkpoint-0")
    late = write_folder(tmp_path / "late", FILES | {"trainer_state.json": b'{"global_step": 8000}'})
    for file in late.iterdir():
        os.utime(file, (0, time.time() - 400))
    shutil.move(late, top / "paused/checkpoint-8000")  # the three above were ingested in any order, but this is last
    assert newest("paused").endswith("/checkpoint-0")
    (top / "paused").rename(top / "renamed")
    assert newest("renamed").endswith("/checkpoint-0")
    for step in (0, 10_000, 9_000):
        shutil.copytree(
            top / f"renamed/checkpoint-{step}", top / f"copied/checkpoint-{step}", copy_function=shutil.copy
        )
    assert newest("copied").endswith("/checkpoint-0")
