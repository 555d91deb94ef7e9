"""Real agents move retired saves to the trash, except on the trainer's disk and where it is switched off."""

import json
from pathlib import Path

import pytest

from storage.blobstore.trash_entries import SNAPSHOT_GLOB, unpack_retired
from tests.support.clusters.agents import HOSTS, running
from tests.support.disks.blobstores import some_bytes

pytestmark = pytest.mark.system


@pytest.mark.main
@pytest.mark.parametrize("percent", [10, 0])
def test_a_holder_keeps_retired_saves(tmp_path: Path, percent: int) -> None:
    saves = [some_bytes(1 << 20, step) for step in range(4)]
    with running({name: HOSTS[name] for name in "ab"}, trash_percent=percent) as fleet:

        def files(node: str, pattern: str) -> list[Path]:
            return list((fleet.nodes[node].root / ".spore").glob(pattern))

        seen: set[Path] = set()
        for save in saves:
            (tmp_path / "last.tmp").write_bytes(save)
            (tmp_path / "last.tmp").rename(tmp_path / "last.ckpt")
            fleet.spore("b", "watch", str(tmp_path), "--name", "run", "--keep-last", "1", "--wait")
            seen.update(files("a", "versions/*"))
        fleet.until(lambda: len(seen.difference(files("a", "versions/*"))) > 1, "a save is retired")
        if not percent:
            fleet.until(lambda: not files("a", "trash/*"), "the holder has no trash")
            return
        first = unpack_retired(json.loads(min(files("a", f"trash/{SNAPSHOT_GLOB}")).read_bytes()))
        [pack] = fleet.until(lambda: files("a", f"trash/*{first.parts[-1].digest.hex()}"), "its part is in the trash")
        assert any(save in pack.read_bytes() for save in saves)


def test_a_home_that_watches_a_project_with_a_model_keeps_its_trash(tmp_path: Path) -> None:
    with running({name: HOSTS[name] for name in "ab"}) as fleet:

        def write(node: str, run: str, file: str, seed: int) -> None:
            (tmp_path / run).mkdir(exist_ok=True)
            (tmp_path / "new").write_bytes(some_bytes(1 << 20, seed))
            (tmp_path / "new").rename(tmp_path / run / file)
            fleet.spore(node, "watch", str(tmp_path / run), "--name", run, "--keep-last", "1", "--wait")

        for seed in range(2):
            write("a", "project", "model.pt", seed)
        for seed in range(2, 6):
            write("b", "run", "last.ckpt", seed)
        trash = fleet.nodes["a"].root / ".spore/trash"
        fleet.until(lambda: list(trash.glob("*-snapshot-replica-*")), "a retired save is in the trash")
