"""`make release-check` continues where it stopped, and forgets its results when the code changes."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.folders import write_folder
from tests.support.paths import ROOT
from tests.tools.progress import Progress
from tests.tools.release_check import Step, run_steps

CONFTEST = f"""
import pathlib, runpy
tool = runpy.run_path({str(ROOT / "tests/tools/progress.py")!r})

def pytest_configure(config):
    config.pluginmanager.register(tool["ResumedTests"](tool["Progress"](pathlib.Path.cwd()), is_worker=False))
"""
TESTS = """
import os, pytest

@pytest.fixture
def cleanup():
    yield
    assert os.path.exists("build/fixed")

def test_good(): pass
def test_bad(): assert os.path.exists("build/fixed")
def test_bad_cleanup(cleanup): pass
"""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    subprocess.run(["git", "init", "--quiet", tmp_path], check=True, capture_output=True)
    (tmp_path / ".gitignore").write_text("build/\n__pycache__/\n.pytest_cache/\n")
    (tmp_path / "build").mkdir()
    return tmp_path


def test_a_step_runs_again_only_after_a_failure_or_a_change_of_the_code(checkout: Path) -> None:
    steps = [Step("bad", "echo bad >>build/ran; false"), Step("good", "echo good >>build/ran")]
    assert run_steps(steps, Progress(checkout)) == ["bad"]
    (checkout / "README.md").write_text("not code")
    assert run_steps(steps, Progress(checkout)) == ["bad"]
    (checkout / "new.py").write_text("code = 1")
    assert run_steps(steps, Progress(checkout)) == ["bad"]
    assert (checkout / "build/ran").read_text().split() == ["bad", "good", "bad", "bad", "good"]


def test_a_torn_last_line_costs_only_its_own_entry(checkout: Path) -> None:
    progress = Progress(checkout)
    progress.record("first")
    progress.path.write_text(progress.path.read_text() + '\n"seco')
    progress.record("third")
    assert Progress(checkout).passed == {"first", "third"}


@pytest.mark.parametrize("edited", ["tests/a/test_b.py", "tests/a/test_c.py", "docs/guide.md", "docs/other.md"])
def test_an_entry_follows_imported_tests_and_named_pages(checkout: Path, edited: str) -> None:
    files = {
        "tests/a/test_a.py": b"from tests.a.test_b import helper",
        "tests/a/test_b.py": b"from tests.a import test_a, test_c",
        "tests/a/test_c.py": b'PAGE = "docs/guide.md"',
        "docs/guide.md": b"",
        "docs/other.md": b"",
    }
    write_folder(checkout, files)
    running = Progress(checkout)
    (checkout / edited).write_bytes(files[edited] + b"  # edited while the check runs")
    running.record(running.entry("test", "tests/a/test_a.py"))
    later = Progress(checkout)
    assert (later.entry("test", "tests/a/test_a.py") in later.passed) == (edited == "docs/other.md")


def test_a_result_on_edited_code_does_not_count_once_the_edit_is_undone(checkout: Path) -> None:
    run_steps([Step("edit", "echo 'code = 1' >new.py")], Progress(checkout))
    (checkout / "new.py").unlink()
    assert Progress(checkout).passed == set()


def test_a_test_runs_again_only_after_a_failure_or_a_change_of_its_file(checkout: Path) -> None:
    file = checkout / "tests/unit/test_it.py"
    file.parent.mkdir(parents=True)
    file.write_text(TESTS)
    (checkout / "conftest.py").write_text(CONFTEST)

    def run() -> tuple[int, str]:
        command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload"]
        done = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout.splitlines()[-1].partition(" in ")[0]

    assert run() == (1, "1 failed, 2 passed, 1 error")
    (checkout / "build/fixed").touch()
    assert run() == (0, "2 passed, 1 deselected")
    assert run() == (0, "3 deselected")
    file.write_text(TESTS + "# edited\n")
    assert run() == (0, "3 passed")


def test_a_failure_is_printed_although_the_run_is_killed_before_its_summary(checkout: Path) -> None:
    (checkout / "test_it.py").write_text("import os\ndef test_bad(): assert 1 + 1 == 3\ndef test_kill(): os._exit(9)\n")
    (checkout / "conftest.py").write_text(CONFTEST)
    command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload"]
    done = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    assert done.returncode == 9
    assert "assert (1 + 1) == 3" in done.stdout
