"""The deliberate breakages of `make mutants` still fit the code: else the long run would find out, late."""

import sys

import pytest

from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "tests/mutants"))

from run import ALL, Breakage


@pytest.mark.parametrize("breakage", ALL, ids=lambda breakage: breakage.name)
def test_a_breakage_is_one_place_of_the_code_and_leaves_it_readable(breakage: Breakage) -> None:
    text = (ROOT / breakage.file).read_text()
    assert text.count(breakage.old) == 1
    compile(text.replace(breakage.old, breakage.new), breakage.file, "exec")
