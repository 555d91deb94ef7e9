"""Directories up to the limit of depth are replicated. Deeper ones are refused, and never count as safe."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from storage.portable.scan import DEPTH_MAX
from tests.support.clusters.agents import running
from tests.support.disks.trees import nest

pytestmark = pytest.mark.processes
REFUSAL = f"nested more than {DEPTH_MAX} levels deep"
KINDS = {"kinds": {"step": {"folders": ["steps/*/"]}}}


@pytest.fixture
def fleet() -> Iterator[LocalFleet]:
    with running(sections=KINDS) as cluster:
        try:
            yield cluster
        finally:  # too deep for `shutil.rmtree`
            trees = [cluster.folder / "deep", *(cluster.nodes["a"].root / name for name in ("games", "steps"))]
            subprocess.run(["rm", "-rf", *trees], check=True)


def test_a_directory_at_the_limit_returns_from_put_and_from_a_watch(fleet: LocalFleet, tmp_path: Path) -> None:
    deep = fleet.folder / "deep"
    nest(deep, DEPTH_MAX)
    fleet.spore("a", "put", str(deep), "--wait", "2")
    fleet.spore("b", "get", "file/deep", "-o", str(tmp_path / "got"))
    fleet.spore("a", "watch", str(deep), "--name", "deep", "--wait")
    fleet.spore("b", "restore", "deep", str(tmp_path / "restored"))
    for copy in ("got", "restored"):
        assert (tmp_path / copy / ("d/" * DEPTH_MAX) / "f").read_text() == str(DEPTH_MAX)
    fleet.spore("a", "safe")


@pytest.mark.main(cases=["513"])
@pytest.mark.parametrize("depth", [DEPTH_MAX + 1, 1_200, 3_000])  # an archive, a snapshot, and beyond PATH_MAX
def test_put_refuses_a_deeper_directory(fleet: LocalFleet, depth: int) -> None:
    nest(fleet.folder / "deep", depth)
    done = fleet.spore("a", "put", str(fleet.folder / "deep"), check=False)
    assert done.returncode
    assert REFUSAL in done.stderr
    assert not fleet.rows("a", "ls")


@pytest.mark.parametrize(("place", "refusal"), [("watch", REFUSAL), ("steps/1", REFUSAL), ("games", "1024 bytes")])
def test_a_deeper_directory_is_not_safe(fleet: LocalFleet, place: str, refusal: str) -> None:
    deep = fleet.folder / "deep"
    nest(deep, 1_200, every_level=False)
    if place == "watch":
        fleet.spore("a", "watch", str(deep), check=False)
    else:
        target = fleet.nodes["a"].root / place
        target.parent.mkdir(exist_ok=True)
        deep.rename(target)
    done = fleet.spore("a", "safe", "--json", "--deadline", "30", check=False)
    assert done.returncode == 1
    assert refusal in done.stdout
