"""The manual and each version's changelog stay short enough to be read."""

import math

import pytest

from tests.docs.pages import DOCS
from tests.support.paths import ROOT

pytestmark = pytest.mark.lint

MANUAL_WORDS_MAX = 126_000  # as `wc -w` counts them
VERSION_LINES_MAX = 100  # two screens
SCREEN_COLUMNS = 120


def screen_lines(text: str) -> int:
    """Count the lines that a text takes on a screen that wraps long ones."""
    return sum(max(1, math.ceil(len(line) / SCREEN_COLUMNS)) for line in text.splitlines())


def test_the_manual_stays_within_its_limit() -> None:
    words = sum(len(page.read_text().split()) for page in DOCS.rglob("*.md"))
    assert words <= MANUAL_WORDS_MAX


def test_the_changelog_of_each_version_fits_two_screens() -> None:
    versions = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:]
    assert versions
    too_long = [version.splitlines()[0] for version in versions if screen_lines(version) > VERSION_LINES_MAX]
    assert too_long == []
