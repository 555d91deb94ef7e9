"""Runs the same users' programs on the last release and on this tree, and compares their values and exit codes.

Each difference must be in `CORRECTIONS`, with the words in which the upgrade page tells users of it.
"""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clusters.released import checked_out
from tests.support.paths import ROOT
from tests.support.programs import users
from tests.support.programs.corrections import CORRECTIONS, Program

pytestmark = pytest.mark.system

PROGRAMS = (users.helm_user, users.database_checker, users.alert_router, users.trainer, users.operator)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("release")
    yield checked_out(folder)
    shutil.rmtree(folder)


def differences(before: users.Values, after: users.Values) -> users.Values:
    pairs = {name: (before.get(name), after.get(name)) for name in before | after}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def corrections_of(program: Program) -> users.Values:
    return {name: pair for each in CORRECTIONS if each.program is program for name, pair in each.values.items()}


@pytest.mark.main(cases=["helm_user", "database_checker", "alert_router"])
@pytest.mark.release("upgrades")
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_gets_the_same_values_except_for_the_corrections(
    program: Program, release: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    before = program(release, tmp_path_factory.mktemp("released"))
    after = program(ROOT, tmp_path_factory.mktemp("tree"))
    assert differences(before, after) == corrections_of(program)


@pytest.mark.release("upgrades")
def test_commands_and_clients_get_the_same_values_from_the_agents_of_the_other_version(
    release: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    expected = users.trainer(release, tmp_path_factory.mktemp("released"))
    for commands, agents in ((release, ROOT), (ROOT, release)):
        values = users.trainer(commands, tmp_path_factory.mktemp("mixed"), agents)
        assert differences(expected, values).items() <= corrections_of(users.trainer).items()
