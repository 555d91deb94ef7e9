"""The client and the CLI classify errors by code, and by phrase only if the agent sends no code."""

import pickle
import re
from unittest.mock import Mock

import pytest

import spore
from node.base.ipc.client import response_error
from protocol.errors import Code
from spore.errors import error_of
from spore.values import parse
from tests.support.paths import ROOT

RELEASED = [
    ("there is no command 'take'; use one of put", 2, "unsupported_request", spore.OldAgent),
    ("get takes no 'check'; leave it out", 2, "unsupported_request", spore.OldAgent),
    ("only the agent's user and root may rm; use sudo", 2, "permission_denied", spore.NotAllowed),
    ("there is no artifact model/a; `spore ls` shows what there is", 1, "not_found", spore.NotFound),
    ("model/a has 0 of 2 receipts; it stays accepted here", 1, "timeout", spore.TimedOut),
    ("model/a could not be fetched: b is down", 1, "unavailable", spore.OutOfReach),
    ("no reachable node holds model/a; try again when one is back", 1, "holders_down", spore.OutOfReach),
    ("this agent is stopping and accepts nothing more", 1, "agent_stopping", spore.Interrupted),
    ("the agent serves 64 clients already", 1, "agent_busy", spore.Interrupted),
    ("the bytes of model/a came wrong", 1, "checksum_mismatch", spore.Damaged),
    ("there is no kind 'x'", 2, "invalid_request", spore.Refused),
    ("anything else", 1, "unspecified", spore.SporeError),
]


@pytest.mark.parametrize(("phrase", "exit_code", "code", "kind"), RELEASED)
def test_a_code_and_its_released_phrase_give_the_same_error(phrase: str, exit_code: int, code: str, kind: type) -> None:
    for line in ({"error": phrase, "exit": exit_code}, {"error": "reworded", "exit": exit_code, "code": code}):
        error = pickle.loads(pickle.dumps(error_of(line)))  # ranks send each other their errors
        assert (type(error), error.code, response_error(line).code) == (kind, code, code)


def test_the_code_takes_precedence_over_the_phrase() -> None:
    line = {"error": "there is no artifact a", "exit": 1, "code": "from_a_newer_release"}
    assert (type(error_of(line)), error_of(line).code) == (spore.SporeError, "from_a_newer_release")
    assert response_error(line).code is Code.UNSPECIFIED


@pytest.mark.parametrize(
    ("row", "code"),
    [
        ({"why": "its bytes are not here; run this on a holder: b"}, "file_missing"),
        ({"why": "not done in time: queued"}, "timeout"),
        ({"why": "not done in time: queued", "why_code": "queued"}, "queued"),
        ({"why": "anything else"}, "unspecified"),
        ({"why": ""}, ""),
    ],
)
def test_a_value_has_the_code_of_its_why(row: dict[str, str], code: str) -> None:
    assert parse(spore.NotMoved, {"name": "model/a", "size": 1, "to": "b", **row}).why_code == code


def test_every_code_in_the_client_is_one_that_the_agent_defines() -> None:
    paths = [*ROOT.glob("client/spore/*.py"), *ROOT.glob("client/spore/*/*.py")]
    used = {code for path in paths for code in re.findall(r'code ?= ?"(\w+)"', path.read_text())}
    assert {"not_found", "peer_not_accepting"} <= used <= set(Code)


def test_completion_lists_the_names_that_are_imported_lazily() -> None:
    assert {"SporeError", "aio", "put"} <= set(dir(spore))
    assert all(hasattr(spore, name) for name in dir(spore))


@pytest.mark.parametrize(
    ("files", "ignore", "is_safe"),
    [(1, "*.log", True), (2, "*.log", False), (2, "logs/*", True), (2, "logs/a*", False), (1, "data/*", False)],
)
def test_with_an_older_agent_a_pattern_must_cover_all_unnamed_files(
    monkeypatch: pytest.MonkeyPatch, files: int, ignore: str, is_safe: bool
) -> None:
    group = {"folder": "logs", "example": "logs/a.log", "files": files, "bytes": 1, "why": "no kind matches it"}
    agent = Mock()
    agent.ask.side_effect = [spore.OldAgent("no `ignore`"), {"lost": [], "unprotected": [group], "complete": True}]
    monkeypatch.setattr("spore.safety.call", lambda _directory, work, _limit: work(agent))
    assert bool(spore.safe(ignore=ignore)) is is_safe
