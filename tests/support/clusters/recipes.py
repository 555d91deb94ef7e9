"""Helpers for the tests of the deployment recipes: a small trainer, an installed `spore`, and the validators."""

import os
import re
import shlex
import sys
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import FOREIGN, LocalFleet
from tests.support.paths import ROOT

TOOLS = ROOT / ".venv/recipes"  # from tests/setup/system.sh

# Continues from its newest checkpoint, and saves only when it gets SIGTERM or when the file `finish` exists. Like most
# trainers, it exits 0 in both cases. It reports in the directory $REPORTS, which stands for a shared file system.
TRAINER = """
import os, signal, sys, time
from pathlib import Path

out, reports = Path(sys.argv[-1]), Path(os.environ["REPORTS"])
step = max((int(path.read_text()) for path in out.glob("step-*.txt")), default=0)
stopping = []
signal.signal(signal.SIGTERM, lambda *_: stopping.append(True))
(reports / f"{os.environ.get('SLURM_JOB_ID', 'run')}-from-{step}").touch()
while not (stopping or (reports / "finish").exists()):
    time.sleep(0.05)
time.sleep(1)
(out / f"step-{step + 1}.txt").write_text(str(step + 1))
"""


def installed(folder: Path) -> dict[str, str]:
    """Install `spore` as spore-spot.sh does, write train.py into `folder`, and return the environment to run them."""
    programs = folder / "prefix/current/bin"
    programs.mkdir(parents=True)
    for name, words in (("spore", "-m node.cli"), ("python", "")):
        (programs / name).write_text(f'#!/bin/sh\nexec {sys.executable} {words} "$@"\n')
        (programs / name).chmod(0o755)
    (folder / "train.py").write_text(TRAINER)
    (folder / "reports").mkdir()
    return {
        **{name: value for name, value in os.environ.items() if not name.startswith(FOREIGN)},
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PYTHONPATH": str(ROOT),
        "SPORE_PREFIX": str(folder / "prefix"),
        "REPORTS": str(folder / "reports"),
    }


def guest_token(fleet: LocalFleet, recipe: str) -> str:
    """Run a recipe's first `spore token --guest` on node `a`."""
    words = shlex.split(re.findall(r"spore (token --guest .*)", recipe)[0])
    return fleet.spore("a", *words).stdout.strip()


def validator(name: str) -> Path:
    if not (TOOLS / name).exists():
        pytest.skip(f"{TOOLS / name} is missing; tests/setup/system.sh installs it")
    return TOOLS / name


def only_child(process: int) -> int:
    (child,) = Path(f"/proc/{process}/task/{process}/children").read_text().split()
    return int(child)
