"""An erasure covers all names below a run's, so it must wait while another watch has such a name."""

import asyncio
from types import SimpleNamespace

import pytest

from node.agent.api.handlers import erasure
from node.base.ipc.errors import ApiError
from protocol.composites import Position, index_name
from protocol.errors import Code
from protocol.retention import deleting
from tests.support.core.histories import STREAM, Run


def deleted_beside(other: str) -> Run:
    run = Run()
    run.save(800)
    run.stored(index_name(other, Position("a" * 16, 0)), "gamma", (("line", "other"), ("needs", "")))
    run.post(deleting.delete(run.view, STREAM, ()))
    return run


@pytest.mark.parametrize(("other", "is_erased"), [(f"{STREAM}/data", False), (f"{STREAM}-data", True)])
def test_a_deletion_does_not_end_the_trash_of_another_watch(other, is_erased):
    run = deleted_beside(other)
    run.wait(deleting.KEPT_MS)
    run.settle()
    assert bool(deleting.final_deletions(run.view)) == is_erased


def test_a_purge_that_would_cover_another_watch_is_refused(monkeypatch):
    monkeypatch.setattr(erasure, "newest_record", lambda agent, name: None)
    monkeypatch.setattr(erasure.procedures, "declare", lambda agent, event: asyncio.sleep(0))
    handler = erasure.ErasureHandler(SimpleNamespace(core=deleted_beside(f"{STREAM}/data").alpha.core))
    with pytest.raises(ApiError) as refusal:
        asyncio.run(handler.erase([STREAM]))
    assert refusal.value.code is Code.CONFLICT
