"""Tests when the last flush of `spore run` gives up. The test plays the agent and the clock."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from node.run.command.supervisor import Ending
from node.run.conclusion import flush
from protocol.errors import Code

INCOMPLETE = {"path": "checkpoint-5", "why": "lacks a file", "why_code": Code.CHECKPOINT_INCOMPLETE.value}
QUEUED = {"path": "samples.bin", "why": "waits for the next snapshot", "why_code": Code.QUEUED.value}
SNAPSHOT = {"why": "", "unfinished": [], "cut_off": []}
UPLOAD_SECONDS = 1_000


@pytest.mark.costly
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
        return SNAPSHOT | {"durable": is_durable, "pending": pending}

    monkeypatch.setattr(flush, "time", SimpleNamespace(monotonic=lambda: clock.now, sleep=sleep))
    said = []
    last = flush.Flush(
        Ending(0, False, False), SimpleNamespace(notice=None), 60, False, SimpleNamespace(ask=ask), said.append
    )
    assert last.run({tmp_path: "run7"})
    assert (clock.now > UPLOAD_SECONDS) == waits_for_upload
    assert "after 60 s without upload progress (--safe-wait), or on Ctrl-C" in said[1]


def test_all_directories_are_confirmed_before_a_save_that_is_cut_off_uses_the_rest_of_a_notice(tmp_path, monkeypatch):
    clock = SimpleNamespace(now=0.0)
    asked = []

    def ask(request, name="", skip_cut_off=False, timeout_seconds=0, **arguments):
        if request == "status":
            return {"sent_bytes": 0}
        asked.append(name)
        if name == "logs":
            return SNAPSHOT | {"durable": True, "pending": []}
        clock.now += 0 if skip_cut_off else timeout_seconds
        return SNAPSHOT | {"durable": skip_cut_off, "pending": [INCOMPLETE], "cut_off": ["checkpoint-5"] * skip_cut_off}

    monkeypatch.setattr(flush, "time", Mock(monotonic=lambda: clock.now, time=lambda: clock.now))
    agent = Mock(ask=ask)
    last = flush.Flush(Ending(0, True, False), Mock(notice=Mock(deadline=30)), 60, False, agent, print)
    assert not last.run({tmp_path / "saves": "saves", tmp_path / "logs": "logs"})
    assert asked[:3] == ["saves", "logs", "saves"]
    assert last.left_out == ["checkpoint-5"]
    assert 25 <= clock.now <= 27
    agent.keep_uploading.assert_called_once()
