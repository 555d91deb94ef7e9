"""Loads checkpoints of torch.distributed.checkpoint with `SporeReader`, on real ranks and agents."""

import shutil
from pathlib import Path

import pytest

import spore
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.clusters.guests import enrol, scope_of
from tests.support.programs.resharding import ranks_of

pytestmark = pytest.mark.system

HOSTS = {"a": {"provider": "one"}, "b": {"provider": "two"}}


@pytest.mark.main
def test_ranks_load_only_their_bytes_at_any_world_size_and_never_an_incomplete_save(tmp_path: Path) -> None:
    def put(folder: Path, *without: str) -> str:
        copy = tmp_path / "-".join((folder.name, *without, "copy"))
        shutil.copytree(folder, copy, ignore=shutil.ignore_patterns(*without))
        name = spore.put(copy, kind="npz", name=copy.name.replace("*", ""), wait=1, directory=a).name
        fleet.until(lambda: (fleet.where("g", name) or {}).get("copies") == 2, "g knows it", GENEROUS_SECONDS)
        return name

    def load(name: str, world: int, **options: int) -> list[dict]:
        return ranks("load", world, names=[name] * world, nodes=[fleet.nodes["g"].folder] * world, **options)

    def sent_bytes() -> int:
        return sum(fleet.ask(node, "status")["sent_bytes"] for node in HOSTS)

    with ranks_of(layers=4, rows=401) as ranks, running(HOSTS) as fleet:
        enrol(fleet, "g", scope_of(read=["npz/*"]))  # a guest stores nothing, so it downloads all that it reads
        fleet.start("g")
        a, together, alone = fleet.nodes["a"].folder, tmp_path / "together", tmp_path / "alone"
        ranks("save", 4, folders=[together] * 4)
        name = put(together)
        for world in (4, 3):
            before, results = sent_bytes(), load(name, world)
            assert [each.get("equal", each) for each in results] == [True] * world
            assert sent_bytes() - before <= 1.1 * sum(each["bytes"] for each in results)

        ranks("save", 4, folders=[alone] * 4, collectives=False)
        other = put(alone)
        assert [(each["equal"], each["seed"]) for each in load(other, 3)] == [(True, 0), (True, 1), (True, 2)]
        assert "metadata of rank 4 is missing" in load(other, 1, saved_world_size=5)[0]["error"]
        assert "a rank with a shard of 0.weight.value is missing" in load(put(alone, "__3*"), 1)[0]["error"]
        assert "metadata of rank 1 is missing" in load(put(alone, "__1*"), 1)[0]["error"]
        assert "__2_0.distcp is missing" in load(put(together, "__2*"), 1)[0]["error"]
        assert "different versions" in ranks("load", 2, names=[name, other], nodes=[a, a])[0]["error"]
