"""Real agents without a service manager restart themselves after a bug in the core or the loss of their store."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from node.cli.demo.local_fleet import LocalFleet
from node.config import HOSTS_FILE_NAME
from tests.support.clusters.agents import (
    GENEROUS_SECONDS,
    durable,
    lines,
    logged,
    plain,
    running,
    signalled,
    started,
    written,
)
from tests.support.paths import ROOT

pytestmark = pytest.mark.processes
BUGGY_AGENT = """
import os, sys
from node.cli import main
from protocol.core import NodeCore

def handle(self, event, now_ms, correct=NodeCore.handle):
    effects = correct(self, event, now_ms)
    return {}["bug"] if os.path.exists(os.path.join(sys.argv[2], "fail")) else effects

NodeCore.handle = handle
main()
"""


def start_buggy(fleet: LocalFleet, name: str) -> None:
    """Start an agent whose core raises once its data directory has a file `fail`. A restart runs the real program."""
    node = fleet.nodes[name]
    with node.log.open("ab") as log:
        command = [sys.executable, "-c", BUGGY_AGENT, "agent", node.folder]
        node.process = subprocess.Popen(command, stderr=log, cwd=ROOT)
    logged(fleet, name, "started:")


def restarted(fleet: LocalFleet, name: str) -> None:
    fleet.until(lambda: sum(" started: " in line for line in lines(fleet, name)) == 2, "a restart", GENEROUS_SECONDS)


def test_a_bug_fails_a_pending_safe_and_the_restarted_agent_delivers_what_it_had_accepted(tmp_path: Path) -> None:
    with running(only=("b",)) as fleet:
        start_buggy(fleet, "a")
        content = os.urandom(200_000)
        (tmp_path / "kept").write_bytes(content)
        fleet.spore("a", "put", str(tmp_path / "kept"), "--kind", "checkpoint")
        with subprocess.Popen(fleet.command("a", "safe", "--deadline", "80")) as safe:
            with pytest.raises(subprocess.TimeoutExpired):
                safe.wait(2)
            (fleet.nodes["a"].folder / "fail").touch()
            assert safe.wait(GENEROUS_SECONDS) != 0
        restarted(fleet, "a")
        assert "KeyError: 'bug'" in lines(fleet, "a")
        started(fleet, "c")
        durable(fleet, "a", "checkpoint/kept", plain(content))


@pytest.mark.slow
def test_sigterm_during_a_restart_still_runs_the_final_flush() -> None:
    with running(only=("b", "c"), flush_seconds=60) as fleet:
        start_buggy(fleet, "a")
        (fleet.nodes["a"].folder / "fail").touch()
        logged(fleet, "a", "restarting:")
        content = os.urandom(200_000)
        written(fleet, "a", "models/last.pth", content)
        assert fleet.terminate("a") == 0, "\n".join(lines(fleet, "a")[-12:])
        durable(fleet, "b", "model/models/last.pth", plain(content))


@pytest.mark.main
def test_an_agent_whose_store_was_removed_returns_with_a_new_store() -> None:
    with running({"a": {}}) as fleet:
        before = fleet.ask("a", "status")["store"]["uuid"]
        root = fleet.nodes["a"].root
        shutil.rmtree(root)
        root.symlink_to("nowhere")
        logged(fleet, "a", "the restart failed and will be repeated")
        root.unlink()
        restarted(fleet, "a")
        status = fleet.ask("a", "status")
        assert (status["store"]["uuid"] != before, status["disk"]["trouble"]) == (True, "")

        hosts_file = fleet.nodes["a"].folder / HOSTS_FILE_NAME
        hosts_file.write_text(fleet.hosts_file(wal_bytes_max="77 MiB"))
        signalled(fleet, "a", signal.SIGHUP)
        waits = "the change of `wal_bytes_max` takes effect only when the agent is restarted"
        logged(fleet, "a", "not_applied", waits)
        assert waits in fleet.spore("a", "status").stdout
