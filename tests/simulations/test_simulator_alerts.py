"""Alerts reach a simulated webhook once and in time, and healthy clusters send none."""

import pytest

from simulations import run


@pytest.mark.main(cases=["6"])
@pytest.mark.system
@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(8, 24))])
def test_each_incident_is_sent_and_nothing_else(seed: int) -> None:
    report = run("alerts", seed=seed)
    assert report.passed, (report.violations, report.reproduce)
