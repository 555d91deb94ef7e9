"""Retention of multi-host checkpoints whose copies have stopped counting."""

from dataclasses import replace

import pytest

from protocol.gossip.members import REPAIR_GRACE_MS
from tests.protocol.core.test_shares import JOB, History

WIDE = replace(JOB, nodes=("alpha", "beta", "kappa", "sigma"))


@pytest.mark.parametrize("second_holder", ["epsilon", "kappa"], ids=["a node that is down", "a host"])
def test_a_save_that_was_durable_stays_until_a_later_one_has_as_many_copies(second_holder):
    history = History(1)
    history.bench.connect("kappa", "sigma").tick(REPAIR_GRACE_MS)
    for step, copies in enumerate([(), ("gamma", second_holder), ("kappa", "sigma"), ("gamma",), ()]):
        history.add(f"step-{step}", WIDE, copies=copies)
    assert history.pruned() == ["step-4", "step-3", "step-1", "step-0"]
    history.add("step-5", WIDE, copies=("gamma", second_holder))
    assert history.pruned() == ["step-5", "step-0"]
