"""Tests the reason that `spore safe` gives for the files of a directory that is not watched now."""

import math
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from node.agent.safety import places
from protocol.composites import Position, index_name
from protocol.errors import Code
from protocol.streams.summary import Summary
from storage.snapshots.entries import InvalidSnapshotError
from tests.support.core.cores import record


@pytest.mark.parametrize(("has_snapshot", "reason"), [(False, "is in no snapshot"), (True, "cannot be compared")])
def test_a_snapshot_whose_holders_are_down_is_not_called_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_snapshot: bool, reason: str
) -> None:
    code = tmp_path / "code"
    code.mkdir()
    (code / "train.py").write_text("pass")
    index = record(index_name("watch/code", Position("0" * 16, 1)), 1, meta=Summary(path=str(code)).meta())
    monkeypatch.setattr(places, "snapshots_of", lambda *_: [index] * has_snapshot)
    monkeypatch.setattr(places, "read_listing", MagicMock(side_effect=InvalidSnapshotError("home is down")))
    agent = MagicMock(directory=tmp_path / "node", node="rental")
    agent.store.root = tmp_path / "node/files"
    agent.watches.registry.places = {}
    agent.core.ctx.scope = None
    walk = places.Places(agent, [], [], math.inf, {str(code): "code"})
    walk.walk(with_destinations=False)
    [group] = walk.groups
    assert group.why.code is Code.NO_MATCHING_KIND
    assert group.why.startswith(reason)
