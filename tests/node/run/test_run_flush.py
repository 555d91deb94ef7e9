"""Tests when the last flush of `spore run` gives up. The test plays the agent and the clock."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from node.run.command.supervisor import Ending
from node.run.conclusion import flush
from protocol.errors import Code

INCOMPLETE = {"path": "checkpoint-5", "why": "lacks a file", "why_code": Code.CHECKPOINT_INCOMPLETE.value}
QUEUED = {"path": "samples.bin", "why": "waits for the next snapshot", "why_code": Code.QUEUED.value}
UPLOAD_SECONDS = 1_000


@pytest.mark.parametrize(
    ("pending", "is_durable", "waits_for_upload"),
    [([INCOMPLETE], True, False), ([INCOMPLETE], False, True), ([INCOMPLETE, QUEUED], True, True)],
)
def test_the_flush_outlasts_its_patience_only_for_an_upload_that_may_be_its_own(
    tmp_path: Path, monkeypatch, pending, is_durable, waits_for_upload
):
    clock = SimpleNamespace(now=0.0)

    def sleep(seconds):
        clock.now += seconds

    def ask(request, **arguments):
        if request == "status":
            return {"sent_bytes": 10**6 * min(clock.now, UPLOAD_SECONDS)}
        return {"durable": is_durable, "why": "", "pending": pending}

    monkeypatch.setattr(flush, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    said = []
    last = flush.Flush(Ending(0, False, False), SimpleNamespace(notice=None), 60, False, ask, said.append)
    assert last.run({tmp_path: "run7"})
    assert (clock.now > UPLOAD_SECONDS) == waits_for_upload
    assert "after 60 s without upload progress (--safe-wait), or on Ctrl-C" in said[1]
