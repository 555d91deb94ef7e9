"""Tests how the role and the spot script install a bundle or a package, using real pip and stubs of spore."""

import io
import os
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

import pytest

from tests.support.clusters.agents import tool
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

DEPLOY = ROOT / "deploy"
INSTALL = DEPLOY / "ansible/roles/spore_agent/files/install.py"
RELEASE = "1.0-0123456789"
AS_PYTHON_3_10 = "import runpy, sys; sys.version_info = (3, 10, 12); runpy.run_path(sys.argv.pop(1), None, '__main__')"
PROGRAMS = "sh id mkdir mktemp chmod cat rm tar gzip uname cp touch sync mv ln sed"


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


def installed_by_the_script(folder: Path, **env: str) -> str:
    """Run the install script, and return the installed version."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("SPORE_", "PIP_"))}
    env = {**kept, "SPORE_PREFIX": str(folder / "prefix"), **env}
    subprocess.run(["sh", DEPLOY / "spot/spore-spot.sh", "install"], env=env, check=True)
    return subprocess.check_output([folder / "prefix/current/bin/spore"], text=True).strip()


@pytest.mark.slow
def test_an_extra_index_configured_on_the_machine_is_not_queried_for_our_package(tmp_path: Path) -> None:
    """pip would install the highest version from any index."""
    for index, version in (("own", "1"), ("public", "2")):
        made = wheel(tmp_path / index / "spore-agent", version)
        made.with_name("index.html").write_text(f'<!DOCTYPE html><a href="{made.name}">{made.name}</a>')
    (tmp_path / "pip.conf").write_text(f"[global]\nextra-index-url = {(tmp_path / 'public').as_uri()}\n")
    env = {"SPORE_INDEX": (tmp_path / "own").as_uri(), "PIP_CONFIG_FILE": str(tmp_path / "pip.conf")}
    assert installed_by_the_script(tmp_path, SPORE_PYTHON=sys.executable, **env) == "1"


def archive_of(path: Path, files: dict[str, str]) -> Path:
    with tarfile.open(path, "w:gz") as archive:
        for name, text in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(text), 0o755
            archive.addfile(entry, io.BytesIO(text.encode()))
    return path


def install_on_stock_image(installer: str, archive: Path) -> subprocess.CompletedProcess[str]:
    """Install beside the archive with a strict umask. The role has only Python 3.10, and the script has none."""
    folder = archive.parent
    (folder / "releases").mkdir()
    (folder / "bin").mkdir()
    for name in PROGRAMS.split():
        (folder / "bin" / name).symlink_to(tool(name))
    commands: dict[str, list[str | Path]] = {
        "role": [sys.executable, "-c", AS_PYTHON_3_10, INSTALL, archive, folder / "releases" / RELEASE],
        "script": ["sh", DEPLOY / "spot/spore-spot.sh", "install"],
    }
    env = {"PATH": f"{folder}/bin", "HOME": str(folder), "SPORE_PREFIX": str(folder), "SPORE_BUNDLE": str(archive)}
    return subprocess.run(commands[installer], env=env, umask=0o077, capture_output=True, text=True, check=False)


@pytest.mark.main
@pytest.mark.parametrize("installer", ["role", "script"])
def test_both_installers_make_the_same_release_that_every_user_can_read(tmp_path: Path, installer: str) -> None:
    files = {"release": RELEASE, "bin/spore": "#!/bin/sh\n", "client/spore_client-1.whl": ""}
    done = install_on_stock_image(installer, archive_of(tmp_path / "renamed.tgz", files))
    assert done.returncode == 0, done.stderr
    (release,) = tmp_path.glob("releases/*")
    assert release.name == RELEASE
    for name in (".", "bin/spore", "spore_client-1.whl", "requirements.txt"):
        assert (release / name).stat().st_mode & 0o004


@pytest.mark.parametrize("installer", ["role", "script"])
@pytest.mark.parametrize(
    ("files", "lost_bytes", "cause"),
    [
        ({"release": RELEASE, "bin/spore": "#!/bin/sh\nexit 126"}, 0, f"`make bundle MACHINES={os.uname().machine}`"),
        ({"release": RELEASE, "bin/spore": "#!/bin/sh\n"}, 4, "cannot be unpacked"),
        ({"README": ""}, 0, "not a bundle of spore"),
    ],
)
def test_an_unusable_bundle_is_refused_with_the_cause_and_leaves_nothing(
    tmp_path: Path, installer: str, files: dict[str, str], lost_bytes: int, cause: str
) -> None:
    archive = archive_of(tmp_path / "bundle.tar.gz", files)
    os.truncate(archive, archive.stat().st_size - lost_bytes)
    done = install_on_stock_image(installer, archive)
    assert done.returncode != 0
    assert cause in done.stderr
    assert not list(tmp_path.glob("releases/*"))


def test_the_role_reads_the_release_name_from_the_first_member(tmp_path: Path) -> None:
    archive = archive_of(tmp_path / "renamed.tgz", {"release": RELEASE})
    assert subprocess.check_output([sys.executable, INSTALL, archive], text=True) == f"{RELEASE}\n"
    archive = archive_of(tmp_path / "wheels.tar.gz", {"requirements.txt": ""})
    done = subprocess.run([sys.executable, INSTALL, archive], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "`make bundle`" in done.stderr
