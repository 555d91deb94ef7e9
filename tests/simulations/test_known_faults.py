"""Seeds that show the faults in docs/known-faults.md. The fix of a fault removes its case and its entry there."""

import pytest

from simulations import Case
from simulations.scenarios import build_case

FAULTS = {
    "the best save after a handover": (Case("runs-home", 748253104347), "no snapshot with as much progress is left"),
}


@pytest.mark.parametrize(("case", "violation"), FAULTS.values(), ids=FAULTS)
def test_the_oracle_reports_a_known_fault(case, violation):
    world = build_case(case)
    world.run()
    assert world.oracle.violations
    assert all(violation in found for found in world.oracle.violations)
