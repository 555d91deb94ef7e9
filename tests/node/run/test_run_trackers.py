"""Tests the files that make a trainer resume from the step that the hosts agreed on."""

from pathlib import Path

import pytest

from node.run.hosts.trackers import point_trackers
from tests.support.disks.folders import write_folder


@pytest.mark.parametrize("is_bridge", [True, False])
def test_only_megatron_bridge_gets_its_own_tracker(tmp_path: Path, is_bridge: bool) -> None:
    write_folder(tmp_path / "iter_0000100", {"train_state.pt" if is_bridge else "common.pt": b"step 100"})
    point_trackers(tmp_path, "iter_0000100")
    trackers = {each.name: each.read_bytes() for each in tmp_path.glob("latest*")}
    assert trackers.pop("latest_checkpointed_iteration.txt") == b"100"
    assert trackers == ({"latest_train_state.pt": b"step 100"} if is_bridge else {})
