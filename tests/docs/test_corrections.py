"""The upgrade page lists every result that differs from an earlier release's."""

import pytest

from tests.support.clusters.released import BEFORE_AGES, RELEASES
from tests.support.paths import ROOT
from tests.support.programs.corrections import COMMITS, CORRECTIONS, Correction

pytestmark = pytest.mark.lint


@pytest.mark.parametrize("correction", CORRECTIONS, ids=lambda each: f"{each.release}-{next(iter(each.values))}")
def test_the_upgrade_page_lists_each_correction(correction: Correction) -> None:
    """A user reads the section of their release, and all sections above it."""
    page = (ROOT / "docs/reference/upgrading.md").read_text()
    above, below = page.split(f"\n## From {correction.release}\n")
    section = below.partition("\n## ")[0]
    assert correction.quote in " ".join((above + section).split())


def test_every_release_since_the_first_compared_one_is_compared() -> None:
    assert tuple(COMMITS.values()) == RELEASES[RELEASES.index(BEFORE_AGES) :]
