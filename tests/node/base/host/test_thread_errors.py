"""Tests which exceptions of threads reach stderr, in a new process because the interpreter must exit."""

import subprocess
import sys

import pytest

from tests.support.paths import ROOT

SCRIPT = """
import atexit, threading
from node.base.host.thread_errors import ignore_daemon_errors_at_exit

def failing(message, wait, daemon):
    def fail():
        wait()
        raise ValueError(message)
    thread = threading.Thread(target=fail, daemon=daemon)
    thread.start()
    return thread

ignore_daemon_errors_at_exit()
failing("daemon thread during the command", lambda: None, True).join()
failing("other thread after the command", threading.main_thread().join, False)
exiting = threading.Event()
late = failing("daemon thread at exit", exiting.wait, True)
atexit.register(lambda: (exiting.set(), late.join(), print("ended")))
"""


@pytest.mark.costly
def test_only_a_daemon_thread_that_fails_at_exit_is_silent() -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (0, "ended\n")
    assert [line for line in done.stderr.splitlines() if line.startswith("ValueError")] == [
        "ValueError: daemon thread during the command",
        "ValueError: other thread after the command",
    ]
