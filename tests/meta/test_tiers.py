"""The markers put each test into the right tier."""

import re
from pathlib import Path

import pytest

from tests import tiers
from tests.support.paths import ROOT

TESTS = ROOT / "tests"


@pytest.mark.parametrize("directory", ["compat", "deploy", "e2e", "stress"])
def test_the_quick_tier_imports_no_file_of_the_system_directories(directory: str) -> None:
    """Each of these files needs `system`, `processes` or `root` in its `pytestmark`."""
    paths = list((TESTS / directory).rglob("test_*.py"))
    assert paths
    assert [path for path in paths if tiers.may_have_tests(path, "quick")] == []


def test_the_markers_name_exactly_the_steps_of_the_release_check() -> None:
    source = "".join(path.read_text() for path in TESTS.rglob("test_*.py"))
    assert set(re.findall(r'mark\.release\(\s*"([^"]+)"', source)) == set(tiers.RELEASE_STEPS)


def test_a_system_test_in_a_file_that_the_system_tier_ignores_still_runs_in_ci() -> None:
    assert tiers.tier_of(Path(__file__), {"root"}) == "quick"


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
