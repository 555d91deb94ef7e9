"""The written manual stays short enough to be read and kept true."""

import math
from pathlib import Path

from tests.docs.pages import DOCS
from tests.support.paths import ROOT

WORDS_MAX = 65_000  # as `wc -w` counts them. To make space, drop a topic or a repetition.
README_WORDS_MAX = 1_000
VERSION_LINES_MAX = 100  # two screens
SCREEN_COLUMNS = 120
GENERATED = "This page is generated"
FIRST_LINES = 5  # a reader must see the notice before editing the page


def is_generated(page: Path) -> bool:
    first_lines = page.read_text().splitlines()[:FIRST_LINES]
    return any(GENERATED in line for line in first_lines)


def test_the_written_pages_stay_within_their_word_limit() -> None:
    pages = [ROOT / "README.md", *DOCS.rglob("*.md")]
    written = [page for page in pages if not is_generated(page)]
    words = sum(len(page.read_text().split()) for page in written)
    assert words <= WORDS_MAX


def test_the_readme_stays_within_its_word_limit() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= README_WORDS_MAX


def screen_lines(text: str) -> int:
    """Count the lines that a text takes on a screen that wraps long ones."""
    return sum(max(1, math.ceil(len(line) / SCREEN_COLUMNS)) for line in text.splitlines())


def test_the_changelog_of_each_version_fits_two_screens() -> None:
    versions = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:]
    assert versions
    too_long = [version.splitlines()[0] for version in versions if screen_lines(version) > VERSION_LINES_MAX]
    assert too_long == []
