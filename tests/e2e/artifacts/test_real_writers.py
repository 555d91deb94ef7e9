"""Tests that the output of real ML libraries is recognized as complete, and as incomplete without its last part."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from node.saves.formats import damage_of
from tests.support.clusters.agents import durable, running
from tests.support.paths import ROOT
from tests.support.programs.checkpoints import lacks, named_writer

pytestmark = pytest.mark.system

RUN = """
import wandb
with wandb.init(project="tests") as run:
    for step in range(200):
        run.log({"loss": 1 / (step + 1)})
"""
# Prints the records of a run with wandb's own reader, as a sync of the run would read them.
READ = """
import json, sys
from wandb.proto.wandb_internal_pb2 import Record
from node.saves.formats import log_records
log = open(sys.argv[1], "rb").read()
kinds = [Record.FromString(record).WhichOneof("record_type") for record in log_records(log, 7)]
print(json.dumps({kind: kinds.count(kind) for kind in kinds if kind}))
"""

SAVE = """
import sys
import jax.numpy as jnp
import orbax.checkpoint as orbax
with orbax.CheckpointManager(sys.argv[1], options=orbax.CheckpointManagerOptions(max_to_keep=1)) as manager:
    for step in (100, 200):
        manager.save(step, args=orbax.args.StandardSave({"w": jnp.arange(1000.0) + step, "b": {"c": jnp.ones((3, 4))}}))
    manager.wait_until_finished()
"""
LOAD = """
import sys
import orbax.checkpoint as orbax
with orbax.CheckpointManager(sys.argv[1]) as manager:
    state = manager.restore(200, args=orbax.args.StandardRestore())
print(float(state["w"].sum()), state["b"]["c"].shape)
"""


@pytest.mark.main
def test_a_safetensors_file_is_complete_until_a_byte_is_removed(tmp_path: Path) -> None:
    tensors = {"w": np.arange(1000, dtype=np.float32), "empty": np.zeros((0, 3)), "b": np.ones((2, 2), np.uint8)}
    folder = tmp_path / "models" / "final"
    folder.mkdir(parents=True)
    (folder / "config.json").write_text("{}")
    path = folder / "model.safetensors"
    save_file(tensors, path, metadata={"format": "np"})
    assert (named_writer(folder), lacks(folder)) == ("save_pretrained", "")
    shutil.copytree(folder, tmp_path / "copy")
    assert {name: tensor.tolist() for name, tensor in load_file(tmp_path / "copy" / path.name).items()} == {
        name: tensor.tolist() for name, tensor in tensors.items()
    }
    for size in range(0, path.stat().st_size, 97):
        (tmp_path / "copy" / path.name).write_bytes(path.read_bytes()[:size])
        assert damage_of(tmp_path / "copy" / path.name, size) == "is cut off"


def python(code: str, *arguments: str | Path, home: Path) -> str:
    """Run Python in a separate process, because wandb starts threads and a service and writes to the home directory."""
    environment = os.environ | {"HOME": str(home), "WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}
    environment |= {"WANDB_DIR": str(home), "WANDB_SILENT": "true", "PYTHONPATH": str(ROOT)}
    environment |= {"JAX_PLATFORMS": "cpu"}
    done = subprocess.run(
        [sys.executable, "-c", code, *map(str, arguments)],
        cwd=home,
        env=environment,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def wandb_run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    home = tmp_path_factory.mktemp("wandb")
    python(RUN, home=home)
    (folder,) = home.glob("wandb/offline-run-*")
    return folder


@pytest.mark.slow
def test_a_finished_wandb_run_is_complete(wandb_run: Path, tmp_path: Path) -> None:
    assert (named_writer(wandb_run), lacks(wandb_run)) == ("wandb", "")
    copy = shutil.copytree(wandb_run, tmp_path / wandb_run.name)
    (log,) = copy.glob("*.wandb")
    kinds = json.loads(python(READ, log, home=tmp_path))
    assert (kinds["history"], kinds["exit"]) == (200, 1)


def test_a_wandb_run_without_its_exit_record_is_incomplete(wandb_run: Path, tmp_path: Path) -> None:
    copy = shutil.copytree(wandb_run, tmp_path / wandb_run.name)
    (log,) = copy.glob("*.wandb")
    log.write_bytes(log.read_bytes()[:-1])
    assert lacks(copy) == "the run has not ended"
    log.unlink()
    assert lacks(copy) == f"{log.name} is missing"


@pytest.mark.slow
@pytest.mark.processes
def test_an_orbax_checkpoint_arrives_intact_and_loads(tmp_path: Path) -> None:
    """Orbax's manager deletes each checkpoint as soon as the next is complete."""
    with running() as fleet:
        python(SAVE, fleet.nodes["a"].root / "checkpoints/run", home=tmp_path)
        durable(fleet, "a", "checkpoint/checkpoints/run/200")
        for node in ("b", "c"):
            arrived = fleet.nodes[node].root / "checkpoints/run"
            assert (named_writer(arrived / "200"), lacks(arrived / "200")) == ("Orbax", "")
            assert python(LOAD, arrived, home=tmp_path) == "699500.0 (3, 4)\n"
