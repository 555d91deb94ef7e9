"""The deployment test (tests/stress/fleet) runs every console command of the deployment guide."""

import ast
import inspect
import re

import pytest

from tests.stress.fleet import page, sequence
from tests.stress.fleet.forms import FORMS
from tests.support.paths import ROOT

pytestmark = pytest.mark.lint

PLAYBOOKS = ROOT / "deploy" / "ansible"


def followed() -> set[str]:
    """Return the headings that the long forms of the deployment test pass to `fleet.follow`."""
    functions = [ast.parse(inspect.getsource(step)) for form in ("full", "upgrade") for step in FORMS[form].steps]
    calls = [node for function in functions for node in ast.walk(function) if isinstance(node, ast.Call)]
    follows = [call for call in calls if isinstance(call.func, ast.Attribute) and call.func.attr == "follow"]
    headings = [call.args[0] for call in follows]
    return {vars(sequence)[h.id] if isinstance(h, ast.Name) else ast.literal_eval(h) for h in headings}


def test_the_deployment_test_runs_every_console_line() -> None:
    typed = page.sections()
    printed = "".join(page.BLOCK.findall(page.PAGE.read_text())).splitlines()
    assert sum(map(len, typed.values())) == len(printed) >= 20
    assert followed() == set(typed)


def test_every_playbook_is_on_the_page() -> None:
    lines = [line.words.split() for lines in page.sections().values() for line in lines]
    named = {words[3] for words in lines if words[0] == "ansible-playbook"}
    assert named == {path.name for path in PLAYBOOKS.glob("*.yml")}


def test_every_make_target_on_the_page_exists() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert set(re.findall(r"make (?:-C \S+ )?([a-z-]+)", page.PAGE.read_text())) <= targets


def test_every_setting_of_the_role_has_a_default_and_a_description() -> None:
    import yaml

    role = PLAYBOOKS / "roles" / "spore_agent"
    defaults = yaml.safe_load((role / "defaults" / "main.yml").read_text())
    options = yaml.safe_load((role / "meta" / "argument_specs.yml").read_text())["argument_specs"]["main"]["options"]
    assert set(defaults) == set(options)
    assert [name for name, option in options.items() if not option["description"]] == []
