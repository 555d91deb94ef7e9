"""The switches of `spore run`, and their variables."""

import pytest
from click.testing import CliRunner

from node.cli.cmd.run import run

DEFAULTS = {"require_mount": True, "require_resume": True, "auto_resume": None, "same_run": False}


@pytest.fixture
def parse(monkeypatch, tmp_path):
    """Return a function that gives the options of a line, or None if the line is refused."""

    def parse(*words, **variables):
        started = []
        monkeypatch.setattr("node.cli.cmd.run._start", lambda options, *_: started.append(options))
        env = {f"SPORE_{name.upper()}": variables.get(name) for name in DEFAULTS}
        line = ["--name", "a", "--dir", str(tmp_path), "--data-dir", str(tmp_path), *words, "--", "true"]
        result = CliRunner().invoke(run, line, env=env)
        assert result.exit_code == (0 if started else 2), result.output
        return started[0] if started else None

    return parse


@pytest.mark.parametrize("name", DEFAULTS)
def test_a_switch_follows_its_option_then_its_variable_then_its_default(parse, name):
    assert getattr(parse(), name) is DEFAULTS[name]
    assert getattr(parse(**{name: "0"}), name) is False
    assert getattr(parse(**{name: "1"}), name) is True
    assert getattr(parse(f"--{name.replace('_', '-')}", **{name: "0"}), name) is True
    assert parse(**{name: "off"}) is None
