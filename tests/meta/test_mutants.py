"""The deliberate breakages of `make mutants` still fit the code: else the long run would find out, late."""

import sys

import pytest

from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "tests/mutants"))

from run import ALL, Mutant


@pytest.mark.parametrize("mutant", ALL, ids=lambda mutant: mutant.name)
def test_a_breakage_is_one_place_of_the_code_and_leaves_it_readable(mutant: Mutant) -> None:
    text = (ROOT / mutant.file).read_text()
    assert text.count(mutant.old) == 1
    compile(text.replace(mutant.old, mutant.new), mutant.file, "exec")
