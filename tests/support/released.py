"""The released version as a program: its packages out of the repository's history, run beside those of the work tree.

It needs no installation of its own, for its dependencies are those of today: Python takes the packages of the folder in
which it is started.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from node.demo.local_fleet import LocalFleet
from simulations.compat.history import sources
from simulations.compat.released import COMMIT

PACKAGES = ("protocol", "storage", "node", "simulations")


def unpacked(folder: Path, *more: str) -> Path:
    """The released packages, and `more` of that version, in this folder."""
    for name, content in sources(COMMIT, *PACKAGES, *more).items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return folder


def python(code: Path, *arguments: str, stdin: str = "") -> str:
    """What a program says that runs on the released packages."""
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=code, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout


def released_spore(fleet: LocalFleet, code: Path, node: str, *arguments: str) -> str:
    """What the released command line says to an agent of whatever version."""
    return python(code, "-m", "node.cli", *arguments, "--dir", str(fleet.nodes[node].folder))


def keep_released(fleet: LocalFleet, code: Path, *nodes: str) -> None:
    """The next start of these agents is one of the released version."""
    for node in nodes:
        fleet.nodes[node].prefix = ("env", "-C", str(code))


def upgrade(fleet: LocalFleet, *nodes: str) -> None:
    """The next start of these agents is one of the work tree's version, on the same folders."""
    for node in nodes:
        fleet.nodes[node].prefix = ()
