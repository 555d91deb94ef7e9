"""The guide's recipe for one wandb run across attempts, in offline mode."""

import re
import shlex
import sys
from pathlib import Path

import pytest

from tests.support.clusters.rented import Machine
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes

RECIPE = (ROOT / "docs/guides/experiments.md").read_text().partition("## Continue one wandb run")[2]
TRAINER = """
import os, pathlib, time, wandb
resumed = os.environ.get("SPORE_RESUME_FROM")
step = int(pathlib.Path(resumed).read_text()) + 1 if resumed else 1
loss = 1 / step
with wandb.init(project="recipe") as run:
{logging}
    pathlib.Path(f"outputs/step-{{step}}.pt").write_text(str(step))
    print(f"run {{run.id}} has resume={{run.settings.resume}}", flush=True)
print("closed", flush=True)
time.sleep(0 if resumed else 300)
"""
OFFLINE = {"WANDB_MODE": "offline", "WANDB_ERROR_REPORTING": "false"}


@pytest.mark.main
def test_all_attempts_log_to_one_run_and_their_directories_are_kept(tmp_path: Path) -> None:
    (line,) = re.findall(r"^WANDB_.*", RECIPE, re.MULTILINE)
    variables, _, words = line.partition(" spore run --name run7 --dir outputs ")
    options = shlex.split(words.removesuffix(" -- python train.py"))
    logging = "\n".join(f"    {each}" for each in re.findall(r"^run\.\w+\(.*", RECIPE, re.MULTILINE))
    (tmp_path / "train.py").write_text(TRAINER.format(logging=logging))
    (tmp_path / "bucket").mkdir()
    for step, code in ((1, 75), (2, 0)):
        with Machine(tmp_path / "disk", OFFLINE | dict(each.split("=") for each in variables.split())) as machine:
            machine.cwd, machine.to = machine.outputs.parent, ("--to", str(tmp_path / "bucket"))
            machine.env["HOME"] = str(machine.disk)
            machine.start("run7", [sys.executable, tmp_path / "train.py"], *options).heard("closed")
            if code:
                machine.process.terminate()
            assert machine.wait() == code, machine.said()
            assert "run run7 has resume=allow" in machine.said()
            logs = sorted(machine.cwd.glob("wandb/offline-run-*/*.wandb"))
            assert [log.name for log in logs] == ["run-run7.wandb"] * step
            assert all(b"train_step" in log.read_bytes() for log in logs)
