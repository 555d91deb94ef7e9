"""The scenario `self-play` makes the nodes batch their rows, and keeps its promises under faults."""

from unittest.mock import patch

import pytest

from protocol.gossip.batching import Batches
from simulations import run


@pytest.mark.costly
@pytest.mark.parametrize(
    "seed", [7, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (3, 5, 28, 43, 120, 310))]
)
def test_rows_are_deferred_and_no_rule_is_broken(seed: int) -> None:
    with patch.object(Batches, "defer", autospec=True, side_effect=Batches.defer) as defer:
        report = run("self-play", seed=seed)
    assert (report.violations, report.coverage) == ((), 1.0)
    assert defer.call_count > 100
