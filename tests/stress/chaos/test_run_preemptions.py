"""Unmodified trainers under `spore run` are preempted, lose their disk, and continue on a newly joined node.

Run the soak test with `-s` to see the counts.
"""

import re
import subprocess
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import cycle, islice
from pathlib import Path
from random import Random

import pytest

from node.base.ipc.errors import CommandError
from node.cli.demo.local_fleet import LocalFleet
from node.run import EXIT_PREEMPTED
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, SCRIPTS, TRAINER_PYTHON, Machine, token_of
from tests.support.lengths import scaled

pytestmark = pytest.mark.processes
PAUSE_SECONDS = 0.2  # per step; the scripts save every five steps
ENDLESS = 10**6  # steps, so that no trainer finishes before it is preempted
SAVED = {"plain": "step-*.pt", "hugging_face": "checkpoint-*/trainer_state.json", "with_lightning": "*/*.ckpt"}
SHARES = {"plain": 0.76, "hugging_face": 0.12, "with_lightning": 0.12}  # the last two take 10 s to import


@pytest.fixture(scope="module")
def fleet() -> Iterator[LocalFleet]:
    assert TRAINER_PYTHON.exists(), "`make test-system` installs the trainers, with tests/setup/trainers.sh"
    with running(KEEPERS, flush_seconds=None) as started:
        yield started


def durable_step(fleet: LocalFleet, run: str) -> int:
    """Return the newest step that a keeper reports as durable."""
    try:
        return max(
            (row["step"] or 0 for row in fleet.ask("keeper-1", "snapshots", name=run) if row["durable"]), default=0
        )
    except CommandError:
        return 0


def step_on_disk(outputs: Path, script: str) -> int:
    saves = (str(path.relative_to(outputs)) for path in outputs.glob(SAVED[script]))
    return max((int(re.findall(r"\d+", path)[-1]) for path in saves), default=0)


def weights_in(output: str) -> str:
    return re.findall(r"^weights (\w+)$", output, re.MULTILINE)[-1]


def preempt(fleet: LocalFleet, machine: Machine, run: str, script: str, notice: int, random: Random) -> int:
    """Preempt a machine once it has saved a durable step. Return the step from which the next one must continue."""
    began = int(machine.heard(r"begins at (\d+)")[1])
    machine.until(lambda: durable_step(fleet, run) > began, "a new step is durable")
    time.sleep(random.uniform(0, 5 * PAUSE_SECONDS))
    if not notice:
        return durable_step(fleet, run)
    machine.give_notice(notice)
    try:
        code = machine.process.wait(notice + 1)  # the agent polls for the notice once a second
    except subprocess.TimeoutExpired:
        code = None
    if code != EXIT_PREEMPTED:  # on a busy host 5 s may be too short; claiming success would be the fault
        assert notice < 30, machine.said()
        assert code in (None, 74), machine.said()
        print(f"  the {notice} s notice was too short: exit code {code}")
        return durable_step(fleet, run)
    return step_on_disk(machine.outputs, script)


def survive(fleet: LocalFleet, folder: Path, script: str, notices: Sequence[int]) -> None:
    """Train with one preemption per notice period, and compare the weights with those of an uninterrupted run."""
    run, token, random = f"{script}-{len(notices)}", token_of(fleet), Random(len(notices))
    reached, due, counts = 0, 0, Counter[str]()
    for number, notice in enumerate([*notices, None]):
        with Machine(folder / "disk").join(token, f"{run.replace('_', '-')}-{number}") as machine:
            steps, pause = (reached // 5 * 5 + 20, 0) if notice is None else (ENDLESS, PAUSE_SECONDS)
            machine.train(run, SCRIPTS / f"{script}.py", steps, pause)
            began = int(machine.heard(r"begins at (\d+)")[1])
            assert began >= due, f"step {due} was durable:\n{machine.said()}"
            if notice is None:
                assert machine.wait() == 0, machine.said()
                weights, env = weights_in(machine.said()), machine.env
            else:
                due = preempt(fleet, machine, run, script, notice, random)
                machine.freeze()
                reached = max(reached, step_on_disk(machine.outputs, script))
                counts[f"{notice} s notice" if notice else "no notice"] += 1
                print(f"{script}: machine {number} began at step {began}, had {notice} s notice, and left step {due}")
            assert "is protected until" not in machine.said(), "a trainer that resumes is no regression"
    command = [TRAINER_PYTHON, SCRIPTS / f"{script}.py", folder / "uninterrupted", str(steps), "0"]
    assert weights == weights_in(subprocess.run(command, env=env, capture_output=True, text=True, check=True).stdout)
    Machine.until(
        lambda: (
            [(row["step"], row["durable"]) for row in fleet.ask("keeper-2", "runs") if row["name"] == run]
            == [(steps, True)]
        ),
        "the other keeper knows that the last step is durable",
    )
    print(f"{script}: {counts.total()} preemptions {dict(counts)}, {steps} steps, weights equal an uninterrupted run's")


@pytest.mark.slow(cases=["hugging_face-*", "with_lightning-*"])
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("script", "notices"), [("plain", (30, 5, 0)), ("hugging_face", (30,)), ("with_lightning", (0,))]
)
def test_a_preempted_trainer_ends_with_the_weights_of_an_uninterrupted_one(
    fleet: LocalFleet, tmp_path: Path, script: str, notices: tuple[int, ...]
) -> None:
    survive(fleet, tmp_path, script, notices)


@pytest.mark.release("preemptions")
@pytest.mark.soak
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize("script", SHARES)
def test_a_hundred_preemptions(fleet: LocalFleet, tmp_path: Path, script: str) -> None:
    count = scaled(round(100 * SHARES[script]))
    survive(fleet, tmp_path / "soak", script, list(islice(cycle((5, 0, 30)), count)))
