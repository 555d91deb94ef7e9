"""Runs the last release from packages extracted from the git history.

It needs no installation: the `dev` extra has its dependencies, and Python imports packages from
the directory in which it is started.
"""

import io
import subprocess
import sys
import tarfile
from pathlib import Path

from node.cli.demo.local_fleet import LocalFleet
from tests.support.paths import ROOT

PACKAGES = ("protocol", "storage", "node", "simulations")
COMMIT = "75ad4eb6e"
VERSION = "0.9.0"


def sources(commit: str, *paths: str) -> dict[str, bytes]:
    """Return the files below these paths at a commit."""
    packed = subprocess.check_output(["git", "archive", "--format=tar", commit, "--", *paths], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        files = ((member.name, archive.extractfile(member)) for member in archive)
        return {name: file.read() for name, file in files if file is not None}


def unpacked(folder: Path, *more: str) -> Path:
    """Extract the released packages, and the paths in `more`, into this directory."""
    for name, content in sources(COMMIT, *PACKAGES, *more).items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    return folder


def checked_out(folder: Path, commit: str = COMMIT) -> Path:
    """Extract all of a release except its tests into this directory. The client's symlinks need `tar`."""
    archive = subprocess.check_output(["git", "archive", commit, "--", ".", ":!tests"], cwd=ROOT)
    subprocess.run(["tar", "--extract", "--directory", folder], input=archive, check=True)
    return folder


def python(code: Path, *arguments: str, stdin: str = "") -> str:
    """Run Python on the released packages, and return its output."""
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=code, input=stdin, stdout=subprocess.PIPE, text=True, check=True).stdout


def released_spore(fleet: LocalFleet, code: Path, node: str, *arguments: str) -> str:
    """Run the released CLI against an agent of any version, and return its output."""
    return python(code, "-m", "node.cli", *arguments, "--dir", str(fleet.nodes[node].folder))


def keep_released(fleet: LocalFleet, code: Path, *nodes: str) -> None:
    """Make these agents run the released version from their next start."""
    for node in nodes:
        fleet.nodes[node].prefix = ("env", "-C", str(code))


def upgrade(fleet: LocalFleet, *nodes: str) -> None:
    """Make these agents run the work tree's version from their next start, on the same data directories."""
    for node in nodes:
        fleet.nodes[node].prefix = ()
