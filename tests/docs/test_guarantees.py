"""Every guarantee in docs/internals/tested-guarantees.md names tests that exist."""

from __future__ import annotations

import re

import pytest

from tests.docs.pages import read
from tests.support.paths import ROOT

PAGE = read("internals/tested-guarantees.md")
TEST = re.compile(r"`([\w/]+\.py)::(test_\w+)`")


@pytest.mark.parametrize(("file", "name"), sorted(set(TEST.findall(PAGE))))
def test_the_named_test_exists(file: str, name: str) -> None:
    assert re.search(rf"^(async )?def {name}\(", (ROOT / "tests" / file).read_text(), re.MULTILINE)


def test_every_guarantee_names_a_test() -> None:
    rows = [line for line in PAGE.splitlines() if line.startswith("| ") and not line.startswith("| guarantee |")]
    assert len(rows) > 50
    assert [row for row in rows if not TEST.search(row)] == []


def test_every_group_of_mutants_is_a_heading_of_the_page() -> None:
    mutants = "".join(path.read_text() for path in sorted((ROOT / "tests/mutants").glob("*.py")))
    headings = re.findall(
        r'"(Losing data|Corrupting data|Filling disks|Gossip and membership|What users ask for)"', mutants
    )
    assert len(set(headings)) == 5
    for heading in headings:
        assert f"\n## {heading}" in PAGE
