"""Tests automatic resume with the real Transformers and Lightning, in an environment that has nothing of spore."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from node.run.checkpoint import auto_resume
from tests.support.clusters import released
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, SCRIPTS, TRAINER_PYTHON, Machine, token_of
from tests.support.disks.folders import write_folder
from tests.support.paths import ROOT
from tests.support.programs.stub_trainer import PROJECT
from tests.support.programs.third_party import OFFLINE, WITH_ONLY_LOOPBACK

pytestmark = [pytest.mark.system, pytest.mark.release("trainers")]

SCENARIOS = (
    "dated_directories models_in_turn folds_in_one_directory own_choice sigterm two_ranks weights_only final_metrics"
    " early_stopping generators_of_ranks"
)
# Trains the models a and b in turn with a library of one line, and exports each. The pauses let `spore run` see that.
TWO_MODELS = """
import pathlib, sys, time
from spore_auto_resume import attempt
for name in "ab":
    path = pathlib.Path(sys.argv[1], name, "step-5.pt")
    path.parent.mkdir(exist_ok=True)
    attempt.mark("resuming", path.exists())
    path.read_text() if path.exists() else path.write_text("state")
    path.with_name("model.pt").write_text("weights")
    time.sleep(1.5)
sys.exit(3)
"""


@pytest.mark.main
@pytest.mark.root
def test_each_training_call_continues_from_its_own_checkpoint(tmp_path: Path) -> None:
    env = os.environ | OFFLINE | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo", "SPORE_AUTO_RESUME": "1"}
    env |= auto_resume.environment(env, "run7")
    line = f"{TRAINER_PYTHON} {ROOT}/tests/trainers/auto_resumed.py {tmp_path} {SCENARIOS}"
    command = [*WITH_ONLY_LOOPBACK, tmp_path, line]
    done = subprocess.run(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:]
    assert "cannot resume the trainer" not in done.stdout
    assert "checkpoint-8 (step 8) to the trainer of transformers" in done.stdout


@pytest.mark.main
@pytest.mark.parametrize(
    "scenarios",
    [
        pytest.param(
            "directory_listing loader_workers sweep folds stages early_stopping changed_settings"
            " renamed_tensors unseeded_split reseeded_model changed_model unfrozen_backbone games other_devices",
            id="short",
        ),
        pytest.param(
            "new_trial required_and_anyway again unseeded data_in_files wrappers schedules open_steps own_saves"
            " subclass forked_child given_tensors unchanged_torch rejection unrelated_errors forked_workers"
            " fresh_unless_resumed unreadable_tensors rejected_folds rounded_epochs",
            id="rest",
            marks=pytest.mark.soak,
        ),
    ],
)
def test_a_preempted_script_gets_the_results_that_it_gets_alone(tmp_path: Path, scenarios: str) -> None:
    compare(tmp_path, scenarios)


@pytest.mark.soak
@pytest.mark.parametrize("packages", ["peft", "transformers4"], ids=["version_5", "version_4"])
def test_a_resumed_model_has_the_weights_of_an_uninterrupted_run(tmp_path: Path, packages: str) -> None:
    added = TRAINER_PYTHON.parents[1] / packages
    assert added.exists(), "`make test-system` installs the trainers, with tests/setup/trainers.sh"
    release = released.unpacked(tmp_path / "code")
    scenarios = (
        "all_architectures unseeded_split split_of_datasets unseeded_models changed_models changed_adapters"
        " no_false_alarm released_checkpoints"
    )
    compare(tmp_path, scenarios, PYTHONPATH=str(added), RELEASE=str(release))


@pytest.mark.ci
@pytest.mark.parametrize("length", ["short", pytest.param("long", marks=pytest.mark.soak)])
def test_a_script_continues_on_another_machine(tmp_path: Path, length: str) -> None:
    release = [released.unpacked(tmp_path / "code")] if length == "long" else []
    older_processor = {"ATEN_CPU_CAPABILITY": "default", "MKL_CBWR": "COMPATIBLE", "ONEDNN_MAX_CPU_ISA": "SSE41"}
    home = tmp_path / "home"
    home.mkdir()
    for user, threads, processor in (("first", "1", {}), ("second", "2", older_processor)):
        home = home.rename(tmp_path / user)
        env = os.environ | OFFLINE | processor | {"USER": user, "LOGNAME": user, "HOME": str(home)}
        env |= {"OMP_NUM_THREADS": threads, "OMP_WAIT_POLICY": "passive"}
        command = [TRAINER_PYTHON, ROOT / "tests/trainers/other_machine.py", *release]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout[-1000:] + done.stderr[-5000:]


@pytest.mark.main
@pytest.mark.parametrize("release", ["0.5.0", "0.6.0"])
def test_a_script_resumes_from_the_checkpoint_of_an_older_release(tmp_path: Path, release: str) -> None:
    env = os.environ | OFFLINE | {"OMP_NUM_THREADS": "1"}
    trainers = ROOT / "tests/trainers"
    command = [TRAINER_PYTHON, trainers / "old_labels.py", trainers / f"old_labels/{release}.tar.xz"]
    done = subprocess.run(command, env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]


def compare(tmp_path: Path, scenarios: str, **variables: str) -> None:
    env = os.environ | OFFLINE | {"OMP_NUM_THREADS": "1"} | variables
    command = [TRAINER_PYTHON, ROOT / "tests/trainers/differential.py", tmp_path, *scenarios.split()]
    done = subprocess.run(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:]


@pytest.mark.soak
def test_by_default_a_bare_trainer_is_stopped_and_the_option_continues_from_its_last_save(tmp_path: Path) -> None:
    with running({"keeper": {}}) as fleet, Machine(tmp_path / "disk").join(token_of(fleet), "rented") as machine:
        train = [TRAINER_PYTHON, SCRIPTS / "bare_train.py", machine.outputs]
        machine.start("bare", train).until((machine.outputs / "checkpoint-10").exists, "it has saved twice")
        machine.process.terminate()
        assert machine.wait() == 75, machine.said()
        step = machine.heard(r"saved step (\d+) after SIGTERM")[1]
        assert machine.run("bare", train) == 1, machine.said()
        assert "add --auto-resume" in machine.said()
        assert machine.start("bare", train, "--auto-resume").heard(r"begins at (\d+)")[1] == step


def test_saving_an_earlier_model_again_is_not_starting_over(tmp_path: Path) -> None:
    with running(KEEPERS) as fleet, Machine(tmp_path / "disk").join(token_of(fleet), "rented") as machine:
        for _ in range(2):
            code = machine.run("two", [sys.executable, "-c", TWO_MODELS, machine.outputs])
            assert code == 3, machine.said()
        assert "two resumed from a/step-5.pt" in machine.said()  # the first that it loaded
        assert "warning" not in machine.said()


def test_a_rejected_checkpoint_is_not_called_resumed_and_the_next_disk_starts_over(tmp_path: Path) -> None:
    write_folder(tmp_path / "code", PROJECT)
    with running({"keeper": {}}) as fleet, Machine(tmp_path / "disk") as machine:
        machine.join(token_of(fleet), "rented")
        machine.env |= {"SPORE_AUTO_RESUME": "1", "SPORE_REQUIRE_RESUME": "0", "SPORE_SAME_RUN": "1"}
        train = ["env", "-C", tmp_path / "code", sys.executable, "train.py"]
        assert machine.run("run7", [*train, machine.outputs, 6]) == 3
        assert machine.said().splitlines()[-1].endswith("the same line restores its files on any machine")
        (tmp_path / "code/reward.py").write_text("FIXED = True")
        machine.env["FIRST_STEP"] = "typo"
        assert machine.run("run7", [*train, machine.outputs, 6]) == 75
        assert "run7 resumed from" not in machine.said()
        assert "resumed a checkpoint" not in machine.said().splitlines()[-1]
        machine.outputs = machine.outputs.with_name("elsewhere")
        assert machine.run("run7", [*train, machine.outputs, 2]) == 3
        assert "step=6.ckpt: resuming raised NameError" in machine.said()
