"""The released versions run in the development environment. Without a library they would fail, or do less."""

import re
import tomllib

import pytest

from tests.support.clusters import released
from tests.support.clusters.released import sources
from tests.support.paths import ROOT

pytestmark = pytest.mark.system


def names_of(requirements: list[str]) -> set[str]:
    return {re.split(r"[^\w.-]", requirement)[0].lower() for requirement in requirements}


@pytest.mark.ci
@pytest.mark.parametrize(
    "commit",
    [
        released.WITH_DIRECTORIES,
        released.BEFORE_STREAMS,
        released.WITH_STREAMS,
        released.BEFORE_HOLDS,
        released.BEFORE_CATALOG,
        released.BEFORE_ROLES,
        released.BEFORE_AGES,
    ],
)
def test_the_dev_extra_installs_every_dependency_of_a_release(commit: str) -> None:
    then = tomllib.loads(sources(commit, "pyproject.toml")["pyproject.toml"].decode())["project"]
    now = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    installed = names_of([*now["dependencies"], *now["optional-dependencies"]["dev"]])
    assert names_of(then["dependencies"]) - installed == set()
