"""A holder's answer to an audit while a retraction is being committed."""

import pytest

from protocol.values import Batch, Rows
from tests.support.core.cores import Bench, digest, holding, private, record


@pytest.mark.parametrize(("retracting", "confirmed"), [("beta", (digest(1),)), ("alpha", ())])
def test_only_a_retraction_of_its_own_store_keeps_a_holder_from_confirming(retracting, confirmed):
    """An origin releases its copy just before it asks, and a denial costs it two seconds of a notice."""
    bench = Bench().has(record("model/a.pt", 1), holding("alpha", 1), holding("beta", 1), places=[private(1)]).boot()
    ctx = bench.core.ctx
    ctx.commit(Batch(Rows(holdings=(holding(retracting, 1)._replace(present=False),))), lambda: None)
    assert ctx.held_among([digest(1)]) == confirmed
