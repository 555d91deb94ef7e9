"""Every scenario runs from a wheel, without the checkout, its tests or its history."""

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from simulations import SCENARIOS
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

SOURCES = ("node", "protocol", "simulations", "storage", "spore_command.py", "pyproject.toml", "README.md", "LICENSE")
# The editable install would supply a module that the wheel lacks.
PROGRAM = """
import sys
sys.path.insert(0, {site!r})
{statements}
for name, module in list(sys.modules.items()):
    if name.partition(".")[0] in ("node", "protocol", "simulations", "storage", "tests"):
        assert module.__file__.startswith({site!r}), name
"""
BUILD_ALL = """
import importlib, pkgutil, simulations
from simulations.scenarios import SCENARIOS, Case, build_case
for module in pkgutil.walk_packages(simulations.__path__, "simulations."):
    importlib.import_module(module.name)
for scenario in SCENARIOS:
    build_case(Case(scenario, 1))
"""
SIMULATE = """
import spore_command
sys.argv = ["spore", "simulate", *{words!r}]
try:
    spore_command.main()
except SystemExit as end:
    assert not end.code
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with the contents of a wheel. It is built from a copy, because setuptools writes into its tree."""
    folder = tmp_path_factory.mktemp("wheel")
    (folder / "source").mkdir()
    subprocess.run(["cp", "-R", *SOURCES, folder / "source"], cwd=ROOT, check=True)
    build = "import setuptools.build_meta as backend; backend.build_wheel('..')"
    subprocess.run([sys.executable, "-c", build], cwd=folder / "source", check=True, stdout=subprocess.DEVNULL)
    shutil.rmtree(folder / "source")
    (wheel,) = folder.glob("*.whl")
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(folder / "site")
    return folder / "site"


def execute(site: Path, statements: str) -> None:
    program = PROGRAM.format(site=str(site), statements=statements)
    done = subprocess.run([sys.executable, "-I", "-c", program], cwd=site.parent, capture_output=True, check=False)
    assert done.returncode == 0, (done.stdout + done.stderr).decode()


@pytest.mark.main
def test_every_scenario_is_built_from_a_wheel(site: Path) -> None:
    execute(site, BUILD_ALL)
    execute(site, SIMULATE.format(words=["--nodes", "3", "--faults", "none", "--operations", "1"]))


@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_a_scenario_runs_from_a_wheel(site: Path, scenario: str) -> None:
    execute(site, SIMULATE.format(words=[scenario, "--seed", "1"]))
