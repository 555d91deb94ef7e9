"""Builds the bundle from the source that this spore was installed from."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import distribution
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from node.agent.enrollment.installer import BUNDLES
from node.base.host.atomic_files import make_node_folder
from node.base.ipc.errors import CommandError
from protocol import shell
from protocol.errors import Code

SCRIPT = "deploy/standalone.py"
REQUIREMENT = "py-rattler>=0.30,<0.31"  # as in the script's header


def build_bundle(directory: Path, machine: str) -> None:
    """Put a bundle into a data directory. Raises CommandError and OSError."""
    make_node_folder(directory)
    print(f"building the bundle for {machine} takes a few minutes; getting the build tools", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="spore-build-") as work:
        arguments = (_source(work) / SCRIPT, "--machine", machine, "--out", directory / BUNDLES)
        if shutil.which("uv"):
            _run("uv", "run", "--python", sys.executable, *arguments)
            return
        python = f"{work}/venv/bin/python"
        _run(sys.executable, "-m", "venv", f"{work}/venv")
        _run(python, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", REQUIREMENT)
        _run(python, *arguments)


def _source(work: str) -> Path:
    """Return the checkout that the installer has recorded (PEP 610), or a clone of the recorded commit."""
    recorded = distribution("spore-agent").read_text("direct_url.json")
    origin: dict[str, Any] = json.loads(recorded) if recorded else {"url": Path(__file__).parents[3].as_uri()}
    if "vcs_info" in origin:
        source = Path(work, "source")
        _run("git", "clone", "--quiet", "--no-checkout", "--", origin["url"], source)
        _run("git", "-C", source, "checkout", "--quiet", origin["vcs_info"]["commit_id"])
        return source
    source = Path(unquote(urlsplit(origin["url"]).path))
    if not (source / SCRIPT).exists():
        build = shell.command("uv", "run", SCRIPT)
        message = f"{source} is not a checkout of spore; run `{build}` in one, or install spore from a git URL"
        raise CommandError(message, code=Code.NOT_FOUND)
    return source


def _run(*words: str | Path) -> None:
    if not shutil.which(words[0]) or subprocess.run(words, stdout=2, check=False).returncode:
        raise CommandError(
            f"no bundle was built, because {words[0]} is missing or has failed", code=Code.PROGRAM_FAILED
        )
