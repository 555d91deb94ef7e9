"""Every guarantee in tests/guarantees.md names tests that exist."""

import re

import pytest

from tests.support.guarantees import PAGE, TEST
from tests.support.paths import ROOT

pytestmark = pytest.mark.lint


@pytest.mark.parametrize(("file", "name"), sorted(set(TEST.findall(PAGE))))
def test_the_named_test_exists(file: str, name: str) -> None:
    assert re.search(rf"^(async )?def {name}\(", (ROOT / "tests" / file).read_text(), re.MULTILINE)


def test_every_guarantee_names_a_test() -> None:
    rows = [line for line in PAGE.splitlines() if line.startswith("| ") and not line.startswith("| guarantee |")]
    assert len(rows) > 50
    assert [row for row in rows if not TEST.search(row)] == []
