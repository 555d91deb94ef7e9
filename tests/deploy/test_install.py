"""Tests the wheels from which the bundle is built."""

import sys
import zipfile
from pathlib import Path

import pytest

from deploy.standalone import build_wheels
from tests.support.paths import ROOT

pytestmark = pytest.mark.system


@pytest.mark.ci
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
