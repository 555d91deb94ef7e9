"""Builds the bundle from the source that this spore was installed from, or packs the unpacked bundle that runs it."""

import json
import platform
import shutil
import subprocess
import sys
import tarfile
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
from storage import presence
from storage.portable.destination import fsync_tree

SCRIPT = "deploy/standalone.py"
REQUIREMENT = "py-rattler>=0.30,<0.31"  # as in the script's header
MEMBER_TIME = 315532800  # 1980; tar warns of a time in the future, and a new machine's clock may be wrong
MEMBERS = ("release", "bin", "client", "lib", "libexec")  # in the script's order; installers add further files


def build_bundle(directory: Path, machine: str) -> None:
    """Put a bundle into a data directory. Raises CommandError and OSError."""
    make_node_folder(directory)
    installed = Path(sys.executable).resolve().parents[1]
    if presence.exists(installed / "libexec/main.py"):
        _repack(installed, directory / BUNDLES, machine)
        return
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


def _repack(installed: Path, bundles: Path, machine: str) -> None:
    """Pack the release that Ansible or a boot script has unpacked. It has no source to build from."""
    release = (installed / "release").read_text()
    # Installers name the directory after the release. In another one, such as ~/.local, `bin` has the user's files too.
    if (machine, installed.name) != (platform.machine(), release):
        build = shell.command("make", "bundle", f"MACHINES={machine}")
        advice = f"run `{build}` in a checkout, and copy dist/spore-*-linux-{machine}.tar.gz to {bundles}"
        why = f"{installed} is not a release that an installer has unpacked for {machine}"
        raise CommandError(f"{why}; {advice}", code=Code.NOT_FOUND)
    bundle = bundles / f"spore-{release}-linux-{machine}.tar.gz"
    bundles.mkdir(exist_ok=True)
    if not presence.exists(bundle):  # earlier invitations depend on its digest
        print(f"packing the installed release {installed}", file=sys.stderr)
        with tempfile.TemporaryDirectory(dir=bundles) as work:
            packed = Path(work, "bundle")
            with tarfile.open(packed, "w:gz", compresslevel=6) as archive:
                for member in MEMBERS:
                    archive.add(installed / member, member, filter=_as_built)
            fsync_tree(Path(work))
            packed.rename(bundle)
    bundle.touch()  # invitations use the newest
    print(bundle, file=sys.stderr)


def _as_built(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Remove this machine's accounts and times, as the script does."""
    entry.uid = entry.gid = 0
    entry.uname = entry.gname = "root"
    entry.mtime = MEMBER_TIME
    return entry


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
    if not presence.exists(source / SCRIPT):
        build = shell.command("uv", "run", SCRIPT)
        message = f"{source} is not a checkout of spore; run `{build}` in one, or install spore from a git URL"
        raise CommandError(message, code=Code.NOT_FOUND)
    return source


def _run(*words: str | Path) -> None:
    if not shutil.which(words[0]) or subprocess.run(words, stdout=2, check=False).returncode:
        raise CommandError(
            f"no bundle was built, because {words[0]} is missing or has failed", code=Code.PROGRAM_FAILED
        )
