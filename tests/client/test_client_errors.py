"""The client and the CLI classify errors by their codes."""

import pickle
import re

import pytest

import spore
from node.base.ipc.client import response_error
from protocol.errors import Code
from spore.errors import error_of
from tests.support.paths import ROOT

ERRORS = [
    (2, "unsupported_request", spore.OldAgent),
    (2, "permission_denied", spore.NotAllowed),
    (1, "not_found", spore.NotFound),
    (1, "timeout", spore.TimedOut),
    (1, "unavailable", spore.OutOfReach),
    (1, "holders_down", spore.OutOfReach),
    (1, "agent_stopping", spore.Interrupted),
    (1, "agent_busy", spore.Interrupted),
    (1, "checksum_mismatch", spore.Damaged),
    (2, "invalid_request", spore.Refused),
    (1, "unspecified", spore.SporeError),
]


@pytest.mark.parametrize(("exit_code", "code", "kind"), ERRORS)
def test_the_code_selects_the_error(exit_code: int, code: str, kind: type) -> None:
    line = {"error": "any text", "exit": exit_code, "code": code}
    error = pickle.loads(pickle.dumps(error_of(line)))  # ranks send each other their errors
    assert (type(error), error.code, response_error(line).code) == (kind, code, code)


def test_the_code_takes_precedence_over_the_phrase() -> None:
    line = {"error": "there is no artifact a", "exit": 1, "code": "from_a_newer_release"}
    assert (type(error_of(line)), error_of(line).code) == (spore.SporeError, "from_a_newer_release")
    assert response_error(line).code is Code.UNSPECIFIED


def test_every_code_in_the_client_is_one_that_the_agent_defines() -> None:
    paths = [*ROOT.glob("client/spore/*.py"), *ROOT.glob("client/spore/*/*.py")]
    used = {code for path in paths for code in re.findall(r'code ?= ?"(\w+)"', path.read_text())}
    assert {"not_found", "peer_not_accepting"} <= used <= set(Code)


def test_completion_lists_the_names_that_are_imported_lazily() -> None:
    assert {"SporeError", "aio", "put"} <= set(dir(spore))
    assert all(hasattr(spore, name) for name in dir(spore))
