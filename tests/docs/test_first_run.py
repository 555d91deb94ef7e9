"""The README's first run survives a kill and the loss of its directory."""

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import psutil
import pytest

from node.commands.workflows.lifecycle import stop_agent
from tests.support.clusters.agents import GENEROUS_SECONDS
from tests.support.paths import ROOT

(LINE,) = re.findall(r"^spore run --name try .*", (ROOT / "README.md").read_text(), re.MULTILINE)


def start(home: Path, steps: int) -> subprocess.Popen[str]:
    """Start the README's line in the checkout, with another directory and another number of steps."""
    *words, _, pause_seconds = shlex.split(LINE.replace("/tmp/try", str(home / "try")))
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    return subprocess.Popen(
        [*words, str(steps), pause_seconds],
        cwd=ROOT,
        env={"PATH": path, "HOME": str(home), "SPORE_PROVIDER": "test"},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def kill_trainer(run: subprocess.Popen[str]) -> None:
    for child in psutil.Process(run.pid).children():
        if "node/cli/demo/trainer.py" in child.cmdline():
            child.kill()


@pytest.mark.system
def test_the_toy_trainer_continues_after_a_kill() -> None:
    with TemporaryDirectory() as name:  # shorter than tmp_path: a socket address has at most 107 bytes
        home = Path(name).resolve()
        try:
            with start(home, steps=10_000) as first:
                try:
                    assert "saved 20\n" in first.stdout
                finally:
                    kill_trainer(first)
                first.communicate(timeout=GENEROUS_SECONDS)
            shutil.rmtree(home / "try/outputs")
            with start(home, steps=20) as second:
                output, _ = second.communicate(timeout=GENEROUS_SECONDS)
        finally:
            for directory in home.glob(".spore/runs/try-*"):
                stop_agent(directory, now=True)
    assert second.returncode == 0, output
    (step,) = re.findall(r"^begins at (\d+)$", output, re.MULTILINE)
    assert int(step) >= 20
    assert f"spore: try is restored to checkpoint-{step}\n" in output
    assert f"spore: try resumed from checkpoint-{step}\n" in output
