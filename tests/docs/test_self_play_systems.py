"""Plays the file operations of KataGo and of a learner on real agents, with the kinds of docs/guides/self-play.md."""

import os
import re
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import yaml

from node.cli.demo.local_fleet import LocalFleet, LocalFleetError
from tests.docs.pages import read
from tests.support.clusters.agents import GENEROUS_SECONDS, running
from tests.support.disks.folders import write_folder
from tests.support.programs.checkpoints import COMPLETE, below, saved

pytestmark = pytest.mark.processes
GUIDE = read("guides/self-play.md")
Files = Mapping[str, bytes]


@contextmanager
def fleet_of(heading: str, **roles: str) -> Iterator[LocalFleet]:
    """Run one agent for each role, with the kinds below a heading of the guide."""
    kinds = re.findall(rf"### {heading}\n.*?```yaml\n(.*?)```", GUIDE, re.DOTALL)[0]
    with running({name: {"role": role} for name, role in roles.items()}, yaml.safe_load(kinds)) as fleet:
        yield fleet


def expect(fleet: LocalFleet, folder: str, files: Files, *hosts: str) -> None:
    """Wait until a directory has exactly these files on the hosts, by default on all."""

    def content(top: Path) -> Files | None:
        with suppress(FileNotFoundError):
            return {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}
        return None

    def found() -> dict[str, Files | None]:
        return {host: content(fleet.nodes[host].root / folder) for host in wanted}

    wanted = dict.fromkeys(hosts or fleet.nodes, files)
    with suppress(LocalFleetError):  # the assertion shows the difference
        fleet.until(lambda: found() == wanted, f"{folder} is as on a shared disk", GENEROUS_SECONDS)
    assert found() == wanted


def move(source: Path, target: Path) -> None:
    target.parent.mkdir(exist_ok=True)
    source.rename(target)


def katago_generation(fleet: LocalFleet, name: str, verdict: str) -> Files:
    """Play, shuffle, train and export, and move the model into the directory `verdict`. Return the model's files."""
    player, shuffler, trainer, gate = (node.root for node in fleet.nodes.values())
    rows = saved(f"rows of {name}")
    games = write_folder(player / "selfplay" / name, {"tdata/A1.npz.tmp": rows, "sgfs/B2.sgfs": b"(;FF[4])\n"})
    move(games / "tdata/A1.npz.tmp", games / "tdata/A1.npz")
    expect(fleet, f"selfplay/{name}", {"tdata/A1.npz": rows, "sgfs/B2.sgfs": b"(;FF[4])\n"}, "shuffler")

    shuffled = {"train/data0.npz": rows, "train.json": b"{}"}
    for old in list(shuffler.glob("shuffleddata/*")):
        shutil.rmtree(old)
    move(write_folder(shuffler / f"shuffleddata/{name}.tmp", shuffled), shuffler / "shuffleddata" / name)
    expect(fleet, "shuffleddata", below(name, shuffled), "trainer")

    checkpoint = {"model.ckpt": saved(name)}
    path = f"torchmodels_toexport/{name}"
    move(write_folder(trainer / f"{path}.tmp", checkpoint), trainer / path)
    expect(fleet, path, checkpoint, "shuffler")

    model = checkpoint | {"model.bin.gz": os.urandom(100_000)}
    exported = write_folder(shuffler / f"{path}.exported", model)
    shutil.rmtree(shuffler / path)
    move(exported, shuffler / "modelstobetested" / name)
    expect(fleet, f"modelstobetested/{name}", model, "gate")
    move(gate / "modelstobetested" / name, gate / verdict / name)
    return below(name, model)


def test_katago_moves_its_models_through_four_hosts() -> None:
    with fleet_of("KataGo", player="selfplay", shuffler="shuffle", trainer="training", gate="gate") as fleet:
        good = katago_generation(fleet, "go-s1000-d400", "models")
        rejected = katago_generation(fleet, "go-s1500-d600", "rejectedmodels")
        bad = katago_generation(fleet, "go-s2000-d900", "models")
        expect(fleet, "models", {**good, **bad})
        withdrawal = re.findall(r"## Withdraw a model\n.*?\$ spore (.*?)\n", GUIDE, re.DOTALL)[0]
        fleet.spore("trainer", *withdrawal.split())
        expect(fleet, "models", good)
        expect(fleet, "rejectedmodels", rejected, "gate")
        for emptied in ("torchmodels_toexport", "modelstobetested", "peers"):
            expect(fleet, emptied, {})


def learner_step(fleet: LocalFleet, step: int) -> Files:
    """Collect a file from each actor, and publish the weights. Return the files of the weights."""
    rollouts = {f"rank_{rank}.bin": os.urandom(1000) for rank in range(2)}
    for actor, (name, content) in zip(("a", "b"), rollouts.items(), strict=True):
        write_folder(fleet.nodes[actor].root / f"rollouts/step_{step}", {name: content})
    expect(fleet, f"rollouts/step_{step}", rollouts, "learner")
    shards = {
        name: content[:-8] + os.urandom(8) if name.endswith(".safetensors") else content
        for name, content in COMPLETE["save_pretrained"][1].items()
    }
    folder = write_folder(fleet.nodes["learner"].root / f"weights/step_{step}", shards)
    (folder / "STABLE").touch()
    weights = shards | {"STABLE": b""}
    expect(fleet, f"weights/step_{step}", weights)
    return below(f"step_{step}", weights)


def test_a_learner_deletes_steps_and_reuses_their_numbers() -> None:
    with fleet_of("A learner with Hugging Face weights", learner="training", a="selfplay", b="selfplay") as fleet:
        learner = fleet.nodes["learner"].root
        first, _, _ = (learner_step(fleet, step) for step in (1, 2, 3))
        write_folder(learner / "weights/step_4", COMPLETE["save_pretrained"][1])  # it crashes before the marker
        for abandoned in list(learner.glob("*/step_[23]")):
            shutil.rmtree(abandoned)
        second = learner_step(fleet, 2)
        expect(fleet, "weights", {**first, **second}, "a", "b")
        for old in list(learner.glob("*/step_1")):
            shutil.rmtree(old)
        expect(fleet, "weights", second, "a", "b")
        for emptied in ("rollouts/step_1", "rollouts/step_3", "peers"):
            expect(fleet, emptied, {})
