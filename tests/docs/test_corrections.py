"""The upgrade page lists every result that differs from the last release's."""

import pytest

from tests.support.paths import ROOT
from tests.support.programs.corrections import CORRECTIONS

pytestmark = pytest.mark.lint


def test_the_upgrade_page_lists_each_correction() -> None:
    page = " ".join((ROOT / "docs/reference/upgrading.md").read_text().split())
    assert [each.quote for each in CORRECTIONS if each.quote not in page] == []
