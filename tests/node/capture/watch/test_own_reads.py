"""The agent's own reads of a restored checkpoint must not count as those of the command."""

from contextlib import closing
from pathlib import Path

import pytest

from node.capture.watch import rechecks
from tests.support.components.observed import observed, state_of
from tests.support.components.snapshots import Watched
from tests.support.disks.trees import save_checkpoint, write


@pytest.mark.costly
@pytest.mark.parametrize("reason", ["overlayfs", "tmpfs", "repacking"])
def test_only_the_command_s_read_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    if reason != "repacking":
        file_system = rechecks.OVERLAY if reason == "overlayfs" else min(rechecks.IN_MEMORY)
        monkeypatch.setattr(rechecks, "file_system_of", lambda _: file_system)
    watched = Watched(tmp_path)
    checkpoint = save_checkpoint(watched.top, 1)
    watched.snapshot()
    with closing(observed(watched.top)) as probe:
        for number in range(40 if reason == "repacking" else 1):
            write(watched.top / f"sample-{number}", b"text")
            watched.snapshot(urgent=False)
        assert state_of(probe) != "read"
        (checkpoint / "model.safetensors").read_bytes()
        assert state_of(probe) == "read"
