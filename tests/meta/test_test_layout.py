"""The tests mirror the source, and share code only through helper modules."""

import re

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.lint

TESTS = ROOT / "tests"
IMPORT = re.compile(r"^ *(?:from (?:tests|\.)\S* import (?:\([^)]*\)|.*)|import tests\b.*)", re.MULTILINE)


def imports_of_tests(source: str) -> list[str]:
    return [statement for statement in IMPORT.findall(source) if re.search(r"\btest_", statement)]


def test_no_module_imports_a_test() -> None:
    """Move the shared code to tests/support."""
    found = {path: imports_of_tests(path.read_text()) for path in TESTS.rglob("*.py")}
    assert {path: statements for path, statements in found.items() if statements} == {}


@pytest.mark.parametrize(
    "source",
    [
        "from tests.test_a import b",
        "from tests import (\n a,\n test_b)",
        "  import tests.test_a",
        "from . import test_a",
    ],
)
def test_every_form_of_import_is_found(source: str) -> None:
    assert imports_of_tests(source)


@pytest.mark.parametrize("tree", ["node", "protocol", "simulations", "storage"])
def test_each_directory_of_tests_is_named_after_a_package_or_a_module(tree: str) -> None:
    sources = {ROOT / path.parent.relative_to(TESTS) for path in (TESTS / tree).rglob("test_*.py")}
    modules = {source for source in sources if not (source / "__init__.py").exists()}
    assert {module for module in modules if not module.with_suffix(".py").exists()} == set()
