"""Real agents move retired saves to the trash, except on the trainer's disk and where it is switched off."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from storage.blobstore.trash_entries import SNAPSHOT_GLOB, unpack_retired
from tests.support.agents import HOSTS, running
from tests.support.blobstores import hashed, some_bytes

pytestmark = pytest.mark.system


@pytest.mark.parametrize("percent", [10, 0])
def test_a_holder_keeps_retired_saves_and_the_trainer_keeps_none(tmp_path: Path, percent: int) -> None:
    saves = [some_bytes(3 << 20, step) for step in range(5)]
    digest = hashed(saves[2])[0]
    with running({name: HOSTS[name] for name in "ab"}, trash_percent=percent) as fleet:

        def files(node: str, pattern: str) -> list[Path]:
            return list((fleet.root(node) / ".spore").glob(pattern))

        for save in saves:
            (tmp_path / "last.tmp").write_bytes(save)
            (tmp_path / "last.tmp").rename(tmp_path / "last.ckpt")
            fleet.spore("b", "watch", str(tmp_path), "--name", "run", "--keep-last", "1", "--wait")
        for node in "ab":
            fleet.until(lambda node=node: not files(node, f"versions/{digest.hex()}*"), "the save is retired")  # type: ignore[misc]
        fleet.until(lambda: not files("b", "trash/*"), "the trainer has no trash")
        if not percent:
            fleet.until(lambda: not files("a", "trash/*"), "the holder has no trash")
            return
        assert [path.read_bytes() for path in files("a", f"trash/*{digest.hex()}")] == [saves[2]]
        snapshots = [unpack_retired(json.loads(path.read_bytes())) for path in files("a", f"trash/{SNAPSHOT_GLOB}")]
        assert any(part.digest == digest for each in snapshots for part in each.parts)
