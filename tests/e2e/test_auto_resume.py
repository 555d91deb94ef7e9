"""Tests automatic resume with the real Transformers and Lightning, in an environment that has nothing of spore."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.run.checkpoint import auto_resume
from tests.support.agents import running
from tests.support.paths import ROOT
from tests.support.programs import OFFLINE, WITH_ONLY_LOOPBACK
from tests.support.rented import KEEPERS, TRAINER_PYTHON, Machine, token_of

SCENARIOS = (
    "dated_directories models_in_turn folds_in_one_directory own_choice sigterm two_ranks weights_only final_metrics"
    " early_stopping"
)
# Trains the models a and b in turn with a library of one line, and exports each. The pauses let `spore run` see that.
TWO_MODELS = """
import pathlib, sys, time, types
from spore_auto_resume import ranks, resumption
for name in "ab":
    path = pathlib.Path(sys.argv[1], name, "step-5.pt")
    model, find = types.SimpleNamespace(named_parameters=list), lambda _: [resumption.Checkpoint(str(path), 5)]
    call = resumption.Call("library", model, str(path.parent), str(path.parent), {}, False, find)
    path.parent.mkdir(exist_ok=True)
    path.read_text() if resumption.begin(call, ranks.Ranks()).checkpoint else path.write_text("state")
    path.with_name("model.pt").write_text("weights")
    time.sleep(1.5)
sys.exit(3)
"""


@pytest.mark.root
def test_each_training_call_continues_from_its_own_checkpoint(tmp_path: Path) -> None:
    env = os.environ | OFFLINE | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    env |= auto_resume.environment(env, "run7")
    line = f"{TRAINER_PYTHON} {ROOT}/tests/trainers/auto_resumed.py {tmp_path} {SCENARIOS}"
    command = [*WITH_ONLY_LOOPBACK, tmp_path, line]
    done = subprocess.run(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:]
    assert "cannot resume the trainer" not in done.stdout
    assert "checkpoint-8 (step 8) to the trainer of transformers; --no-auto-resume turns this off" in done.stdout


def test_saving_an_earlier_model_again_is_not_starting_over(tmp_path: Path) -> None:
    with running(KEEPERS) as fleet, Machine(tmp_path / "disk").join(token_of(fleet), "rented") as machine:
        for _ in range(2):
            code = machine.run("two", [sys.executable, "-c", TWO_MODELS, machine.outputs], "--require-resume")
            assert code == 3, machine.said()
        assert "two resumed from b/step-5.pt" in machine.said()
