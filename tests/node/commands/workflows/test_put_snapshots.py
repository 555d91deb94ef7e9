"""`spore put` asks why a directory is no snapshot, without losing snapshots with an agent that cannot say."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.base.ipc.errors import AgentResponseError
from node.commands.workflows.put import directories
from node.commands.workflows.put.pipeline import Terms
from node.commands.workflows.put.sources import Source
from protocol.errors import Code


def test_an_agent_that_refuses_the_argument_still_stores_a_snapshot(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def ask(command: str, **arguments: object) -> dict[str, str]:
        if "explain" in arguments:
            raise AgentResponseError(f"{command} takes no 'explain'; leave it out", code=Code.UNSUPPORTED_REQUEST)
        return {"digest": "ab"}

    monkeypatch.setattr("storage.portable.sources.MANY_FILES", 0)
    monkeypatch.setattr(directories, "Client", lambda directory: nullcontext(SimpleNamespace(ask=ask)))
    assert directories.put_as_snapshot(tmp_path, Terms(), Source(tmp_path, "file", "x")) == {"digest": "ab"}
