"""Tests that the last release's public interface still exists: commands, options, fields, settings and names.

The same function extracts each table from the release and from this tree, so no list needs maintenance. Additions
are allowed. An existing entry must not disappear, change its type, or require more arguments.
"""

import inspect
import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.clusters.agents import GENEROUS_SECONDS, running, started, written
from tests.support.clusters.released import checked_out, keep_released, python, released_spore
from tests.support.paths import ROOT

pytestmark = pytest.mark.system

Table = dict[str, Any]


def lost(before: Any, after: Any, at: str = "") -> list[str]:
    """Return the entries of a table that were removed or changed. None stands for a type that cannot be determined."""
    if isinstance(before, dict) and isinstance(after, dict):
        gone = [f"{at}/{name} is gone" for name in before if name not in after]
        return gone + [
            line for name in before if name in after for line in lost(before[name], after[name], f"{at}/{name}")
        ]
    # fewer requirements are fine: `wait --outside` needs no `--copies`
    if at.endswith("/needs") and {*after} <= {*before}:
        return []
    if at.endswith("/arguments") and after[: len(before)] == before:  # `needs` shows whether a new one is required
        return []
    return [] if None in (before, after) or before == after else [f"{at} was {before} and is {after}"]


@pytest.mark.main
def test_removed_and_changed_entries_are_reported_and_new_ones_are_not() -> None:
    before = {"put": {"needs": ["path"], "--wait": {"values": 1}, "--kind": {"values": 1}}, "rm": {"needs": []}}
    after = {"put": {"needs": ["path", "kind"], "--wait": {"values": 2}, "--new": {"values": 1}}, "new": {}}
    assert lost(before, after) == [
        "/rm is gone",
        "/put/--kind is gone",
        "/put/needs was ['path'] and is ['path', 'kind']",
        "/put/--wait/values was 1 and is 2",
    ]
    assert lost(before, before) == []


# --- tables extracted from the code ---


def commands() -> Table:
    """Return the type of each option of each command, and the list of required options, which must not grow."""
    from node.cli.app import spore

    def taken(parameter: Any) -> Table:
        choices = dict.fromkeys(getattr(parameter.type, "choices", ()), True)
        flag = getattr(parameter, "is_flag", False)
        return {"flag": flag, "values": parameter.nargs, "repeated": getattr(parameter, "multiple", False), **choices}

    return {
        name: {
            "needs": [parameter.name for parameter in command.params if parameter.required],
            "arguments": [p.name for p in command.params if p.param_type_name == "argument"],
            **{word: taken(p) for p in command.params for word in (*p.opts, *p.secondary_opts)},
        }
        for name, command in {"": spore, **spore.commands}.items()
    }


def requests() -> Table:
    """Return the arguments of each command of the socket API."""
    from node.agent.api.service import ROUTES

    return {
        command: {
            "needs": [name for name, argument in route.arguments.items() if argument.default is ...],
            **{name: argument.type.__name__ for name, argument in route.arguments.items()},
        }
        for command, route in ROUTES.items()
    }


def settings() -> Table:
    """Return the type of each setting of the hosts file."""
    from node.config.schema import all_settings

    return {f"{setting.section}.{setting.name}": setting.unit for setting in all_settings()}


def metrics() -> Table:
    import node.agent.health.metrics as module

    return dict.fromkeys([*module.GAUGES, *module.RUN_GAUGES], True)


def python_names() -> Table:
    """Return the client's public names, with the parameters of each function and the attributes of each class."""
    import dataclasses
    import inspect

    import spore

    def described(value: Any) -> Table:
        if inspect.isclass(value):
            fields = dataclasses.fields(value) if dataclasses.is_dataclass(value) else ()
            names = [*dir(value), *(field.name for field in fields)]
            return {name: True for name in names if not name.startswith("_")}
        parameters = inspect.signature(value).parameters.values()
        named = [p for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD)]
        return {
            "needs": [p.name for p in named if p.default is p.empty],
            "arguments": [p.name for p in named if p.kind is not p.KEYWORD_ONLY],
            **{f"{p.name}=": True for p in named},
        }

    return {name: described(getattr(spore, name)) for name in spore.__all__}


