"""A run that moves between nodes of the last release and upgraded ones."""

import sys
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from tests.support.clusters import released
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started
from tests.support.clusters.versions import runs
from tests.support.paths import ROOT

pytestmark = [pytest.mark.processes, pytest.mark.release("upgrades")]

SAVE = """
import sys, zipfile
with zipfile.ZipFile(f"{sys.argv[1]}/last.pt", "w") as file:
    file.writestr("who", sys.argv[2])
"""


@pytest.fixture(autouse=True)
def one_training(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each release runs in its own directory, with another command."""
    monkeypatch.setenv("SPORE_SAME_RUN", "1")


def attempt(fleet: LocalFleet, code: Path, node: str, outputs: Path, text: str) -> None:
    """Run `spore run` of the release in `code` against a node's agent."""
    options = ["--name", "run7", "--dir", outputs, "--data-dir", fleet.nodes[node].folder, "--again", "--keep-last", 1]
    command = [sys.executable, "-c", SAVE, outputs, text]
    released.python(code, "-m", "node.cli", "run", *map(str, options), "--", *map(str, command))


def agree_on(fleet: LocalFleet, node: str) -> str:
    current = fleet.ask(node, "snapshots", name="run7")[0]["snapshot"]

    def is_current_everywhere() -> bool:
        return all(fleet.ask(each, "snapshots", name="run7")[0]["snapshot"] == current for each in "abc")

    fleet.until(is_current_everywhere, f"all nodes rank the snapshot of {node} first", GENEROUS_SECONDS)
    return str(current)


def test_both_releases_continue_each_other_and_a_hold_survives_the_older_writer(tmp_path: Path) -> None:
    code = released.unpacked(tmp_path / "code", "spore_command.py")
    with running(only=("b", "c")) as fleet:
        released.keep_released(fleet, code, "a")
        started(fleet, "a")
        assert [runs(fleet, node) for node in "abc"] == [code, ROOT, ROOT]
        held = ""
        for number, (command, node) in enumerate([(code, "a"), (ROOT, "b"), (code, "a"), (code, "b"), (ROOT, "a")]):
            attempt(fleet, command, node, tmp_path / f"outputs-{node}", f"<attempt {number}>")
            current = agree_on(fleet, node)
            fleet.spore("c", "restore", "run7", str(tmp_path / f"restored-{number}"))
            assert f"<attempt {number}>".encode() in (tmp_path / f"restored-{number}/last.pt").read_bytes()
            held = held or fleet.ask("c", "hold", name="run7", label="first", snapshot=current)["snapshot"]
        fleet.spore("b", "restore", "run7", str(tmp_path / "held"), "--snapshot", held)
        assert b"<attempt 0>" in (tmp_path / "held/last.pt").read_bytes()
