"""Tests `spore run --rehearse` as a user runs it: in a project directory, on a machine without a node."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

from node.cli.demo import trainer
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.recipes import installed
from tests.support.components.command_line import until

pytestmark = pytest.mark.system

TRAIN = f"{sys.executable} -I {trainer.__file__} outputs 1000000 0.05"
# It resumes only if it is given a file, and dies of SIGTERM. Its side file is open, and outside the project.
COUNT = """
import itertools, sys, time
from pathlib import Path
side = open("../side.bin", "wb", 0)
side.write(b"side")
for step in itertools.count(int(Path(sys.argv[1]).read_text()) + 1 if sys.argv[1:] else 1):
    Path(f"outputs/state-{step}.dat").write_text(str(step))
    time.sleep(2)
"""


class Project:
    def __init__(self, top: Path) -> None:
        self.folder, self.temporary, self._top = top / "project", top / "tmp", top
        self._env = installed(top) | {"HOME": str(top / "home"), "TMPDIR": str(self.temporary)}
        self.process: subprocess.Popen[bytes] | None = None
        for folder in (self.folder, self.temporary):
            folder.mkdir()

    def start(self, *words: str) -> subprocess.Popen[bytes]:
        command = ["spore", "run", "--rehearse", "--name", "run7", "--dir", "outputs", "--events", "../events", *words]
        with (self._top / "log").open("wb") as log:
            self.process = subprocess.Popen(
                command, env=self._env, cwd=self.folder, stdout=log, stderr=log, start_new_session=True
            )
        return self.process

    def rehearse(self, code: int, *words: str) -> dict[str, Any]:
        assert self.start(*words).wait(3 * GENEROUS_SECONDS) == code, self.said()
        assert not any(self.temporary.iterdir())
        assert not (self._top / "home").exists()
        return dict(json.loads((self._top / "events").read_text().splitlines()[-1]))

    def said(self) -> str:
        return (self._top / "log").read_text()


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Project]:
    made = Project(tmp_path)
    yield made
    if made.process is not None:
        made.process.kill()
        made.process.wait()


@pytest.mark.main
def test_a_trainer_that_resumes_and_saves_on_the_signal_passes(project: Project) -> None:
    command = ["sh", "-c", f"echo id >run-id; exec {TRAIN}"]
    found = project.rehearse(0, "--to", "s3://never-used/runs", "--", *command)
    assert f"begins at {found['step']}\n" in project.said()
    assert f"yes, from outputs/checkpoint-{found['step']}" in project.said()
    assert (found["result"], found["on_signal"]) == ("resumed", "saved")
    assert found["next_step"] > found["step"] >= trainer.SAVE_STEPS
    assert found["save_bytes"] > 1000
    assert found["save_interval_seconds"]
    assert found["outside"] == {str(project.folder / "run-id"): 3}
    assert not (project.folder / "outputs").exists()
    assert Path(found["kept"], "attempt-1", Path(found["checkpoint"]).name).is_dir()


@pytest.mark.slow
def test_a_trainer_that_starts_over_fails(project: Project, tmp_path: Path) -> None:
    found = project.rehearse(1, "--checkpoints", "*.dat", "--", "python", "-c", COUNT)
    assert found["result"] == "started_over"
    assert "--resume-args" in project.said().splitlines()[-1]
    assert found["outside"] == {str(tmp_path / "side.bin"): 4}


@pytest.mark.soak
def test_the_same_trainer_passes_with_its_argument(project: Project) -> None:
    found = project.rehearse(0, "--checkpoints", "*.dat", "--resume-args", "{path}", "--", "python", "-c", COUNT)
    assert (found["next_step"], found["on_signal"]) == (found["step"] + 1, "not_saved")


def test_a_directory_with_files_is_refused_and_left_alone(project: Project) -> None:
    saved = trainer.save_checkpoint(project.folder / "outputs/checkpoint-5", b"weights")
    assert project.start("--", "rm", "-r", "outputs").wait(GENEROUS_SECONDS) == 2
    assert trainer.read_checkpoint(project.folder / "outputs/checkpoint-5") == saved


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_a_killed_rehearsal_leaves_no_process_and_keeps_every_file(project: Project, number: int) -> None:
    (project.folder / "outputs").mkdir()
    (project.folder / "outputs/.gitignore").write_text("*")
    process = project.start("--", "sh", "-c", "echo 1 >outputs/notes; setsid sleep 600 & echo waits; wait")
    until(lambda: "waits" in project.said())
    others = psutil.Process(process.pid).children(recursive=True)
    os.killpg(process.pid, number)
    until(lambda: not any(map(is_running, others)))
    assert os.listdir(project.folder / "outputs") == [".gitignore"]
    assert [path.read_text() for path in project.folder.glob("outputs.rehearsal-*/attempt-1/notes")] == ["1\n"]
    assert not any(project.temporary.iterdir())


def is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.slow
def test_the_command_is_not_killed_within_its_first_save(project: Project) -> None:
    """Before training_args.bin exists, the Trainer's first checkpoint looks like another program's whole one."""
    script = """
        if cat outputs/checkpoint-5/optimizer.pt; then exit; fi
        mkdir outputs/checkpoint-5; cd outputs/checkpoint-5
        echo {} >config.json; echo 5 >pytorch_model.bin; sleep 2
        echo 5 >optimizer.pt; echo '{"global_step": 5}' >trainer_state.json; exec sleep 600
    """
    assert project.rehearse(0, "--", "sh", "-ec", script)["result"] == "resumed"
    assert "trainer_state.json" in os.listdir(next(project.folder.glob("*/attempt-1/checkpoint-5")))
