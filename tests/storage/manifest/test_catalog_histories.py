"""Both catalogs give the same results after any random sequence of batches."""

import asyncio

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from protocol.values import Batch, Rows
from simulations.engine.manifest import MemoryCatalog
from storage.manifest.manifest import START
from tests.support.disks.catalogs import (
    CLUSTER,
    NODE,
    answers,
    batches_strategy,
    cells_of,
    groups,
    in_memory,
    over_sqlite,
    recount,
)


@pytest.mark.slow
@pytest.mark.system
@given(groups)
@settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
def test_both_catalogs_agree_after_any_history(history: list[list[Batch]]) -> None:
    async def body() -> None:
        async with over_sqlite() as sqlite, in_memory() as memory:
            for group in history:
                for actor in (sqlite, memory):
                    await actor.apply(*group)
                assert answers(sqlite.catalog) == answers(memory.catalog)
                assert sqlite.last_hlc() == memory.last_hlc()
            assert await sqlite.pages(4) == await memory.pages(4)
            assert await sqlite.scan(START, 3) == await memory.scan(START, 3)
            everything = sum(await sqlite.pages(100), Rows())
            assert cells_of(sqlite) == recount(*everything.records, *everything.holdings, *everything.members)

    asyncio.run(body())


@pytest.mark.costly
@given(st.lists(batches_strategy, max_size=5))
@settings(max_examples=60, deadline=None)
def test_restoring_a_snapshot_restores_the_committed_state(history: list[Batch]) -> None:
    memory, again = MemoryCatalog(CLUSTER, NODE), MemoryCatalog(CLUSTER, NODE)
    memory.apply(history[:2])
    before, snapshot = answers(memory), memory.snapshot()
    memory.apply(history[2:])
    after = answers(memory)
    for _ in range(2):
        again.restore(snapshot)
        assert answers(again) == before
        assert again.scan(START, 100) == (tuple(page for page in again.scan(START, 100)[0]), True)
        again.apply(history[2:])
        assert answers(again) == after
