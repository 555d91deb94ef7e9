"""The markers put each test into the right tier, and leave a test of each guarantee in CI."""

import re
from pathlib import Path

import pytest

from tests import tiers
from tests.support.guarantees import PAGE, TEST
from tests.support.paths import ROOT

TESTS = ROOT / "tests"


@pytest.mark.parametrize("directory", ["compat", "deploy", "e2e", "stress"])
def test_the_quick_tier_imports_no_file_of_the_system_directories(directory: str) -> None:
    """Each of these files needs `system`, `processes` or `root` in its `pytestmark`."""
    paths = list((TESTS / directory).rglob("test_*.py"))
    assert paths
    assert [path for path in paths if tiers.may_have_quick_tests(path)] == []


def test_the_markers_name_exactly_the_steps_of_the_release_check() -> None:
    source = "".join(path.read_text() for path in TESTS.rglob("test_*.py"))
    assert set(re.findall(r'mark\.release\(\s*"([^"]+)"', source)) == set(tiers.RELEASE_STEPS)


def test_a_system_test_in_a_file_that_the_system_tier_ignores_still_runs_in_ci() -> None:
    assert tiers.tier_of(Path(__file__), {"root"}) == "quick"


def runs_in_ci(file: str, function: str) -> bool:
    path = TESTS / file
    above = path.read_text().partition(f"def {function}(")[0]
    decorators = above.rpartition("\n\n\n")[2]
    markers = set(re.findall(r"^@pytest\.mark\.(\w+)\b(?!\()", decorators, re.MULTILINE)) | tiers.markers_of_file(path)
    return tiers.tier_of(path, markers) != "long"


def test_every_guarantee_has_a_test_in_ci() -> None:
    for row in PAGE.splitlines():
        if tests := TEST.findall(row):
            assert any(runs_in_ci(file, function) for file, function in tests), row


@pytest.mark.parametrize(
    ("test", "options", "expected"),
    [
        ("test_a", {}, True),
        ("test_a[s3]", {}, True),
        ("test_a[s3]", {"cases": ["gs", "s3"]}, True),
        ("test_a[s3-1]", {"cases": ["s3-*"]}, True),
        ("test_a[s3-1]", {"cases": ["s3"]}, False),
        ("test_s3", {"cases": ["*s3"]}, False),
    ],
)
def test_a_marker_applies_to_all_cases_or_to_those_that_it_names(test: str, options: dict, expected: bool) -> None:
    assert tiers.applies_to(pytest.mark.slow(**options).mark, test) == expected
