"""Tests which Python and which package index a host installs from, using real pip and a stub wheel."""

import os
import shutil
import subprocess
import sys
import tarfile
import zipfile
from hashlib import sha256
from pathlib import Path

import pip

from tests.support.paths import ROOT

DEPLOY = ROOT / "deploy"


def wheel(folder: Path, version: str) -> Path:
    """Build a stub wheel whose command prints its version."""
    folder.mkdir(parents=True, exist_ok=True)
    path, info = folder / f"spore_agent-{version}-py3-none-any.whl", f"spore_agent-{version}.dist-info"
    with zipfile.ZipFile(path, "w") as made:
        made.writestr("named.py", f"def main(): print({version})\n")
        made.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: spore-agent\nVersion: {version}\n")
        made.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        made.writestr(f"{info}/entry_points.txt", "[console_scripts]\nspore = named:main\n")
        made.writestr(f"{info}/RECORD", "")
    return path


def bundle(folder: Path, python: str) -> Path:
    """Build a bundle that includes an unused compiled package for that Python version."""
    ours, tag = wheel(folder / "bundle/wheels", "1"), f"cp{python.replace('.', '')}"
    packed = shutil.make_archive(str(folder / "pip"), "zip", Path(pip.__file__).parent.parent, "pip")
    Path(packed).rename(ours.with_name("pip-0-py3-none-any.whl"))
    ours.with_name(f"blake3-1-{tag}-{tag}-manylinux2014_x86_64.whl").touch()
    digest = sha256(ours.read_bytes()).hexdigest()
    (folder / "bundle/requirements.txt").write_text(f"spore-agent==1 --hash=sha256:{digest}\n")
    with tarfile.open(folder / "bundle.tar.gz", "w") as archive:
        archive.add(folder / "bundle", ".")
    return folder / "bundle.tar.gz"


def pythons(folder: Path, *versions: str) -> str:
    """Return a PATH that offers this Python under other version names. The file `used` records which one created a
    venv.
    """
    for version in versions:
        path = folder / f"python{version}"
        path.write_text(f'#!/bin/sh\n[ "$2" != venv ] || echo {version} >{folder}/used\nexec {sys.executable} "$@"\n')
        path.chmod(0o755)
    return f"{folder}:{os.environ['PATH']}"


def installed_by_the_script(folder: Path, **env: str) -> str:
    """Run the install script, and return the installed version."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("SPORE_", "PIP_"))}
    env = {**kept, "SPORE_PREFIX": str(folder / "prefix"), **env}
    subprocess.run(["sh", DEPLOY / "spot/spore-spot.sh", "install"], env=env, check=True)
    return subprocess.check_output([folder / "prefix/current/bin/spore"], text=True).strip()


def test_the_script_picks_the_python_that_matches_the_bundle(tmp_path: Path) -> None:
    path = pythons(tmp_path, "3.12", "3.14")
    assert installed_by_the_script(tmp_path, PATH=path, SPORE_BUNDLE=str(bundle(tmp_path, "3.12"))) == "1"
    assert (tmp_path / "used").read_text() == "3.12\n"


def test_the_role_picks_the_python_that_matches_the_bundle(tmp_path: Path) -> None:
    install = DEPLOY / "ansible/roles/spore_agent/files/install.py"
    command = [sys.executable, install, bundle(tmp_path, "3.99"), tmp_path / "release", tmp_path / "current"]
    subprocess.run(command, env={**os.environ, "PATH": pythons(tmp_path, "3.99")}, check=True)
    assert (tmp_path / "used").read_text() == "3.99\n"


def test_an_extra_index_configured_on_the_machine_is_not_queried_for_our_package(tmp_path: Path) -> None:
    """pip would install the highest version from any index."""
    for index, version in (("own", "1"), ("public", "2")):
        made = wheel(tmp_path / index / "spore-agent", version)
        made.with_name("index.html").write_text(f'<!DOCTYPE html><a href="{made.name}">{made.name}</a>')
    (tmp_path / "pip.conf").write_text(f"[global]\nextra-index-url = {(tmp_path / 'public').as_uri()}\n")
    env = {"SPORE_INDEX": (tmp_path / "own").as_uri(), "PIP_CONFIG_FILE": str(tmp_path / "pip.conf")}
    assert installed_by_the_script(tmp_path, SPORE_PYTHON=sys.executable, **env) == "1"
