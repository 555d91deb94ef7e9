"""Third-party programs that load their own state get the result of an uninterrupted run without spore."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, token_of
from tests.support.programs import program_results as results
from tests.support.programs.third_party import PROJECTS, SELF_RESUMING, DurableSaves, ProgramMachine

pytestmark = [pytest.mark.processes, pytest.mark.root, pytest.mark.soak, pytest.mark.release("trainers")]
ENDLESS = 10**9  # only the last attempt gets a length that it can reach, so a fast machine cannot finish early
PAUSE_SECONDS = 0.1  # per step of a script
NEW_TRIAL = (r"(warning: )?the trainer starts from step 0, and not from \S+: the Optuna trial differs.*",)


class Ending(Enum):
    SIGTERM = auto()
    DESTRUCTION = auto()


# The attempts on each machine. The second machine starts again on its own disk.
MACHINES = ((Ending.SIGTERM,), (Ending.SIGTERM, Ending.DESTRUCTION), (Ending.DESTRUCTION,))


@dataclass(frozen=True)
class Case:
    compare: Callable[[Path, Path, int], None]
    last_steps: int  # how far the last attempt goes beyond the others
    arguments: str = ""
    is_worst_moment: Callable[[Path], bool] = lambda _outputs: True
    true_warnings: tuple[str, ...] = ()


CASES = {
    "openmm": Case(results.compare_openmm, 600),
    "gromacs": Case(results.compare_gromacs, 20_000, arguments=" -nt 1 -reprod -cpt 0.03"),
    "speechbrain": Case(results.compare_speechbrain, 3, is_worst_moment=results.speechbrain_is_saving),
    "optuna": Case(results.compare_optuna, 2, is_worst_moment=results.optuna_trial_has_saved, true_warnings=NEW_TRIAL),
}


@pytest.fixture
def fleet() -> Iterator[LocalFleet]:
    with running(KEEPERS, flush_seconds=None) as started:
        yield started


def configure(machine: ProgramMachine, name: str, length: int, pause_seconds: float = PAUSE_SECONDS) -> None:
    machine.env |= {"LENGTH": str(length), "PAUSE": str(pause_seconds)}
    if name == "gromacs":
        settings = (PROJECTS / "gromacs/md.mdp").read_text()
        (machine.project / "md.mdp").write_text(f"{settings}nsteps = {length}\n")
        assert machine.enter("gmx grompp -f md.mdp -c data/argon.gro -o md.tpr").wait() == 0, machine.said()


def interrupt(machine: ProgramMachine, case: Case, ending: Ending, durable: DurableSaves, first: int) -> int:
    """End an attempt that has made durable progress. Return the step that the next attempt must not fall behind."""

    def has_progressed() -> bool:
        assert machine.process.poll() is None, machine.said()
        return durable.step() > first + 1

    machine.until(has_progressed, "a later step is durable")
    machine.until(lambda: case.is_worst_moment(machine.outputs), "the worst moment comes")
    if ending is Ending.DESTRUCTION:
        machine.freeze()
        return durable.step()
    machine.preempt()
    return max(machine.program.steps(machine.outputs))


@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("name", SELF_RESUMING)
def test_an_interrupted_program_gets_the_result_of_a_bare_run(fleet: LocalFleet, tmp_path: Path, name: str) -> None:
    program = SELF_RESUMING[name]
    case = CASES[name]
    line = program.line + case.arguments
    token = token_of(fleet)
    data = program.make_data(tmp_path / "data")
    durable = DurableSaves(fleet, program, tmp_path / "restored")
    false_warnings = []
    due = 0
    for number, endings in enumerate(MACHINES):
        with ProgramMachine(tmp_path / f"disk-{number}", name, data) as machine:
            machine.join(token, f"rented-{number}")
            configure(machine, name, ENDLESS)
            for ending in endings:
                first = machine.first_saved_step(line)
                print(f"{name}: step {due} was due, and machine {number} first saved step {first}")
                assert first >= due, machine.said()
                if due and name != "optuna":  # a study continues with a new trial
                    verdict = machine.heard(" resumed from |cannot observe whether|so it started over")
                    assert verdict[0] == " resumed from ", machine.said()
                due = interrupt(machine, case, ending, durable, first)
                false_warnings += machine.false_warnings(*case.true_warnings)
            length = max([due, *program.steps(machine.outputs)]) + case.last_steps

    with ProgramMachine(tmp_path / "last", name, data) as last, ProgramMachine(tmp_path / "bare", name, data) as bare:
        last.join(token, "rented-last")
        configure(last, name, length)
        assert last.enter(line).wait() == 0, last.said()
        false_warnings += last.false_warnings(*case.true_warnings)

        configure(bare, name, length, pause_seconds=0)
        bare.outputs.mkdir()
        assert bare.enter(line.partition(" -- ")[2]).wait() == 0, bare.said()
        case.compare(last.outputs, bare.outputs, sum(map(len, MACHINES)))
        assert sorted(os.listdir(last.outputs)) == sorted(os.listdir(bare.outputs))
    assert not false_warnings
