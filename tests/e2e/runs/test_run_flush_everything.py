"""After a completed flush, every file of a run can be restored, however its saves were grouped."""

import os
import sys
from random import Random

import pytest

from tests.support.clusters.agents import running
from tests.support.clusters.rented import Machine, token_of
from tests.support.disks.trees import write
from tests.support.programs.checkpoints import saved

pytestmark = pytest.mark.processes

FOLDERS = ("", "", "last/", "checkpoint-1/", "checkpoint-2/", "checkpoint-2/actor/", "a/step_3/", "tmp-checkpoint-4/")
NAMES = ("model.pt", "model.pt~incomplete", "state-1.chk", "state-2.chk", "trainer_state.json", "latest", "train.log")
ENDINGS = {"exit 0": 0, "exit 3": 3, "exec 3>$1/state-2.chk; echo half >&3; sleep 0.3; kill -9 $$": 137}
COPY = 'cp -r --remove-destination "$0"/. "$1"; '


@pytest.fixture(scope="module")
def fleet():
    with running({"home": {}}) as fleet:
        yield fleet


@pytest.fixture(scope="module")
def guessing(fleet, tmp_path_factory):
    with Machine(tmp_path_factory.mktemp("guessing")) as machine:
        assert machine.spore("join", token_of(fleet), "--node", "guessing") == 0
        yield machine.start_agent([sys.executable, "-m", "tests.support.clusters.random_saves"])


def write_randomly(top, random):
    for _ in range(14):
        whole = saved(random.randrange(200))
        content = random.choice([whole, whole, whole[:-30], b"", b"2", random.randbytes(random.choice([9, 2 << 20]))])
        write(top / (random.choice(FOLDERS) + random.choice(NAMES)), content)
    link = top / random.choice(FOLDERS) / "newest"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(f"checkpoint-{random.randrange(3)}")


def files_in(top):
    """Return the name and content of each file and symlink. The names have no `~incomplete`."""
    paths = (path for path in top.rglob("*") if path.is_symlink() or path.is_file())
    contents = {path: path.readlink() if path.is_symlink() else hash(path.read_bytes()) for path in paths}
    return {(str(path.relative_to(top)).replace("~incomplete", ""), each) for path, each in contents.items()}


@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(3, 41))])
def test_every_file_is_restored_although_the_grouping_of_saves_is_random(fleet, guessing, tmp_path, seed):
    random = Random(seed)
    name = f"run{seed}"
    guessing.outputs = tmp_path / name
    for attempt, ending in enumerate(["exit 3", list(ENDINGS)[seed % len(ENDINGS)]]):
        source = tmp_path / f"source{attempt}"
        back = tmp_path / f"back{attempt}"
        write_randomly(source, random)
        command = ["sh", "-c", COPY + ending, source, guessing.outputs]
        options = ("--safe-wait", 20, "--no-require-resume")  # the second attempt overwrites saves that it has not read
        assert guessing.run(name, command, *options) == ENDINGS[ending], guessing.said()
        assert guessing.spore("restore", name, back, "--store", fleet.nodes["home"].root) == 0, guessing.said()
        assert not files_in(guessing.outputs) - files_in(back)


@pytest.mark.main
def test_the_whole_save_goes_first_and_a_flush_without_time_names_the_rest(fleet, tmp_path):
    write(tmp_path / "source/step-1.pt", saved(1))
    write(tmp_path / "source/step-2.pt", saved(2)[:50] + os.urandom(30 << 20))
    with Machine(tmp_path / "1").join(token_of(fleet), "slow") as machine:
        assert machine.spore("limit", "0.2") == 0
        script = f"trap '{COPY} exit' TERM; echo ready; sleep 300 & wait"  # only the flush can store these saves
        command = ["sh", "-c", script, tmp_path / "source", machine.outputs]
        machine.start("slow", command, "--events", tmp_path / "events")
        machine.heard("ready")
        machine.give_notice(20)
        assert machine.wait() == 75, machine.said()
        assert '"stopping"' in (tmp_path / "events").read_text()
        assert "step-2.pt was not completed, and is left out" in machine.said()
    with Machine(tmp_path / "2").join(token_of(fleet), "next") as machine:
        assert machine.run("slow", ["true"]) == 0
        assert os.listdir(machine.outputs) == ["step-1.pt"]


def test_an_unsent_save_that_only_seems_incomplete_is_not_safe(fleet, tmp_path):
    write(tmp_path / "first/model-1.chk", b"\1" * 2000)
    write(tmp_path / "first/optim-1.chk", b"\2" * 2000)
    write(tmp_path / "second/model-2.chk", b"\3" + os.urandom(30 << 20))
    with Machine(tmp_path / "1").join(token_of(fleet), "doubted") as machine:
        assert machine.spore("limit", "0.2") == 0
        assert machine.run("doubted", ["sh", "-c", f"{COPY} exit 3", tmp_path / "first", machine.outputs]) == 3
        script = f"trap '{COPY} sleep 3; kill -9 $$' TERM; echo ready; sleep 300 & wait"
        command = ["sh", "-c", script, tmp_path / "second", machine.outputs]
        machine.start("doubted", command, "--events", tmp_path / "events", "--safe-wait", 3)
        machine.heard("ready\n")
        machine.give_notice(30)
        assert machine.wait() == 74, machine.said()
        assert '"stopping"' in (tmp_path / "events").read_text()  # slurm.sbatch then requeues the job
        assert f"not stored: {machine.outputs}/model-2.chk" in machine.said()
