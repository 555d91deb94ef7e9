"""Tests the installed distribution: its packages, its command, its dependencies and its top-level names."""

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
# Import names that differ from the distribution's name in lower case with underscores.
IMPORTED_AS = {"azure-identity": "azure", "google-auth": "google", "pyyaml": "yaml"}
BROUGHT_ALONG = {"requests"}  # installed by google-auth[requests]


def folders() -> list[str]:
    """Return the dotted name of every project directory that contains Python files."""
    found = {path.parent.relative_to(ROOT) for package in PACKAGES for path in (ROOT / package).rglob("*.py")}
    return sorted(folder.as_posix().replace("/", ".") for folder in found)


def test_there_are_exactly_four_top_level_packages() -> None:
    top = {folder.partition(".")[0] for folder in folders()}
    assert top == {*PACKAGES}
    include = PROJECT["tool"]["setuptools"]["packages"]["find"]["include"]
    assert sorted(include) == [f"{package}*" for package in PACKAGES]


@pytest.mark.parametrize("folder", folders())
def test_every_directory_with_python_files_is_an_installed_package(folder: str) -> None:
    """`packages.find` silently skips a directory without `__init__.py`, and everything below it."""
    parts = folder.split(".")
    for depth in range(1, len(parts) + 1):
        assert (ROOT.joinpath(*parts[:depth]) / "__init__.py").is_file()
    include = PROJECT["tool"]["setuptools"]["packages"]["find"]["include"]
    assert any(fnmatchcase(folder, pattern) for pattern in include)


def test_no_other_directory_matches_the_package_patterns() -> None:
    """The patterns end in `*`, so a directory `node_notes` with an `__init__.py` would also be installed."""
    include = PROJECT["tool"]["setuptools"]["packages"]["find"]["include"]
    matching = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert {name for name in matching if any(fnmatchcase(name, pattern) for pattern in include)} == {*PACKAGES}


@pytest.mark.costly
@pytest.mark.parametrize("package", PACKAGES)
def test_no_other_distribution_owns_our_names(package: str) -> None:
    """The package names are generic, and two distributions with the same package would overwrite each other."""
    assert set(packages_distributions()[package]) == {"spore-agent"}


def test_the_installed_package_is_this_source_tree() -> None:
    assert distribution("spore-agent").version == PROJECT["project"]["version"]


def test_the_command_is_installed_and_can_be_called() -> None:
    (command,) = entry_points(group="console_scripts", name="spore")
    assert command.value == PROJECT["project"]["scripts"]["spore"] == "spore_command:main"
    assert callable(command.load())


@pytest.mark.slow(cases=["protocol.py", "simulations*"])
@pytest.mark.system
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
    assert [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.]+(; python_version .*)?", line)] == []
    extras = [requirement for group in PROJECT["project"]["optional-dependencies"].values() for requirement in group]
    assert declared([*PROJECT["project"]["dependencies"], *extras]) - declared(lines) == set()


def test_the_newest_entry_of_the_changelog_is_unreleased_or_this_version_with_its_date() -> None:
    newest = re.search(
        r"^## (\S+) \((unreleased|\d{4}-\d\d-\d\d)\)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE
    )
    assert newest is not None
    assert newest[2] == "unreleased" or newest[1] == PROJECT["project"]["version"]


def declared(requirements: list[str]) -> set[str]:
    names = {re.split(r"[^A-Za-z0-9._-]", requirement)[0].lower() for requirement in requirements}
    return {IMPORTED_AS.get(name, name.replace("-", "_")) for name in names}


def imported() -> dict[str, str]:
    """Return the third-party top-level modules that the project imports, each with one importing file."""
    found = {}
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            for node in ast.walk(ast.parse(path.read_text())):
                names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
                names += [node.module] if isinstance(node, ast.ImportFrom) and not node.level else []
                found.update({name.partition(".")[0]: str(path.relative_to(ROOT)) for name in names})
    standard = sys.stdlib_module_names | {"_typeshed"}  # only type checkers have that module
    return {name: by for name, by in found.items() if name not in standard and name not in PACKAGES}


@pytest.mark.main
@pytest.mark.system
def test_every_library_that_is_imported_is_declared() -> None:
    known = declared(PROJECT["project"]["dependencies"]) | BROUGHT_ALONG
    assert {name: by for name, by in imported().items() if name not in known} == {}


def test_every_requirement_has_a_lower_bound_and_an_upper_one_only_with_its_reason() -> None:
    """spore is an application with its own environment. Newer versions are allowed, and older ones are untested."""
    text = (ROOT / "pyproject.toml").read_text()
    extras = [requirement for group in PROJECT["project"]["optional-dependencies"].values() for requirement in group]
    for requirement in [*PROJECT["project"]["dependencies"], *extras]:
        assert re.fullmatch(r"[A-Za-z0-9._-]+(\[\w+\])?>=[0-9.]+(,<[0-9.]+)?(; .+)?", requirement), requirement
        assert "<" not in requirement or f'"{requirement}", # ' in text, requirement


def test_the_licence_and_the_readme_named_in_the_metadata_exist() -> None:
    named = [PROJECT["project"]["readme"], *PROJECT["project"]["license-files"]]
    assert [name for name in named if not (ROOT / name).is_file()] == []


def test_the_required_psutil_needs_only_the_process_entries_of_proc() -> None:
    """Before psutil 7.1, `Process()` read the boot time from /proc/stat, which the systemd unit hides."""
    (found,) = [each for each in PROJECT["project"]["dependencies"] if each.startswith("psutil")]
    assert tuple(map(int, found.removeprefix("psutil>=").split("."))) >= (7, 1)


@pytest.mark.main
@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("unshare") is None, reason="needs root and unshare")
def test_process_metrics_can_be_read_when_proc_shows_only_processes() -> None:
    """The unit's `ProcSubset=pid` mounts /proc this way."""
    read = "import node.agent.health.metrics, psutil; p = psutil.Process(); print(p.memory_info().rss, p.cpu_times())"
    script = 'mount -t proc -o subset=pid proc /proc && test ! -e /proc/stat && exec "$0" -c "$1"'
    enclosed = ["unshare", "--mount", "--pid", "--fork", "--kill-child", "sh", "-c", script, sys.executable, read]
    done = subprocess.run(enclosed, capture_output=True, text=True, check=False, timeout=60, cwd=ROOT)
    assert done.returncode == 0, done.stderr


ASK = """import sys
from storage.blobstore.leases import writer_of
f = open(sys.argv[1])
print(writer_of(f.fileno()).name)"""


@pytest.mark.main
@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or shutil.which("setpriv") is None, reason="needs root and setpriv")
def test_the_unit_lets_the_agent_see_that_another_user_is_writing(tmp_path: Path) -> None:
    """Root, with only the unit's capabilities, checks a file that another user has open for writing."""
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


@pytest.mark.costly
def test_a_backport_beside_the_packages_does_not_hide_the_standard_library(tmp_path):
    for package in PACKAGES:
        (tmp_path / package).symlink_to(ROOT / package)
    shutil.copy(ROOT / "spore_command.py", tmp_path)
    (tmp_path / "dataclasses.py").write_text("raise SystemExit('the backport was imported')")
    script = f"import sys; sys.path.append({str(tmp_path)!r}); import spore_command; spore_command.main()"
    done = subprocess.run([sys.executable, "-I", "-c", script, "--help"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
