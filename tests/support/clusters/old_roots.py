"""Trains a run, copies its holder's root, and restores the run in a new cluster."""

import shutil
import sys
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters.agents import ROUTING
from tests.support.clusters.rented import Machine

TRAINER = """
import os, sys, zipfile
from node.base.ipc.client import Client
from pathlib import Path
file = Path(sys.argv[1], "ckpt.pt")
step = int(zipfile.ZipFile(file).read("step")) if file.exists() else 0
print("begins at", step, flush=True)
for step in range(step + 1, step + int(os.environ["SAVES"]) + 1):
    with zipfile.ZipFile(file, "w") as save:
        save.writestr("step", str(step))
        save.writestr("weights", os.urandom(17 << 20 if step == 2 else 1000))
    with Client(Path(os.environ["SPORE_DIR"])) as client:
        assert client.ask("snapshot", name=sys.argv[2], timeout_seconds=120)["durable"]
sys.exit(3)
"""
KINDS = {"kinds": {"own": {"paths": ["own/*"], "min_copies": 1}}}


def train(machine: Machine, name: str, saves: int) -> str:
    machine.env["SAVES"] = str(saves)
    machine.outputs = machine.disk / name
    assert machine.run(name, [sys.executable, "-c", TRAINER, machine.outputs, name]) == 3, machine.said()
    return machine.said()


def copy_plainly(source: Path, target: Path) -> None:
    """Copy as the poorest archiver does: without times, modes, links or empty directories."""
    for path in filter(Path.is_file, source.rglob("*")):
        copy = target / path.relative_to(source)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)


@contextmanager
def new_cluster(node: str = "home", sections: dict = KINDS) -> Iterator[LocalFleet]:
    with tempfile.TemporaryDirectory() as top, LocalFleet(Path(top), {node: {}}, ROUTING, sections) as fleet:
        yield fleet


@contextmanager
def copied(old: Path) -> Iterator[LocalFleet]:
    with new_cluster() as fleet:
        folder = fleet.nodes["home"].folder
        shutil.rmtree(folder)
        copy_plainly(old, folder)
        (folder / "distributed_hosts.yaml").write_text(fleet.hosts_file())
        yield fleet


def restored_step(fleet: LocalFleet, node: str, name: str) -> int:
    target = Path(tempfile.mkdtemp(dir=fleet.folder))
    fleet.spore(node, "restore", name, str(target))
    return int(zipfile.ZipFile(target / "ckpt.pt").read("step")) if (target / "ckpt.pt").exists() else 0
