"""A full node suggests a window only if that would free its space."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.agent.health.space_advice import space_advice
from protocol.fleet import Kind
from protocol.values import Batch, Rows
from storage.manifest.manifest import Manifest
from tests.support.core.cores import NOW, fleet, record


@pytest.mark.parametrize("strategy", ["hybrid", "broadcast"])
@pytest.mark.parametrize(("undated", "has_advice"), [(0, True), (4, False), (5, False)])
def test_no_window_is_suggested_for_files_of_unknown_age_or_for_models(tmp_path, strategy, undated, has_advice):
    games = [record(f"game/{number}", number, at_ms=NOW - 300_000) for number in range(1, 6)]
    games[:undated] = [replace(game, hlc=1) for game in games[:undated]]

    async def advice():
        manifest = await Manifest.open(tmp_path / "manifest.db", cluster="c", node="alpha")
        try:
            await manifest.apply([Batch(Rows(tuple(games)))])
            context = Mock(
                manifest=manifest, fleet=fleet(kinds=(Kind("game", roles=("training",), strategy=strategy),))
            )
            context.now_ms.return_value = NOW
            context.core.ctx.host.role = "training"
            return await space_advice(context, SimpleNamespace(used_bytes=1, trash_bytes=0, max_bytes=0, held_bytes=1))
        finally:
            await manifest.close()

    text = asyncio.run(advice())
    assert bool(text) == has_advice
    assert ("expire_after" in text) == (has_advice and strategy == "hybrid")
