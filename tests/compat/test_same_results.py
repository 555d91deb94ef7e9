"""Runs the same users' programs on earlier releases and on this tree, and compares their values and exit codes.

Each difference must be in `CORRECTIONS`, with the words in which the upgrade page tells that release's users of it.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

import pytest

from tests.support.clusters.released import checked_out
from tests.support.paths import ROOT
from tests.support.programs import users
from tests.support.programs.corrections import COMMITS, CORRECTIONS, Program

pytestmark = pytest.mark.system

TREE = "tree"
PROGRAMS = (users.helm_user, users.database_checker, users.alert_router, users.trainer, users.operator)


@pytest.fixture(scope="module")
def values_of(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Program, str], users.Values]]:
    """Runs each program once on each release."""
    top = tmp_path_factory.mktemp("releases")

    @cache
    def code_of(release: str) -> Path:
        if release == TREE:
            return ROOT
        (top / release).mkdir()
        return checked_out(top / release, COMMITS[release])

    @cache
    def run(program: Program, release: str) -> users.Values:
        folder = top / f"{program.__name__}-{release}"
        folder.mkdir()
        return program(code_of(release), folder)

    yield run
    shutil.rmtree(top)


@pytest.mark.ci(cases=["helm_user-*", "database_checker-*", "alert_router-*"])
@pytest.mark.release("upgrades")
@pytest.mark.parametrize("release", COMMITS)
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_program_gets_the_same_values_except_for_the_corrections(
    program: Program, release: str, values_of: Callable[[Program, str], users.Values]
) -> None:
    before = values_of(program, release)
    after = values_of(program, TREE)
    print(f"{release}: {before}\nthis tree: {after}")
    pairs = {name: (before.get(name), after.get(name)) for name in before | after}
    differences = {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}
    listed = [each.values for each in CORRECTIONS if (each.program, each.release) == (program, release)]
    assert differences == {name: pair for values in listed for name, pair in values.items()}
