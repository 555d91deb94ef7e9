"""What gets installed: every package, the command, the libraries that are imported; and nobody else owns the names."""

import ast
import os
import re
import shutil
import subprocess
import sys
import tomllib
from fnmatch import fnmatchcase
from importlib.metadata import distribution, entry_points, packages_distributions
from pathlib import Path

import pytest

from tests.support.paths import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGES = ("node", "protocol", "simulations", "storage")
# The name under which a distribution is imported, where it is not its own in lower case with underscores.
IMPORTED_AS = {"pyyaml": "yaml"}
BROUGHT_ALONG = {"pydantic_core"}  # the other half of pydantic, which requires it in exactly its own version


def folders() -> list[str]:
    """Every folder of ours that holds Python, as a dotted name."""
    found = {path.parent.relative_to(ROOT) for package in PACKAGES for path in (ROOT / package).rglob("*.py")}
    return sorted(folder.as_posix().replace("/", ".") for folder in found)


def test_the_packages_are_the_four() -> None:
    top = {folder.partition(".")[0] for folder in folders()}
    assert top == {*PACKAGES}
    include = PROJECT["tool"]["setuptools"]["packages"]["find"]["include"]
    assert sorted(include) == [f"{package}*" for package in PACKAGES]


@pytest.mark.parametrize("folder", folders())
def test_every_folder_with_python_is_a_package_that_gets_installed(folder: str) -> None:
    """`packages.find` skips a folder without `__init__.py`, and all below it, without a word."""
    parts = folder.split(".")
    for depth in range(1, len(parts) + 1):
        assert (ROOT.joinpath(*parts[:depth]) / "__init__.py").is_file()
    include = PROJECT["tool"]["setuptools"]["packages"]["find"]["include"]
    assert any(fnmatchcase(folder, pattern) for pattern in include)


def test_no_other_folder_would_be_taken_for_a_package_of_ours() -> None:
    """The patterns end in `*`: a folder `node_notes` with an `__init__.py` would be installed too."""
    include = PROJECT["tool"]["setuptools"]["packages"]["find"]["include"]
    matching = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert {name for name in matching if any(fnmatchcase(name, pattern) for pattern in include)} == {*PACKAGES}


@pytest.mark.parametrize("package", PACKAGES)
def test_no_other_distribution_owns_our_names(package: str) -> None:
    """They are generic words; another distribution with one of them would replace ours, or be replaced."""
    assert set(packages_distributions()[package]) == {"spore-agent"}


def test_what_is_installed_is_this_source() -> None:
    assert distribution("spore-agent").version == PROJECT["project"]["version"]


def test_the_command_is_installed_and_can_be_called() -> None:
    (command,) = entry_points(group="console_scripts", name="spore")
    assert command.value == PROJECT["project"]["scripts"]["spore"] == "spore_command:main"
    assert callable(command.load())


@pytest.mark.parametrize("shadow", ["node.py", "protocol.py", "storage/__init__.py", "simulations/__init__.py"])
def test_a_module_on_pythonpath_does_not_hide_the_agents_packages(tmp_path, shadow):
    (tmp_path / shadow).parent.mkdir(exist_ok=True)
    (tmp_path / shadow).write_text("raise SystemExit('the module of the user was imported')")
    spore, options = Path(sys.executable).with_name("spore"), {"cwd": tmp_path, "capture_output": True, "text": True}
    for words in ("init data --node a --address 127.0.0.1:1", "simulate --nodes 3 --faults none --operations 1"):
        done = subprocess.run([spore, *words.split()], env={**os.environ, "PYTHONPATH": "."}, check=False, **options)
        assert done.returncode == 0, done.stderr


def test_every_requirement_is_pinned_without_an_index():
    lines = [line for line in (ROOT / "requirements-dev.txt").read_text().splitlines() if not line.startswith("#")]
    assert [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.]+", line)] == []
    extras = [requirement for group in PROJECT["project"]["optional-dependencies"].values() for requirement in group]
    assert declared([*PROJECT["project"]["dependencies"], *extras]) - declared(lines) == set()


