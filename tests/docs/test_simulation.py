"""The manual's convergence tests run as printed, and fail for a fleet that cannot converge."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.docs.pages import read
from tests.support.components.command_line import spore
from tests.support.paths import ROOT

pytestmark = pytest.mark.costly

HOSTS = (ROOT / "distributed_hosts.yaml").read_text()


def run_example(folder: Path, hosts: str, *options: str) -> str:
    (example,) = re.findall(r"```python\n(.*?)```", read("reference/simulation.md"), re.DOTALL)
    (folder / "test_convergence.py").write_text(example)
    (folder / "distributed_hosts.yaml").write_text(hosts)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, "-m", "pytest", *options]
    return subprocess.run(command, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True, check=False).stdout


@pytest.mark.system
def test_the_example_fleet_passes(tmp_path: Path) -> None:
    output = run_example(tmp_path, HOSTS)
    assert " 2 passed" in output, output


@pytest.mark.system
def test_a_fleet_that_needs_the_lost_provider_fails_with_the_reason(tmp_path: Path) -> None:
    output = run_example(tmp_path, HOSTS.replace("min_copies: 2", "min_copies: 6"), "-k", "loss_of")
    assert " 1 failed" in output, output
    assert "hetzner-sp-1 was destroyed" in output


def test_the_self_play_guide_simulates_its_fleet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    guide = read("guides/self-play.md")
    hosts = yaml.safe_load(HOSTS) | yaml.safe_load(re.findall(r"```yaml\n(hosts:.*?)```", guide, re.DOTALL)[0])
    (deleted,) = re.findall(r"In `sync_routing`, delete (.*)", guide)
    for key in re.findall(r"`(\w+)`", deleted):
        del hosts["sync_routing"][key]
    (tmp_path / "distributed_hosts.yaml").write_text(yaml.safe_dump(hosts, sort_keys=False))
    monkeypatch.chdir(tmp_path)
    ((command, shown),) = re.findall(r"^spore (simulate .*)# (.*)", guide, re.MULTILINE)
    done = spore(*shlex.split(command))
    assert done.exit_code == 0, done.output
    assert re.search(shown.replace("…", ".*"), done.stdout), done.stdout
