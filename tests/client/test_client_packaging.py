"""Tests that the client installs without dependencies, imports quickly, and matches its documentation."""

import ast
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

import spore
from tests.support.paths import ROOT

pytestmark = [pytest.mark.main, pytest.mark.system]

PROJECT = tomllib.loads((ROOT / "client/pyproject.toml").read_text())["project"]
SOURCES = sorted([*ROOT.glob("client/spore/*.py"), *ROOT.glob("client/spore/*/*.py")])
# Optional imports, by module: a fallback, a type-checking aid, or the framework of a hook.
OPTIONAL = {
    "aio.py": {"typing_extensions"},
    "ranks.py": {"torch"},
    "dcp.py": {"torch"},
    "huggingface.py": {"transformers"},
    "filesystem.py": {"fsspec"},
}
LOADED = "import sys; before = {*sys.modules}; import spore; %s; print(*sorted({*sys.modules} - before))"


def run(*command: object, cwd: Path | None = None) -> str:
    done = subprocess.run([*map(str, command)], cwd=cwd, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.ci
@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.name)
def test_a_module_is_python_3_9_and_needs_the_standard_library_alone(path: Path) -> None:
    nodes = list(ast.walk(ast.parse(path.read_text(), feature_version=(3, 9))))
    names = [alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    names += [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom) and not node.level]
    foreign = {name.partition(".")[0] for name in names} - {*sys.stdlib_module_names, "spore"}
    assert foreign == OPTIONAL.get(path.name, set())


@pytest.mark.slow
def test_pip_installs_one_package_from_git_and_importing_it_loads_nothing(tmp_path: Path) -> None:
    repository, site = tmp_path / "repository", tmp_path / "site"
    for part in ("client", "storage/portable", "node/base/ipc", "node/sqlite", "protocol"):
        unwanted = shutil.ignore_patterns("__pycache__", "build", "*.egg-info")
        shutil.copytree(ROOT / part, repository / part, symlinks=True, ignore=unwanted)
    shutil.copy(ROOT / "LICENSE", repository)
    for words in ("init -q", "add .", "-c user.name=test -c user.email=test@example.org commit -qm all"):
        run("git", *words.split(), cwd=repository)
    address = f"git+file://{repository}#subdirectory=client"
    run(sys.executable, "-m", "pip", "install", "--no-index", "--no-build-isolation", "--target", site, address)
    shutil.rmtree(repository)
    assert sorted(path.name for path in site.iterdir()) == ["spore", f"spore_client-{PROJECT['version']}.dist-info"]
    assert (site / "spore/py.typed").exists()

    def loaded(statement: str) -> set[str]:
        return set(run(sys.executable, "-S", "-c", LOADED % statement, cwd=site).split())

    assert {name for name in loaded("pass") if not name.startswith(("importlib", "warnings"))} == {"spore"}
    assert not loaded("spore.put") & {"asyncio", "sqlite3", "tarfile", "subprocess", "hashlib", "spore.hooks"}
    registered = "import fsspec; print(type(fsspec.filesystem('spore')).__name__)"
    assert run(sys.executable, "-c", registered, cwd=site) == "SporeFileSystem\n"


def test_it_has_the_version_of_the_agent_and_no_dependencies() -> None:
    agent = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert (PROJECT["version"], PROJECT["dependencies"]) == (agent["version"], [])


def test_version_attribute_matches_the_distribution() -> None:
    assert spore.__version__ == PROJECT["version"]


def test_the_docs_call_only_public_names() -> None:
    pages = "".join(path.read_text() for path in (ROOT / "docs").rglob("*.md"))
    assert set(re.findall(r"(?<![\w/.-])spore\.(?:aio\.)?(\w+)\(", pages)) <= {*spore.__all__}
