"""Choosing the snapshots of a live database that `get` tries."""

from types import SimpleNamespace

from node.agent.api.live_reader import FALLBACKS_MAX, versions_to_try
from protocol.composites import Position, index_name
from tests.support.core.cores import NOW, Bench, holding, record

STREAM = "game/beta/games/play.db"


def test_the_newest_replicated_snapshot_is_tried_however_far_the_writer_was_ahead() -> None:
    names = [index_name(STREAM, Position("0" * 16, number)) for number in range(20)]
    indexes = [record(name, n + 1, at_ms=NOW + n, meta=(("needs", ""),)) for n, name in enumerate(names)]
    alpha = Bench().boot().connect("beta", "gamma")
    alpha.told("beta", *indexes, *(holding("beta", n + 1) for n in range(20)), holding("gamma", 1), holding("gamma", 2))
    newest_first = indexes[::-1]
    tried = versions_to_try(SimpleNamespace(core=alpha.core), newest_first)
    assert tried == [*newest_first[:FALLBACKS_MAX], indexes[1], indexes[0]]
