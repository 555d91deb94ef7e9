"""The documentation of commands says what the code does."""

import re

import click
import pytest

from node.cli.app import spore
from node.cli.cmd.simulate import FIELDS
from simulations import SCENARIOS
from tests.support.command_line import FIELDS as READING_FIELDS
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
TEXT = (DOCS / "commands.md").read_text()
PARTS = {
    match.group(1): part
    for part in re.split(r"^### ", TEXT, flags=re.MULTILINE)[1:]
    if (match := re.match(r"`spore (\w+)", part))
}


def options_of(command: click.Command) -> set[str]:
    return {
        name
        for option in command.params
        if isinstance(option, click.Option)
        for name in (*option.opts, *option.secondary_opts)
    }


def documented_options(part: str) -> set[str]:
    cells = re.findall(r"^\| (`-.*?) \|", part, re.MULTILINE)
    return {name for cell in cells for name in re.findall(r"`(-{1,2}[a-z-]+)", cell)}


def test_every_command_is_documented_and_no_other() -> None:
    assert set(PARTS) == set(spore.commands)


@pytest.mark.parametrize("name", sorted(spore.commands))
def test_every_option_is_documented_and_no_other(name: str) -> None:
    assert documented_options(PARTS[name]) == options_of(spore.commands[name])


@pytest.mark.parametrize("name", sorted(spore.commands))
def test_every_argument_is_in_the_heading(name: str) -> None:
    heading = PARTS[name].splitlines()[0]
    for parameter in spore.commands[name].params:
        if isinstance(parameter, click.Argument):
            shown = parameter.metavar or parameter.name.upper()
            assert shown.strip("[]") in heading


@pytest.mark.parametrize("name", sorted(spore.commands))
def test_every_option_explains_itself(name: str) -> None:
    command = spore.commands[name]
    assert command.help
    assert [option.name for option in command.params if isinstance(option, click.Option) and not option.help] == []


def test_the_options_of_the_group_are_documented() -> None:
    introduction = TEXT.partition("\n## ")[0]
    for name in options_of(spore) | {"-h", "--help"}:
        assert f"{name}" in introduction


@pytest.mark.parametrize("name", [*READING_FIELDS, "simulate"])
def test_the_stable_fields_are_documented(name: str) -> None:
    row = next(line for line in PARTS[name].splitlines() if line.startswith("| `--json`"))
    assert set(FIELDS if name == "simulate" else READING_FIELDS[name]) <= set(re.findall(r"`(\w+)`", row))


def test_the_scenarios_are_documented_and_in_the_help() -> None:
    for scenario in SCENARIOS:
        assert f"`{scenario}`" in PARTS["simulate"]
        assert scenario in (spore.commands["simulate"].help or "")
