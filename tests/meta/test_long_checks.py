"""The release check repeats only failed steps, the nightly checks rotate, and some command runs every test."""

import argparse
import os
import re
import shlex
import subprocess
import sys
from math import inf
from types import SimpleNamespace

import pytest

from tests import conftest, tiers
from tests.support import lengths
from tests.support.disks.trees import write
from tests.support.paths import ROOT
from tests.tools import nightly, release_check
from tests.tools.long_checks import Check, Results, run_checks


def noting(folder, name, then="true", runs_alone=False):
    return Check(name, f"cd {folder}; echo {name} >>ran; {then}", runs_alone)


@pytest.mark.costly
def test_a_step_runs_again_only_after_a_failure_by_name_or_for_another_version(tmp_path, monkeypatch):
    steps = [noting(tmp_path, "bad", "test -e fixed"), noting(tmp_path, "good")]
    monkeypatch.setattr(release_check, "all_steps", lambda workers: steps)
    monkeypatch.setattr(release_check, "RESULTS", tmp_path)

    def run(version, *names):
        (tmp_path / "ran").write_text("")
        monkeypatch.setattr(release_check, "version_of", lambda root: version)
        monkeypatch.setattr("sys.argv", ["release_check", *names])
        return release_check.main(), sorted((tmp_path / "ran").read_text().split())

    assert run("1") == (1, ["bad", "good"])
    (tmp_path / "fixed").touch()
    assert run("1") == (0, ["bad"])
    assert run("1") == (0, [])
    assert run("1", "good") == (0, ["good"])
    assert run("2") == (0, ["bad", "good"])


@pytest.mark.costly
def test_the_summary_names_the_steps_that_passed_only_on_other_product_code(tmp_path, monkeypatch, capsys):
    checkout = tmp_path / "checkout"
    checkout.mkdir()
    partly_passed = tmp_path / "continued.passed"
    continued = Check("continued", f"touch {partly_passed}; test -e {tmp_path}/fixed", passed_list=partly_passed)
    monkeypatch.setattr(release_check, "all_steps", lambda workers: [Check("whole", "true"), continued])
    monkeypatch.setattr(release_check, "RESULTS", tmp_path)
    monkeypatch.setattr(release_check, "ROOT", checkout)
    monkeypatch.setattr(release_check, "version_of", lambda root: "1")

    def git(*arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        return subprocess.check_output(["git", *identity, *arguments], cwd=checkout, text=True).strip()

    def commit(path):
        write(checkout / path)
        git("add", ".")
        git("commit", "--quiet", "--message", path)
        return git("rev-parse", "--short=8", "HEAD")

    def run(*names):
        """Return the revisions of each passed step, and the steps to repeat."""
        monkeypatch.setattr("sys.argv", ["release_check", *names])
        release_check.main()
        output = capsys.readouterr().out
        return dict(re.findall(r"(\w+) +passed in \d+ s on (.+)", output)), re.findall(r'STEPS="(.+)"', output)

    git("init", "--quiet")
    first = commit("node/first.py")
    assert run() == ({"whole": first}, [])
    commit("tests/test_more.py")
    commit("README.md")
    assert run("whole")[1] == []

    fix = commit("node/fix.py")
    (tmp_path / "fixed").touch()
    revisions, outdated = run()
    assert revisions["continued"] == f"{first} {fix}"
    assert outdated == ["whole continued"]
    partly_passed.unlink()
    assert run("whole", "continued") == ({"whole": fix, "continued": fix}, [])

    uncommitted = write(checkout / "node/uncommitted.py")
    assert run("whole") == ({"whole": f"{fix}+uncommitted", "continued": fix}, ["whole continued"])
    uncommitted.unlink()
    assert run()[1] == ["whole"]


@pytest.mark.costly
def test_a_failed_step_continues_with_the_tests_that_have_not_passed(tmp_path):
    (tmp_path / "test_step.py").write_text(
        "import os\n"
        "def test_good(): pass\n"
        "def test_bad(): os.stat('fixed')\n"
        "def test_teardown(request): request.addfinalizer(test_bad)\n"
    )
    command = [sys.executable, "-m", "pytest", "-v", "-p", "tests.tools.passed_tests", "--passed=results/passed"]
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run(*options):
        done = subprocess.run([*command, *options], cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
        return done.returncode, set(re.findall(r"::test_(\w+)", done.stdout))

    assert run() == (1, {"good", "bad", "teardown"})
    (tmp_path / "fixed").touch()
    assert run() == (0, {"bad", "teardown"})
    assert run("--keep-passed") == (0, {"good", "bad", "teardown"})
    assert run("--keep-passed") == (0, set())


@pytest.mark.costly
def test_the_oldest_check_starts_first_and_none_after_the_budget(tmp_path):
    checks = [noting(tmp_path, name) for name in ("recent", "old", "new")]
    results = Results(tmp_path)
    results.record(checks[0], "FAILED")
    results.record(checks[1], "passed")
    os.utime(tmp_path / "old.txt", (1, 1))
    for seconds in (0, inf):
        nightly.rotate(checks, results, 1, seconds)
    assert (tmp_path / "ran").read_text().split() == ["new", "old", "recent"]


@pytest.mark.costly
def test_nothing_runs_beside_a_check_with_deadlines(tmp_path, capsys):
    run_checks([noting(tmp_path, name, runs_alone=name == "c") for name in "abcd"], Results(tmp_path), jobs=4)
    events = re.findall(r"== \w: (\w+)", capsys.readouterr().out)
    assert events == ["started", "started", "passed", "passed", "started", "passed", "started", "passed"]


def test_a_shorter_length_keeps_cases_from_the_whole_range(monkeypatch):
    monkeypatch.setattr(lengths, "LENGTH", 0.1)
    assert [lengths.sampled(range(count)) for count in (0, 3, 30)] == [[], [0], [0, 10, 20]]


def pytest_runs(commands):
    """Yield the configuration and the named files of each command that runs a tier."""
    parser = argparse.ArgumentParser()
    conftest.pytest_addoption(SimpleNamespace(addoption=parser.add_argument))
    for command in commands:
        if "--tier" in command:
            option, rest = parser.parse_known_args(shlex.split(command))
            yield SimpleNamespace(option=option), {ROOT / word for word in rest if word.startswith("tests/")}


def marker_sets(path):
    """Yield sets of markers that a test in this file may have. A system marker may also be imported."""
    of_file = tiers.markers_of_file(path)
    yield from (of_file, of_file | {"root"}, of_file | {"soak"})
    for name in tiers.markers_in(path) & {"lint", "costly", "ci", "main", "deadline"}:
        yield from (of_file | {name}, of_file | {name, "root"})


@pytest.mark.lint
def test_some_command_runs_every_test_whatever_its_markers():
    """The nightly checks have one command for each file in which pytest finds tests with `nightly.TESTS`."""
    recipes = re.findall(r"^\t\$\(PYTEST\).*", (ROOT / "Makefile").read_text(), re.MULTILINE)
    checks = [*nightly.all_checks([""]), *release_check.all_steps(1)]
    runs = list(pytest_runs([*recipes, *(check.command for check in checks)]))
    for path in (ROOT / "tests").rglob("test_*.py"):
        configs = [config for config, files in runs if not files or path in files]
        configs = [config for config in configs if not conftest.pytest_ignore_collect(path, config)]
        for names in marker_sets(path):
            markers = [getattr(pytest.mark, name) for name in names]
            item = SimpleNamespace(path=path, name="test_any", iter_markers=markers.copy)
            assert any(conftest.is_selected(item, config) for config in configs), (path, names)
