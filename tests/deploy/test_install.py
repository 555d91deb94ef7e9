"""Tests the contents of installation bundles, and the error for a bundle that does not fit the host."""

import shutil
import subprocess
import sys
import tarfile
from itertools import pairwise
from pathlib import Path

import pip
import pytest

from deploy import bundle
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

INSTALL = ROOT / "deploy/ansible/roles/spore_agent/files/install.py"


@pytest.mark.ci
def test_a_bundle_has_a_package_for_each_requested_python_and_architecture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fetched(*arguments: str) -> None:
        """Emulate pip, which downloads the first compatible wheel of a package."""
        words = dict(pairwise(arguments))
        if arguments[0] == "wheel":
            (Path(words["--wheel-dir"]) / "spore_agent-1-py3-none-any.whl").touch()
            return
        Path(words["--dest"]).mkdir(exist_ok=True)
        platforms = [word for option, word in pairwise(arguments) if option == "--platform"]
        fitting = next((name for name in platforms if name.startswith("manylinux_2_17_")), "any")
        (Path(words["--dest"]) / f"blake3-1-cp{words.get('--python-version', '')}-{fitting}.whl").touch()

    monkeypatch.setattr(bundle, "_pip", fetched)
    machines = ["manylinux_2_28_x86_64", "manylinux_2_28_aarch64"]
    made = bundle.build(bundle.ROOT, tmp_path, ["3.11", "3.12"], machines)
    with tarfile.open(made) as archive:
        packed = {name for name in archive.getnames() if "blake3-1-cp3" in name}
    assert packed == {
        f"wheels/blake3-1-cp{python}-manylinux_2_17_{machine}.whl"
        for python in ("3.11", "3.12")
        for machine in ("x86_64", "aarch64")
    }


def test_a_bundle_for_another_platform_is_rejected_with_the_command_that_builds_the_right_one(tmp_path: Path) -> None:
    wheel = shutil.make_archive(str(tmp_path / "pip"), "zip", Path(pip.__file__).parent.parent, "pip")
    wanted = tmp_path / "requirements.txt"
    wanted.write_text(f"aiohttp==3.13.0 --hash=sha256:{'0' * 64}\n")
    with tarfile.open(tmp_path / "bundle.tar.gz", "w:gz") as bundle:
        bundle.add(wheel, "wheels/pip-0-py3-none-any.whl")
        bundle.add(wanted, wanted.name)
    command = [sys.executable, str(INSTALL), *(str(tmp_path / name) for name in ("bundle.tar.gz", "made", "current"))]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    (message,) = done.stderr.splitlines()
    assert f"has no aiohttp==3.13.0 for Python {sys.version_info.major}.{sys.version_info.minor} on" in message
    assert "make bundle MACHINES=" in message
