"""Seeds that show the faults in docs/known-faults.md. The fix of a fault removes its case and its entry there."""

import pytest

from simulations import Case
from simulations.scenarios import build_case

FAULTS = {
    "durable on rentals alone": (Case("spot-storm", 1), "was durable, and was lost with ephemeral machines"),
    "a reused part on an excluded node": (Case("streams", 923373286324), "has 1 copies elsewhere, not 2"),
    "free space only behind NAT": (Case("shards", 1033606022822), "has 0 copies elsewhere, not 2"),
    "the best save after a handover": (Case("runs-home", 748253104347), "no snapshot with as much progress is left"),
}


@pytest.mark.slow(cases=["a reused*"])
@pytest.mark.parametrize(("case", "violation"), FAULTS.values(), ids=FAULTS)
def test_the_oracle_reports_a_known_fault(case, violation):
    world = build_case(case)
    world.run()
    assert world.oracle.violations
    assert all(violation in found for found in world.oracle.violations)
