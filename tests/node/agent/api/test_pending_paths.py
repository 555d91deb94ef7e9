"""The response to `snapshot` names only PENDING_MAX paths. `spore run` must still learn of one that is not stored."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from node.agent.api.handlers import watch
from node.run.command.supervisor import Ending
from node.run.conclusion import flush
from protocol.errors import NO_REASON, Code, Reason, with_codes

RANKS = 2 * watch.PENDING_MAX
INCOMPLETE = Reason(Code.CHECKPOINT_INCOMPLETE, "is incomplete")


@pytest.mark.parametrize("unstored", [[], [f"rank-{RANKS - 1}.pt"]])
def test_a_run_is_safe_only_if_even_the_last_shard_of_an_interrupted_save_has_a_copy(tmp_path, monkeypatch, unstored):
    agent = MagicMock()
    agent.loop.time.return_value = agent.routing.settle_seconds = 0
    agent.runs.conclude = AsyncMock(return_value=NO_REASON)
    watched = agent.watches.find.return_value
    watched.registration.job = None
    watched.snapshot_now = AsyncMock(side_effect=lambda *_: {f"rank-{rank}.pt": INCOMPLETE for rank in range(RANKS)})
    monkeypatch.setattr(
        watch, "verify_ended", AsyncMock(side_effect=lambda *_, **__: dict.fromkeys(unstored, INCOMPLETE))
    )
    monkeypatch.setattr(watch, "confirm_snapshot", AsyncMock(return_value=NO_REASON))
    monkeypatch.setattr(watch.WatchHandler, "_rows", SimpleNamespace(snapshot=lambda index: {}))
    monkeypatch.setattr(watch.WatchHandler, "_wait_for_other_saves", AsyncMock(return_value=NO_REASON))
    monkeypatch.setattr(flush, "SECONDS_MIN", 0)

    def ask(request, **arguments):
        if request == "status":
            return {"sent_bytes": 0}
        return with_codes(asyncio.run(watch.WatchHandler(agent).snapshot(user=0, **arguments)))

    last = flush.Flush(
        Ending(137, False, False), SimpleNamespace(notice=None), 0, False, SimpleNamespace(ask=ask), print
    )
    why = last.run({tmp_path: "run7"})
    assert bool(why) == bool(unstored)
    assert all(path in why for path in unstored)
