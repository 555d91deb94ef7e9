"""Tests what `spore run` says about the checkpoint that a command has loaded."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from node.base.ipc import runs
from node.run.checkpoint.choice import Choice
from node.run.checkpoint.inventory import Checkpoint
from node.run.command.remedies import remedies_for
from node.run.command.verification import Verification
from node.run.options import Options, ResumeOptions


@pytest.mark.parametrize(
    ("loaded", "remark"), [("step-24.pt", ""), ("step-31.pt", ", which the command loaded instead of step-24.pt")]
)
def test_another_checkpoint_than_the_announced_one_is_explained(tmp_path: Path, loaded: str, remark: str) -> None:
    said: list[str] = []
    verdict = {"state": runs.READ, "checkpoint": loaded, "continued_series": [], "started_over_with": None}
    ask = MagicMock(return_value=verdict)
    announced = Checkpoint(tmp_path, "step-24.pt")
    options = MagicMock(require_resume=False)
    options.name = "run7"
    verification = Verification(Choice(announced), options, True, ask, None, said.append, MagicMock())
    verification.check([], is_last=True)
    assert said == [f"run7 resumed from {loaded}{remark}"]


@pytest.mark.parametrize(
    ("changes", "checkpoint", "is_declined", "offered", "withheld"),
    [
        ({}, "a.pt", False, "as in --resume-args", "--auto-resume"),
        ({}, "a.pt", True, "--auto-resume", "--resume-args"),
        ({}, None, False, "--checkpoints", "SPORE_RESUME_FROM"),
        ({"resume": ResumeOptions(("--from", "{path}"))}, "a.pt", False, "check that --resume-args", "as in --resume"),
        ({"fresh": True}, "a.pt", False, "--name", "--fresh"),
    ],
)
def test_a_stop_gives_only_the_remedies_that_apply(tmp_path, changes, checkpoint, is_declined, offered, withheld):
    options = Options("r", tmp_path / "out", tmp_path, ["a"], None, 0, None, None, 0.0, False, False)
    remedies = remedies_for(replace(options, **changes), checkpoint and Checkpoint(tmp_path, checkpoint), is_declined)
    assert offered in " ".join(remedies)
    assert withheld not in " ".join(remedies)
