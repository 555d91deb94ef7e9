"""The manifest's thread may commit or retire a snapshot between two reads of one request."""

import asyncio
from unittest.mock import Mock

import pytest

from node.agent.api import stream_rows
from protocol.retention import cleanup
from protocol.streams import order
from tests.support.core.trainers import Trainer


def test_a_snapshot_that_appears_during_a_listing_is_left_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = Trainer().save(1)
    view = trainer.alpha.core.streams
    monkeypatch.setattr(stream_rows, "snapshots_of", Mock(return_value=order.snapshots_of(view, "run7")))
    trainer.save(2)
    rows = asyncio.run(stream_rows.StreamRows(view, view.is_durable).snapshots("run7"))
    assert [row["step"] for row in rows] == [1]


def test_a_cleanup_deletes_nothing_of_an_epoch_that_disappears_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    view = Trainer().save(1).save(2).alpha.core.streams
    monkeypatch.setattr(order, "snapshots_of", Mock(return_value=order.snapshots_of(view, "run7")))
    monkeypatch.setattr(type(view), "is_durable", Mock(return_value=True))
    monkeypatch.setattr(type(view), "epochs", Mock(return_value={}))
    plan = cleanup.plan(view, "watch/run7", cleanup.Request(history=True))
    assert (plan.leaving, len(plan.kept)) == ([], 1)
