"""Tests the progress lines of `spore run`."""

import os
import re
import sys
import threading

import pytest

from node.commands.restore.progress import RestoreProgress
from node.commands.workflows import progress as display
from node.run import progress
from node.run.messages import say


@pytest.fixture
def hurried(monkeypatch):
    for name in ("DELAY_SECONDS", "LOGGED_SECONDS", "POLL_SECONDS"):
        monkeypatch.setattr(progress, name, 0.001)
    monkeypatch.setattr(display, "REDRAW_SECONDS", 0)


def download(then=lambda: None):
    """Show a download whose first three polls each find another MiB."""
    restore = RestoreProgress()
    restore.expect("run7", 10 << 20)
    polled, ended = threading.Event(), threading.Event()

    def poll():
        restore.advance(1 << 20)
        if restore.position().done <= 3 << 20:
            return restore.position()
        polled.set()
        ended.wait()
        restore.expect("run7", 10 << 20)
        return None

    with progress.showing("restoring run7", poll):
        polled.wait()
        then()
        ended.set()


def test_a_short_transfer_shows_nothing(capsys):
    with progress.showing("restoring run7", pytest.fail):
        pass
    assert capsys.readouterr() == ("", "")


def test_a_log_gets_whole_lines_with_the_rate_and_the_time_left(hurried, capsys):
    download()
    out, err = capsys.readouterr()
    assert re.match(r"spore: restoring run7: 2.0 MiB of 10.0 MiB, .*/s, .* left\nspore: restoring run7: 3.0", err)
    assert not out
    assert "\x1b" not in err


def test_a_terminal_has_one_line_which_is_erased_before_a_message(hurried, monkeypatch):
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as reader, open(terminal, "w") as writer, monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", writer)
        download(then=lambda: say("a warning"))
        text = b""
        while b"\n" not in text:
            text += reader.read(4096)
    *drawn, message = text.decode().partition("\n")[0].split("\r\x1b[2K")[1:]
    assert [line[:30] for line in drawn] == [f"spore: restoring run7  {mib}.0 MiB" for mib in (1, 2, 3)]
    assert message == "spore: a warning\r"
