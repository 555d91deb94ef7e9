"""`spore run` stores the saves outside `--dir`, and exits with 0 only once they are safe."""

import os
from pathlib import Path

import pytest

from tests.support.clusters.rented import Machine
from tests.support.clusters.set_ups import SetUp, set_ups

pytestmark = pytest.mark.system

# Each attempt trains one fold, and saves its model in the working directory.
FOLDS = """
echo fold >>outputs/done.log; fold=$(wc -l <outputs/done.log)
mkdir -p models; echo $fold | tee models/fold-$fold.pt >models/best.pt; test $fold = 2
"""


def in_project(machine: Machine) -> Machine:
    machine.cwd = machine.outputs.parent
    return machine


@pytest.mark.slow
@set_ups(main="home")
def test_a_restore_adds_the_saves_of_all_attempts_and_replaces_no_file(set_up: SetUp, tmp_path: Path) -> None:
    for node, code in {"first": 1, "second": 0}.items():
        with in_project(set_up.rent(tmp_path / node, node)) as machine:
            assert machine.run("folds", ["sh", "-c", FOLDS]) == code, machine.said()
            assert "returns the saves outside --dir" in machine.said()
            assert len([*machine.disk.rglob("fold-?.pt")]) == 1  # neither restored, nor still linked
    set_up.spore("restore", "folds", tmp_path / "back")
    models = tmp_path / "back/spore-outside/models"
    contents = {file.name: file.read_text() for file in models.iterdir()}
    assert contents == {"fold-1.pt": "1\n", "fold-2.pt": "2\n", "best.pt": "2\n"}
    (models / "best.pt").write_text("of a neighbour")
    set_up.spore("restore", "folds", tmp_path / "back")
    assert (models / "best.pt").read_text() == "of a neighbour"


@pytest.mark.main
@set_ups(main="home")
def test_the_same_line_finishes_the_upload_without_the_command(set_up: SetUp, tmp_path: Path) -> None:
    command = ["sh", "-c", r"echo once >>outputs/runs.log; echo weights >final.pt; printf '\377\n' >.sporeignore"]
    with in_project(set_up.rent(tmp_path / "gpu", "repeating")) as machine:
        assert machine.run("repeated", command) == 74, machine.said()
        assert machine.spore("safe", "--deadline", 5) != 0
        assert "repeat the line" in machine.said()
        assert machine.run("repeated", command) == 74, machine.said()
        (machine.cwd / ".sporeignore").unlink()
        assert machine.run("repeated", [*command, "job-2"], "--same-run") == 0, machine.said()
        assert set_up.to or machine.spore("safe") == 0, machine.said()
    set_up.spore("restore", "repeated", tmp_path / "back")
    assert (tmp_path / "back/runs.log").read_text() == "once\n"
    assert (tmp_path / "back/spore-outside/final.pt").read_text() == "weights\n"


@pytest.mark.slow
@set_ups(main="home", without="to")
def test_a_host_finishes_its_upload_after_the_first_has_finished_the_run(set_up: SetUp, tmp_path: Path) -> None:
    command = ["sh", "-c", "echo once >>outputs/$SLURM_NODEID.log; echo weights >rank-$SLURM_NODEID.pt"]

    def start(machine: Machine, host: int) -> Machine:
        machine.env |= {"SLURM_STEP_NUM_NODES": "2", "SLURM_STEP_NUM_TASKS": "2", "SLURM_NODEID": str(host)}
        return in_project(machine).start("job", command, "--host-rank", host)

    with set_up.rent(tmp_path / "a", "host-a") as first, set_up.rent(tmp_path / "b", "host-b") as second:
        rules = second.outputs.with_name(".sporeignore")
        rules.write_bytes(b"\xff\n")
        assert [each.wait() for each in (start(first, 0), start(second, 1))] == [0, 74], second.said()
        assert start(second, 1).wait() == 74, second.said()
        rules.unlink()
        assert start(second, 1).wait() == 0, second.said()
        assert second.spore("safe") == 0, second.said()
    set_up.spore("restore", "job", tmp_path / "back")
    assert {file.name for file in (tmp_path / "back").rglob("*.pt")} == {"rank-0.pt", "rank-1.pt"}


@pytest.mark.slow
@set_ups(main="home")
def test_a_neighbour_that_reopens_its_save_does_not_fail_the_run(set_up: SetUp, tmp_path: Path) -> None:
    with in_project(set_up.rent(tmp_path / "gpu", "shared")) as machine:
        save = machine.cwd / "neighbour.pt"
        machine.start("beside", ["sh", "-c", "echo weights | tee outputs/a.log final.pt >neighbour.pt"])
        machine.until(lambda: save.exists() and save.stat().st_nlink > 1, "spore has linked the save")
        with save.open("wb", buffering=0) as file:
            file.write(os.urandom(100))
            assert machine.wait() == 0, machine.said()
    set_up.spore("restore", "beside", tmp_path / "back")
    assert (tmp_path / "back/spore-outside/final.pt").read_text() == "weights\n"
