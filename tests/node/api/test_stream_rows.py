"""The manifest's thread may commit a snapshot between two reads of one request."""

import asyncio

import pytest

from node.api import stream_rows
from tests.protocol.core.test_headroom import Trainer


def test_a_snapshot_that_appears_during_a_listing_is_left_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    trainer = Trainer().save(1)
    view = trainer.alpha.core.streams
    reasons = stream_rows.reasons_for(view, "run7")
    trainer.save(2)
    monkeypatch.setattr(stream_rows, "reasons_for", lambda *_: reasons)
    rows = asyncio.run(stream_rows.StreamRows(view, view.is_durable).snapshots("run7"))
    assert [row["step"] for row in rows] == [1]
