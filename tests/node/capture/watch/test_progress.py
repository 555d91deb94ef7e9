"""Tests whose reads of a restored checkpoint count as the command's."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from node.capture.watch.deferral import CHANGING
from node.capture.watch.progress import Progress
from node.capture.watch.read_probe import ReadProbe
from node.capture.watch.registry import Registration
from node.capture.watch.settings import Settings
from node.capture.watch.terms import Choice
from node.capture.watch.update import Update
from protocol.streams.summary import Summary
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import save_checkpoint, write


@pytest.mark.parametrize("is_partial", [False, True])
def test_a_queued_directory_hides_a_read_only_if_the_update_has_read_files(tmp_path: Path, is_partial: bool) -> None:
    watched = Watched(tmp_path)
    checkpoint = save_checkpoint(watched.top, 5)
    watched.snapshot()
    write(watched.top / "train.log", "resuming")

    def rate_limited_update() -> Update:
        update = watched.snapshotter.update({"": False}, Settings(0, 0, 0), only_for_checkpoints=True)
        assert list(update.pending) == [""]
        update.partial = is_partial
        (checkpoint / "model.safetensors").read_bytes()
        return update

    with closing(ReadProbe(str(watched.top))) as probe:
        Progress(watched.listing, Summary(), Registration("r", str(watched.top)), probe).expect_read(Choice())
        probe.during(watched.listing, rate_limited_update)
        assert (probe.judge().state == "read") is not is_partial


@pytest.mark.parametrize("pending", [{}, {"checkpoint-10": CHANGING}])
def test_a_save_after_an_overwritten_one_is_no_regression(tmp_path: Path, pending: dict) -> None:
    watched = Watched(tmp_path)
    index = watched.listing.index
    index.checkpoints = {"checkpoint-10": 1, "checkpoint-30": 2}
    with closing(ReadProbe(str(watched.top))) as probe:
        progress = Progress(watched.listing, Summary(), Registration("r", str(watched.top)), probe)
        index.checkpoints |= {"checkpoint-10": 1 if pending else 3, "checkpoint-11": 4}
        progress.after_update(Update(pending, saved=True), is_replaced=False)
        assert progress.regression() is None
