"""The commands and the Python client refuse an agent from before 0.9.0, but can still replace it."""

from pathlib import Path

import pytest

import spore as client
from node.agent.api.service import ROUTES
from node.base.ipc.client import ask
from node.base.ipc.responses import PROBE
from tests.support.components.command_line import Agent, agent_fixture, directory_fixture, spore  # noqa: F401 - fixtures
from tests.support.error_codes import printed_code


@pytest.fixture(params=["with codes", "without codes"])
def old_agent(agent: Agent, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Agent:
    monkeypatch.delitem(ROUTES, PROBE)
    if request.param == "without codes":
        monkeypatch.setattr(
            "node.agent.api.connection.error_line",
            lambda request_id, error: {"id": request_id, "error": error.message, "exit": error.exit_code},
        )
    return agent


@pytest.mark.parametrize("words", ["safe", "safe --json", "status", "risk", "ls", "rm model/a", "put a --kind model"])
def test_a_command_says_to_upgrade_and_prints_no_result(old_agent: Agent, words: str) -> None:
    Path("a").write_bytes(b"weights")
    result = spore(*words.split())
    assert (result.exit_code, result.stdout, printed_code(result.stderr)) == (2, "", "unsupported_request")
    assert "older than 0.9.0" in result.stderr
    assert "spore restart" in result.stderr


def test_the_client_raises_instead_of_answering(old_agent: Agent) -> None:
    for call in (client.safe, client.status, lambda: client.put(b"weights", name="a")):
        with pytest.raises(client.OldAgent, match="spore restart"):
            call()


def test_the_requests_of_a_restart_are_not_refused(old_agent: Agent) -> None:
    assert ask(old_agent.directory, "limit")
    assert spore("events").exit_code == 0