def test_the_newest_entry_of_the_changelog_is_this_version() -> None:
    newest = re.search(r"^## (\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert newest is not None
    assert newest[1] == PROJECT["project"]["version"]


def declared(requirements: list[str]) -> set[str]:
    names = {re.split(r"[^A-Za-z0-9._-]", requirement)[0].lower() for requirement in requirements}
    return {IMPORTED_AS.get(name, name.replace("-", "_")) for name in names}


def imported() -> dict[str, str]:
    """Top-level modules that our packages import and that are neither ours nor Python's, each with one importer."""
    found = {}
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            for node in ast.walk(ast.parse(path.read_text())):
                names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
                names += [node.module] if isinstance(node, ast.ImportFrom) and node.module else []
                found.update({name.partition(".")[0]: str(path.relative_to(ROOT)) for name in names})
    return {name: by for name, by in found.items() if name not in sys.stdlib_module_names and name not in PACKAGES}


def test_every_library_that_is_imported_is_declared() -> None:
    known = declared(PROJECT["project"]["dependencies"]) | BROUGHT_ALONG
    assert {name: by for name, by in imported().items() if name not in known} == {}


def test_every_requirement_has_a_lower_bound_and_no_upper_one() -> None:
    """An application in its own environment: what is newer is tried, what is older was never tested."""
    extras = [requirement for group in PROJECT["project"]["optional-dependencies"].values() for requirement in group]
    for requirement in [*PROJECT["project"]["dependencies"], *extras]:
        assert re.fullmatch(r"[A-Za-z0-9._-]+>=[0-9.]+(; .+)?", requirement), requirement


def test_the_licence_and_the_read_me_that_the_metadata_names_are_there() -> None:
    named = [PROJECT["project"]["readme"], *PROJECT["project"]["license-files"]]
    assert [name for name in named if not (ROOT / name).is_file()] == []


def test_psutil_is_one_that_needs_nothing_of_proc_but_processes() -> None:
    """`Process()` asked /proc/stat for the time of boot until 7.1, and the systemd unit hides that file."""
    (found,) = [each for each in PROJECT["project"]["dependencies"] if each.startswith("psutil")]
    assert tuple(map(int, found.removeprefix("psutil>=").split("."))) >= (7, 1)


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("unshare") is None, reason="needs root and unshare")
def test_the_metrics_of_the_process_are_read_where_proc_shows_processes_alone() -> None:
    """As the unit's `ProcSubset=pid` mounts it."""
    read = "from node.agent.metrics import Metrics; p = Metrics()._process; print(p.memory_info().rss, p.cpu_times())"
    script = 'mount -t proc -o subset=pid proc /proc && test ! -e /proc/stat && exec "$0" -c "$1"'
    enclosed = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", script, sys.executable, read]
    done = subprocess.run(enclosed, capture_output=True, text=True, check=False, timeout=60, cwd=ROOT)
    assert done.returncode == 0, done.stderr


ASK = """import sys
from storage.blobstore.leases import writer_of
f = open(sys.argv[1])
print(writer_of(f.fileno()).name)"""


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("setpriv") is None, reason="needs root and setpriv")
def test_the_unit_lets_the_agent_see_that_another_user_is_writing(tmp_path: Path) -> None:
    """Root with the unit's rights, and no other, asks about a file that somebody else has open for writing."""
    unit = (ROOT / "deploy/ansible/roles/spore_agent/templates/spore.service.j2").read_text()
    setting = dict(line.split("=", 1) for line in unit.splitlines() if re.match(r"[A-Z]\w+=", line))
    assert setting["AmbientCapabilities"] == setting["CapabilityBoundingSet"]
    rights = "".join(f",+{each.removeprefix('CAP_').lower()}" for each in setting["AmbientCapabilities"].split())
    command = ["unshare", "--user", "--map-root-user"] if setting["PrivateUsers"] == "true" else []
    command += ["setpriv", f"--bounding-set=-all{rights}", sys.executable, "-c", ASK, str(tmp_path / "half.npz")]
    with (tmp_path / "half.npz").open("wb") as half:
        os.fchown(half.fileno(), 65534, 65534)
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60, cwd=ROOT)
    assert (done.stdout, done.stderr) == ("PRESENT\n", "")