# An editable install would supply a module that the release lacks, and the test would compare this tree with itself.
ONLY_RELEASED_MODULES = """
import os, sys
for name, module in list(sys.modules.items()):
    assert not name.startswith(("node.", "spore.")) or module.__file__.startswith(os.getcwd()), name
"""


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("release")
    yield checked_out(folder)
    shutil.rmtree(folder)


def tables_of_release(release: Path, tables: list[Callable[[], Table]]) -> Table:
    functions = "\n".join(inspect.getsource(table) for table in tables)
    calls = ", ".join(f"{table.__name__!r}: {table.__name__}()" for table in tables)
    lines = [
        "from __future__ import annotations",
        "import json, os, sys",
        "sys.path.insert(0, os.path.abspath('client'))",
        functions,
        f"print(json.dumps({{{calls}}}))",
        ONLY_RELEASED_MODULES,
    ]
    return json.loads(python(release, "-c", "\n".join(lines)))


@pytest.mark.main
def test_nothing_from_the_released_interface_was_removed(release: Path) -> None:
    tables = [commands, requests, settings, metrics, python_names]
    released = tables_of_release(release, tables)
    assert all(len(table) > 10 for table in released.values())
    today = {table.__name__: table() for table in tables}
    assert lost(released, json.loads(json.dumps(today))) == []


# --- tables extracted from other files ---


@pytest.mark.main
def test_every_variable_of_the_released_role_and_chart_still_exists(release: Path) -> None:
    files = [*release.glob("deploy/ansible/roles/*/defaults/*"), *release.glob("deploy/helm/*/values.yaml")]
    assert files
    for file in files:
        before = value_types(yaml.safe_load(file.read_bytes()))
        after = value_types(yaml.safe_load((ROOT / file.relative_to(release)).read_bytes()))
        assert len(before) > 5
        assert lost(before, after) == []


def value_types(value: Any) -> Any:
    if isinstance(value, dict):
        return {name: value_types(field) for name, field in value.items()}
    return type(value).__name__


@pytest.mark.main
def test_every_environment_variable_in_the_released_docs_is_still_read(release: Path) -> None:
    pages = [release / "README.md", *release.glob("docs/**/*.md")]
    released = variables("".join(page.read_text() for page in pages))
    assert len(released) > 10
    folders = ("protocol", "storage", "node", "client", "deploy")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file()]
    read = "".join(path.read_text() for path in files if path.suffix in (".py", ".sh", ".yml", ".yaml", ".j2"))
    assert released - variables(read) == set()


def variables(text: str) -> set[str]:
    return set(re.findall(r"\bSPORE_[A-Z_]+\b", text))


# --- agent responses ---

READING = ("status --cluster", "ls", "where model/models/one.pth", "risk --cluster", "peers", "events")


KINDS = {bool: "true or false", int: "number", float: "number", str: "text"}


def shape(value: Any) -> Any:
    """Return the fields and types of a response. The fields of a list's rows are merged, and an empty value gives
    None.
    """
    if isinstance(value, dict):
        return {name: shape(field) for name, field in value.items()}
    if isinstance(value, list) and value and isinstance(value[0], dict):
        fields = [field for row in value for field in shape(row).items()]
        return {"each": dict(sorted(fields, key=lambda field: field[1] is not None))}  # a known type overrides None
    return KINDS.get(type(value))


@pytest.mark.main
@pytest.mark.processes
def test_every_response_field_of_released_agents_still_exists(release: Path) -> None:
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}}
    with running(hosts, only=("b",), min_copies=2) as fleet:
        keep_released(fleet, release, "a")
        started(fleet, "a")
        for node, name in (("a", "one"), ("b", "two")):  # each has one of two required copies, so both are at risk
            written(fleet, node, f"models/{name}.pth", node.encode())
        fleet.until(lambda: all(len(fleet.rows(node, "ls")) == 2 for node in "ab"), "both know both", GENEROUS_SECONDS)
        for line in READING:
            command = (*line.split(), "--json")
            released = shape(json.loads(released_spore(fleet, release, "a", *command)))
            today = shape(json.loads(fleet.spore("b", *command).stdout))
            assert released, line
            assert today, line
            assert lost(released, today) == [], line
