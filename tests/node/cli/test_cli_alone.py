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
FULL = {"disk": {"accepting": False, "used_percent": 91.5}}
TROUBLES: list[tuple[dict[str, Any], str]] = [
    ({"at_risk": {"artifacts": 2, "bytes": 2048}}, "at risk: 2 artifacts, 2.0 KiB"),
    ({"unprotected": {"files": 1, "bytes": 1}}, "not protected: 1 file"),
    ({"unprotected": {"files": 0, "bytes": 0, "complete": False}}, "the scan of the root is incomplete"),
    ({"databases": {"game/a/x.db": "x.db is damaged"}}, "no snapshot of 1 database"),
    ({"databases": {"x": "it has changed since"}, "database_codes": {"x": "disk_full"}}, "no snapshot of 1 database"),
    ({"repair": {"waiting": 3}}, "too few copies of 3 artifacts"),
    ({"members": {"alive": 1, "suspect": 0, "down": 0}}, "no other node"),
    ({"notices": {"coming": [{"why": "aws takes it"}]}}, "about to be terminated: aws takes it"),
    ({"external": [{"host": "nas", "last": {"state": "failed", "left": 0}}]}, "the backup to nas"),
    ({"delivery": {"undelivered": 2}}, "missing or behind"),
    ({"shut_out": "it was revoked"}, "rejected by the cluster"),
    ({"healthy": False}, "the disk is failing"),
    (FULL, "too full for copies (91.5% used)"),
    ({**FULL, "draining": True}, "spore drain --undo"),
    ({"wal": {"waits_seconds": 3}}, "the WAL is full"),
    ({"not_running": ["the scrubber"]}, "the scrubber"),
]


@pytest.mark.parametrize(("change", "says"), TROUBLES)
def test_each_problem_has_one_line(change: dict[str, Any], says: str) -> None:
    first, line = summary.summarize(WELL | change)
    assert (first, says in line) == ("not all is well on a of fleet:", True)


@pytest.mark.parametrize(
    "change", [{}, {**FULL, "excluded": True}, {"databases": {"x": "it has changed since its snapshot of 09:05:00"}}]
)
def test_normal_conditions_are_reported_as_healthy(change: dict[str, Any]) -> None:
    assert summary.summarize(WELL | change)[0] == "all is well on a of fleet: 3 nodes up, nothing here is at risk"


def test_an_unreachable_node_is_named_unless_ephemeral_or_removed() -> None:
    peers = [{"node": "spot", "state": "down", "ephemeral": True}, {"node": "old", "state": "removed"}]
    assert summary.summarize(WELL, peers)[0].startswith("all is well")
    peers += [{"node": "b", "state": "down"}, {"node": "c", "state": "left"}, {"node": "d", "state": "alive"}]
    assert summary.summarize(WELL, peers)[1] == "  no answer from b, c; see `spore peers`"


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
    assert "well on node-a of fleet" in said()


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


@pytest.mark.parametrize(("unsent", "why", "is_well"), [(0, "", True), (1, "", False), (0, "access denied", False)])
def test_a_single_node_is_well_once_its_bucket_has_its_data(unsent: int, why: str, is_well: bool) -> None:
    change = {
        "members": {"alive": 1, "suspect": 0, "down": 0},
        "at_risk": {"artifacts": 1, "bytes": 1},
        "survival": {"lost_artifacts": unsent},
        "external": [{"url": "s3://runs", "last": None, "why": why}],
    }
    assert summary.summarize(WELL | change)[0].startswith("all is well") is is_well
