"""Tests whose reads of a restored checkpoint count as the command's."""

from contextlib import closing
from pathlib import Path

import pytest

from node.capture.watch.deferral import CHANGING
from node.capture.watch.progress import Progress
from node.capture.watch.registry import Registration
from node.capture.watch.update import Update
from protocol.streams.summary import Summary
from tests.support.components.observed import probe_of
from tests.support.components.snapshots import Watched


@pytest.mark.parametrize("pending", [{}, {"checkpoint-10": CHANGING}])
def test_a_save_after_an_overwritten_one_is_no_regression(tmp_path: Path, pending: dict) -> None:
    watched = Watched(tmp_path)
    index = watched.listing.index
    index.checkpoints = {"checkpoint-10": 1, "checkpoint-30": 2}
    with closing(probe_of(watched.top)) as probe:
        progress = Progress(watched.listing, Summary(), Registration("r", str(watched.top)), probe)
        index.checkpoints |= {"checkpoint-10": 1 if pending else 3, "checkpoint-11": 4}
        progress.after_update(Update(pending, saved=True), is_replaced=False)
        assert progress.regression() is None
