"""Tests that a checkpoint directory survives the loss of its machine intact and can be fetched with one command."""

import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from tests.support.clusters.agents import GENEROUS_SECONDS, durable, holders, plain, running, started
from tests.support.disks.folders import read_folder, write_folder
from tests.support.error_codes import printed_code
from tests.support.programs.checkpoints import COMPLETE, safetensors, wandb_log

pytestmark = pytest.mark.system

STEP = "checkpoints/run/checkpoint-500"
NAME = f"checkpoint/{STEP}"
FILES = COMPLETE["Hugging Face Trainer"][1] | {
    "model.safetensors": safetensors({"w": 3_000_000})[:-3_000_000] + os.urandom(3_000_000),  # zeros would compress
    "optimizer.pt": os.urandom(100_000),
}


def test_flush_reports_a_directory_that_it_could_not_ingest() -> None:
    with running() as fleet:
        write_folder(fleet.nodes["a"].root / STEP, FILES | {"model.safetensors": FILES["model.safetensors"][:1000]})
        result = fleet.spore("a", "flush", check=False)
        assert (result.returncode, result.stdout) == (1, "")
        assert f"{STEP}: is incomplete" in result.stderr


def test_a_checkpoint_is_intact_on_other_nodes_after_its_machine_is_lost(tmp_path: Path) -> None:
    with running() as fleet:
        write_folder(fleet.nodes["a"].root / STEP, FILES)
        facts = durable(fleet, "a", NAME)
        assert [row["prefix"] for row in fleet.ask("a", "age")] == ["checkpoint/", "checkpoint/checkpoints/"]
        write_folder(tmp_path / "newer", {"notes": b"of another run"})
        fleet.spore("a", "put", str(tmp_path / "newer"), "--kind", "checkpoint", "--name", "other/newer", "--wait", "2")
        assert [row["prefix"] for row in fleet.ask("a", "age")][1:] == ["checkpoint/checkpoints/", "checkpoint/other/"]
        fleet.kill("a")
        assert read_folder(fleet.nodes["b"].root / STEP) == FILES
        result = fleet.spore("c", "get", NAME, "-o", str(tmp_path / "back"))
        assert result.stdout.startswith(f"{tmp_path}/back  {len(FILES)} files, ")
        assert read_folder(tmp_path / "back") == FILES
        fleet.spore("c", "get", f"{NAME}/trainer_state.json", "-o", str(tmp_path / "state"))
        assert (tmp_path / "state").read_bytes() == FILES["trainer_state.json"]
        archive = tmp_path / "step.tar"
        with archive.open("wb") as out:
            subprocess.run(fleet.command("b", "get", NAME, "-o", "-"), stdout=out, check=True)
        said = subprocess.run(["b3sum", "--no-names", archive], check=True, capture_output=True, text=True).stdout
        assert said.strip() == facts["blake3"]


@pytest.mark.slow(cases=["of one file"])
@pytest.mark.parametrize("part", ["", "/large.bin"], ids=["of all", "of one file"])
def test_get_continues_with_another_copy_when_its_source_disappears(part: str) -> None:
    large = os.urandom(24 << 20)
    with running() as fleet:
        write_folder(fleet.nodes["a"].root / STEP, FILES | {"large.bin": large})
        facts = durable(fleet, "a", NAME)
        with subprocess.Popen(fleet.command("b", "get", NAME + part, "-o", "-"), stdout=subprocess.PIPE) as getting:
            assert getting.stdout is not None
            content = getting.stdout.read(1 << 20)
            shutil.rmtree(fleet.nodes["b"].root / STEP)
            content += getting.stdout.read()
        assert (getting.returncode, plain(content)) == (0, plain(large) if part else facts["blake3"])


def test_a_trainer_that_keeps_one_checkpoint_loses_none(tmp_path: Path) -> None:
    """The trainer deletes each checkpoint as soon as the next is complete. Those pinned by then are still
    replicated.
    """
    with running(bandwidth_limit="4 MB/s") as fleet:
        root = fleet.nodes["a"].root / "checkpoints"
        steps = [root / f"checkpoint-{number}" for number in (500, 1000, 1500)]
        for before, step in zip([None, *steps], steps, strict=False):
            state = f'{{"global_step": {step.name.rpartition("-")[2]}}}'.encode()
            write_folder(step, FILES | {"trainer_state.json": state})
            fleet.until(lambda step=step: fleet.where("a", f"checkpoint/checkpoints/{step.name}"), step.name, 30)  # type: ignore[misc]
            if before is not None:
                shutil.rmtree(before)
        for step in steps:
            durable(fleet, "a", f"checkpoint/checkpoints/{step.name}")
            there = fleet.nodes["b"].root / "checkpoints" / step.name
            fleet.until(lambda there=there: len(read_folder(there)) == len(FILES), step.name, GENEROUS_SECONDS)  # type: ignore[misc]


