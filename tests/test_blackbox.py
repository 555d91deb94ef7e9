"""Real agents under faults lose nothing that they acknowledged. docs/testing.md describes the test."""

from __future__ import annotations

import pytest

from tests.blackbox.scenario import random_plan, run

pytestmark = [pytest.mark.processes, pytest.mark.root]
SOAK_ROUNDS = 20


@pytest.mark.soak
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("seed", range(1, 6))
def test_random_faults_lose_no_acknowledged_data(seed: int) -> None:
    outcome = run(seed, random_plan(seed, SOAK_ROUNDS))
    assert not outcome.violations, str(outcome)
