"""The README's fleet of three machines runs as printed, on machines that are network namespaces."""

import os
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.base.ipc.client import Client
from node.cli.demo import trainer
from node.commands.workflows.background import agent_process
from node.commands.workflows.lifecycle import stop_agent
from tests.docs.pages import section
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.clusters.netns import Machines, machines
from tests.support.clusters.recipes import installed
from tests.support.components.command_line import until
from tests.support.paths import ROOT

pytestmark = pytest.mark.root
NAMES = ("a", "b", "c")
# On b it trains until it is preempted.
TRAIN = """
from pathlib import Path
from node.cli.demo.trainer import train
train(Path("outputs"), {steps}, 0.05)
"""


class Terminals:
    """Types lines on each machine, in its own home directory."""

    def __init__(self, folder: Path, network: Machines) -> None:
        self.folder, self.network, self.token = folder, network, ""
        self._env = installed(folder) | {"SPORE_SYNC_MAX_DISK_USAGE": "99", "SPORE_PROVIDER": "test"}
        for name in NAMES:
            (folder / name).mkdir()

    def start(self, machine: str, line: str) -> subprocess.Popen[str]:
        line = re.sub(r"10\.0\.0\.(\d)", lambda found: self.network.address(NAMES[int(found[1]) - 1]), line)
        words = shlex.split(line.replace("spore1-…", self.token), comments=True)
        home = self.folder / machine
        return subprocess.Popen(
            [*self.network.inside(machine), *words],
            env=self._env | {"HOME": str(home)},
            cwd=home,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def types(self, machine: str, line: str, code: int = 0) -> str:
        return self.output(self.start(machine, line), code)

    @staticmethod
    def output(process: subprocess.Popen[str], code: int) -> str:
        try:
            said = process.communicate(timeout=GENEROUS_SECONDS)[0]
        finally:
            process.kill()
        assert process.returncode == code, said
        return said

    def preempt(self, machine: str, line: str) -> int:
        """Stop a run after its first save, and return its last step."""
        process = self.start(machine, line)
        try:
            until(lambda: any((self.folder / machine).glob("outputs/checkpoint-*")))
        finally:
            process.terminate()
        return int(re.findall(r"ends at (\d+)", self.output(process, 75))[0])

    def destroy(self, machine: str) -> None:
        process = agent_process(self.folder / machine / ".spore")
        assert process
        os.kill(process, signal.SIGKILL)
        for other in set(NAMES) - {machine}:
            with Client(self.folder / other / ".spore") as client:
                until(lambda client=client: client.ask("status")["members"]["down"])


@pytest.fixture
def terminals(tmp_path: Path) -> Iterator[Terminals]:
    with machines(*NAMES) as network:
        try:
            yield Terminals(tmp_path, network)
        finally:
            for directory in tmp_path.glob("*/.spore"):
                stop_agent(directory, now=True)


@pytest.mark.slow
def test_the_quick_start_finishes_its_run_and_leaves_an_issuer(terminals: Terminals, tmp_path: Path) -> None:
    example = section((ROOT / "README.md").read_text(), "A fleet of three machines")
    saved = trainer.save_checkpoint(tmp_path / "b/checkpoints/step-1000", b"weights")
    (tmp_path / "b/train.py").write_text(TRAIN.format(steps=10**6))
    step, said = 0, ""
    for machine, line in re.findall(r"^(\w)\$ (.*)", example, re.MULTILINE):
        if "exit code 75" in line:
            step = terminals.preempt(machine, line)
            (tmp_path / "c/train.py").write_text(TRAIN.format(steps=step + 5))
            continue
        said += terminals.types(machine, line)
        terminals.token = re.findall(r"spore1-\S+", said)[0]
        if "can be destroyed" in line:
            terminals.destroy(machine)
    assert f"begins at {step}\n" in said
    assert re.search(rf"run7 +{step + 5} .* finished", terminals.types("c", "spore runs"))
    assert trainer.read_checkpoint(tmp_path / "a/fetched") == saved
    terminals.types("a", "spore invite")
