"""Each entry of known-faults.md has a test that reproduces it, and no test expects a fault that the page lacks."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.costly


def test_the_page_and_the_tests_name_the_same_faults() -> None:
    page = (ROOT / "docs/known-faults.md").read_text()
    listed = set(re.findall(r"^- \*\*(.+?)\.\*\* ", page, re.MULTILINE))
    assert len(listed) == page.count("\n- "), "each entry needs a bold title of its own"
    tested = set()
    for file in (ROOT / "tests").rglob("*.py"):
        tested.update(re.findall(r'\bknown_fault\(\s*"(.+?)"', file.read_text()))
    assert listed == tested, f"without a test: {sorted(listed - tested)}; not on the page: {sorted(tested - listed)}"


def test_a_known_fault_is_reported_as_xfailed_and_hides_no_other_failure(tmp_path) -> None:
    (tmp_path / "conftest.py").write_text("from tests.conftest import pytest_addoption, pytest_runtest_makereport\n")
    (tmp_path / "test_faults.py").write_text(
        "from tests.support.known_faults import known_fault as expected\n"
        "def test_occurs():\n"
        "    with expected('A'): assert False\n"
        "def test_fails_afterwards():\n"
        "    with expected('A'): assert False\n"
        "    assert False\n"
        "def test_healthy(): pass\n"
        "def test_fixed():\n"
        "    with expected('A'): pass\n"
    )
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "CI": "true"}
    command = [sys.executable, "-m", "pytest", "-v"]
    done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=False)
    assert dict(re.findall(r"::test_(\w+) ([A-Z]+)", done.stdout)) == {
        "occurs": "XFAIL",
        "fails_afterwards": "FAILED",
        "healthy": "PASSED",
        "fixed": "FAILED",
    }
