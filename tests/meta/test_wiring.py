"""An object gets its callbacks from its constructor. One that is assigned later has a default until then."""

import ast
from collections.abc import Iterator

import pytest

from tests.support.source_files import place, sources, tree

pytestmark = pytest.mark.lint

# For each reason, the attributes. None of them decides whether data is durable, or may be deleted.
ALLOWED = {
    "state that changes while the object lives": "abort known_leaf may_be_silent on_change on_close phase",
    "the daemon builds these services on a running agent": "inspect_for_peer notices remove_node",
    "known only once a run has its lease, or a job its limits": "download_pace send",
    "options of a mirror's tree, which its subclasses also set": "entering following warning_of",
    "flags that only share their name with a callback": "is_spare is_urgent is_writer_down",
}
PRODUCT = [path for package in ("protocol", "storage", "node") for path in sources(package)]


def callbacks_with_defaults() -> set[str]:
    """Return the names of the attributes that are declared as a `Callable`, and have an initial value."""
    names = set()
    for path in PRODUCT:
        for statement in ast.walk(tree(path)):
            has_default = isinstance(statement, ast.AnnAssign) and statement.value
            if has_default and ast.unparse(statement.annotation).startswith("Callable"):
                names.add(ast.unparse(statement.target).removeprefix("self."))
    return names


def assignments_to_other_objects() -> Iterator[tuple[str, str]]:
    """Yield the attribute's name and the location of each."""
    for path in PRODUCT:
        for target in ast.walk(tree(path)):
            is_assigned = isinstance(target, ast.Attribute) and isinstance(target.ctx, ast.Store)
            if is_assigned and ast.unparse(target.value) != "self":
                yield target.attr, f"{place(path)}:{target.lineno}"


def test_no_callback_is_assigned_into_another_object() -> None:
    callbacks = callbacks_with_defaults()
    late = {name: where for name, where in assignments_to_other_objects() if name in callbacks}
    allowed = {name for names in ALLOWED.values() for name in names.split()}
    assert {name: where for name, where in late.items() if name not in allowed} == {}
    assert allowed - late.keys() == set()
