"""Tests that the released version's public interface still exists: commands, options, fields, settings and names.

The same function extracts each table from both versions, so no list needs maintenance. Additions are allowed. An
existing entry must not disappear, change its type, or require more arguments.
"""

from __future__ import annotations

import inspect
import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import yaml

from simulations.compat.history import sources
from simulations.compat.released import COMMIT
from tests.support.clusters.agents import GENEROUS_SECONDS, running, started, written
from tests.support.clusters.released import keep_released, python, released_spore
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
    from node.base.ipc.routes import ROUTES

    return {
        command: {
            "needs": [name for name, argument in arguments.items() if argument.default is ...],
            **{name: argument.type.__name__ for name, argument in arguments.items()},
        }
        for command, route in ROUTES.items()
        for arguments in [getattr(route, "arguments", route)]  # the release has the arguments without a route
    }


def settings() -> Table:
    """Return the type of each setting of the hosts file."""
    from node.config.schema import all_settings

    return {f"{setting.section}.{setting.name}": setting.unit for setting in all_settings()}


def metrics() -> Table:
    from node.agent.health.metrics import GAUGES

    return dict.fromkeys(GAUGES, True)


RELEASED_IMPORTS = {
    "node.cli.app": "node.cli.commands",
    "node.base.ipc.routes import ROUTES": "node.admin.requests import COMMANDS as ROUTES",
    "node.agent.health.metrics": "node.metrics",
}


@pytest.mark.parametrize("table", [commands, requests, settings, metrics])
def test_nothing_from_the_released_interface_was_removed(table: Callable[[], Table], released_code: Path) -> None:
    program = f"from __future__ import annotations\nimport json\n{inspect.getsource(table)}\n"
    for current, then in RELEASED_IMPORTS.items():
        program = program.replace(current, then)
    # An editable install would supply a module that the release lacks, and the test would compare this tree with
    # itself.
    foreign = "[m for n, m in sys.modules.items() if n.startswith('node.') and not m.__file__.startswith(os.getcwd())]"
    ending = f"import os, sys\nprint(json.dumps({table.__name__}()))\nassert not {foreign}"
    released = json.loads(python(released_code, "-c", program + ending))
    assert len(released) > 10
    assert lost(released, json.loads(json.dumps(table()))) == []


# --- tables extracted from other files ---


def test_every_variable_of_the_released_role_still_exists() -> None:
    for path, released in sources(COMMIT, "deploy/ansible/roles").items():
        if "/defaults/" in path:
            defaults = [yaml.safe_load(text) for text in (released, (ROOT / path).read_bytes())]
            before, after = ({name: type(value).__name__ for name, value in found.items()} for found in defaults)
            assert len(before) > 10
            assert lost(before, after) == []


def test_every_environment_variable_in_the_released_docs_is_still_read() -> None:
    released = variables(
        "".join(text.decode(errors="replace") for text in sources(COMMIT, "README.md", "docs").values())
    )
    assert len(released) > 10
    files = [path for folder in ("protocol", "node", "deploy") for path in (ROOT / folder).rglob("*") if path.is_file()]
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


@pytest.mark.processes
def test_every_response_field_of_released_agents_still_exists(released_code: Path) -> None:
    hosts = {"a": {"provider": "one"}, "b": {"provider": "two"}}
    with running(hosts, only=("b",), linger_seconds=None, min_copies=2) as fleet:
        keep_released(fleet, released_code, "a")
        started(fleet, "a")
        for node, name in (("a", "one"), ("b", "two")):  # each has one of two required copies, so both are at risk
            written(fleet, node, f"models/{name}.pth", node.encode())
        fleet.until(lambda: all(len(fleet.rows(node, "ls")) == 2 for node in "ab"), "both know both", GENEROUS_SECONDS)
        for line in READING:
            command = (*line.split(), "--json")
            released = shape(json.loads(released_spore(fleet, released_code, "a", *command)))
            today = shape(json.loads(fleet.spore("b", *command).stdout))
            assert released, line
            assert today, line
            assert lost(released, today) == [], line
