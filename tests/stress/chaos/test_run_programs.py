"""Third-party programs lose their machine, with and without SIGTERM, under the lines of docs/guides/trainers.md."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import running
from tests.support.clusters.rented import KEEPERS, token_of
from tests.support.paths import ROOT
from tests.support.programs.third_party import ALL_PROGRAMS, PROGRAMS, DurableSaves, ProgramMachine

pytestmark = [pytest.mark.processes, pytest.mark.root]
DESTRUCTIONS = 4
PREEMPTED_MACHINE = 1  # this one gets SIGTERM before it is destroyed
NOT_RESUMED = r"warning: the command saved \S+ without reading"
CASES = [
    pytest.param(name, marks=() if program.environment == "trainers" else pytest.mark.soak)
    for name, program in PROGRAMS.items()
]


@pytest.fixture
def fleet() -> Iterator[LocalFleet]:
    with running(KEEPERS, flush_seconds=None) as started:
        yield started


@pytest.mark.main
def test_every_line_that_the_guide_calls_tested_is_tested() -> None:
    guide = (ROOT / "docs/guides/trainers.md").read_text()
    lines = re.findall(r"\| `(spore run .*)` \|", guide)
    assert set(lines) == {program.line for program in ALL_PROGRAMS.values()}


@pytest.mark.slow
@pytest.mark.release("trainers")
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("name", CASES)
def test_a_program_continues_from_its_last_durable_step(fleet: LocalFleet, tmp_path: Path, name: str) -> None:
    program, token = PROGRAMS[name], token_of(fleet)
    data = program.make_data(tmp_path / "data")
    durable = DurableSaves(fleet, program, tmp_path / "restored")
    due = -1
    for number in range(DESTRUCTIONS + 1):
        with ProgramMachine(tmp_path / "disk", name, data) as machine:
            machine.join(token, f"rented-{number}")
            first = machine.first_saved_step(program.line)
            print(f"{name}: step {due} was durable, and machine {number} first saved step {first}")
            assert first > due, machine.said()
            if number:
                machine.heard(" resumed from ")
            if number < DESTRUCTIONS:
                machine.until(lambda first=first: durable.step() > first, "a later step is durable")
            if number == PREEMPTED_MACHINE:
                machine.preempt()
            machine.freeze()
            due = durable.step()
            assert not machine.false_warnings()

    with ProgramMachine(tmp_path / "disk", name, data) as machine:
        machine.join(token, "rented-without-resume")
        assert machine.first_saved_step(program.line_without_resume) < due
        machine.heard(NOT_RESUMED)


@pytest.mark.soak
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("name", PROGRAMS)
def test_a_rehearsal_passes_only_if_the_program_resumes(tmp_path: Path, name: str) -> None:
    program = PROGRAMS[name]
    data = program.make_data(tmp_path / "data")
    for line, code in ((program.line, 0), (program.line_without_resume, 1)):
        with ProgramMachine(tmp_path / "disk", name, data) as machine:
            machine.enter(line.replace("spore run ", "spore run --rehearse "))
            assert machine.wait() == code, machine.said()
