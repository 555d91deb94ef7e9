"""Reads the pages of the manual and their tables."""

import re
from collections.abc import Iterator

from tests.support.paths import ROOT

DOCS = ROOT / "docs"


def read(page: str) -> str:
    """Return the text of a page below docs/."""
    return (DOCS / page).read_text()


def section(page: str, heading: str) -> str:
    """Return the text between a second-level heading and the next one."""
    _, text = page.split(f"\n## {heading}\n")
    return text.partition("\n## ")[0]


def rows(page: str, *heads: str) -> Iterator[list[str]]:
    """Yield the cells of each row of the tables whose header begins with `heads`.

    An empty first cell repeats the one above it. The first cell is returned without backticks.
    """
    for table in re.findall(r"(?:^\|.*\|\n)+", page, re.MULTILINE):
        head, _, *lines = [[cell.strip() for cell in line.strip("|").split("|")] for line in table.splitlines()]
        first = ""
        for cells in lines if tuple(head[: len(heads)]) == heads else ():
            first = cells[0] or first
            yield [first.strip("`"), *cells[1:]]
