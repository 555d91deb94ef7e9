"""The README, the manual and the changelog stay short enough to be read."""

import math

from tests.docs.pages import DOCS
from tests.support.paths import ROOT
from tests.tools.reference import FOLDER, PAGES

README_WORDS_MAX = 1_100  # about 1,000, with room for whole sentences
MANUAL_WORDS_MAX = 45_600  # with the known faults, about the 46,000 of restic's manual
VERSION_LINES_MAX = 100  # two screens
SCREEN_COLUMNS = 120


def test_the_readme_stays_within_its_word_limit() -> None:
    assert len((ROOT / "README.md").read_text().split()) <= README_WORDS_MAX


def test_the_hand_written_user_pages_stay_within_their_word_limit() -> None:
    """The known faults do not count, so that the limit never keeps a fault off their page."""
    generated = {FOLDER / name for name in PAGES}
    internals = set(DOCS.glob("internals/*.md"))
    pages = set(DOCS.rglob("*.md")) - generated - internals - {DOCS / "known-faults.md"}
    words = sum(len(page.read_text().split()) for page in pages)
    assert words <= MANUAL_WORDS_MAX


def screen_lines(text: str) -> int:
    """Count the lines that a text takes on a screen that wraps long ones."""
    return sum(max(1, math.ceil(len(line) / SCREEN_COLUMNS)) for line in text.splitlines())


def test_the_changelog_of_each_version_fits_two_screens() -> None:
    versions = (ROOT / "CHANGELOG.md").read_text().split("\n## ")[1:]
    assert versions
    too_long = [version.splitlines()[0] for version in versions if screen_lines(version) > VERSION_LINES_MAX]
    assert too_long == []
