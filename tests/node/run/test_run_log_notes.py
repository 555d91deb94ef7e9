"""`spore logs --follow` reports output that stays unreadable, but not a read that fails once."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import pytest

from node.base.ipc.runs import FINISHED
from node.run import logs

UNREADABLE = {"session": "s", "attempt": "a", "node": "b", "began": 0, "skipped": 0, "end": 0, "unfinished": ""}
UNREADABLE |= {"text": "", "why": "no node has it"}
READABLE = UNREADABLE | {"text": "loss 0.5\n", "why": ""}


@pytest.mark.parametrize(("last", "notes"), [(READABLE, 0), (UNREADABLE, 1)])
def test_a_follower_reports_only_a_session_that_stays_unreadable(last, notes, monkeypatch, capsys):
    responses = [{"state": "running", "hosts": [0], "pieces": [UNREADABLE]}]
    responses += [{"state": FINISHED, "hosts": [0], "pieces": [last]}] * logs.LAST_POLLS
    client = SimpleNamespace(ask=lambda *_, **__: responses.pop(0))
    monkeypatch.setattr(logs, "Client", lambda _: nullcontext(client))
    monkeypatch.setattr(logs, "POLL_SECONDS", 0)
    logs.print_log(Path(), "run7", 0, -1, follow=True)
    assert capsys.readouterr().err.count("cannot be read") == notes
