"""Tests that real agents with full disks keep storing the newest checkpoints of a trainer that rotates them."""

import os
from pathlib import Path

import pytest

import spore
from tests.support.clusters.agents import durable, logged, running, written

pytestmark = pytest.mark.system

SIZE = 1 << 20
STEPS = 7
HOSTS: dict[str, dict[str, object]] = {"a": {}, "b": {}, "spot": {"ephemeral": True}}


@pytest.mark.main
@pytest.mark.slow(cases=["through a hook"])
@pytest.mark.parametrize("hook", [False, True], ids=["in the root", "through a hook"])
def test_a_full_fleet_deletes_the_oldest_rotated_checkpoints_for_the_newest(hook: bool, tmp_path: Path) -> None:
    """Each peer has space for five checkpoints, and the trainer on the spot node keeps two."""
    with running(HOSTS, max_bytes=5 * SIZE + SIZE // 2, auto_sync_interval_seconds=3600) as fleet:
        files: list[Path] = []
        names = [f"checkpoint/checkpoints/step-{step}.pt" for step in range(1, STEPS + 1)]
        for name in names:
            path = name.partition("/")[2]
            if hook:
                files.append(tmp_path / Path(path).name)
                files[-1].write_bytes(os.urandom(SIZE))
                spore.put(files[-1], kind="checkpoint", name=path, rotated=True, directory=fleet.nodes["spot"].folder)
            else:
                files.append(written(fleet, "spot", path, os.urandom(SIZE)))
            durable(fleet, "spot", name)
            if len(files) > 2:
                files.pop(0).unlink()
        logged(fleet, "spot", "made_room", f"deleted {names[0]} to make room for")
        live = {row["name"] for row in fleet.rows("b", "ls", glob="checkpoint/*") if row["state"] == "live"}
        assert names[0] not in live
        assert set(names[2:]) <= live
