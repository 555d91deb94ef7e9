"""The health summary of `spore` without a command, and the groups of its help."""

import socket
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from node.cli.app import GROUPS
from node.cli.app import spore as command
from node.cli.views import summary
from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, spore  # noqa: F401 - fixtures

WELL = {
    "node": "a",
    "cluster": "fleet",
    "at_risk": {"artifacts": 0, "bytes": 0},
    "disk": {"accepting": True, "used_percent": 91.5},
    "members": {"alive": 3, "suspect": 0, "down": 0},
}
WELL |= {"well": True, "problems": [], "only_copy": "", "repair": {"waiting": 0}, "databases": {}}
WELL["notices"] = {"coming": []}
WELL["unprotected"] = {"files": 0, "complete": True}
DOWN = {"code": "node_down", "severity": "error", "message": "b is down", "remedy": "spore restart", "remedy_node": "b"}


def test_the_summary_shows_the_first_problems_with_their_remedies() -> None:
    lines = summary.summarize(WELL | {"well": False, "problems": [DOWN] * 6})
    assert lines[:2] == ["not all is well on a of fleet:", "  problem  b is down [node_down]"]
    assert lines[2].endswith("run `spore restart` on b")
    assert "and 2 more" in lines[-1]


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({}, "nothing here is at risk"),
        ({"at_risk": {"artifacts": 2}}, "`spore risk` lists the copies to come"),
        ({"unprotected": {"complete": False}}, "the scan of the root is incomplete"),
    ],
)
def test_work_in_progress_is_well_but_not_called_complete(change: dict[str, Any], says: str) -> None:
    assert summary.summarize(WELL | change) == [f"all is well on a of fleet: 3 nodes up, {says}"]


def said() -> str:
    """Return the summary above the help. The exit code and stream are those of a usage error."""
    result = spore()
    above, _, below = result.stderr.partition("\nUsage: spore")
    assert (result.exit_code, result.stdout) == (2, "")
    assert set(command.commands) <= set(below.split())
    assert len(below.splitlines()) <= 12
    assert max(map(len, below.splitlines())) <= 80
    return " ".join(above.split())


def test_the_summary_is_printed_above_the_help(agent: Agent) -> None:
    assert "node-a of fleet" in said()


def test_without_an_agent_it_says_what_to_do(directory: Path) -> None:
    assert "`spore init` or `spore join`" in said()
    (directory / "identity").mkdir()
    assert "start it with `spore start" in said()


def test_a_hung_agent_does_not_block_the_help(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(summary, "ANSWER_SECONDS", 0.05)
    with ExitStack() as sockets:
        hanging = sockets.enter_context(socket.socket(socket.AF_UNIX))
        hanging.bind(str(directory / "agent.sock"))
        hanging.listen(1)
        assert "does not answer" in said()
        with suppress(BlockingIOError):  # fill the listen backlog
            while True:
                waiting = sockets.enter_context(socket.socket(socket.AF_UNIX))
                waiting.setblocking(False)
                waiting.connect(str(directory / "agent.sock"))
        assert "does not answer" in said()


def test_safe_accepts_timeout_for_its_deadline() -> None:
    with command.commands["safe"].make_context("safe", ["--timeout", "2m"], obj={}) as context:
        assert context.params["deadline"] == 120


def test_the_short_help_begins_with_the_main_job_and_says_how_to_see_the_rest() -> None:
    listing = spore("--help").stdout.partition("\nTraining:\n")[2]
    names = [line.split()[0] for line in listing.splitlines() if line.startswith(" ")]
    assert (names[:2], len(names)) == (["run", "runs"], 16)
    assert "spore --help-all" in listing


def test_the_help_lists_each_command_once_without_truncation(monkeypatch: pytest.MonkeyPatch) -> None:
    groups = spore("--help-all").stdout.partition("\nTraining:\n")[2].splitlines()
    assert [line for line in groups if line[:1].isalpha()] == [f"{title}:" for title in list(GROUPS)[1:]]
    lines = [line for line in groups if line.startswith(" ")]
    assert [line.split()[0] for line in lines] == list(command.commands)
    assert [line for line in lines if len(line) > 80 or line.endswith("...")] == []