def test_replicas_stay_intact_when_the_trainer_dies_while_deleting_the_checkpoint() -> None:
    with running() as fleet:
        folder = write_folder(fleet.nodes["a"].root / STEP, FILES)
        whole = durable(fleet, "a", NAME)["digest"]
        (folder / "model.safetensors").unlink()
        fleet.until(lambda: "a" not in holders(fleet, "b", NAME), "a no longer has it", GENEROUS_SECONDS)
        fleet.kill("a")
        started(fleet, "a")
        (folder / "optimizer.pt").unlink()
        assert fleet.spore("a", "safe").returncode == 0  # `safe` scans first
        assert durable(fleet, "a", NAME)["digest"] == whole
        assert read_folder(fleet.nodes["b"].root / STEP) == FILES


@pytest.mark.main
def test_a_checkpoint_that_is_first_seen_during_its_deletion_is_not_published() -> None:
    with running() as fleet:
        fleet.kill("a")
        folder = write_folder(fleet.nodes["a"].root / STEP, FILES)
        time.sleep(0.03)  # a tick of the file system's clock
        write_folder(fleet.nodes["a"].root / f"{STEP}0", FILES | {"trainer_state.json": b'{"global_step": 5000}'})
        (folder / "optimizer.pt").unlink()
        started(fleet, "a")
        durable(fleet, "a", f"{NAME}0")
        assert f"{STEP}: is incomplete: files were just removed" in fleet.spore("a", "flush", check=False).stderr
        shutil.rmtree(folder)
        assert fleet.spore("a", "safe").returncode == 0
        assert not fleet.where("a", NAME)


@pytest.mark.parametrize("killed", ["a", "b"])
def test_a_partial_checkpoint_is_never_published(killed: str) -> None:
    """The writer or a receiver is killed before the checkpoint is complete."""
    with running(bandwidth_limit="2 MB/s") as fleet:
        write_folder(fleet.nodes["a"].root / STEP, FILES)
        fleet.until(lambda: fleet.where("a", NAME), "it is accepted", GENEROUS_SECONDS)
        fleet.kill(killed)
        if killed == "b":
            fleet.start("b")
            durable(fleet, "a", NAME)
        for node in "bc":
            there = fleet.nodes[node].root / STEP
            assert not there.exists() or read_folder(there) == FILES


@pytest.mark.slow
def test_newest_means_the_last_checkpoint_whose_data_survives(tmp_path: Path) -> None:
    """A machine dies while it uploads its newest checkpoint, so training resumes from the previous one."""
    with running(bandwidth_limit="1 MB/s") as fleet:
        write_folder(fleet.nodes["a"].root / STEP, FILES | {"model.safetensors": safetensors({"w": 1000})})
        durable(fleet, "a", NAME)
        (fleet.nodes["a"].root / "checkpoints/run/events.out.tfevents.1").write_bytes(b"a log is no checkpoint")
        durable(fleet, "a", "checkpoint/checkpoints/run/events.out.tfevents.1")
        weights = safetensors({"w": 30_000_000})[:-30_000_000] + os.urandom(30_000_000)  # zeros would arrive at once
        state = {"model.safetensors": weights, "trainer_state.json": b'{"global_step": 1000}'}
        write_folder(fleet.nodes["a"].root / "checkpoints/run/checkpoint-1000", FILES | state)
        fleet.until(lambda: fleet.where("b", "checkpoint/checkpoints/run/checkpoint-1000"), "b knows", GENEROUS_SECONDS)
        fleet.kill("a")
        newest = ("get", "--newest", "checkpoint/checkpoints/run/*", "-o", str(tmp_path / "back"))
        fleet.until(lambda: fleet.spore("b", *newest, check=False).returncode == 0, "a is gone", GENEROUS_SECONDS)
        assert (tmp_path / "back/trainer_state.json").read_bytes() == FILES["trainer_state.json"]


