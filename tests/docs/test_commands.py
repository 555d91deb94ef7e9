"""The reference pages of the command line match the commands, their options and their JSON output."""

import re

import click
import pytest

from node.cli.app import spore
from node.cli.cmd.simulate import FIELDS
from simulations import SCENARIOS
from tests.docs.pages import DOCS, read, rows
from tests.support.command_line import FIELDS as READING_FIELDS
from tests.support.paths import ROOT
from tests.tools import cli_reference

TEXT = read("reference/cli.md")
JSON = read("reference/json.md")
PARTS = {
    match.group(1): part
    for part in re.split(r"^### ", TEXT, flags=re.MULTILINE)[1:]
    if (match := re.match(r"spore (\w+)", part))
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


def test_the_generated_page_is_current() -> None:
    assert cli_reference.generate() == TEXT, "run `python -m tests.tools.cli_reference`"


def test_every_command_is_documented_and_no_other() -> None:
    assert set(PARTS) == set(spore.commands)


@pytest.mark.parametrize("name", sorted(spore.commands))
def test_every_option_is_documented_and_no_other(name: str) -> None:
    assert documented_options(PARTS[name]) == options_of(spore.commands[name])


@pytest.mark.parametrize("name", sorted(spore.commands))
def test_every_argument_is_in_the_usage_line(name: str) -> None:
    usage = PARTS[name].splitlines()[2]
    for parameter in spore.commands[name].params:
        if isinstance(parameter, click.Argument):
            shown = parameter.make_metavar(click.Context(spore.commands[name]))
            assert shown.strip("[]") in usage


@pytest.mark.parametrize("name", sorted(spore.commands))
def test_every_command_and_option_has_help(name: str) -> None:
    command = spore.commands[name]
    assert command.help
    assert [option.name for option in command.params if isinstance(option, click.Option) and not option.help] == []


def test_the_options_of_the_group_are_documented() -> None:
    introduction = TEXT.partition("\n## ")[0]
    for name in options_of(spore) | {"-h", "--help"}:
        assert f"{name}" in introduction


@pytest.mark.parametrize("name", [*READING_FIELDS, "simulate"])
def test_the_stable_fields_are_documented(name: str) -> None:
    section = JSON.partition(f"\n### `spore {name}`\n")[2].partition("\n#")[0]
    documented = section or dict(rows(JSON, "command", "output"))[name]
    assert set(FIELDS if name == "simulate" else READING_FIELDS[name]) <= set(re.findall(r"`(\w+)`", documented))


def test_every_command_with_json_output_is_on_the_json_page() -> None:
    documented = {command.split()[0] for command, _ in rows(JSON, "command", "output")}
    documented |= set(re.findall(r"^### `spore (\w+)`$", JSON, re.MULTILINE))
    assert documented == {name for name, command in spore.commands.items() if "--json" in options_of(command)}


def test_the_scenarios_are_documented_and_in_the_help() -> None:
    assert set(dict(rows(read("reference/simulation.md"), "scenario"))) == set(SCENARIOS)
    for scenario in SCENARIOS:
        assert scenario in (spore.commands["simulate"].help or "")


def test_commands_in_the_manual_use_options_that_exist() -> None:
    manual = "".join(path.read_text() for path in [ROOT / "README.md", *DOCS.rglob("*.md")])
    used = {
        (name, option)
        for name, arguments in re.findall(r"(?:^|[$#|] |`|sudo )spore ([a-z]+) ([^`|#\n]*)", manual, re.MULTILINE)
        if name in spore.commands
        for option in re.findall(r"(?<!\S)--?[a-z][a-z-]*", arguments.partition(" -- ")[0])
    }
    assert len(used) > 50
    assert {(name, option) for name, option in used if option not in options_of(spore.commands[name])} == set()
