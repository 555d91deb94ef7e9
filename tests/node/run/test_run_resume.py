"""Tests what `spore run` tells the user if its agent cannot learn whether the run exists."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from node.base.ipc.errors import CommandError
from node.run.restoring import resume
from protocol.errors import Code


@pytest.mark.parametrize(
    ("response", "cause"),
    [
        ({"listing": False}, "no peer has sent its records"),
        ({"listing": True}, "narrower token"),
        ({"listing": True, "absent": ["beta"]}, "beta cannot be reached"),
    ],
)
def test_the_error_names_why_the_agent_has_not_caught_up(tmp_path, monkeypatch, response, cause):
    state = {"caught_up": False, "absent": [], "state": "", "node": "", "here": False, "deleted_ms": 0} | response
    agent = SimpleNamespace(ask=lambda request, **arguments: state)
    monkeypatch.setattr(resume, "Client", lambda directory: nullcontext(agent))
    with pytest.raises(CommandError, match=cause) as raised:
        resume.Resumption(tmp_path, "run7", tmp_path, 0, False, print).await_records()
    assert raised.value.code is Code.PEER_UNREACHABLE
