"""Each entry of known-faults.md has a test that reproduces it, and no test expects a fault that the page lacks."""

import re

from tests.support.paths import ROOT


def test_the_page_and_the_tests_name_the_same_faults() -> None:
    page = (ROOT / "docs/known-faults.md").read_text()
    listed = set(re.findall(r"^- \*\*(.+?)\.\*\* ", page, re.MULTILINE))
    assert len(listed) == page.count("\n- "), "each entry needs a bold title of its own"
    tested = set()
    for file in (ROOT / "tests").rglob("*.py"):
        tested.update(re.findall(r'\bknown_fault\(\s*"(.+?)"', file.read_text()))
    assert listed == tested, f"without a test: {sorted(listed - tested)}; not on the page: {sorted(tested - listed)}"
