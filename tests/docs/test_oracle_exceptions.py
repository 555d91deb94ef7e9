"""Every exception of the simulator's oracle names code that exists, and quotes the guarantee that permits it."""

import ast
import re

import pytest

from tests.docs.pages import read, section
from tests.support.paths import ROOT

pytestmark = pytest.mark.lint

SECTION = section((ROOT / "tests/simulations/README.md").read_text(), "The oracle's exceptions")
ROWS = [line.strip("| ").split(" | ") for line in SECTION.splitlines() if line.startswith("| ")][1:]
LINK = re.compile(r"\[([^\]]+)\]\([^)]+\)")
GUARANTEES = LINK.sub(r"\1", " ".join(read("guarantees.md").split()))
PAGES = {"user's choice": GUARANTEES, "unpreventable": GUARANTEES, "known fault": read("known-faults.md")}
# Predicates that excuse nothing, or are only steps of a listed exception.
FACTS = """
_agree _all_ephemeral _exists _has _has_place _is_deleted _is_deleted_original _is_earlier _is_end _is_extra
_is_host _is_intact _is_logged_again _is_matched _is_newest _is_old _is_restorable _is_resurrected _is_same_writer
_is_unsent _is_unserved _is_unused _lacks_part _only _per_node _shows_older _still_has_copy _succeeds _survives
_was_replicated blocks deleted elsewhere ever_held has_inline has_outdated_paths in_bucket is_awaited
is_consumer is_destroyed is_listed is_retired_on is_waiting lacks_copy lacks_space may_differ needs_space_of
outran_repair reported_durable
"""
SOURCE = "".join(path.read_text() for path in sorted((ROOT / "simulations").rglob("*.py")))


def test_the_table_is_found() -> None:
    assert len(ROWS) > 10


@pytest.mark.parametrize(("allowed", "code", "why", "permission"), ROWS, ids=[row[1] for row in ROWS])
def test_an_exception_names_its_code_and_quotes_its_guarantee(
    allowed: str, code: str, why: str, permission: str
) -> None:
    names = re.findall(r"`(?:\w+\.)?(\w+)`", code)
    assert names, allowed
    assert [name for name in names if not re.search(rf"def {name}\(|self\.{name}: ", SOURCE)] == []
    quotes = re.findall(r'"([^"]+)"', permission)
    assert quotes, f"no guarantee permits this: {allowed}"
    assert [quote for quote in quotes if quote not in PAGES[why]] == []


def test_every_predicate_of_the_checks_is_classified() -> None:
    """An exception is usually a new predicate. This misses a condition that is added to an existing function."""
    paths = [path for folder in ("checks", "inspection") for path in (ROOT / "simulations" / folder).rglob("*.py")]
    nodes = [node for path in paths for node in ast.walk(ast.parse(path.read_text()))]
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.returns]
    predicates = {function.name for function in functions if ast.unparse(function.returns) == "bool"}
    unlisted = predicates - set(re.findall(r"(\w+)`", SECTION)) - set(FACTS.split())
    assert not unlisted, "add each to the table in tests/simulations/README.md, or to FACTS if it excuses nothing"
