"""Decides from its markers which command runs a test.

- `lint` (`make lint`) has the checks of the source and the manual, which are marked `lint`.
- `quick` (`make test`) needs neither root nor system packages.
- `costly` (`make test-costly`) has the tests that would be quick but for their CPU time, which are marked `costly`.
- `gate` (`make test-gate`) has the system tests marked `ci`: those with `system`, `root` or `processes`.
  Each gets a network namespace of its own. CI runs only this tier and those above.
- `system` (`make test-system`) has those marked `main`, also with `deadline`. The mutants use only this tier and
  those above.
- `extended` (`make test-extended`) has the other system tests.
- `long` (`make nightly`) has the tests marked `soak` or `slow`. `make release-check` runs those of them that are also
  marked `release`.

A marker with `cases=["s3-*"]` applies only to the cases whose ids match. Write the markers out in the test's own file:
a tier decides from a file's text whether to import it, because collecting is slow and libraries may be absent.
"""

import re
from collections.abc import Collection, Iterable
from fnmatch import fnmatchcase
from functools import cache
from pathlib import Path

import pytest

from tests.support.paths import ROOT

TIERS = ("lint", "quick", "costly", "gate", "system", "extended", "long")
SYSTEM_MARKERS = frozenset({"system", "root", "processes", "deadline"})
LONG_MARKERS = frozenset({"soak", "slow"})
# The steps of `make release-check`, in the order in which they start.
RELEASE_STEPS = (
    "kills",
    "blackbox",
    "comparison",
    "trainers",
    "self-play",
    "upgrades",
    "preemptions",
    "generated",
    "shutdowns",
    "kernels",
)
NO_STEP = "other"

_FILE_MARKERS = re.compile(r"^pytestmark = .*(?:\n .*)*", re.MULTILINE)


@cache
def markers_of_file(path: Path) -> set[str]:
    """Return the markers without arguments that a file's `pytestmark` gives to all its tests."""
    assignment = "\n".join(_FILE_MARKERS.findall(path.read_text()))
    return set(re.findall(r"\bmark\.(\w+)\b(?!\()", assignment))


@cache
def markers_in(path: Path) -> set[str]:
    """Return every marker that a file mentions."""
    return set(re.findall(r"\bmark\.(\w+)", path.read_text()))


def may_have_system_tests(path: Path) -> bool:
    return not SYSTEM_MARKERS.isdisjoint(markers_in(path))


def may_have_tests(path: Path, tier: str) -> bool:
    """Whether a tier must import a file."""
    match tier:
        case "quick":
            return tier_of(path, markers_of_file(path) - LONG_MARKERS) == "quick"
        case "lint" | "costly":
            return tier in markers_in(path)
        case "gate":
            return may_have_system_tests(path) and "ci" in markers_in(path)
        case "system":
            return may_have_system_tests(path) and "main" in markers_in(path)
        case "extended":
            return may_have_system_tests(path) and "main" not in markers_of_file(path)
        case _:
            return True


def files_of_step(step: str) -> list[Path]:
    marker = re.compile(rf'mark\.release\(\s*"{step}"')
    return sorted(path for path in (ROOT / "tests").rglob("test_*.py") if marker.search(path.read_text()))


def applies_to(marker: pytest.Mark, test: str) -> bool:
    case = test.partition("[")[2].removesuffix("]")
    return any(fnmatchcase(case, pattern) for pattern in marker.kwargs.get("cases", ["*"]))


def step_of(markers: Iterable[pytest.Mark]) -> str:
    return next((marker.args[0] for marker in markers if marker.name == "release"), NO_STEP)


def tier_of(path: Path, markers: Collection[str]) -> str:
    """The quick tier runs a system test whose marker is imported, because the system tier ignores its file."""
    if LONG_MARKERS.intersection(markers):
        return "long"
    if SYSTEM_MARKERS.intersection(markers) and may_have_system_tests(path):
        if "ci" in markers and "deadline" not in markers:  # a deadline would make the gate depend on the machine
            return "gate"
        return "system" if "main" in markers else "extended"
    if "lint" in markers:
        return "lint"
    if "costly" in markers:
        return "costly"
    return "quick"
