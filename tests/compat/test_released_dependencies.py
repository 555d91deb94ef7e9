"""The last release runs in the development environment. Without a library it would fail, or do less."""

import re
import tomllib

import pytest

from tests.support.clusters.released import COMMIT, sources
from tests.support.paths import ROOT

pytestmark = pytest.mark.system


def names_of(requirements: list[str]) -> set[str]:
    return {re.split(r"[^\w.-]", requirement)[0].lower() for requirement in requirements}


@pytest.mark.main
def test_the_dev_extra_installs_every_dependency_of_the_last_release() -> None:
    then = tomllib.loads(sources(COMMIT, "pyproject.toml")["pyproject.toml"].decode())["project"]
    now = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    installed = names_of([*now["dependencies"], *now["optional-dependencies"]["dev"]])
    assert names_of(then["dependencies"]) - installed == set()