def test_inspecting_a_remote_directory_leaves_no_local_files() -> None:
    kind = {"paths": [], "folders": ["runs/*"], "strategy": "pull", "min_copies": 1}
    with running(sections={"kinds": {"run": kind}}) as fleet:
        write_folder(fleet.nodes["a"].root / "runs/1", {"loss.csv": b"1"})
        fleet.until(lambda: fleet.where("c", "run/runs/1"), "c knows of it", GENEROUS_SECONDS)
        assert [row["path"] for row in fleet.rows("c", "contents", name="run/runs/1")] == ["loss.csv"]
        staging = fleet.nodes["c"].root / ".spore/staging/c"
        fleet.until(lambda: not any(staging.iterdir()), "the staging of c is empty", GENEROUS_SECONDS)


def test_the_log_of_a_run_survives_a_machine_that_dies_mid_run(tmp_path: Path) -> None:
    run = "wandb/offline-run-20261221_092246-1pyrmq9e"
    name = f"checkpoint/{run}"
    with running() as fleet:
        folder = write_folder(fleet.nodes["a"].root / run, {"files/requirements.txt": b"torch\n"})
        with (folder / "run-1pyrmq9e.wandb").open("wb", buffering=0) as log:
            log.write(wandb_log(b"\x08\x01"))
            first = durable(fleet, "a", name)["digest"]
            log.write(b"more")
            fleet.until(lambda: durable(fleet, "a", name)["digest"] != first, "what it wrote since", GENEROUS_SECONDS)
            assert fleet.spore("a", "safe").returncode == 0
            fleet.kill("a")
        fleet.spore("c", "get", name, "-o", str(tmp_path / "back"))
        assert (tmp_path / "back/run-1pyrmq9e.wandb").read_bytes() == wandb_log(b"\x08\x01") + b"more"
        assert {row["origin"] for row in fleet.rows("c", "ls", glob=f"{name}*")} == {"a"}


def test_a_file_and_a_directory_with_one_name_are_both_listed_and_stay_deleted_after_rm(tmp_path: Path) -> None:
    write_folder(tmp_path / "folder", {"weights": b"1"})
    (tmp_path / "file").write_bytes(b"2")
    with running({"a": {}}) as fleet:

        def put_both() -> None:
            for path in ("folder", "file"):
                fleet.spore("a", "put", str(tmp_path / path), "--kind", "model", "--name", "both")

        def listed() -> list[str]:
            return [line.split()[0] for line in fleet.spore("a", "ls", "model/both").stdout.splitlines()[1:]]

        put_both()
        assert listed() == ["model/both", "model/both/"]
        assert fleet.spore("a", "ls", "model/both/").stdout.splitlines()[1].split()[0] == "weights"
        fleet.spore("a", "rm", "model/both/")
        assert listed() == ["model/both"]
        put_both()
        fleet.spore("a", "rm", "model/both")
        assert listed() == []


def test_part_of_a_remote_directory_is_fetched_without_the_rest(tmp_path: Path) -> None:
    files = {
        "model.safetensors": safetensors({"w": 20_000_000}),
        "notes/loss.csv": b"1",
        "z.bin": os.urandom(3_000_000),
    }
    kind = {"paths": [], "folders": ["runs/*"], "strategy": "pull", "min_copies": 1}
    with running(sections={"kinds": {"run": kind}}) as fleet:
        write_folder(fleet.nodes["a"].root / "runs/1", files)
        durable(fleet, "a", "run/runs/1")
        other = next(node for node in "bc" if node not in holders(fleet, "a", "run/runs/1"))
        fleet.until(lambda: fleet.where(other, "run/runs/1"), f"{other} knows of it", GENEROUS_SECONDS)
        assert [row["path"] for row in fleet.rows(other, "contents", name="run/runs/1")] == sorted(files)
        for path, content in files.items():
            fleet.spore(other, "get", f"run/runs/1/{path}", "-o", str(tmp_path / "file"))
            assert (tmp_path / "file").read_bytes() == content
        refused = fleet.spore(other, "get", "run/runs/1/none", "-o", str(tmp_path / "none"), check=False)
        assert printed_code(refused.stderr) == "not_found"
        assert "has no file none" in refused.stderr
        staging = fleet.nodes[other].root / ".spore/staging"
        files_there = (path for path in staging.rglob("*") if path.is_file())
        assert [path for path in files_there if not path.name.startswith("draft-")] == []
        fleet.until(lambda: not list(staging.rglob("draft-*")), "no temp file stays", GENEROUS_SECONDS)
