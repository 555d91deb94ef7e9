"""The gate has a test for each guarantee. With the main system tests, each mutant and each feature has one too."""

import shlex
import subprocess
import sys

import pytest

from tests import tiers
from tests.support.guarantees import PAGE, TEST
from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "tests/mutants"))

from run import all_mutants

pytestmark = pytest.mark.system  # collecting imports the system tests' libraries

COMMANDS = sorted({mutant.pytest_arguments for mutant in all_mutants()} - {""})
# These files mark each test as long, instead of the whole file.
ONLY_LONG_TESTS = {
    "test_failover.py",
    "test_large_checkpoints.py",
    "test_new_user.py",
    "test_quick_start.py",
    "test_run_bucket_history.py",
}


def paths_in(command: str) -> tuple[str, ...]:
    return tuple(word for word in shlex.split(command) if word.startswith("tests/"))


def matches_keywords(test: str, command: str) -> bool:
    """Evaluate the forms of `-k` that mutants use: `A or B`, and `not A`."""
    words = shlex.split(command)
    if "-k" not in words:
        return True
    expression = words[words.index("-k") + 1].lower()
    if expression.startswith("not "):
        return expression.removeprefix("not ") not in test.lower()
    return any(keyword in test.lower() for keyword in expression.split(" or "))


def is_named(test: str, command: str) -> bool:
    return test.startswith(paths_in(command)) and matches_keywords(test, command)


def collected(files: set[str], last_tier: str) -> list[str]:
    collect = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", f"--up-to={last_tier}", *sorted(files)]
    listing = subprocess.run(collect, cwd=ROOT, stdout=subprocess.PIPE, text=True, check=True).stdout
    return [line for line in listing.splitlines() if "::" in line]


@pytest.mark.main
def test_ci_runs_a_test_of_every_guarantee() -> None:
    tests = collected({f"tests/{file}" for file, _ in TEST.findall(PAGE)}, "gate")
    functions = {test.partition("[")[0] for test in tests}
    untested_guarantees = []
    for row in PAGE.splitlines():
        named = {f"tests/{file}::{function}" for file, function in TEST.findall(row)}
        if named and named.isdisjoint(functions):
            untested_guarantees.append(row)
    assert untested_guarantees == []


@pytest.mark.main
def test_every_mutant_has_a_test_that_it_runs() -> None:
    tests = collected({path.partition("::")[0] for command in COMMANDS for path in paths_in(command)}, "system")
    assert [command for command in COMMANDS if not any(is_named(test, command) for test in tests)] == []


@pytest.mark.main
def test_each_file_with_real_agents_has_a_main_test() -> None:
    """Each of these files tests one feature. Only a file in which every test is long may have none."""
    files = (ROOT / "tests/e2e").rglob("test_*.py")
    without_main = [file for file in files if tiers.markers_in(file).isdisjoint({"ci", "main"})]
    not_long = {file.name for file in without_main if tiers.LONG_MARKERS.isdisjoint(tiers.markers_of_file(file))}
    assert not_long == ONLY_LONG_TESTS
