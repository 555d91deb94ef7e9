"""The requests, output and exit codes of sync, limit and lend, against a fake agent."""

import json

import pytest

from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, printed, spore  # noqa: F401 - fixtures


def test_sync_reports_transfers_and_exits_1_on_failure(agent: Agent) -> None:
    assert printed("sync") == {
        "moved": 1, "moved_bytes": 10, "there": 1, "there_bytes": 10, "left": [], "left_count": 0,
    }  # fmt: skip
    result = spore("sync", "model/*", "--to", "node-b", "--priority", "high", "--timeout", "5m")
    assert agent.api.calls[-1] == ("sync", ("model/*", "node-b", "high", 300.0))
    assert result.exit_code == 1
    assert "1 artifact moved, 10 B; 0 artifacts were there already" in result.stdout
    assert "node-b is excluded from sync" in result.stdout
    assert result.stderr == "spore: 1 artifact could not be moved; the reasons are above [transfer_failed]\n"


def test_a_timed_out_barrier_adds_only_a_warning(agent: Agent, caplog: pytest.LogCaptureFixture) -> None:
    usual = printed("sync")
    agent.api.warning = "not all nodes answered"
    result = spore("sync", "--json")
    assert (result.exit_code, json.loads(result.stdout)) == (0, usual)
    assert caplog.messages == ["spore: not all nodes answered"]


def test_an_unknown_priority_is_a_usage_error(agent: Agent) -> None:
    assert spore("sync", "--priority", "urgent").exit_code == 2


def test_limit_shows_sets_and_names_a_node(agent: Agent) -> None:
    assert printed("limit")[0]["egress"] == "all of node-a"
    assert spore("limit", "node-b", "400 Mbit/s").stdout.splitlines()[1].split() == [
        "to", "node-b", "unlimited", "spore", "limit",
    ]  # fmt: skip
    assert [call for call in agent.api.calls if call[0] == "limit"][-1] == ("limit", ("node-b", "400 Mbit/s"))
    assert spore("limit", "a", "b", "c").exit_code == 2


def test_lend_prints_a_path_or_json_lines(agent: Agent) -> None:
    assert spore("lend", "ab").stdout == "/srv/ab\n"
    rows = spore("lend", "ab", "--to", "node-b", "--priority", "low", "--json").stdout.splitlines()
    assert [json.loads(row) for row in rows] == [{"path": "/srv/ab", "size": 1, "bytes_per_second": None}]
