"""Every command has help, and the manual uses only options that exist."""

import re

import click
import pytest

from node.cli.app import spore
from simulations import SCENARIOS
from tests.docs.pages import DOCS
from tests.support.paths import ROOT

pytestmark = pytest.mark.lint


def options_of(command: click.Command) -> set[str]:
    return {
        name
        for option in command.params
        if isinstance(option, click.Option)
        for name in (*option.opts, *option.secondary_opts)
    }


@pytest.mark.parametrize("name", sorted(spore.commands))
def test_every_command_and_option_has_help(name: str) -> None:
    command = spore.commands[name]
    assert command.help
    assert [option.name for option in command.params if isinstance(option, click.Option) and not option.help] == []


def test_the_scenarios_are_in_the_help() -> None:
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
