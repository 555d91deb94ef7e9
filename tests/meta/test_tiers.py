"""The tables of tests/tiers.py name tests that exist, and leave a test of each guarantee in CI."""

import re

import pytest

from tests import tiers
from tests.docs.test_guarantees import PAGE, TEST
from tests.support.paths import ROOT


def source_of(file: str) -> str:
    return (ROOT / "tests" / file).read_text()


@pytest.mark.parametrize("table", [tiers.DEADLINE_TESTS, tiers.SLOW_TESTS, *tiers.RELEASE_STEPS.values()])
def test_every_listed_test_exists(table: tiers.Table) -> None:
    for file, patterns in table.items():
        functions = re.findall(r"def (test_\w+)\(", source_of(file))
        for pattern in patterns:
            assert any(tiers.matches(function, pattern.partition("[")[0]) for function in functions), (file, pattern)


def test_a_system_test_in_a_file_that_the_system_tier_ignores_still_runs_in_ci() -> None:
    assert tiers.tier_of("meta/test_tiers.py", "test_with_an_imported_marker", {"root"}) == "quick"


def runs_in_ci(file: str, function: str) -> bool:
    is_soak = re.search(rf"@pytest\.mark\.soak\n(@.*\n)*def {function}\(", source_of(file))
    return not is_soak and not tiers.is_listed(tiers.SLOW_TESTS, file, function)


def test_every_guarantee_has_a_test_in_ci() -> None:
    for row in PAGE.splitlines():
        if tests := TEST.findall(row):
            assert any(runs_in_ci(file, function) for file, function in tests), row


@pytest.mark.parametrize(
    ("test", "pattern", "expected"),
    [
        ("test_a[s3]", "test_a", True),
        ("test_a[s3]", "test_a[s3]", True),
        ("test_a[s3-1]", "test_a[s3-*]", True),
        ("test_a[gs]", "test_a[s3]", False),
        ("test_as", "test_a[s3]", False),
        ("test_ab", "test_a", False),
    ],
)
def test_a_name_matches_all_its_cases_and_brackets_are_literal(test: str, pattern: str, expected: bool) -> None:
    assert tiers.matches(test, pattern) == expected
