"""Tests that the mutants still apply to the code, so that a stale one is found before the long run."""

import sys

import pytest

from tests.support.paths import ROOT

sys.path.insert(0, str(ROOT / "tests/mutants"))

from run import Mutant, all_mutants

pytestmark = pytest.mark.lint


@pytest.mark.parametrize("mutant", all_mutants(), ids=lambda mutant: mutant.name)
def test_each_mutant_matches_exactly_once_and_produces_valid_code(mutant: Mutant) -> None:
    text = (ROOT / mutant.file).read_text()
    assert text.count(mutant.old) == 1
    compile(text.replace(mutant.old, mutant.new), mutant.file, "exec")
