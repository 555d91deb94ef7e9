"""Tests that automatic resume notices the edits to a script's source files."""

import shutil
import subprocess
import sys
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from node.run.checkpoint import auto_resume
from node.run.checkpoint.injected.spore_auto_resume.choice import Limit, choose
from node.run.checkpoint.injected.spore_auto_resume.labels import Checkpoint, Label
from tests.support.disks.folders import write_folder
from tests.support.programs.stub_trainer import IMPORTED, PROJECT


def attempt(project: Path, step: int, script: str = "train.py", **variables: str) -> tuple[int, list[str]]:
    """Train up to a step. Returns the step at which the training began, and the edits that were reported."""
    outputs = project.with_name("outputs")
    outputs.mkdir(exist_ok=True)
    files = Path(tempfile.mkdtemp(dir=project.parent))
    env = {"SPORE_RUN_DIRS": str(outputs), "SPORE_CHECKPOINTS_FILE": str(files / "checkpoints"), **variables}
    env |= {"SPORE_AUTO_RESUME": "1"} | auto_resume.environment(env, "run7")
    command = [sys.executable, script, str(outputs), str(step)]
    done = subprocess.run(command, env=env, cwd=project, capture_output=True, text=True, check=False)
    assert done.returncode == (75 if "FIRST_STEP" in variables else 3), done.stderr
    return int(done.stdout.split()[-1]), auto_resume.edited_files(files)


def edit(path: Path) -> None:
    path.write_text(f"{path.read_text()}\nFIXED = True\n")


@pytest.fixture
def project(tmp_path: Path) -> Path:
    write_folder(tmp_path / "project", PROJECT)
    return tmp_path / "project"


@pytest.mark.costly
def test_a_call_with_steps_left_resumes_and_names_each_edited_file_that_it_loads(project: Path) -> None:
    attempt(project, 6)
    for name in PROJECT:
        edit(project / name)
    assert attempt(project, 20) == (6, sorted(["train.py", *IMPORTED]))
    assert attempt(project.rename(project.with_name("moved")), 20) == (20, [])


@pytest.mark.costly
def test_a_finished_call_trains_again_after_an_edit_during_its_attempt(project: Path) -> None:
    attempt(project, 20, MEANWHILE="open('helpers/loss.py', 'w').write('FIXED = True')")
    assert attempt(project, 6) == (0, [])
    assert attempt(project, 20) == (6, [])


@pytest.mark.costly
@pytest.mark.parametrize(("edited", "beginning"), [("unused.py", 20), ("reward.py", 0)])
def test_a_copy_of_the_code_is_compared_instead_of_its_original(project: Path, edited: str, beginning: int) -> None:
    attempt(project, 20)
    edit(shutil.copytree(project, project.with_name("copy")) / edited)
    assert attempt(project, 20, "../copy/train.py") == (beginning, [])


@pytest.mark.parametrize(("step", "code", "resumes"), [(6, "#2", True), (20, "#1", True), (20, "#2", False)])
def test_a_label_of_0_5_0_is_compared_by_its_classes(step: int, code: str, resumes: bool) -> None:
    saved = Label(essentials={"rate": "1"}, details={"the training code": "#1"}, step=step)
    call = replace(saved, details={}, old_details={"the training code": code})
    verdict = choose(call, Limit(20, 1), [Checkpoint("last.ckpt", saved)])
    assert (not verdict.objections) is resumes


@pytest.mark.costly
@pytest.mark.parametrize(("second_mistake", "beginning"), [("1 / 0", 6), ("typo", 0)])
def test_edits_lift_a_rejection_until_a_failure_repeats(project: Path, second_mistake: str, beginning: int) -> None:
    attempt(project, 6)
    for mistake in ("typo", second_mistake):
        attempt(project, 20, FIRST_STEP=mistake)
        edit(project / "reward.py")
    assert attempt(project, 20)[0] == beginning
