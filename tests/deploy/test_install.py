"""Tests the wheels from which the bundle is built."""

import re
import sys
import zipfile
from collections.abc import Sequence
from pathlib import Path

import pytest

from deploy.standalone import MACHINES, PACKAGES, build_wheels, install_spore
from tests.support.paths import ROOT

pytestmark = pytest.mark.system


@pytest.mark.main
def test_the_bundle_has_both_complete_wheels_and_they_share_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_NO_BUILD_ISOLATION", "0")  # pip reads this as the value of `build_isolation`
    agent_wheel, client_wheel = build_wheels(Path(sys.executable), tmp_path)
    with zipfile.ZipFile(agent_wheel) as agent, zipfile.ZipFile(client_wheel) as client:
        for path in (*ROOT.glob("client/spore/*.py"), *ROOT.glob("client/spore/*/*.py")):
            assert client.read(str(path.relative_to(ROOT / "client"))) == path.read_bytes()
        agent_files = set(agent.namelist())
        assert {str(path.relative_to(ROOT)) for path in ROOT.glob("storage/portable/*.py")} <= agent_files
        assert agent_files.isdisjoint(client.namelist())  # both can be installed in one environment


def write_wheel(folder: Path, name: str, version: str, platform: str, files: Sequence[str], needs: str = "") -> Path:
    wheel = folder / f"{name}-{version}-py3-none-{platform}.whl"
    metadata = f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n" + f"Requires-Dist: {needs}\n" * bool(needs)
    described = {
        "METADATA": metadata,
        "WHEEL": f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-{platform}\n",
        "RECORD": "",
    }
    with zipfile.ZipFile(wheel, "w") as archive:
        for path in files:
            archive.writestr(path, "")
        for path, text in described.items():
            archive.writestr(f"{name}-{version}.dist-info/{path}", text)
    return wheel


@pytest.mark.parametrize("machine", MACHINES)
def test_the_bundle_takes_the_tested_version_although_a_newer_one_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: str
) -> None:
    tested = re.findall(r"(?m)^botocore==(.+)", (ROOT / "requirements-dev.txt").read_text())[0]
    for version in (tested, "999"):
        write_wheel(tmp_path, "botocore", version, f"manylinux_2_28_{machine}", ["botocore/data/s3/model.json"])
    agent = write_wheel(tmp_path, "spore_agent", "1", "any", ["bin/spore"], needs="botocore")
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_FIND_LINKS", str(tmp_path))
    monkeypatch.delenv("PIP_CONSTRAINT", raising=False)
    monkeypatch.chdir(tmp_path)  # `spore invite` builds outside the checkout
    install_spore(Path(sys.executable), machine, agent, tmp_path / "tree")
    installed = [path.name for path in (tmp_path / "tree" / PACKAGES).glob("botocore-*")]
    assert installed == [f"botocore-{tested}.dist-info"]
